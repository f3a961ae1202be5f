//! Blob references: which blobs the nodes must store, for which owner, and each owner's total size.
//!
//! A *blob* is an encrypted file. An *offer* is an inbox item that shares an image with another user. The offer table
//! here and the share link table each count their references in a `BlobRefCounts`.

use image_cloud_protocol::blobs::{BlobRef, OfferBlob};
use image_cloud_protocol::id::UserId;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// Approximate size of one offer's entry in this table.
const OFFER_BYTES: u64 = 512;

/// Reference counts and per-owner sizes of the blobs referenced by one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BlobRefCounts {
    /// Reference count per owner and blob.
    counts: OrdMap<(UserId, BlobRef), u64>,
    /// Total size of each owner's blobs, in bytes.
    bytes_by_owner: OrdMap<UserId, u64>,
}

impl BlobRefCounts {
    pub fn add(&mut self, owner: UserId, blob: BlobRef) {
        let count = self.counts.entry((owner, blob)).or_default();
        *count += 1;
        // A blob counts toward its owner's total only once, however many references it has.
        if *count == 1 {
            let bytes = self.bytes_by_owner.entry(owner).or_default();
            *bytes = bytes.saturating_add(blob.bytes);
        }
    }

    pub fn remove(&mut self, owner: UserId, blob: BlobRef) {
        let count = self.counts.get(&(owner, blob)).copied().unwrap_or_default();
        if count > 1 {
            self.counts.insert((owner, blob), count - 1);
            return;
        }

        self.counts.remove(&(owner, blob));
        let remaining = self.owner_bytes(owner).saturating_sub(blob.bytes);
        if remaining == 0 {
            self.bytes_by_owner.remove(&owner);
        } else {
            self.bytes_by_owner.insert(owner, remaining);
        }
    }

    pub fn owner_bytes(&self, owner: UserId) -> u64 {
        self.bytes_by_owner.get(&owner).copied().unwrap_or_default()
    }

    /// Returns the owner's total blob size if this blob were added.
    pub fn owner_bytes_with(&self, owner: UserId, blob: BlobRef) -> u64 {
        let added_bytes = if self.contains(owner, blob) { 0 } else { blob.bytes };
        self.owner_bytes(owner).saturating_add(added_bytes)
    }

    pub fn contains(&self, owner: UserId, blob: BlobRef) -> bool {
        self.counts.contains_key(&(owner, blob))
    }

    pub fn iter(&self) -> impl Iterator<Item = (UserId, BlobRef)> {
        self.counts.keys().copied()
    }

    /// Returns the entries that `earlier` lacks. This is fast if one map was cloned from the other, because the
    /// comparison skips the tree nodes that they share.
    pub fn added_since<'a>(&'a self, earlier: &'a BlobRefCounts) -> impl Iterator<Item = (UserId, BlobRef)> {
        earlier.counts.diff(&self.counts).filter_map(|change| match change {
            DiffItem::Add(key, _) => Some(*key),
            _ => None,
        })
    }
}

/// The blobs referenced by open offers. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "OfferBlobsSnapshot")]
#[serde(rename = "Kept")]
pub struct OfferBlobTable {
    /// The owner and blob of each open offer, keyed by inbox item number.
    offers: OrdMap<u64, (UserId, OfferBlob)>,
    /// The reference counts of the blobs in `offers`.
    #[serde(skip_serializing)]
    ref_counts: BlobRefCounts,
}

/// The snapshot representation of the table, without the derived reference counts.
#[derive(Deserialize)]
#[serde(rename = "StoredKept")]
struct OfferBlobsSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<u64, _, _, _>")]
    offers: OrdMap<u64, (UserId, OfferBlob)>,
}

impl From<OfferBlobsSnapshot> for OfferBlobTable {
    fn from(OfferBlobsSnapshot { offers }: OfferBlobsSnapshot) -> OfferBlobTable {
        let mut table = OfferBlobTable::default();
        for (number, (owner, offer)) in offers {
            table.insert(number, owner, offer);
        }
        table
    }
}

impl OfferBlobTable {
    /// Sets an offer's blob, replacing any previous one.
    pub(super) fn insert(&mut self, number: u64, owner: UserId, offer: OfferBlob) {
        self.remove(number);
        self.ref_counts.add(owner, offer.file);
        self.offers.insert(number, (owner, offer));
    }

    /// Releases the blob of a closed or expired offer.
    pub(super) fn remove(&mut self, number: u64) {
        if let Some((owner, offer)) = self.offers.remove(&number) {
            self.ref_counts.remove(owner, offer.file);
        }
    }

    pub(super) fn ref_counts(&self) -> &BlobRefCounts {
        &self.ref_counts
    }

    /// Returns the blob of the offer with this number.
    pub fn offer(&self, number: u64) -> Option<&OfferBlob> {
        self.offers.get(&number).map(|(_, offer)| offer)
    }

    pub(super) fn owner_and_blob(&self, number: u64) -> Option<(UserId, BlobRef)> {
        self.offers.get(&number).map(|(owner, offer)| (*owner, offer.file))
    }

    pub(super) fn footprint_bytes(&self) -> u64 {
        OFFER_BYTES * self.offers.len() as u64
    }
}
