//! Gallery handlers for previews of unopened images. Previews do not spend a view.

use std::sync::Arc;

use actix_web::web::{self, Data, Json, Query};
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::inbox::Matter;
use image_cloud_image::Preview;
use serde::Deserialize;

use super::{Answered, Gallery, refused};
use crate::sharing::Glimpse;

#[derive(Deserialize)]
pub struct Of {
    image: ImageId,
}

/// Returns the cached preview of a downloaded image.
pub async fn of_picture(gallery: Data<Gallery>, Query(Of { image }): Query<Of>) -> Json<Glimpse> {
    Json(gallery.person.identity.glimpse(image).unwrap_or_default())
}

#[derive(Deserialize)]
pub struct OfLetter {
    letter: u64,
}

/// Returns the preview of an offered image.
pub async fn of_offer(gallery: Data<Gallery>, Query(OfLetter { letter }): Query<OfLetter>) -> Answered<Glimpse> {
    let person = &gallery.person;
    let letter = person.letter(letter).await.map_err(refused)?.letter;
    let (Matter::Offer { bytes, .. }, Some(kept)) = (&letter.matter, &letter.kept) else {
        return Ok(Json(Glimpse::default()));
    };
    let glimpse = person.glimpse(letter.number, letter.image, *bytes, kept).await.map_err(refused)?;
    Ok(Json(glimpse.unwrap_or_default()))
}

/// Returns the preview of one of the user's own images, generating and caching it on first use.
pub async fn of_own(gallery: Data<Gallery>, Query(Of { image }): Query<Of>) -> Answered<Glimpse> {
    let person = &gallery.person;
    if let Some(known) = person.identity.own_preview(image) {
        return Ok(Json(known));
    }
    // Decode one image at a time, since each takes a CPU core and memory for the full bitmap.
    let _turn = gallery.drawing.lock().await;
    let original = gallery.open_own(image).await?;
    let shared: Arc<Gallery> = gallery.clone().into_inner();
    let made = web::block(move || {
        let glimpse = Glimpse::default().with_preview(&original, Preview::Sharp, &shared.limits);
        // Best effort: if caching fails, the preview is regenerated on the next page load.
        let _ = shared.person.identity.keep_own_preview(image, &glimpse);
        glimpse
    });
    Ok(Json(made.await?))
}
