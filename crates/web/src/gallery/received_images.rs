//! Gallery handlers that list other users' images, request views, and open an image.
//!
//! Opening a sealed (encrypted) image spends a view, but the cluster charges each request ID only once. The *request
//! journal* keeps the ID on disk until the page confirms that the image was displayed or saved. Until then, reopening
//! is free, even after a reload, a closed dialog or a browser crash.

use std::collections::BTreeSet;
use std::path::PathBuf;

use actix_web::HttpResponse;
use actix_web::error::Error;
use actix_web::http::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY};
use actix_web::web::{Data, Json, Query};
use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_image::{ImageFileFormat, safe_file_name};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::InboxResponse;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ViewBalance;
use image_cloud_protocol::sharing_api::RightsInfo;
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing::{PreviewMetadata, UserNames, UserSession};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::{GalleryAppState, JsonResult, api_error, display_name, modified_at};

/// Formats that browsers can display. Others can only be downloaded.
const BROWSER_FORMATS: [ImageFileFormat; 6] = [
    ImageFileFormat::Png,
    ImageFileFormat::Jpeg,
    ImageFileFormat::WebP,
    ImageFileFormat::Avif,
    ImageFileFormat::Gif,
    ImageFileFormat::Bmp,
];

/// The maximum number of concurrent rights queries.
const MAX_CONCURRENT_QUERIES: usize = 16;

/// What the page shows of a sealed image owned by another user.
#[derive(Serialize)]
pub(super) struct ReceivedImageCard {
    image: ImageId,
    file: String,
    #[serde(rename = "changed")]
    modified_at: Option<UnixMillis>,
    /// The owner's name. `None` if the user has no right to the image, since the owner is not disclosed to other users.
    owner: Option<String>,
    #[serde(rename = "right")]
    balance: Option<ViewBalance>,
    expires: Option<UnixMillis>,
    /// Whether the image was opened but never displayed, so reopening it is free.
    is_unseen: bool,
    /// Whether the last request for a view was denied. A delayed duplicate of that request may have reached the cluster
    /// after the owner granted a new view, and spent it. A retry then opens the image, although no views are left.
    was_denied: bool,
    /// The original file name, if the owner's client provided it.
    name: Option<String>,
    albums: BTreeSet<String>,
    has_preview: bool,
}

#[derive(Deserialize)]
pub(super) struct ImageListUrlQuery {
    /// The maximum number of files to query, newest first. Unlimited if absent.
    first: Option<usize>,
}

/// Lists the sealed images owned by other users.
pub(super) async fn list_received(
    gallery: Data<GalleryAppState>,
    Query(ImageListUrlQuery { first: max_files }): Query<ImageListUrlQuery>,
) -> JsonResult<Vec<ReceivedImageCard>> {
    let session = &gallery.session;
    let files = gallery.unrecorded_files(max_files.unwrap_or(usize::MAX)).await?;

    let queries = files.into_iter().map(|(path, file)| query_received_file(session, path, file));
    let results: Vec<Option<ReceivedFile>> =
        stream::iter(queries).buffered(MAX_CONCURRENT_QUERIES).try_collect().await?;
    let mut received: Vec<ReceivedFile> = results.into_iter().flatten().collect();
    drop_replaced_copies(&mut received);

    let owners = received.iter().filter_map(|file| file.rights.as_ref()).map(|rights| rights.owner);
    let names = session.names(owners).await.map_err(api_error)?;
    Ok(Json(received.into_iter().map(|file| describe_received_file(session, file, &names)).collect()))
}

/// A file in the gallery directory that holds another user's image.
struct ReceivedFile {
    image: ImageId,
    file_name: String,
    modified_at: Option<UnixMillis>,
    /// The user's rights, or `None` if the cluster denied the query.
    rights: Option<RightsInfo>,
    metadata: PreviewMetadata,
}

impl ReceivedFile {
    fn has_access(&self) -> bool {
        self.rights.as_ref().and_then(|rights| rights.right).is_some_and(|balance| !balance.is_revoked)
    }

    fn owner_and_name(&self) -> Option<(UserId, String)> {
        Some((self.rights.as_ref()?.owner, self.metadata.name.clone()?))
    }
}

/// Drops the revoked copies of a photo that has another tile. After an edit, the views move to a new copy, and a recipient
/// can match the two only by their owner and name.
fn drop_replaced_copies(files: &mut Vec<ReceivedFile>) {
    let accessible = files.iter().filter(|file| file.has_access());
    let mut shown: BTreeSet<(UserId, String)> = accessible.filter_map(ReceivedFile::owner_and_name).collect();
    files.retain(|file| file.has_access() || file.owner_and_name().is_none_or(|photo| shown.insert(photo)));
}

