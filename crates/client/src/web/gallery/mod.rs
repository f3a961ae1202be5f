//! The web gallery of `client serve`. It shows pending requests and offers, received images, and the user's own images
//! with their view history. The browser's half is in `page/`.
//!
//! Opening a sealed (encrypted) image spends a view, but the cluster charges each request ID only once. The *request
//! journal* keeps the ID on disk until the page confirms that the image was displayed or saved. Until then, reopening
//! is free, even after a reload, a closed dialog or a browser crash.
//!
//! The *catalog* is the local list of the user's own images. Routes and JSON fields use older names: a `letter` is an
//! inbox item, a `picture` is an image, and to `lock` is to seal.

mod assets;
mod file_scanner;
mod owned_images;
mod previews;
mod seal;
mod share_links;

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use actix_web::HttpResponse;
use actix_web::error::{Error, ErrorConflict, ErrorNotFound};
use actix_web::http::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY};
use actix_web::web::{self, Data, Json, PayloadConfig, Query, ServiceConfig, get, post};
use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::{InboxItemState, InboxRequest, InboxResponse};
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_base::protocol::sharing_api::RightsInfo;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_image::{ImageFileFormat, ImageSizeLimits, safe_file_name};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use self::file_scanner::SealedFileScanner;
use super::WebPageServer;
use crate::SealedImageFile;
use crate::api::new_request_id;
use crate::p2p::{self, IncomingOffer};
use crate::sharing::batch::{BatchError, PlannedImage, read_intact};
use crate::sharing::{DecryptedInboxItem, PreviewMetadata, UserNames, UserSession};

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

/// The shared state of one user's gallery.
pub struct GalleryAppState {
    session: Arc<UserSession>,
    limits: ImageSizeLimits,
    scanner: SealedFileScanner,
    /// Held while an image is opened, so that a double click spends only one view. Waiting for the request journal's
    /// file lock would block the server thread, so handlers take this async lock before they lock the journal.
    open_lock: tokio::sync::Mutex<()>,
    /// Bytes received for each offer being downloaded.
    download_progress: Mutex<BTreeMap<u64, u64>>,
    connections: p2p::P2pHttpClients,
    /// Serializes preview generation.
    preview_lock: tokio::sync::Mutex<()>,
    /// The images that the page has prepared for its next share link.
    staged_images: share_links::StagedImages,
}

impl GalleryAppState {
    /// Creates a gallery that lists the sealed images in `directory` and saves newly sealed ones there.
    pub fn new(session: Arc<UserSession>, directory: &Path, limits: &ImageSizeLimits) -> GalleryAppState {
        let scanner = SealedFileScanner::new(directory.to_owned(), limits.clone());
        GalleryAppState {
            session,
            limits: limits.clone(),
            scanner,
            open_lock: tokio::sync::Mutex::default(),
            download_progress: Mutex::default(),
            connections: p2p::P2pHttpClients::default(),
            preview_lock: tokio::sync::Mutex::default(),
            staged_images: share_links::StagedImages::default(),
        }
    }

    /// Starts serving the gallery. See [`WebPageServer::open`].
    pub fn open(self, port: u16) -> io::Result<WebPageServer> {
        let max_payload = usize::try_from(self.limits.original_bytes).unwrap_or(usize::MAX);
        let gallery = Data::new(self);
        let routes = move |api: &mut ServiceConfig| {
            api.app_data(gallery.clone())
                .app_data(PayloadConfig::new(max_payload))
                .route("/letters", get().to(list_inbox))
                .route("/letters", post().to(respond))
                .route("/fetch", post().to(fetch_offer))
                .route("/fetch", get().to(fetch_progress))
                .route("/pictures", get().to(list_received))
                .route("/request", post().to(request_views))
                .route("/open", post().to(open_image))
                .route("/seen", post().to(mark_seen))
                .route("/preview", get().to(previews::received_preview))
                .route("/preview-of-offer", get().to(previews::offer_preview))
                .route("/preview-of-own", get().to(previews::owned_preview))
                .route("/own", get().to(owned_images::list_owned))
                .route("/views", get().to(owned_images::view_history))
                .route("/give", post().to(owned_images::grant_view))
                .route("/take-back", post().to(owned_images::revoke_views))
                .route("/copy", post().to(share_links::stage_rendition))
                .route("/link", post().to(share_links::create_link))
                .route("/lock", post().to(seal::seal_and_offer));
        };
        WebPageServer::open_with_modules(port, assets::PAGE, assets::MODULES, Box::new(routes))
    }

