//! Gallery handlers that list the user's own photos, who can open them, and their view history.
//!
//! The cluster logs each view and permission change of an image as an *audit entry*.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use actix_web::Error;
use actix_web::web::{Data, Json, Query};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing::album_record::AlbumRecord;
use image_cloud_sharing::names::fold_name;
use image_cloud_sharing::photos::{Overview, OwnedPhoto, Photos};
use serde::{Deserialize, Serialize};

use super::wording::{UNNAMED_PHOTO, describe_warning, plain};
use super::{GalleryAppState, JsonResult, api_error, display_name, modified_at};

/// How many single copies the first listing asks for. On a local network, that takes a fraction of a second.
const MAX_QUICK_QUERIES: usize = 100;

/// The number of views that a photo's details list.
const MAX_LISTED_VIEWS: usize = 100;

#[derive(Serialize)]
pub struct Library {
    photos: Vec<PhotoCard>,
    holders: Vec<HolderCard>,
    albums: Vec<AlbumCard>,
    unchecked: usize,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct PhotoCard {
    #[serde(flatten)]
    photo: OwnedPhoto,
    /// The name of the encrypted file.
    file: Option<String>,
    modified_at: Option<UnixMillis>,
    /// The albums that have an earlier version.
    outdated_albums: Vec<String>,
}

/// A user or an active share link.
#[derive(Serialize)]
struct HolderCard {
    id: UserId,
    name: String,
    /// The same for all holders that one revocation covers.
    person: String,
    link: Option<LinkCard>,
}

#[derive(Serialize)]
struct LinkCard {
    number: u64,
    /// `None` if the link was created with other keys.
    url: Option<String>,
    until: UnixMillis,
    opened: Option<UnixMillis>,
}

#[derive(Serialize)]
struct AlbumCard {
    name: String,
    recipients: Vec<AlbumRecipient>,
    keeps_location: bool,
}

#[derive(Serialize)]
struct AlbumRecipient {
    name: String,
    /// `None` for a banned user, and for a link that waits for its first photo.
    holder: Option<UserId>,
    is_link: bool,
    /// `None` for unlimited views.
    views: Option<u64>,
}

#[derive(Deserialize)]
pub struct LibraryUrlQuery {
    /// Whether to respond soon, even if some photos stay unchecked.
    #[serde(default)]
    quick: bool,
}

/// Lists the user's own photos, and everyone who can open them.
pub async fn list_owned(gallery: Data<GalleryAppState>, Query(query): Query<LibraryUrlQuery>) -> JsonResult<Library> {
    let (overview, warnings) = survey(&gallery, query.quick).await?;
    Ok(Json(Library {
        holders: overview.names.iter().map(|(id, name)| holder_card(*id, name, &overview)).collect(),
        albums: overview.albums.iter().map(|album| album_card(album, &overview)).collect(),
        photos: overview.photos.into_iter().map(photo_card).collect(),
        unchecked: overview.unchecked,
        warnings,
    }))
}

/// Returns the overview, and the warnings about the owner's record. A damaged record is only a warning, because the owner
/// must still be able to take access away.
pub(super) async fn survey(gallery: &Data<GalleryAppState>, is_quick: bool) -> Result<(Overview, Vec<String>), Error> {
    let photos = Photos::open(&gallery.session, &gallery.limits).await.map_err(api_error)?;
    let mut found: BTreeMap<ImageId, PathBuf> = BTreeMap::new();
    if !is_quick {
        let files = gallery.unrecorded_files(usize::MAX).await?;
        found.extend(files.into_iter().map(|(path, file)| (file.image, path)));
    }
    let max_queries = if is_quick { MAX_QUICK_QUERIES } else { usize::MAX };
    let overview = photos.overview(&gallery.copy_cache, found, max_queries).await.map_err(api_error)?;
    photos.finish_giving().await;
    let mut warnings = Vec::from_iter(photos.take_damage().map(|error| plain(&error.to_string())));
    warnings.extend(photos.take_warnings().into_iter().filter_map(|warning| describe_warning(&warning.into())));
    Ok((overview, warnings))
}

fn photo_card(mut photo: OwnedPhoto) -> PhotoCard {
    if photo.name == photo.image.to_string() {
        UNNAMED_PHOTO.clone_into(&mut photo.name);
    }
    let file = photo.file.as_deref();
    let outdated = photo.albums.iter().filter(|(_, member)| photo.versions[member] < photo.versions[&photo.image]);
    let outdated_albums = outdated.map(|(album, _)| album.clone()).collect();
    PhotoCard { outdated_albums, file: file.map(display_name), modified_at: file.and_then(modified_at), photo }
}

fn holder_card(id: UserId, name: &str, overview: &Overview) -> HolderCard {
    let link = overview.links.iter().find(|link| link.id == id);
    let link = link.map(|link| LinkCard {
        number: link.number,
        url: link.url.clone(),
        until: link.until,
        opened: link.opened,
    });
    HolderCard { id, name: name.to_owned(), person: fold_name(name), link }
}

fn album_card(record: &AlbumRecord, overview: &Overview) -> AlbumCard {
    let link_ids: BTreeSet<UserId> = overview.links.iter().map(|link| link.id).collect();
    let mut recipients = Vec::new();
    for (name, views) in record.recipients() {
        let user = overview.names.iter().find(|(id, other)| *other == name && !link_ids.contains(id));
        let holder = user.map(|(id, _)| *id);
        recipients.push(AlbumRecipient { name: name.clone(), holder, is_link: false, views: Some(views) });
    }
    for (id, link) in &record.state.links {
        if let Some(name) = overview.names.get(id) {
            recipients.push(AlbumRecipient { name: name.clone(), holder: Some(*id), is_link: true, views: link.views });
        }
    }
    for link in record.state.waiting_links.values() {
        recipients.push(AlbumRecipient { name: link.name.clone(), holder: None, is_link: true, views: link.views });
    }
    AlbumCard { name: record.album.name.clone(), recipients, keeps_location: record.album.keep_location }
}

#[derive(Serialize)]
pub struct ViewHistoryEntry {
    viewer: String,
    at: UnixMillis,
    /// The number of views reserved for offline use, or `None` for a single online view.
    leased: Option<u64>,
}

/// Lists the latest views of some copies by others, newest first.
pub async fn view_history(
    gallery: Data<GalleryAppState>,
    Json(copies): Json<Vec<ImageId>>,
) -> JsonResult<Vec<ViewHistoryEntry>> {
    let session = &gallery.session;
    let mut views = Vec::new();
    for image in copies {
        let header = gallery.load_header(image).await?;
        for entry in session.audit_report(&header).await.map_err(api_error)?.audit {
            let leased = match entry.action {
                ImageRightsAction::View if entry.by != session.identity.user() => None,
                ImageRightsAction::Lease { views, .. } => Some(views),
                _ => continue,
            };
            views.push((entry, leased));
        }
    }
    views.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.commit));
    views.truncate(MAX_LISTED_VIEWS);
    let names = session.names(views.iter().map(|(entry, _)| entry.by)).await.map_err(api_error)?;
    let history = views.into_iter().map(|(entry, leased)| ViewHistoryEntry {
        viewer: names.get(entry.by).unwrap_or("Someone").to_owned(),
        at: entry.at,
        leased,
    });
    Ok(Json(history.collect()))
}
