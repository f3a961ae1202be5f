//! Gallery handlers for the user's own images: recipients and view history.
//!
//! One original can have several sealed (encrypted) versions, because each share link gets its own. The page shows them
//! together on one card.
//!
//! The *catalog* is the local list of the user's own images. The cluster logs each view and permission change of an
//! image as an *audit entry*.

use std::collections::BTreeMap;
use std::path::PathBuf;

use actix_web::Error;
use actix_web::web::{Data, Json, Query};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_base::protocol::sharing_api::OwnedImage;
use image_cloud_base::protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::withheld::{describe_withheld, list_briefly};
use super::{GalleryAppState, JsonResult, api_error, display_name, modified_at};
use crate::api::new_request_id;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::Album;
use crate::sharing::ShareError;
use crate::sharing::closed_links::{ClosedLinks, closed_links};
use crate::sharing::photos::{AppliedChange, PermissionChange, PermissionChanges, Photos};
use crate::sharing::{DecryptedShareLink, SharingError, UserNames};

/// The number of recent audit entries searched for views.
const MAX_AUDIT_ENTRIES: u64 = 100;

/// The gallery card for an image that the user owns.
#[derive(Serialize)]
pub struct OwnedImageCard {
    image: ImageId,
    name: Option<String>,
    /// The sealed file's name, if it still exists.
    file: Option<String>,
    albums: Vec<String>,
    #[serde(rename = "changed")]
    modified_at: Option<UnixMillis>,
    expires: Option<UnixMillis>,
    /// All images sealed from the same original: one for registered users and one per share link.
    #[serde(rename = "locked")]
    sealed_versions: Vec<SealedImageVersion>,
    #[serde(rename = "readers")]
    recipients: Vec<ImageRecipient>,
}

#[derive(Serialize)]
struct SealedImageVersion {
    image: ImageId,
    #[serde(rename = "entries")]
    audit_entries: u64,
}

#[derive(Serialize)]
struct ImageRecipient {
    id: UserId,
    name: String,
    image: ImageId,
    #[serde(rename = "right")]
    balance: ViewBalance,
    /// Whether the recipient is a share link.
    is_link: bool,
    /// The share link, if it is active.
    link: Option<ActiveShareLink>,
}

/// A share link and what it gives access to. The page shows these details next to the URL.
#[derive(Clone, Serialize)]
struct ActiveShareLink {
    url: Option<String>,
    /// The album that the link belongs to.
    album: Option<String>,
    /// The number of images that the link opens.
    images: usize,
    until: UnixMillis,
}

impl ActiveShareLink {
    fn new(link: &DecryptedShareLink, albums: &[Album]) -> ActiveShareLink {
        let album = albums.iter().find(|album| album.links.contains_key(&link.number));
        ActiveShareLink {
            url: link.url.clone(),
            album: album.map(|album| album.name.clone()),
            images: link.rights.values().filter(|balance| !balance.is_revoked).count(),
            until: link.until,
        }
    }
}

/// The card of a single sealed version, before [`merge_cards`] combines the versions.
struct UnmergedCard {
    card: OwnedImageCard,
    original_hash: Option<OriginalImageHash>,
    /// Whether this version was sealed for a share link.
    is_for_link: bool,
}

