//! Gallery handlers for the user's own images: recipients and view history.

use std::collections::BTreeMap;
use std::path::PathBuf;

use actix_web::web::{Data, Json, Query};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::{AuditEntry, ImageAction, Right};
use image_cloud_base::protocol::user::Date;
use serde::{Deserialize, Serialize};

use super::{Answered, Gallery, changed, refused, shown};
use crate::api::fresh_id;
use crate::keystore::{KeptPicture, OriginalHash};
use crate::sharing::{OwnLink, PeopleError};

/// The number of recent audit entries searched for views.
const ENTRIES: u64 = 100;

/// The gallery card for an image that the user owns.
#[derive(Serialize)]
pub struct Own {
    image: ImageId,
    name: Option<String>,
    /// The sealed file's name, if it still exists.
    file: Option<String>,
    albums: Vec<String>,
    changed: Option<Date>,
    expires: Option<Date>,
    /// All images sealed from the same original: one for registered users and one per share link.
    locked: Vec<Locked>,
    readers: Vec<Reader>,
}

#[derive(Serialize)]
struct Locked {
    image: ImageId,
    entries: u64,
}

#[derive(Serialize)]
struct Reader {
    id: UserId,
    name: String,
    image: ImageId,
    right: Right,
    /// Whether the recipient is a share link.
    is_link: bool,
    /// The share link's URL, if it is active.
    url: Option<String>,
}

/// Lists the user's own images.
pub async fn own(gallery: Data<Gallery>) -> Answered<Vec<Own>> {
    let person = &gallery.person;
    let images = person.images(&gallery.limits).await.map_err(refused)?;
    let names = person.names(images.iter().flat_map(|image| image.rights.keys().copied())).await.map_err(refused)?;
    let links = links(&gallery).await?;
    let mut kept: BTreeMap<ImageId, KeptPicture> = BTreeMap::new();
    let mut places: BTreeMap<ImageId, PathBuf> = BTreeMap::new();
    for picture in person.identity.pictures().map_err(refused)? {
        places.extend(picture.file.clone().filter(|path| path.is_file()).map(|path| (picture.image, path)));
        kept.insert(picture.image, picture);
    }
    places.extend(gallery.locked().await?.into_iter().map(|(path, file)| (file.image, path)));
    let albums = person.identity.albums().map_err(refused)?;
    let albums = |image| {
        let having = albums.iter().filter(|album| album.pictures.contains(&image));
        having.map(|album| album.name.clone()).collect()
    };
    let cards = images.into_iter().map(|image| {
        let (place, kept) = (places.get(&image.image), kept.get(&image.image));
        let reader = |(user, right): (&UserId, &Right)| {
            let link = links.iter().find(|link| link.id == *user);
            let is_link = kept.is_some_and(|kept| kept.link.is_some());
            let url = link.and_then(|link| link.url.clone());
            Reader { id: *user, name: names.of(*user), image: image.image, right: *right, is_link, url }
        };
        let card = Own {
            image: image.image,
            name: kept.map(|kept| kept.name.clone()),
            file: place.map(|path| shown(path)),
            albums: albums(image.image),
            changed: place.and_then(|path| changed(path)),
            expires: image.expires,
            locked: vec![Locked { image: image.image, entries: image.entries }],
            readers: image.rights.iter().map(reader).collect(),
        };
        let is_for_link = kept.is_some_and(|kept| kept.link.is_some());
        (card, kept.and_then(|kept| kept.original.clone()), is_for_link)
    });
    Ok(Json(join(cards.collect())))
}

/// Merges each share link's card into the card with the same original.
fn join(mut cards: Vec<(Own, Option<OriginalHash>, bool)>) -> Vec<Own> {
    cards.sort_by_key(|(_, _, is_for_link)| *is_for_link);
    let mut places: BTreeMap<OriginalHash, usize> = BTreeMap::new();
    let mut joined: Vec<Own> = Vec::new();
    for (card, original, is_for_link) in cards {
        if let Some(place) = original.as_ref().filter(|_| is_for_link).and_then(|original| places.get(original)) {
            joined[*place].locked.extend(card.locked);
            joined[*place].readers.extend(card.readers);
            continue;
        }
        original.map(|original| places.entry(original).or_insert(joined.len()));
        joined.push(card);
    }
    joined
}

async fn links(gallery: &Gallery) -> Result<Vec<OwnLink>, actix_web::Error> {
    if !gallery.person.about.keeps_pictures {
        return Ok(Vec::new());
    }
    gallery.person.links().await.map_err(refused)
}

#[derive(Deserialize)]
pub struct About {
    image: ImageId,
    entries: u64,
}

#[derive(Serialize)]
pub struct View {
    who: String,
    at: Date,
    /// The number of views leased, or `None` for a single online view.
    leased: Option<u64>,
}

/// Lists the views of one of the user's images, newest first.
pub async fn views(gallery: Data<Gallery>, Query(about): Query<About>) -> Answered<Vec<View>> {
    let (person, file) = (&gallery.person, gallery.header(about.image).await?);
    let after = file.look(about.entries.saturating_sub(ENTRIES));
    let look = person.cluster.look(person.signer(), fresh_id(), &after).await.map_err(refused)?;
    let audit = look.owned.ok_or_else(|| refused(PeopleError::NotTheOwner))?.audit;
    let names = person.names(audit.iter().map(|entry| entry.by)).await.map_err(refused)?;
    let view = |entry: &AuditEntry| {
        let leased = match entry.action {
            ImageAction::View => None,
            ImageAction::Lease { views, .. } => Some(views),
            _ => return None,
        };
        Some(View { who: names.of(entry.by), at: entry.at, leased })
    };
    Ok(Json(audit.iter().rev().filter_map(view).collect()))
}

#[derive(Deserialize)]
pub struct OfReader {
    image: ImageId,
    reader: UserId,
}

/// Revokes a recipient's remaining views of an image. A share link that contains only this image is closed.
pub async fn take_back(gallery: Data<Gallery>, Query(OfReader { image, reader }): Query<OfReader>) -> Answered<()> {
    let person = &gallery.person;
    let links = links(&gallery).await?;
    if let Some(link) = links.iter().find(|link| link.id == reader && link.rights.len() == 1) {
        person.cluster.close_link(person.signer(), link.number).await.map_err(refused)?;
        return Ok(Json(()));
    }
    let file = gallery.header(image).await?;
    let revoke = ImageAction::Revoke { user: reader };
    person.act(&file, revoke, fresh_id()).await.map(|_| Json(())).map_err(refused)
}

/// Grants a recipient one more view.
pub async fn give(gallery: Data<Gallery>, Query(OfReader { image, reader }): Query<OfReader>) -> Answered<()> {
    let file = gallery.header(image).await?;
    let grant = ImageAction::Grant { user: reader, views: 1 };
    gallery.person.act(&file, grant, fresh_id()).await.map(|_| Json(())).map_err(refused)
}