/// Queries the user's rights for a file. Returns `None` if the user owns the image or it can no longer be opened.
async fn query_received_file(
    session: &UserSession,
    path: PathBuf,
    file: SealedImageFile,
) -> Result<Option<ReceivedFile>, Error> {
    let file_name = display_name(&path);
    let modified_at = modified_at(&path);
    let skip_all_audit_entries = u64::MAX;
    let query = file.rights_query(skip_all_audit_entries);
    let rights = match session.cluster.query_rights(session.signer(), new_request_id(), &query).await {
        Ok(rights) => {
            let is_own_image = rights.owned.is_some();
            if is_own_image {
                return Ok(None);
            }
            Some(rights)
        }
        Err(error) => match error.problem_code() {
            // The user has no rights. List the image anyway, so that they can request views of it.
            Some(ProblemCode::Denied) => None,
            // The image can no longer be opened, e.g. because its key was retired.
            Some(code) if !code.is_retryable() => return Ok(None),
            _ => return Err(api_error(error)),
        },
    };
    let metadata = session.previews().preview_metadata(file.image).unwrap_or_default();
    // The list needs to know only that there is a thumbnail.
    let metadata = PreviewMetadata { preview: metadata.preview.as_ref().map(|_| String::new()), ..metadata };
    Ok(Some(ReceivedFile { image: file.image, file_name, modified_at, rights, metadata }))
}

fn describe_received_file(session: &UserSession, file: ReceivedFile, names: &UserNames) -> ReceivedImageCard {
    let has_access = file.has_access();
    let ReceivedFile { image, file_name, modified_at, rights, metadata } = file;
    let balance = rights.as_ref().and_then(|rights| rights.right);
    // Hide the preview and the albums once access is revoked.
    let metadata = if has_access { metadata } else { PreviewMetadata { name: metadata.name, ..Default::default() } };
    ReceivedImageCard {
        has_preview: metadata.preview.is_some(),
        albums: metadata.albums(),
        name: metadata.name,
        image,
        file: file_name,
        modified_at,
        owner: rights.as_ref().and_then(|rights| names.get(rights.owner)).map(str::to_owned),
        balance,
        expires: rights.and_then(|rights| rights.expires),
        // A journal read error is reported when the image is opened.
        is_unseen: session.has_pending_view(image).unwrap_or(false),
        was_denied: session.has_denied_view(image).unwrap_or(false),
    }
}

#[derive(Deserialize)]
pub(super) struct RequestViewsUrlQuery {
    image: ImageId,
    views: u64,
}

/// Requests views from an image's owner.
pub(super) async fn request_views(
    gallery: Data<GalleryAppState>,
    Query(query): Query<RequestViewsUrlQuery>,
) -> JsonResult<InboxResponse> {
    let file = gallery.load_header(query.image).await?;
    gallery.session.request_views(&file, query.views).await.map(Json).map_err(api_error)
}

#[derive(Deserialize)]
pub(super) struct ImageIdUrlQuery {
    image: ImageId,
}

/// Spends a view, or resumes a pending one, and returns the original.
pub(super) async fn open_image(
    gallery: Data<GalleryAppState>,
    Query(query): Query<ImageIdUrlQuery>,
) -> Result<HttpResponse, Error> {
    let file = gallery.load_file(query.image).await?;
    // Do not spend a view on a corrupt file.
    file.check().map_err(api_error)?;
    let _guard = gallery.open_lock.lock().await;
    // The view stays in the request journal until the page calls `mark_seen`.
    let mut opened = gallery.session.open_image(&file).await.map_err(api_error)?;
    let original = std::mem::take(&mut opened.original);
    // The owner's views are not counted, so the owner gets an empty value.
    let views_left = opened.right.map_or_else(String::new, |balance| balance.left.to_string());
    let file_name = safe_file_name(&opened.released.name, &original);
    let encoded_name = utf8_percent_encode(&file_name, NON_ALPHANUMERIC).to_string();
    // Detect the type from the contents instead of trusting the owner's media type.
    let browser_format = ImageFileFormat::detect(&original).filter(|format| BROWSER_FORMATS.contains(format));
    Ok(HttpResponse::Ok()
        .content_type(browser_format.map_or("application/octet-stream", ImageFileFormat::media_type))
        .insert_header((CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"))
        .insert_header((CONTENT_DISPOSITION, "attachment"))
        .insert_header(("x-name", encoded_name))
        .insert_header(("x-left", views_left))
        .body(original))
}

/// Records that the page displayed the image or the user saved it.
pub(super) async fn mark_seen(gallery: Data<GalleryAppState>, Query(query): Query<ImageIdUrlQuery>) -> JsonResult<()> {
    let _guard = gallery.open_lock.lock().await;
    gallery.session.mark_seen(query.image).map(Json).map_err(api_error)
}