/// Lists the user's own images.
pub async fn list_owned(gallery: Data<GalleryAppState>) -> JsonResult<Vec<OwnedImageCard>> {
    let session = &gallery.session;
    // The cluster may have been upgraded or restored since the gallery started.
    let about = session.cluster.identity().await.map_err(api_error)?;
    for warning in Photos::catch_up(session, &about, &gallery.limits).await.map_err(api_error)? {
        log::warn!("{warning}");
    }
    let images = session.images(&gallery.limits).await.map_err(api_error)?;
    let recipient_ids: Vec<UserId> = images.iter().flat_map(|image| image.rights.keys().copied()).collect();
    let closed = closed_links(session, &recipient_ids).await.map_err(api_error)?;
    let names = session.names(recipient_ids).await.map_err(api_error)?;
    let links = gallery.session.share_links_if_supported().await.map_err(api_error)?;

    let mut catalog: BTreeMap<ImageId, CatalogEntry> = BTreeMap::new();
    let mut paths: BTreeMap<ImageId, PathBuf> = BTreeMap::new();
    for entry in session.identity.catalog_entries().map_err(api_error)? {
        if let Some(path) = &entry.file
            && path.is_file()
        {
            paths.insert(entry.image, path.clone());
        }
        catalog.insert(entry.image, entry);
    }
    // A file in the gallery directory takes precedence over the path in the catalog.
    for (scanned, header) in gallery.sealed_images().await? {
        paths.insert(header.image, scanned.path);
    }

    // Skip damaged albums, which would only label the cards. Failing instead would leave the page without cards, and
    // thus without the buttons that revoke access.
    let albums = session.identity.readable_albums().readable;
    let links_by_id: BTreeMap<UserId, ActiveShareLink> =
        links.iter().map(|link| (link.id, ActiveShareLink::new(link, &albums))).collect();

    let mut cards = Vec::new();
    for owned in images {
        let image = owned.image;
        let file_path = paths.get(&image);
        // An image that has left its share link has a retired entry. It keeps its card until it is revoked.
        let current_entry = catalog.get(&image);
        let retired_entry =
            if current_entry.is_none() { session.identity.current_or_retired_entry(image) } else { None };
        if retired_entry.is_some() && owned.rights.values().all(|balance| balance.is_revoked) {
            continue;
        }
        let entry = current_entry.or(retired_entry.as_ref());
        let is_for_link = entry.is_some_and(|entry| entry.link.is_some());
        let card = OwnedImageCard {
            image,
            name: entry.map(|entry| entry.name.clone()),
            file: file_path.map(|path| display_name(path)),
            albums: album_names(&albums, image),
            modified_at: file_path.and_then(|path| modified_at(path)),
            expires: owned.expires,
            sealed_versions: vec![SealedImageVersion { image, audit_entries: owned.entries }],
            recipients: list_recipients(&owned, &closed, &names, &links_by_id),
        };
        let original_hash = entry.and_then(|entry| entry.original.clone());
        cards.push(UnmergedCard { card, original_hash, is_for_link });
    }
    Ok(Json(merge_cards(cards)))
}

/// Returns the names of the albums that contain `image`.
fn album_names(albums: &[Album], image: ImageId) -> Vec<String> {
    albums.iter().filter(|album| album.pictures.contains(&image)).map(|album| album.name.clone()).collect()
}

/// Lists the users and share links in an image's permissions. A share link appears there under its own user ID.
fn list_recipients(
    owned: &OwnedImage,
    closed: &ClosedLinks,
    names: &UserNames,
    links_by_id: &BTreeMap<UserId, ActiveShareLink>,
) -> Vec<ImageRecipient> {
    let mut recipients = Vec::new();
    for (&id, &balance) in &owned.rights {
        let link = links_by_id.get(&id).cloned();
        recipients.push(ImageRecipient {
            id,
            name: names.display_name(id),
            image: owned.image,
            balance,
            is_link: link.is_some() || closed.contains_key(&id),
            link,
        });
    }
    recipients
}

/// Merges each share link's card into the first card with the same original.
fn merge_cards(mut cards: Vec<UnmergedCard>) -> Vec<OwnedImageCard> {
    // Put the links' cards last, after the cards that they are merged into.
    cards.sort_by_key(|card| card.is_for_link);
    let mut index_by_original: BTreeMap<OriginalImageHash, usize> = BTreeMap::new();
    let mut merged: Vec<OwnedImageCard> = Vec::new();
    for UnmergedCard { card, original_hash, is_for_link } in cards {
        if is_for_link
            && let Some(hash) = &original_hash
            && let Some(&index) = index_by_original.get(hash)
        {
            merged[index].sealed_versions.extend(card.sealed_versions);
            merged[index].recipients.extend(card.recipients);
            continue;
        }
        if let Some(hash) = original_hash {
            index_by_original.entry(hash).or_insert(merged.len());
        }
        merged.push(card);
    }
    merged
}

#[derive(Deserialize)]
pub struct ViewHistoryUrlQuery {
    image: ImageId,
    /// The image's total number of audit entries, as its card reported it.
    #[serde(rename = "entries")]
    audit_entries: u64,
}

#[derive(Serialize)]
pub struct ViewHistoryEntry {
    #[serde(rename = "who")]
    viewer: String,
    at: UnixMillis,
    /// The number of views reserved for offline use, or `None` for a single online view.
    leased: Option<u64>,
}

