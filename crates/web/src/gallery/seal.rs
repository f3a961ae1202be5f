//! The gallery handler that adds an uploaded photo. It seals (encrypts) the photo, and sends each recipient an *offer* to
//! download it.

use actix_web::web::{Data, Json, Query};
use bytes::Bytes;
use image_cloud_image::{PreviewKind, has_sealed_prefix};
use image_cloud_protocol::id::ImageId;
use image_cloud_sharing::{ClusterStorage, ImageSource, ShareRequest};
use serde::{Deserialize, Serialize};

use super::giving::parse_users;
use super::report::Report;
use super::{GalleryAppState, JsonResult, api_error};

#[derive(Deserialize)]
pub struct GallerySealUrlQuery {
    name: String,
    /// Recipients and view quotas, e.g. `bob=3,carol=1`. Empty for an owner-only image.
    to: String,
    /// The kind of preview that recipients see before opening the image, if any.
    preview: Option<PreviewKind>,
    #[serde(default)]
    keep_location: bool,
    #[serde(default)]
    restore: bool,
}

#[derive(Serialize)]
pub struct GallerySealResponse {
    /// `None` if the photo has failed, or is withheld from every recipient.
    image: Option<ImageId>,
    #[serde(flatten)]
    report: Report,
}

/// Shares an image, saving its sealed file in the gallery directory. An error status means that the page's other files
/// would fail too.
pub async fn seal_and_offer(
    gallery: Data<GalleryAppState>,
    Query(query): Query<GallerySealUrlQuery>,
    upload: Bytes,
) -> JsonResult<GallerySealResponse> {
    let session = &gallery.session;
    let directory = gallery.scanner.directory();
    let recipients = parse_users(&query.to)?;
    if recipients.is_empty() && has_sealed_prefix(&upload) {
        let error = format!(
            "this image is already encrypted; hint: move it to {} to open it, or enter recipients to share it",
            directory.display()
        );
        return Ok(Json(GallerySealResponse { image: None, report: Report::of_failure(query.name, error) }));
    }
    // Storage in the cluster is optional here, because recipients can download the image from the running gallery.
    let storage = ClusterStorage::Preferred;
    let mut request = ShareRequest::default();
    request.to = recipients;
    request.preview = query.preview;
    request.keep_location = query.keep_location;
    request.restore = query.restore;
    request.storage = storage;
    request.limits = gallery.limits.clone();
    let images = [ImageSource::bytes(&query.name, upload, directory)];
    let outcome = session.share(&images, &request).await.map_err(api_error)?;
    let image = outcome.images.first().map(|shared| shared.image);
    Ok(Json(GallerySealResponse { image, report: Report::of_outcome(outcome, &session.identity) }))
}