    /// Returns the sealed images in the gallery directory.
    async fn sealed_images(self: &Arc<Self>) -> Result<Vec<(PlannedImage, SealedImageFile)>, Error> {
        let gallery = self.clone();
        let read_error = |error| api_error(format!("cannot read {}: {error}", self.scanner.directory().display()));
        web::block(move || gallery.scanner.sealed_images()).await?.map_err(read_error)
    }

    /// Returns the sealed images that belong to this cluster.
    async fn cluster_files(self: &Arc<Self>) -> Result<Vec<(PathBuf, SealedImageFile)>, Error> {
        let mut images = self.sealed_images().await?;
        images.retain(|(_, file)| file.header.public.cluster_id == self.session.about.cluster_id);
        Ok(images.into_iter().map(|(image, file)| (image.path, file)).collect())
    }

    /// Loads an image's header from the catalog or the gallery directory.
    async fn load_header(self: &Arc<Self>, image: ImageId) -> Result<SealedImageFile, Error> {
        let entry = self.session.identity.catalog_entry(image).map_err(api_error)?;
        if let Some(entry) = entry
            && let Some(file) = SealedImageFile::from_catalog_entry(&entry, self.limits.clone())
        {
            return Ok(file);
        }
        let scanned = self.sealed_images().await?.into_iter().find(|(_, file)| file.image == image);
        scanned
            .map(|(_, file)| file)
            .ok_or_else(|| ErrorNotFound("this image was encrypted on another machine, and no local copy was found"))
    }

    /// Opens one of the user's own images.
    async fn open_as_owner(self: &Arc<Self>, image: ImageId) -> Result<Vec<u8>, Error> {
        let file = self.load_file(image).await?;
        let _guard = self.open_lock.lock().await;
        self.session.open_as_owner(&file).await.map_err(api_error)
    }

    /// Loads the first intact file of an image, from the gallery directory or the path in the catalog.
    async fn load_file(self: &Arc<Self>, image: ImageId) -> Result<SealedImageFile, Error> {
        let scanned = self.sealed_images().await?.into_iter().find(|(_, header)| header.image == image);
        let mut paths = scanned.map(|(planned, _)| planned.files).unwrap_or_default();
        let entry = self.session.identity.catalog_entry(image).map_err(api_error)?;
        if let Some(catalog_path) = entry.and_then(|entry| entry.file) {
            paths.push(catalog_path);
        }

        let mut damage = None;
        for path in paths {
            let limits = self.limits.clone();
            match web::block(move || read_intact(&path, image, &limits)).await? {
                Ok(file) => return Ok(file),
                // The file was read, but is not a valid sealed image.
                Err(BatchError::Sharing(error)) => damage = Some(error),
                // The file is unreadable, or no longer holds this image.
                Err(_) => {}
            }
        }
        match damage {
            Some(error) => Err(api_error(error)),
            None => Err(ErrorNotFound("the image file no longer exists; reload the page")),
        }
    }
}

/// Converts an error to an HTTP error with the same message as the CLI. The status is 409, whatever the cause.
fn api_error(error: impl Debug + Display + 'static) -> Error {
    ErrorConflict(error)
}

type JsonResult<T> = Result<Json<T>, Error>;

