//! Blob references: which blobs the nodes must store, for which owner, and each owner's total size.

use image_cloud_base::id::UserId;
use image_cloud_base::protocol::blobs::{KeptFile, KeptOffer};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// Approximate size of one offer's entry in this table.
const OFFER_BYTES: u64 = 512;

/// Reference counts and per-owner sizes of the blobs referenced by one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeptFiles {
    /// Reference count per owner and blob.
    named: OrdMap<(UserId, KeptFile), u64>,
    /// Total size of each owner's blobs, in bytes.
    bytes: OrdMap<UserId, u64>,
}

impl KeptFiles {
    pub fn add(&mut self, owner: UserId, file: KeptFile) {
        let times = self.named.entry((owner, file)).or_default();
        *times += 1;
        if *times == 1 {
            let bytes = self.bytes.entry(owner).or_default();
            *bytes = bytes.saturating_add(file.bytes);
        }
    }

    pub fn remove(&mut self, owner: UserId, file: KeptFile) {
        match self.named.get(&(owner, file)).copied() {
            Some(times) if times > 1 => _ = self.named.insert((owner, file), times - 1),
            _ => {
                self.named.remove(&(owner, file));
                let left = self.bytes_of(owner).saturating_sub(file.bytes);
                if left == 0 {
                    self.bytes.remove(&owner)
                } else {
                    self.bytes.insert(owner, left)
                };
            }
        }
    }

    pub fn bytes_of(&self, owner: UserId) -> u64 {
        self.bytes.get(&owner).copied().unwrap_or_default()
    }

    /// Returns the owner's total blob size if this blob were added.
    pub fn bytes_with(&self, owner: UserId, file: KeptFile) -> u64 {
        self.bytes_of(owner).saturating_add(if self.contains(owner, file) { 0 } else { file.bytes })
    }

    pub fn contains(&self, owner: UserId, file: KeptFile) -> bool {
        self.named.contains_key(&(owner, file))
    }

    pub fn iter(&self) -> impl Iterator<Item = (UserId, KeptFile)> {
        self.named.keys().copied()
    }
}

/// The blobs referenced by open offers. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredKept")]
pub struct Kept {
    /// The owner and blob of each open offer, keyed by inbox item number.
    offers: OrdMap<u64, (UserId, KeptOffer)>,
    #[serde(skip_serializing)]
    files: KeptFiles,
}

/// The snapshot representation of the table, without the derived reference counts.
#[derive(Deserialize)]
struct StoredKept {
    #[serde(deserialize_with = "snapshot_serde::map::<u64, _, _, _>")]
    offers: OrdMap<u64, (UserId, KeptOffer)>,
}

impl From<StoredKept> for Kept {
    fn from(StoredKept { offers }: StoredKept) -> Kept {
        let mut table = Kept::default();
        offers.into_iter().for_each(|(number, (owner, offer))| table.insert(number, owner, offer));
        table
    }
}

impl Kept {
    /// Sets an offer's blob, replacing any previous one.
    pub(super) fn insert(&mut self, number: u64, owner: UserId, offer: KeptOffer) {
        self.remove(number);
        self.files.add(owner, offer.file);
        self.offers.insert(number, (owner, offer));
    }

    /// Releases the blob of a closed or expired offer.
    pub(super) fn remove(&mut self, number: u64) {
        if let Some((owner, offer)) = self.offers.remove(&number) {
            self.files.remove(owner, offer.file);
        }
    }

    pub(super) fn files(&self) -> &KeptFiles {
        &self.files
    }

    /// Returns the blob of the offer with this number.
    pub fn offer(&self, number: u64) -> Option<&KeptOffer> {
        self.offers.get(&number).map(|(_, offer)| offer)
    }

    pub(super) fn owner_and_file(&self, number: u64) -> Option<(UserId, KeptFile)> {
        self.offers.get(&number).map(|(owner, offer)| (*owner, offer.file))
    }

    pub(super) fn footprint_bytes(&self) -> u64 {
        OFFER_BYTES * self.offers.len() as u64
    }
}
