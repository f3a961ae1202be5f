//! The share link table. Rights and view counts are stored in the image table, with the link's ID acting as a user ID.
//!
//! A link stops working when it expires, when its owner revokes it, or when the owner is expelled. The link is looked
//! up before request deduplication, so from then on even a retry of an already spent view fails.

use std::collections::BTreeMap;

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::blobs::{FileHash, KeptFile};
use image_cloud_base::protocol::share_links::NewLink;
use image_cloud_base::protocol::user::Date;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::blobs::KeptFiles;
use super::snapshot_serde;

/// Approximate size of a link, excluding its images and note.
const LINK_BYTES: u64 = 640;
/// Approximate size of one image entry in a link.
const PICTURE_BYTES: u64 = 192;
/// Maximum number of links removed per log entry, to bound apply latency. Later entries remove the rest.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// Share links and their derived indexes. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredLinks")]
pub struct Links {
    links: OrdMap<UserId, OpenLink>,
    /// Index of links by owner and number.
    #[serde(skip_serializing)]
    owned: OrdMap<(UserId, u64), UserId>,
    /// Expiry index.
    #[serde(skip_serializing)]
    due: OrdSet<(Date, UserId)>,
    #[serde(skip_serializing)]
    files: KeptFiles,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
struct StoredLinks {
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    links: OrdMap<UserId, OpenLink>,
}

impl From<StoredLinks> for Links {
    fn from(StoredLinks { links }: StoredLinks) -> Links {
        let mut table = Links::default();
        links.into_iter().for_each(|(id, link)| table.insert(id, link));
        table
    }
}

/// An active share link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenLink {
    /// The link's number, from the same sequence as inbox items.
    pub number: u64,
    pub owner: UserId,
    pub at: Date,
    pub until: Date,
    /// The blob that holds the encrypted image list.
    pub list: KeptFile,
    /// The blob of each image.
    pub pictures: BTreeMap<ImageId, KeptFile>,
    /// The link's secret and intended recipient, encrypted to the owner.
    pub note: Vec<u8>,
    /// The request that created the link or last added images to it.
    pub made_by: RequestId,
}

impl OpenLink {
    pub(super) fn new(number: u64, owner: UserId, at: Date, made_by: RequestId, link: &NewLink) -> OpenLink {
        let pictures = link.pictures.iter().map(|(file, image, _)| (*image, *file)).collect();
        OpenLink { number, owner, at, until: link.until, list: link.list, pictures, note: link.note.clone(), made_by }
    }

    /// Returns a copy of the link with additional images and an updated image list.
    pub(super) fn grown(&self, made_by: RequestId, more: &NewLink) -> OpenLink {
        let mut grown = OpenLink { list: more.list, note: more.note.clone(), made_by, ..self.clone() };
        grown.pictures.extend(more.pictures.iter().map(|(file, image, _)| (*image, *file)));
        grown
    }

    pub(super) fn files(&self) -> impl Iterator<Item = KeptFile> {
        self.pictures.values().copied().chain([self.list])
    }

    /// Returns the blob with this hash, if the link references it.
    pub fn file(&self, hash: FileHash) -> Option<KeptFile> {
        self.files().find(|file| file.hash == hash)
    }

    fn footprint_bytes(&self) -> u64 {
        LINK_BYTES + PICTURE_BYTES * self.pictures.len() as u64 + self.note.len() as u64
    }
}

impl Links {
    pub(super) fn insert(&mut self, id: UserId, link: OpenLink) {
        self.owned.insert((link.owner, link.number), id);
        self.due.insert((link.until, id));
        link.files().for_each(|file| self.files.add(link.owner, file));
        self.footprint_bytes += link.footprint_bytes();
        self.links.insert(id, link);
    }

    pub(super) fn remove(&mut self, id: UserId) {
        let Some(link) = self.links.remove(&id) else { return };
        self.owned.remove(&(link.owner, link.number));
        self.due.remove(&(link.until, id));
        link.files().for_each(|file| self.files.remove(link.owner, file));
        self.footprint_bytes -= link.footprint_bytes();
    }

    /// Removes expired links, up to a limit.
    pub(super) fn forget(&mut self, latest_date: Date) {
        for _ in 0..FORGOTTEN_AT_ONCE {
            let Some((_, id)) = self.due.get_min().copied().filter(|(until, _)| *until <= latest_date) else { break };
            self.remove(id);
        }
    }

    pub fn get(&self, id: UserId) -> Option<&OpenLink> {
        self.links.get(&id)
    }

    /// Lists an owner's links, oldest first.
    pub fn owned_by(&self, owner: UserId) -> impl Iterator<Item = (UserId, &OpenLink)> {
        let ids = self.owned.range((owner, 0)..=(owner, u64::MAX)).map(|(_, id)| *id);
        ids.filter_map(|id| Some((id, self.links.get(&id)?)))
    }

    /// Returns the ID of the owner's link with this number.
    pub(super) fn numbered(&self, owner: UserId, number: u64) -> Option<UserId> {
        self.owned.get(&(owner, number)).copied()
    }

    pub(super) fn files(&self) -> &KeptFiles {
        &self.files
    }

    pub(super) fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes
    }
}