#[derive(Serialize)]
struct GalleryInboxResponse {
    user: UserId,
    name: String,
    #[serde(rename = "letters")]
    items: Vec<DecryptedInboxItem>,
    /// The maximum size of an image to seal.
    #[serde(rename = "largest_bytes")]
    max_image_bytes: u64,
}

/// Lists pending requests and offers.
async fn list_inbox(gallery: Data<GalleryAppState>) -> JsonResult<GalleryInboxResponse> {
    let session = &gallery.session;
    let mut items = session.inbox().await.map_err(api_error)?;
    items.retain(|item| item.letter.state == InboxItemState::Open);
    Ok(Json(GalleryInboxResponse {
        user: session.identity.user(),
        name: session.identity.name().to_owned(),
        items,
        max_image_bytes: gallery.limits.original_bytes,
    }))
}

/// Responds to a request or an offer.
async fn respond(gallery: Data<GalleryAppState>, Json(request): Json<InboxRequest>) -> JsonResult<InboxResponse> {
    gallery.session.send_inbox_request(&request).await.map(Json).map_err(api_error)
}

#[derive(Deserialize)]
struct OfferNumberUrlQuery {
    number: u64,
}

/// Downloads an offered image into the gallery directory and returns its file name.
async fn fetch_offer(gallery: Data<GalleryAppState>, Query(offer): Query<OfferNumberUrlQuery>) -> JsonResult<String> {
    let session = &gallery.session;
    let item = session.inbox_item(offer.number).await.map_err(api_error)?;
    let incoming = IncomingOffer::from_inbox_item(&item, session.identity.user()).map_err(api_error)?;
    let progress = |received| {
        gallery.download_progress.lock().insert(offer.number, received);
        ControlFlow::Continue(())
    };
    let result = p2p::fetch(session, &gallery.connections, &incoming, gallery.scanner.directory(), &progress).await;
    gallery.download_progress.lock().remove(&offer.number);
    let path = result.map_err(api_error)?;
    Ok(Json(display_name(&path)))
}

/// Returns the number of bytes downloaded for an offer.
async fn fetch_progress(gallery: Data<GalleryAppState>, Query(offer): Query<OfferNumberUrlQuery>) -> Json<u64> {
    let downloads = gallery.download_progress.lock();
    Json(downloads.get(&offer.number).copied().unwrap_or_default())
}

/// What the page shows of a sealed image owned by another user.
#[derive(Serialize)]
struct ReceivedImageCard {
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
    /// Whether the last view was denied. A delayed duplicate of that request may since have spent a newly granted view,
    /// so a retry may open the image even if no views are left.
    was_denied: bool,
    /// The original file name, if the owner's client provided it.
    name: Option<String>,
    albums: Vec<String>,
    has_preview: bool,
}

#[derive(Deserialize)]
struct ImageListUrlQuery {
    /// The maximum number of files to query, newest first. Unlimited if absent.
    first: Option<usize>,
}

/// Lists the sealed images owned by other users.
async fn list_received(
    gallery: Data<GalleryAppState>,
    Query(ImageListUrlQuery { first }): Query<ImageListUrlQuery>,
) -> JsonResult<Vec<ReceivedImageCard>> {
    let session = &gallery.session;
    let mut files = gallery.cluster_files().await?;
    if let Some(limit) = first {
        files.truncate(limit);
    }

    let queries = files.into_iter().map(|(path, file)| query_received_file(session, path, file));
    let results: Vec<Option<ReceivedFile>> =
        stream::iter(queries).buffered(MAX_CONCURRENT_QUERIES).try_collect().await?;
    let received: Vec<ReceivedFile> = results.into_iter().flatten().collect();

    let owners = received.iter().filter_map(|file| file.rights.as_ref()).map(|rights| rights.owner);
    let names = session.names(owners).await.map_err(api_error)?;
    Ok(Json(received.into_iter().map(|file| describe_received_file(session, file, &names)).collect()))
}

