//! The share link table. Rights and view counts are stored in the image table, with the link's ID acting as a user ID.
//!
//! A link stops working when it expires, when its owner revokes it, or when the owner is expelled. From then on, even
//! a retry of a view that was already counted fails, because the link is checked before the request's ID.

mod commands;
mod put;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::share_links::NewShareLink;
use image_cloud_protocol::user::UnixMillis;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::blobs::BlobRefCounts;
use super::snapshot_serde;

/// Approximate size of a link, excluding its images and [`ShareLinkRecord::note`].
const LINK_BYTES: u64 = 640;
/// Approximate size of one image entry in a link.
const IMAGE_BYTES: u64 = 192;
/// Maximum number of links removed per log entry, to bound apply latency. Later entries remove the rest.
const MAX_EXPIRIES_PER_ENTRY: usize = 1_000;

/// Share links and their derived indexes. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ShareLinkTableSnapshot")]
pub struct ShareLinkTable {
    links: OrdMap<UserId, ShareLinkRecord>,
    /// The ID of each link, keyed by its owner and number.
    #[serde(skip_serializing)]
    by_owner: OrdMap<(UserId, u64), UserId>,
    /// Expiry index: each link's expiry time and ID.
    #[serde(skip_serializing)]
    by_expiry: OrdSet<(UnixMillis, UserId)>,
    /// The blobs (encrypted files) that the links reference.
    #[serde(skip_serializing)]
    ref_counts: BlobRefCounts,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
#[serde(rename = "StoredLinks")]
struct ShareLinkTableSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    links: OrdMap<UserId, ShareLinkRecord>,
}

impl From<ShareLinkTableSnapshot> for ShareLinkTable {
    fn from(ShareLinkTableSnapshot { links }: ShareLinkTableSnapshot) -> ShareLinkTable {
        let mut table = ShareLinkTable::default();
        for (id, link) in links {
            table.insert(id, link);
        }
        table
    }
}

/// An active share link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "OpenLink")]
pub struct ShareLinkRecord {
    /// The link's number, from the same sequence as inbox items.
    pub number: u64,
    pub owner: UserId,
    /// When the link was created.
    pub at: UnixMillis,
    /// When the link expires.
    pub until: UnixMillis,
    /// The blob that holds the encrypted image list.
    pub list: BlobRef,
    /// The blob of each image.
    #[serde(rename = "pictures")]
    pub images: BTreeMap<ImageId, BlobRef>,
    /// The link's secret and intended recipient, encrypted to the owner.
    pub note: Vec<u8>,
    /// The request that created or last edited the link.
    pub made_by: RequestId,
}

impl ShareLinkRecord {
    pub(super) fn new(
        number: u64,
        owner: UserId,
        created_at: UnixMillis,
        request_id: RequestId,
        link: &NewShareLink,
    ) -> ShareLinkRecord {
        let images = link.images.iter().map(|(blob, image, _)| (*image, *blob)).collect();
        ShareLinkRecord {
            number,
            owner,
            at: created_at,
            until: link.until,
            list: link.list,
            images,
            note: link.note.clone(),
            made_by: request_id,
        }
    }

    /// Returns a copy of the link with additional images and the update's image list and note. The expiry is unchanged.
    pub(super) fn extended(&self, request_id: RequestId, update: &NewShareLink) -> ShareLinkRecord {
        let mut link =
            ShareLinkRecord { list: update.list, note: update.note.clone(), made_by: request_id, ..self.clone() };
        link.images.extend(update.images.iter().map(|(blob, image, _)| (*image, *blob)));
        link
    }

    pub(super) fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        self.images.values().copied().chain([self.list])
    }

    /// Returns the blob with this hash, if the link references it.
    pub fn file(&self, hash: FileHash) -> Option<BlobRef> {
        self.blobs().find(|blob| blob.hash == hash)
    }

    fn footprint_bytes(&self) -> u64 {
        LINK_BYTES + IMAGE_BYTES * self.images.len() as u64 + self.note.len() as u64
    }
}

impl ShareLinkTable {
    pub(super) fn insert(&mut self, id: UserId, link: ShareLinkRecord) {
        self.by_owner.insert((link.owner, link.number), id);
        self.by_expiry.insert((link.until, id));
        for blob in link.blobs() {
            self.ref_counts.add(link.owner, blob);
        }
        self.footprint_bytes += link.footprint_bytes();
        self.links.insert(id, link);
    }

    pub(super) fn remove(&mut self, id: UserId) {
        let Some(link) = self.links.remove(&id) else { return };
        self.by_owner.remove(&(link.owner, link.number));
        self.by_expiry.remove(&(link.until, id));
        for blob in link.blobs() {
            self.ref_counts.remove(link.owner, blob);
        }
        self.footprint_bytes -= link.footprint_bytes();
    }

    /// Removes expired links, up to a limit.
    pub(super) fn expire(&mut self, latest_timestamp: UnixMillis) {
        for _ in 0..MAX_EXPIRIES_PER_ENTRY {
            let Some(&(expires_at, id)) = self.by_expiry.get_min() else { break };
            if expires_at > latest_timestamp {
                break;
            }
            self.remove(id);
        }
    }

    pub(super) fn has_expired_links(&self, now: UnixMillis) -> bool {
        self.by_expiry.get_min().is_some_and(|(until, _)| *until <= now)
    }

    pub(crate) fn get(&self, id: UserId) -> Option<&ShareLinkRecord> {
        self.links.get(&id)
    }

    /// Lists an owner's links, oldest first.
    pub fn owned_by(&self, owner: UserId) -> impl Iterator<Item = (UserId, &ShareLinkRecord)> {
        let ids = self.by_owner.range((owner, 0)..=(owner, u64::MAX)).map(|(_, id)| *id);
        ids.filter_map(|id| Some((id, self.links.get(&id)?)))
    }

    /// Returns the ID of the owner's link with this number.
    pub(super) fn id_by_number(&self, owner: UserId, number: u64) -> Option<UserId> {
        self.by_owner.get(&(owner, number)).copied()
    }

    pub(super) fn ref_counts(&self) -> &BlobRefCounts {
        &self.ref_counts
    }

    pub(super) fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes
    }
}
