//! Gallery handlers that create share links.

use std::sync::atomic::Ordering;

use actix_web::error::ErrorBadRequest;
use actix_web::web::{self, Data, Json, Query};
use bytes::Bytes;
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::share_links::MOST_PICTURES;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::unix_millis;
use serde::Deserialize;

use super::{Answered, Gallery, refused};
use crate::sharing::{LinkTo, MadeLink, SentCopy};

/// The total size of staged renditions above which the oldest are evicted.
const MOST_BYTES: usize = 512 << 20;

#[derive(Deserialize)]
pub struct Source {
    /// One of the user's sealed images. If absent, the request body is the original.
    image: Option<ImageId>,
    #[serde(default)]
    name: String,
}

/// Stages a rendition for the next share link and returns its number.
pub async fn copy(gallery: Data<Gallery>, Query(source): Query<Source>, picture: Bytes) -> Answered<u64> {
    let (original, name) = match source.image {
        None => (picture, source.name),
        Some(image) => {
            let kept = gallery.person.identity.picture(image).map_err(refused)?;
            let original = gallery.open_own(image).await?;
            (original.into(), kept.map_or(source.name, |kept| kept.name))
        }
    };
    let limits = gallery.limits.clone();
    let copy = web::block(move || SentCopy::of(&name, original, false, &limits)).await?.map_err(refused)?;
    let number = gallery.next_copy.fetch_add(1, Ordering::Relaxed);
    let mut copies = gallery.copies.lock();
    // Evict renditions left by a page that was closed before it created its link.
    while copies.len() >= MOST_PICTURES || copies.values().map(SentCopy::size).sum::<usize>() > MOST_BYTES {
        copies.pop_first();
    }
    copies.insert(number, copy);
    Ok(Json(number))
}

#[derive(Deserialize)]
pub struct NewLink {
    /// Rendition numbers returned by [`copy`].
    copies: Vec<u64>,
    name: String,
    views: Option<u64>,
    days: u64,
}

/// Creates a share link from staged renditions.
pub async fn make(gallery: Data<Gallery>, Json(new): Json<NewLink>) -> Answered<MadeLink> {
    let copies: Option<Vec<SentCopy>> = {
        let there = gallery.copies.lock();
        new.copies.iter().map(|number| there.get(number).cloned()).collect()
    };
    let copies = copies.filter(|copies| !copies.is_empty());
    let copies = copies.ok_or_else(|| ErrorBadRequest(format!("a link has at most {MOST_PICTURES} pictures")))?;
    let until = Date(unix_millis().saturating_add(new.days.saturating_mul(24 * 3_600_000)));
    let to = LinkTo { name: new.name, views: new.views, until };
    let made = gallery.person.make_link(&to, &copies, &gallery.limits).await.map_err(refused)?;
    let mut there = gallery.copies.lock();
    new.copies.iter().for_each(|number| _ = there.remove(number));
    Ok(Json(made))
}
