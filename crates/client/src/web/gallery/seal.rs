//! The gallery handler that seals and shares uploaded images.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use actix_web::Error;
use actix_web::web::{self, Data, Json, Query};
use bytes::Bytes;
use futures::{StreamExt, stream};
use image_cloud_base::id::UserId;
use image_cloud_base::protocol::sharing_api::parse_rights;
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{PreviewKind, detect_corruption, has_sealed_prefix};
use serde::{Deserialize, Serialize};

use super::{GalleryAppState, JsonResult, api_error, display_name};
use crate::SealedImageFile;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::output_file::{OutputDestination, default_sealed_name};
use crate::sharing::{PreviewMetadata, ShareOptions};

#[derive(Deserialize)]
pub struct GallerySealUrlQuery {
    name: String,
    /// Recipients and view quotas, e.g. `bob=3,carol=1`. Empty for an owner-only image.
    to: String,
    /// The kind of preview that recipients see before opening the image, if any.
    preview: Option<PreviewKind>,
}

#[derive(Serialize)]
pub struct GallerySealResponse {
    file: String,
    /// Whether the image was offered to every recipient.
    is_offered: bool,
    warning: Option<String>,
}

/// Seals an image if necessary, saves it in the gallery directory and offers it to its recipients, like `client share`.
pub async fn seal_and_offer(
    gallery: Data<GalleryAppState>,
    Query(query): Query<GallerySealUrlQuery>,
    upload: Bytes,
) -> JsonResult<GallerySealResponse> {
    let (session, name) = (&gallery.session, sanitize_name(&query.name));
    let quotas = if query.to.is_empty() { Vec::new() } else { parse_rights(&query.to).map_err(api_error)? };
    // Validate the recipients before sealing.
    let recipients = session.resolve_recipients(&quotas).await.map_err(api_error)?;
    let original = (!has_sealed_prefix(&upload)).then(|| OriginalImageHash::from_bytes(&upload));
    let warning = detect_corruption(&upload).map(|damage| format!("{damage}; it was encrypted as is"));
    let metadata = PreviewMetadata { name: Some(name.clone()), ..PreviewMetadata::default() };
    let metadata = match query.preview.filter(|_| original.is_some()) {
        None => metadata,
        Some(kind) => {
            let (upload, limits) = (upload.clone(), gallery.limits.clone());
            web::block(move || metadata.with_preview(&upload, kind, &limits)).await?
        }
    };
    let file = seal_or_grant(&gallery, &name, upload, quotas, &recipients).await?;
    // A previously sealed image keeps its name and path.
    let entry = session.identity.catalog_entry(file.image).ok().flatten();
    let has_same_contents = |path: &PathBuf| fs::read(path).is_ok_and(|contents| contents == file.bytes);
    let (name, existing_path) = entry.map_or((name, None), |entry| (entry.name, entry.file.filter(has_same_contents)));
    let path = match existing_path {
        Some(path) => Some(path),
        None => {
            let sink =
                OutputDestination::Numbered(gallery.scanner.directory().join(default_sealed_name(Path::new(&name))));
            let sink = sink.write(&file.bytes).map_err(api_error)?;
            sink.file().and_then(|path| std::path::absolute(path).ok())
        }
    };
    let display_name = path.as_deref().map(display_name).unwrap_or_default();
    session
        .identity
        .save_catalog_entry(&CatalogEntry { original, ..file.to_catalog_entry(name, path) })
        .map_err(api_error)?;
    // A failed offer is only a warning: the image is already sealed, and an error would prompt the user to seal it
    // again. If the blob upload fails, the image is served from this machine.
    let blob = if recipients.is_empty() { Ok(None) } else { session.upload_blob(&file, &metadata).await };
    let upload_warning = blob.as_ref().err().map(|error| {
        format!(
            "the image was not stored in the cluster ({error}): recipients can download it only while this page is \
             open"
        )
    });
    let blob = blob.ok().flatten();
    let offers = stream::iter(recipients.into_keys()).then(async |recipient| {
        let offer = async {
            session.offer_with_blob(&file, &session.get_user(&recipient.to_string()).await?, blob.as_ref()).await
        };
        offer.await.err()
    });
    let offer_warnings: Vec<String> = offers
        .filter_map(async |error| error)
        .map(|error| format!("the offer failed ({error}); hint: to retry later, drop {display_name} here"))
        .collect()
        .await;
    let (is_offered, warnings) = (
        offer_warnings.is_empty(),
        warning.into_iter().chain(upload_warning).chain(offer_warnings).collect::<Vec<_>>(),
    );
    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    Ok(Json(GallerySealResponse { file: display_name, is_offered, warning }))
}

/// Seals an image for its recipients or, if it is already sealed, sets their quotas.
async fn seal_or_grant(
    gallery: &GalleryAppState,
    name: &str,
    upload: Bytes,
    quotas: Vec<(String, u64)>,
    recipients: &BTreeMap<UserId, u64>,
) -> Result<SealedImageFile, Error> {
    let session = &gallery.session;
    if let Ok(file) = SealedImageFile::parse(upload.clone(), gallery.limits.clone()) {
        if recipients.is_empty() {
            let directory = gallery.scanner.directory().display();
            let message = format!(
                "this image is already encrypted; hint: move it to {directory} to open it, or enter recipients to \
                 share it"
            );
            return Err(api_error(message));
        }
        session.set_quotas(&file, recipients).await.map_err(api_error)?;
        return Ok(file);
    }
    let (options, limits) = (ShareOptions { to: quotas, ..ShareOptions::default() }, &gallery.limits);
    let sealed = session.seal_locally((name, &upload), recipients, &options, limits).await.map_err(api_error)?;
    SealedImageFile::parse(sealed, limits.clone()).map_err(api_error)
}
