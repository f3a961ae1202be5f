//! Gallery handlers that create share links.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_web::error::ErrorBadRequest;
use actix_web::web::{self, Data, Json, Query};
use bytes::Bytes;
use image_cloud_base::id::ImageId;
use image_cloud_image::{PreviewKind, has_sealed_prefix};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{GalleryAppState, JsonResult, api_error};
use crate::sharing::{ImageSource, LinkRecipient, ShareError, ShareLinkImageCopy, ShareRequest, parse_display_name};

/// Limits on staged images, above which the oldest are evicted. A page may be closed before it creates its link.
const MAX_STAGED_BYTES: usize = 512 << 20;
const MAX_STAGED_IMAGES: usize = 2_000;

/// Images that are prepared for the next share link.
#[derive(Default)]
pub struct StagedImages(Mutex<StagedImageTable>);

#[derive(Default)]
struct StagedImageTable {
    copies: BTreeMap<u64, ShareLinkImageCopy>,
    next_number: u64,
}

impl StagedImages {
    fn insert(&self, copy: ShareLinkImageCopy) -> u64 {
        let StagedImageTable { copies, next_number } = &mut *self.0.lock();
        while copies.len() >= MAX_STAGED_IMAGES
            || copies.values().map(ShareLinkImageCopy::size).sum::<usize>() > MAX_STAGED_BYTES
        {
            copies.pop_first();
        }
        *next_number += 1;
        copies.insert(*next_number, copy);
        *next_number
    }

    /// Returns `None` if one of the images was evicted.
    fn get(&self, numbers: &[u64]) -> Option<Vec<ImageSource>> {
        let staged = self.0.lock();
        numbers.iter().map(|number| staged.copies.get(number).cloned().map(ImageSource::link_copy)).collect()
    }

    fn remove(&self, numbers: &[u64]) {
        let mut staged = self.0.lock();
        numbers.iter().for_each(|number| _ = staged.copies.remove(number));
    }
}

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
    if has_sealed_prefix(&original) {
        return Err(api_error(ShareError::LinkToEncrypted { image: name }));
    }
    let limits = gallery.limits.clone();
    let rendition = web::block(move || ShareLinkImageCopy::from_original(&name, original, false, &limits))
        .await?
        .map_err(api_error)?;
    Ok(Json(gallery.staged_images.insert(rendition)))
}

#[derive(Deserialize)]
pub struct GalleryShareLinkRequest {
    /// Rendition numbers returned by [`stage_rendition`].
    copies: Vec<u64>,
    name: String,
    views: Option<u64>,
    days: u64,
    title: Option<String>,
    preview: Option<PreviewKind>,
}

#[derive(Serialize)]
pub struct GalleryShareLinkResponse {
    number: u64,
    url: String,
    is_public: bool,
    image_count: usize,
    warnings: Vec<String>,
    failures: Vec<GalleryFailure>,
}

#[derive(Serialize)]
struct GalleryFailure {
    name: String,
    error: String,
}

/// Creates a share link from staged renditions.
pub async fn create_link(
    gallery: Data<GalleryAppState>,
    Json(request): Json<GalleryShareLinkRequest>,
) -> JsonResult<GalleryShareLinkResponse> {
    let GalleryShareLinkRequest { copies, name, views, days, title, preview } = request;
    let images = gallery.staged_images.get(&copies).ok_or_else(|| {
        ErrorBadRequest(format!(
            "the images exceed the gallery's limit of {} MiB per link; hint: select fewer, or run `client share \
             DIRECTORY --link NAME`",
            MAX_STAGED_BYTES >> 20
        ))
    })?;
    let title = title.filter(|title| !title.trim().is_empty());
    let request = ShareRequest {
        links: vec![LinkRecipient::new(&name, views).map_err(ErrorBadRequest)?],
        expires_in: Some(Duration::from_secs(days.saturating_mul(24 * 3600))),
        title: title.as_deref().map(parse_display_name).transpose().map_err(ErrorBadRequest)?,
        preview,
        limits: gallery.limits.clone(),
        ..ShareRequest::default()
    };
    let mut outcome = gallery.session.share(&images, &request).await.map_err(api_error)?;
    let Some(link) = outcome.links.pop() else {
        return Err(api_error(outcome.failures.last().map(ToString::to_string).unwrap_or_default()));
    };
    gallery.staged_images.remove(&copies);
    let failures = outcome.failures.into_iter();
    Ok(Json(GalleryShareLinkResponse {
        number: link.number,
        url: link.url,
        is_public: link.is_public,
        image_count: link.image_count,
        warnings: outcome.warnings.iter().map(ToString::to_string).collect(),
        failures: failures
            .map(|failure| GalleryFailure { name: failure.image.unwrap_or_default(), error: failure.error.to_string() })
            .collect(),
    }))
}
