//! Gallery handlers that create share links.
//!
//! The page first *stages* each image: the gallery prepares the *copy* that the link serves, keeps it
//! in memory and returns a number for it. The page then creates the link from these numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_web::error::ErrorBadRequest;
use actix_web::web::{self, Data, Json, Query};
use bytes::Bytes;
use image_cloud_base::id::ImageId;
use image_cloud_image::{PreviewKind, has_sealed_prefix};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::withheld::describe_warnings;
use super::{GalleryAppState, JsonResult, api_error};
use crate::sharing::{ImageSource, LinkRecipient, ShareError, ShareLinkImageCopy, ShareRequest, parse_display_name};

/// Limits on staged images, above which the oldest are evicted. Otherwise, the images of a page that is closed before
/// it creates its link would stay in memory forever.
const MAX_STAGED_BYTES: usize = MAX_STAGED_MIB * 1024 * 1024;
const MAX_STAGED_MIB: usize = 512;
const MAX_STAGED_IMAGES: usize = 2_000;

/// Images that are prepared for the next share link.
#[derive(Default)]
pub struct StagedImages(Mutex<StagedImageTable>);

#[derive(Default)]
struct StagedImageTable {
    /// The copies by number. Numbers only increase, so the first copy is the oldest.
    copies: BTreeMap<u64, ShareLinkImageCopy>,
    last_number: u64,
}

impl StagedImageTable {
    fn is_full(&self) -> bool {
        self.copies.len() >= MAX_STAGED_IMAGES || self.total_bytes() > MAX_STAGED_BYTES
    }

    fn total_bytes(&self) -> usize {
        self.copies.values().map(ShareLinkImageCopy::size).sum()
    }
}

impl StagedImages {
    /// Stages an image and returns its number.
    fn insert(&self, copy: ShareLinkImageCopy) -> u64 {
        let mut staged = self.0.lock();
        while staged.is_full() {
            staged.copies.pop_first();
        }
        staged.last_number += 1;
        let number = staged.last_number;
        staged.copies.insert(number, copy);
        number
    }

    /// Returns `None` if one of the images was evicted.
    fn get(&self, numbers: &[u64]) -> Option<Vec<ImageSource>> {
        let staged = self.0.lock();
        numbers.iter().map(|number| staged.copies.get(number).cloned().map(ImageSource::link_copy)).collect()
    }

    fn remove(&self, numbers: &[u64]) {
        let mut staged = self.0.lock();
        for number in numbers {
            staged.copies.remove(number);
        }
    }
}

#[derive(Deserialize)]
pub struct StageLinkImageUrlQuery {
    /// One of the user's sealed images. If absent, the request body is the original.
    image: Option<ImageId>,
    #[serde(default)]
    name: String,
}

/// Stages a copy for the next share link and returns its number.
pub async fn stage_copy(
    gallery: Data<GalleryAppState>,
    Query(query): Query<StageLinkImageUrlQuery>,
    body: Bytes,
) -> JsonResult<u64> {
    let (original, entry) = match query.image {
        None => (body, None),
        Some(image) => {
            let entry = gallery.session.identity.catalog_entry(image).map_err(api_error)?;
            let original = gallery.open_as_owner(image).await?;
            (original.into(), entry)
        }
    };
    let name = entry.as_ref().map_or(query.name, |entry| entry.name.clone());
    if has_sealed_prefix(&original) {
        return Err(api_error(ShareError::LinkToEncrypted { image: name }));
    }
    let limits = gallery.limits.clone();
    let send_original = false;
    let copy = web::block(move || ShareLinkImageCopy::from_original(&name, original, send_original, &limits))
        .await?
        .map_err(api_error)?;
    Ok(Json(gallery.staged_images.insert(copy.decrypted_from(entry.as_ref()))))
}

#[derive(Deserialize)]
pub struct GalleryShareLinkRequest {
    /// The numbers returned by [`stage_copy`].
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

/// Creates a share link from staged copies.
pub async fn create_link(
    gallery: Data<GalleryAppState>,
    Json(request): Json<GalleryShareLinkRequest>,
) -> JsonResult<GalleryShareLinkResponse> {
    let GalleryShareLinkRequest { copies: copy_numbers, name, views, days, title, preview } = request;
    // An image is missing if staging later ones exceeded the limits and evicted it.
    let images = gallery.staged_images.get(&copy_numbers).ok_or_else(|| {
        ErrorBadRequest(format!(
            "the images exceed the gallery's limit of {MAX_STAGED_MIB} MiB per link; hint: select fewer, or run \
             `client share DIRECTORY --link NAME`"
        ))
    })?;
    let recipient = LinkRecipient::new(&name, views).map_err(ErrorBadRequest)?;
    let title = match title {
        Some(title) if !title.trim().is_empty() => Some(parse_display_name(&title).map_err(ErrorBadRequest)?),
        _ => None,
    };
    let share_request = ShareRequest {
        links: vec![recipient],
        expires_in: Some(Duration::from_secs(days.saturating_mul(24 * 3600))),
        title,
        preview,
        limits: gallery.limits.clone(),
        ..ShareRequest::default()
    };

    let mut outcome = gallery.session.share(&images, &share_request).await.map_err(api_error)?;
    let warnings = describe_warnings(&outcome);
    let Some(link) = outcome.links.pop() else {
        let reason = match outcome.failures.last() {
            Some(failure) if !matches!(failure.error, ShareError::AllWithheld) => failure.to_string(),
            _ => warnings.join("; "),
        };
        return Err(api_error(reason));
    };
    gallery.staged_images.remove(&copy_numbers);

    let failures = outcome
        .failures
        .into_iter()
        .map(|failure| GalleryFailure { name: failure.image.unwrap_or_default(), error: failure.error.to_string() })
        .collect();
    Ok(Json(GalleryShareLinkResponse {
        number: link.number,
        url: link.url,
        is_public: link.is_public,
        image_count: link.image_count,
        warnings,
        failures,
    }))
}

#[cfg(test)]
mod tests {
    use image_cloud_image::ImageSizeLimits;

    use super::*;

    #[test]
    fn staging_has_its_full_capacity_after_evictions_and_removals() {
        let original = Bytes::from_static(b"GIF89a");
        let copy = ShareLinkImageCopy::from_original("cat.gif", original, true, &ImageSizeLimits::default()).unwrap();
        let staged = StagedImages::default();
        let evicted = staged.insert(copy.clone());
        let mut numbers = Vec::new();
        for _ in 0..MAX_STAGED_IMAGES {
            numbers.push(staged.insert(copy.clone()));
        }
        assert!(staged.get(&[evicted]).is_none());

        let removed = numbers.split_off(MAX_STAGED_IMAGES - 3);
        staged.remove(&removed);
        for _ in removed {
            numbers.push(staged.insert(copy.clone()));
        }
        assert_eq!(staged.get(&numbers).unwrap().len(), MAX_STAGED_IMAGES);
    }
}
