//! Tombstones of removed image records, from cluster version 9.
//!
//! An image's *wrap* is the part of its encrypted file that holds its initial rights and its expiry. The ledger creates
//! the image's *record* from the wrap, and counts the spent views there.
//!
//! A record is removed once its wrap has expired. If the cluster time then moves back, the wrap is valid again, and a
//! new record would restore the spent views. A tombstone prevents that for one image, so new images are unaffected.
//!
//! The table is bounded. Evicting a tombstone raises the *floor* to its expiry, and every wrap that expires at or below
//! the floor is rejected. The earliest expiry is evicted first, so the floor normally stays far in the past.

use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::user::UnixMillis;
use imbl::OrdSet;
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// The size limit of the table: about 4.5 MiB in a snapshot.
const MAX_TOMBSTONES: usize = 100_000;

/// The wraps that must never create a record again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageTombstoneTable {
    /// Wraps that expire at or before this time are rejected, because their tombstones may be missing.
    floor: UnixMillis,
    /// The wrap expiry and ID of each removed record.
    #[serde(deserialize_with = "snapshot_serde::set::<(UnixMillis, ImageId), _, _>")]
    removed: OrdSet<(UnixMillis, ImageId)>,
}

impl ImageTombstoneTable {
    pub(super) fn with_floor(floor: UnixMillis) -> ImageTombstoneTable {
        ImageTombstoneTable { floor, removed: OrdSet::new() }
    }

    pub(super) fn floor(&self) -> UnixMillis {
        self.floor
    }

    pub(super) fn insert(&mut self, image: ImageId, wrap_expiry: UnixMillis) {
        self.removed.insert((wrap_expiry, image));
        if self.removed.len() > MAX_TOMBSTONES {
            self.evict_earliest();
        }
    }

    fn evict_earliest(&mut self) {
        if let Some((wrap_expiry, _)) = self.removed.remove_min() {
            self.floor = self.floor.max(wrap_expiry);
        }
    }

    /// Whether the image may have had a record.
    pub(super) fn covers(&self, image: ImageId, wrap_expiry: UnixMillis) -> bool {
        wrap_expiry <= self.floor || self.removed.contains(&(wrap_expiry, image))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_tombstones_stay_covered() {
        let (mut table, image) = (ImageTombstoneTable::default(), ImageId([1; 32]));
        let expiries = (1..=MAX_TOMBSTONES as u64 + 2).map(UnixMillis);
        expiries.for_each(|expiry| table.insert(image, expiry));
        assert_eq!((table.removed.len(), table.floor()), (MAX_TOMBSTONES, UnixMillis(2)));
        assert!([1, 2, 3].into_iter().all(|expiry| table.covers(image, UnixMillis(expiry))));
        assert!(!table.covers(ImageId([2; 32]), UnixMillis(3)));
    }
}