/// A file in the gallery directory that holds another user's image.
struct ReceivedFile {
    image: ImageId,
    file_name: String,
    modified_at: Option<UnixMillis>,
    /// The user's permissions, or `None` if the cluster denied the query.
    rights: Option<RightsInfo>,
}

/// Queries the user's permissions for a file. Returns `None` if the user owns the image or it can no longer be opened.
async fn query_received_file(
    session: &UserSession,
    path: PathBuf,
    file: SealedImageFile,
) -> Result<Option<ReceivedFile>, Error> {
    let file_name = display_name(&path);
    let modified_at = modified_at(&path);
    // `u64::MAX` skips all audit entries.
    let query = file.rights_query(u64::MAX);
    let received = |rights| ReceivedFile { image: file.image, file_name, modified_at, rights };
    match session.cluster.query_rights(session.signer(), new_request_id(), &query).await {
        Ok(rights) => {
            let is_own_image = rights.owned.is_some();
            if is_own_image { Ok(None) } else { Ok(Some(received(Some(rights)))) }
        }
        Err(error) => match error.problem_code() {
            // List the image anyway, so that the user can request views of it.
            Some(ProblemCode::Denied) => {
                let no_rights = None;
                Ok(Some(received(no_rights)))
            }
            // The image can no longer be opened, e.g. because its key was retired.
            Some(code) if !code.is_retryable() => Ok(None),
            _ => Err(api_error(error)),
        },
    }
}

fn describe_received_file(session: &UserSession, file: ReceivedFile, names: &UserNames) -> ReceivedImageCard {
    let ReceivedFile { image, file_name, modified_at, rights } = file;
    let balance = rights.as_ref().and_then(|rights| rights.right);
    // Hide the preview once access is revoked.
    let has_access = balance.is_some_and(|balance| !balance.is_revoked);
    let metadata = match session.identity.preview_metadata(image) {
        Some(metadata) if has_access => metadata,
        _ => PreviewMetadata::default(),
    };
    ReceivedImageCard {
        has_preview: metadata.preview.is_some(),
        albums: metadata.album.into_iter().collect(),
        name: metadata.name,
        image,
        file: file_name,
        modified_at,
        owner: rights.as_ref().map(|rights| names.display_name(rights.owner)),
        balance,
        expires: rights.and_then(|rights| rights.expires),
        // A journal read error is reported when the image is opened.
        is_unseen: session.has_pending_view(image).unwrap_or(false),
        was_denied: session.has_denied_view(image).unwrap_or(false),
    }
}

#[derive(Deserialize)]
struct RequestViewsUrlQuery {
    image: ImageId,
    views: u64,
}

/// Requests views from an image's owner.
async fn request_views(
    gallery: Data<GalleryAppState>,
    Query(query): Query<RequestViewsUrlQuery>,
) -> JsonResult<InboxResponse> {
    let file = gallery.load_header(query.image).await?;
    gallery.session.request_views(&file, query.views).await.map(Json).map_err(api_error)
}

#[derive(Deserialize)]
struct ImageIdUrlQuery {
    image: ImageId,
}

/// Spends a view, or resumes a pending one, and returns the original.
async fn open_image(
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
    let views_left = opened.right.map_or_else(String::new, |right| right.left.to_string());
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
async fn mark_seen(gallery: Data<GalleryAppState>, Query(query): Query<ImageIdUrlQuery>) -> JsonResult<()> {
    let _guard = gallery.open_lock.lock().await;
    gallery.session.mark_seen(query.image).map(Json).map_err(api_error)
}

/// Returns a file's modification time.
fn modified_at(path: &Path) -> Option<UnixMillis> {
    let modified = path.metadata().ok()?.modified().ok()?;
    let since_epoch = modified.duration_since(UNIX_EPOCH).ok()?;
    Some(UnixMillis(u64::try_from(since_epoch.as_millis()).ok()?))
}

/// Returns a path's file name for display.
fn display_name(path: &Path) -> String {
    path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}
