//! Gallery handlers that create share links.

use std::sync::atomic::Ordering;

use actix_web::error::ErrorBadRequest;
use actix_web::web::{self, Data, Json, Query};
use bytes::Bytes;
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::share_links::MAX_IMAGES_PER_LINK;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::unix_millis;
use serde::Deserialize;

use super::{GalleryAppState, JsonResult, api_error};
use crate::sharing::{CreatedShareLink, ShareLinkImageCopy, ShareLinkOptions};

/// The total size of staged renditions above which the oldest are evicted.
const MAX_STAGED_BYTES: usize = 512 << 20;

#[derive(Deserialize)]
pub struct StageLinkImageUrlQuery {
    /// One of the user's sealed images. If absent, the request body is the original.
    image: Option<ImageId>,
    #[serde(default)]
    name: String,
}

/// Stages a rendition for the next share link and returns its number.
pub async fn stage_rendition(
    gallery: Data<GalleryAppState>,
    Query(source): Query<StageLinkImageUrlQuery>,
    body: Bytes,
) -> JsonResult<u64> {
    let (original, name) = match source.image {
        None => (body, source.name),
        Some(image) => {
            let entry = gallery.session.identity.catalog_entry(image).map_err(api_error)?;
            let original = gallery.open_as_owner(image).await?;
            (original.into(), entry.map_or(source.name, |entry| entry.name))
        }
    };
    let limits = gallery.limits.clone();
    let rendition = web::block(move || ShareLinkImageCopy::from_original(&name, original, false, &limits))
        .await?
        .map_err(api_error)?;
    let number = gallery.next_rendition_id.fetch_add(1, Ordering::Relaxed);
    let mut staged = gallery.staged_renditions.lock();
    // Evict renditions left by a page that was closed before it created its link.
    while staged.len() >= MAX_IMAGES_PER_LINK
        || staged.values().map(ShareLinkImageCopy::size).sum::<usize>() > MAX_STAGED_BYTES
    {
        staged.pop_first();
    }
    staged.insert(number, rendition);
    Ok(Json(number))
}

#[derive(Deserialize)]
pub struct GalleryShareLinkRequest {
    /// Rendition numbers returned by [`stage_rendition`].
    copies: Vec<u64>,
    name: String,
    views: Option<u64>,
    days: u64,
}

/// Creates a share link from staged renditions.
pub async fn create_link(
    gallery: Data<GalleryAppState>,
    Json(request): Json<GalleryShareLinkRequest>,
) -> JsonResult<CreatedShareLink> {
    let renditions: Option<Vec<ShareLinkImageCopy>> = {
        let staged = gallery.staged_renditions.lock();
        request.copies.iter().map(|number| staged.get(number).cloned()).collect()
    };
    let renditions = renditions.filter(|renditions| !renditions.is_empty());
    let renditions = renditions
        .ok_or_else(|| ErrorBadRequest(format!("a share link can contain at most {MAX_IMAGES_PER_LINK} images")))?;
    let until = UnixMillis(unix_millis().saturating_add(request.days.saturating_mul(24 * 3_600_000)));
    let options = ShareLinkOptions { name: request.name, views: request.views, until };
    let link = gallery.session.create_share_link(&options, &renditions, &gallery.limits).await.map_err(api_error)?;
    let mut staged = gallery.staged_renditions.lock();
    request.copies.iter().for_each(|number| _ = staged.remove(number));
    Ok(Json(link))
}
