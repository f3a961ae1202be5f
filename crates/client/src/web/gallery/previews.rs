//! Small previews of pictures that are not open. They cost no view.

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

/// What the owner lets the user see of a picture that is here.
pub async fn of_picture(gallery: Data<Gallery>, Query(Of { image }): Query<Of>) -> Json<Glimpse> {
    Json(gallery.person.identity.glimpse(image).unwrap_or_default())
}

#[derive(Deserialize)]
pub struct OfLetter {
    letter: u64,
}

/// What the owner lets the user see of an offered picture.
pub async fn of_offer(gallery: Data<Gallery>, Query(OfLetter { letter }): Query<OfLetter>) -> Answered<Glimpse> {
    let person = &gallery.person;
    let letter = person.letter(letter).await.map_err(refused)?.letter;
    let (Matter::Offer { bytes, .. }, Some(kept)) = (&letter.matter, &letter.kept) else {
        return Ok(Json(Glimpse::default()));
    };
    let glimpse = person.glimpse(letter.number, letter.image, *bytes, kept).await.map_err(refused)?;
    Ok(Json(glimpse.unwrap_or_default()))
}

/// The preview of one of the user's own pictures. It is made when it is first wanted, and then kept on this machine.
pub async fn of_own(gallery: Data<Gallery>, Query(Of { image }): Query<Of>) -> Answered<Glimpse> {
    let person = &gallery.person;
    if let Some(known) = person.identity.own_preview(image) {
        return Ok(Json(known));
    }
    // Decoding takes a core and the memory of the whole picture.
    let _turn = gallery.drawing.lock().await;
    let original = gallery.open_own(image).await?;
    let shared: Arc<Gallery> = gallery.clone().into_inner();
    let made = web::block(move || {
        let glimpse = Glimpse::default().with_preview(&original, Preview::Sharp, &shared.limits);
        // Without a stored one, the next page makes it again.
        let _ = shared.person.identity.keep_own_preview(image, &glimpse);
        glimpse
    });
    Ok(Json(made.await?))
}