/// Lists the views of one of the user's images, newest first.
pub async fn view_history(
    gallery: Data<GalleryAppState>,
    Query(query): Query<ViewHistoryUrlQuery>,
) -> JsonResult<Vec<ViewHistoryEntry>> {
    let session = &gallery.session;
    let header = gallery.load_header(query.image).await?;
    let skipped_entries = query.audit_entries.saturating_sub(MAX_AUDIT_ENTRIES);
    let request = header.rights_query(skipped_entries);
    let info = session.cluster.query_rights(session.signer(), new_request_id(), &request).await.map_err(api_error)?;
    let audit = info.owned.ok_or_else(|| api_error(SharingError::NotTheOwner))?.audit;
    let names = session.names(audit.iter().map(|entry| entry.by)).await.map_err(api_error)?;

    let mut history = Vec::new();
    for entry in audit.iter().rev() {
        let leased = match entry.action {
            ImageRightsAction::View => None,
            ImageRightsAction::Lease { views, .. } => Some(views),
            _ => continue,
        };
        history.push(ViewHistoryEntry { viewer: names.display_name(entry.by), at: entry.at, leased });
    }
    Ok(Json(history))
}

#[derive(Deserialize)]
pub struct ImageRecipientUrlQuery {
    image: ImageId,
    #[serde(rename = "reader")]
    recipient: UserId,
}

/// Takes a photo from a recipient, and returns a note about the related photos that closed too. A share link that
/// contains only this image is withdrawn.
pub async fn revoke_views(
    gallery: Data<GalleryAppState>,
    Query(ImageRecipientUrlQuery { image, recipient }): Query<ImageRecipientUrlQuery>,
) -> JsonResult<Option<String>> {
    let session = &gallery.session;
    let changes =
        change_permission(&gallery, image, PermissionChange::Revoke { grantee: recipient.to_string() }).await?;
    let links = session.share_links_if_supported().await.map_err(api_error)?;
    let has_only_this_image = |link: &DecryptedShareLink| link.rights.len() == 1 && link.rights.contains_key(&image);
    if let Some(link) = links.iter().find(|link| link.id == recipient && has_only_this_image(link)) {
        session.withdraw_share_link(link).await.map_err(api_error)?;
    }
    let related = changes.iter().filter(|change| change.is_related && change.views_before > 0);
    let names = list_briefly(related.map(|change| change.name.clone()));
    let note = format!("Also closed, because it may be the same photo: {names}. To undo that, use +1 view there.");
    Ok(Json((!names.is_empty()).then_some(note)))
}

/// Grants a recipient one more view, even of a photo that was taken away.
pub async fn grant_view(
    gallery: Data<GalleryAppState>,
    Query(ImageRecipientUrlQuery { image, recipient }): Query<ImageRecipientUrlQuery>,
) -> JsonResult<Option<String>> {
    let grant = PermissionChange::Grant { grantee: recipient.to_string(), views: 1 };
    if change_permission(&gallery, image, grant).await?.is_empty() {
        return Err(api_error("this share link no longer has the image; hint: reload the page"));
    }
    Ok(Json(None))
}

async fn change_permission(
    gallery: &Data<GalleryAppState>,
    image: ImageId,
    change: PermissionChange,
) -> Result<Vec<AppliedChange>, Error> {
    // This must work even if this machine has no copy of the image.
    let header = gallery.load_header(image).await.ok();
    let planning = PermissionChanges::of_image(&gallery.session, &gallery.limits, (image, header.as_ref()), change);
    let changes = planning.await.map_err(api_error)?;
    if let Some(text) = describe_withheld(changes.withheld()) {
        return Err(api_error(text));
    }
    let mut results = Vec::new();
    for index in 0..changes.count() {
        results.push(changes.apply(index, new_request_id()).await);
    }
    let stored = changes.photos.finish().await.map_err(ShareError::RecordNotStored);
    let applied = results.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>().map_err(api_error)?;
    changes.update_link_lists().await.map_err(api_error)?;
    stored.map_err(api_error)?;
    changes.photos.take_damage().map_or(Ok(applied), |error| Err(api_error(error)))
}

#[cfg(test)]
mod tests;
