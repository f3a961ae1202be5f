//! The gallery handler that shares an uploaded image with users. It seals (encrypts) the image, and sends each
//! recipient an *offer* to download it.

use actix_web::web::{Data, Json, Query};
use bytes::Bytes;
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::sharing_api::parse_rights;
use image_cloud_image::{PreviewKind, has_sealed_prefix};
use serde::{Deserialize, Serialize};

use super::withheld::describe_warnings;
use super::{GalleryAppState, JsonResult, api_error, display_name};
use crate::sharing::ShareWarning;
use crate::sharing::{ClusterStorage, ImageSource, ShareError, ShareRequest};

#[derive(Deserialize)]
pub struct GallerySealUrlQuery {
    name: String,
    /// Recipients and view quotas, e.g. `bob=3,carol=1`. Empty for an owner-only image.
    to: String,
    /// The kind of preview that recipients see before opening the image, if any.
    preview: Option<PreviewKind>,
    #[serde(default)]
    keep_location: bool,
}

#[derive(Default, Serialize)]
pub struct GallerySealResponse {
    file: String,
    image: Option<ImageId>,
    already_encrypted: bool,
    location_removed: bool,
    /// Whether the image was offered to every recipient.
    is_offered: bool,
    warnings: Vec<String>,
    /// All warnings in one string.
    warning: Option<String>,
}

/// Shares an image, saving its sealed file in the gallery directory.
pub async fn seal_and_offer(
    gallery: Data<GalleryAppState>,
    Query(query): Query<GallerySealUrlQuery>,
    upload: Bytes,
) -> JsonResult<GallerySealResponse> {
    let directory = gallery.scanner.directory();
    let recipients = if query.to.is_empty() { Vec::new() } else { parse_rights(&query.to).map_err(api_error)? };
    if recipients.is_empty() && has_sealed_prefix(&upload) {
        return Err(api_error(format!(
            "this image is already encrypted; hint: move it to {} to open it, or enter recipients to share it",
            directory.display()
        )));
    }
    // Storage in the cluster is optional here, because recipients can download the image from the running gallery.
    let storage = ClusterStorage::Preferred;
    let request = ShareRequest {
        to: recipients,
        preview: query.preview,
        keep_location: query.keep_location,
        storage,
        limits: gallery.limits.clone(),
        ..ShareRequest::default()
    };
    let images = [ImageSource::bytes(&query.name, upload, directory)];
    let mut outcome = gallery.session.share(&images, &request).await.map_err(api_error)?;

    let warnings = describe_warnings(&outcome);
    let mut response = GallerySealResponse { warnings, ..GallerySealResponse::default() };
    // The request had one image, so `pop` yields that image's result, or its failure below.
    if let Some(shared) = outcome.images.pop() {
        response.file = display_name(&shared.file);
        response.image = Some(shared.image);
        response.already_encrypted = shared.encryption.is_none();
        response.location_removed = shared.is_location_removed;
        response.is_offered = !outcome.warnings.iter().any(|warning| matches!(warning, ShareWarning::Withheld(_)));
    }
    match outcome.failures.pop().map(|failure| failure.error) {
        // The encrypted file was saved, so report it, with the failed offer as a warning.
        Some(ShareError::NotOffered { file, source, .. }) => {
            response.file = display_name(&file);
            response.warnings.push(format!("the offer failed ({source}); hint: to retry, drop the image here again"));
        }
        Some(ShareError::AllWithheld) => return Err(api_error(response.warnings.join("; "))),
        Some(ShareError::LocationNotRemoved { .. }) => {
            let message =
                "cannot remove this photo's location; hint: export it as a JPEG, or choose to send the location";
            return Err(api_error(message));
        }
        Some(error) => return Err(api_error(error)),
        None => {}
    }
    if !response.warnings.is_empty() {
        response.warning = Some(response.warnings.join("; "));
    }
    Ok(Json(response))
}
