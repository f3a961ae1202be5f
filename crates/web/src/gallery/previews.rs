//! Gallery handlers for previews of unopened images. Previews do not spend a view.

use std::sync::Arc;

use actix_web::web::{self, Data, Json, Query};
use image_cloud_image::PreviewKind;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::inbox::InboxItemKind;
use image_cloud_sharing::PreviewMetadata;
use serde::Deserialize;

use super::{GalleryAppState, JsonResult, api_error};

#[derive(Deserialize)]
pub struct ImagePreviewUrlQuery {
    image: ImageId,
}

/// Returns the cached preview of a downloaded image.
pub async fn received_preview(
    gallery: Data<GalleryAppState>,
    Query(ImagePreviewUrlQuery { image }): Query<ImagePreviewUrlQuery>,
) -> Json<PreviewMetadata> {
    Json(gallery.session.previews().preview_metadata(image).unwrap_or_default())
}

#[derive(Deserialize)]
pub struct OfferPreviewUrlQuery {
    #[serde(rename = "letter")]
    offer: u64,
}

/// Returns the preview of an offered image.
pub async fn offer_preview(
    gallery: Data<GalleryAppState>,
    Query(OfferPreviewUrlQuery { offer: offer_number }): Query<OfferPreviewUrlQuery>,
) -> JsonResult<PreviewMetadata> {
    let session = &gallery.session;
    let item = session.inbox_item(offer_number).await.map_err(api_error)?.item;
    let InboxItemKind::Offer { bytes: file_size, .. } = &item.kind else {
        return Ok(Json(PreviewMetadata::default()));
    };
    // The preview comes from the copy that the cluster stores, which not every offer has.
    let Some(stored_copy) = &item.blob else {
        return Ok(Json(PreviewMetadata::default()));
    };
    let metadata =
        session.fetch_preview_metadata(item.number, item.image, *file_size, stored_copy).await.map_err(api_error)?;
    Ok(Json(metadata.unwrap_or_default()))
}

/// Returns the preview of one of the user's own images, generating and caching it on first use.
pub async fn owned_preview(
    gallery: Data<GalleryAppState>,
    Query(ImagePreviewUrlQuery { image }): Query<ImagePreviewUrlQuery>,
) -> JsonResult<PreviewMetadata> {
    let session = &gallery.session;
    if let Some(cached) = session.previews().owner_preview(image) {
        return Ok(Json(cached));
    }
    // Decode one image at a time, since each takes a CPU core and memory for the full bitmap.
    let _guard = gallery.preview_lock.lock().await;
    let original = gallery.open_as_owner(image).await?;
    let task_gallery: Arc<GalleryAppState> = gallery.clone().into_inner();
    let task = web::block(move || {
        let metadata = PreviewMetadata::default().with_preview(&original, PreviewKind::Sharp, &task_gallery.limits);
        // Best effort: if caching fails, the preview is regenerated on the next page load.
        let _ = task_gallery.session.previews().save_owner_preview(image, &metadata);
        metadata
    });
    Ok(Json(task.await?))
}
