//! The table of links. Rights and views are those of the table of images, where the id of a link stands in the place of a user.
//!
//! A link is over with its date, when its owner takes it back, or when the owner is expelled. It is looked for before the memory of request
//! ids, so from then on even a view that was spent opens nothing.

use std::collections::BTreeMap;

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::blobs::{FileHash, KeptFile};
use image_cloud_base::protocol::share_links::NewLink;
use image_cloud_base::protocol::user::Date;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::blobs::KeptFiles;
use super::snapshot_serde;

/// About how many bytes a link takes, without its pictures and its note.
const LINK_BYTES: u64 = 640;
/// About how many bytes a picture of a link takes.
const PICTURE_BYTES: u64 = 192;
/// The most links that one log entry removes, so that no entry takes long. The next entries remove the others.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// The table. Its maps are persistent data structures: a clone shares all data that does not change afterwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredLinks")]
pub struct Links {
    links: OrdMap<UserId, OpenLink>,
    /// The links of each owner, by number.
    #[serde(skip_serializing)]
    owned: OrdMap<(UserId, u64), UserId>,
    /// When each link ends.
    #[serde(skip_serializing)]
    due: OrdSet<(Date, UserId)>,
    #[serde(skip_serializing)]
    files: KeptFiles,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
}

/// The table in the form that it has in a snapshot.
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

/// A link that works.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenLink {
    /// Its number among the letters.
    pub number: u64,
    pub owner: UserId,
    pub at: Date,
    pub until: Date,
    /// The encrypted list.
    pub list: KeptFile,
    /// The kept file of each picture.
    pub pictures: BTreeMap<ImageId, KeptFile>,
    /// The secret and whom it is for, encrypted to the owner.
    pub note: Vec<u8>,
    /// The request that made it, or the last one that added pictures.
    pub made_by: RequestId,
}

impl OpenLink {
    pub(super) fn new(number: u64, owner: UserId, at: Date, made_by: RequestId, link: &NewLink) -> OpenLink {
        let pictures = link.pictures.iter().map(|(file, image, _)| (*image, *file)).collect();
        OpenLink { number, owner, at, until: link.until, list: link.list, pictures, note: link.note.clone(), made_by }
    }

    /// The same link with more pictures, and a new list of all of them.
    pub(super) fn grown(&self, made_by: RequestId, more: &NewLink) -> OpenLink {
        let mut grown = OpenLink { list: more.list, note: more.note.clone(), made_by, ..self.clone() };
        grown.pictures.extend(more.pictures.iter().map(|(file, image, _)| (*image, *file)));
        grown
    }

    pub(super) fn files(&self) -> impl Iterator<Item = KeptFile> {
        self.pictures.values().copied().chain([self.list])
    }

    /// The kept file with this hash, if it belongs to the link.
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

    /// Removes the links that are over by this date, up to a limit.
    pub(super) fn forget(&mut self, latest_date: Date) {
        for _ in 0..FORGOTTEN_AT_ONCE {
            let Some((_, id)) = self.due.get_min().copied().filter(|(until, _)| *until <= latest_date) else { break };
            self.remove(id);
        }
    }

    /// The link with this id.
    pub fn get(&self, id: UserId) -> Option<&OpenLink> {
        self.links.get(&id)
    }

    /// The links of an owner, the oldest first.
    pub fn owned_by(&self, owner: UserId) -> impl Iterator<Item = (UserId, &OpenLink)> {
        let ids = self.owned.range((owner, 0)..=(owner, u64::MAX)).map(|(_, id)| *id);
        ids.filter_map(|id| Some((id, self.links.get(&id)?)))
    }

    /// The id of the owner's link with this number.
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
