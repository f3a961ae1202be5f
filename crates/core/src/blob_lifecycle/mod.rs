//! One node's decisions about its blobs: what to repair, scrub, quarantine and delete, and when a blob is lost.
//!
//! ```text
//!                      absent or corrupt            every member confirms its absence
//! referenced:   stored ─────────────────▶ missing ───────────────────────────────────▶ lost
//!                  ▲◀──────── repair ────────┘◀────── a copy or a new member appears ────┘
//!                  │ referenced again
//! unreferenced: on disk ── 1 hour ──▶ quarantined ── 7 days, or withdrawn ──▶ deleted
//! ```
//!
//! A blob is a file that is identified by its hash. It is *referenced* while an offer or a share link uses it. An
//! *offer* shares an image with another user, and a blob is *withdrawn* when its last use is explicitly revoked. The
//! references are recorded in the *ledger*, the cluster's replicated state.
//!
//! Every member stores every referenced blob. [`BlobLifecycle`] does no I/O: its caller reports the references, the
//! membership and the contents of the disk, and executes the repairs.
//!
//! `repair.rs` schedules the transfers, `scrub.rs` paces the search for bit rot, and `gc.rs` handles unreferenced
//! blobs. `tests/` checks the whole against random faults.

mod gc;
mod repair;
mod scrub;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use image_cloud_protocol::blobs::{BlobRef, BlobStatus, FileHash};
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;

pub use self::gc::{
    BlobClaims, BlobCollector, BlobGcAction, BlobInventory, BlobQuarantineTracker, COLLECTION_INTERVAL,
    QUARANTINE_PERIOD, TIMER_INTERVAL, UPLOAD_GRACE_PERIOD, UnreferencedBlob,
};
pub use self::repair::RepairOutcome;
use self::repair::RepairQueue;
use self::scrub::ScrubSchedule;
pub use self::scrub::{ScrubBatch, ScrubProgress};

/// A complete file in the blob directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobCopy {
    /// The hash in the file's name, and the file's actual size.
    pub blob: BlobRef,
    pub modified: UnixMillis,
    pub location: CopyLocation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyLocation {
    /// Served to clients and peers.
    Live,
    /// Was found unreferenced, and is retained for a while in case a reference returns.
    Quarantined,
    /// Found to be corrupt, and retained until an intact copy replaces it.
    SetAside,
}

#[derive(Clone, Debug)]
pub enum BlobInput {
    /// All members, including this node and the learners.
    Members(BTreeSet<MemberId>),
    /// Changes to the ledger's references. A blob can have several. New blobs are missing until they are found.
    References { added: Vec<BlobRef>, removed: Vec<BlobRef> },
    /// These blobs have a file on disk. A blob that is known to be damaged still needs its repair.
    Found(Vec<BlobRef>),
    /// These blobs are stored, and any damaged copies have been replaced, so they need no repair.
    Replaced(Vec<BlobRef>),
    /// The complete contents of the directory.
    Scanned(Vec<BlobCopy>),
    /// The local copy is corrupt or unreadable.
    Damaged(BlobRef),
    /// The result of one [`RepairBatch`].
    Repaired(Vec<(BlobRef, RepairOutcome)>),
    /// Starts the repairs that are due.
    Tick,
}

/// One blob, or small blobs that together fit in one chunk. The node obtains intact copies from its disk or from any
/// member, and responds with [`BlobInput::Repaired`].
pub type RepairBatch = Vec<BlobRef>;

/// The state of one node's blobs.
#[derive(Clone, Debug, Default)]
pub struct BlobLifecycle {
    members: BTreeSet<MemberId>,
    /// Has an entry for every referenced blob.
    reference_counts: BTreeMap<BlobRef, u32>,
    referenced_bytes: u64,
    repairs: RepairQueue,
    scrub: ScrubSchedule,
    unreferenced_at_last_scan: Vec<BlobCopy>,
}

impl BlobLifecycle {
    /// Creates the state of a node that started at `wall_time`.
    pub fn new(wall_time: UnixMillis) -> BlobLifecycle {
        BlobLifecycle { scrub: ScrubSchedule::new(wall_time), ..BlobLifecycle::default() }
    }

    /// Sets the minimum delay before a lost blob is requested again.
    pub fn set_lost_retry_delay(&mut self, delay: Duration) {
        self.repairs.lost_retry_delay = Some(delay);
    }

    /// Handles one input. Only `Tick` and `Repaired` start repairs.
    pub fn step(&mut self, now: MonotonicTime, input: BlobInput) -> Vec<RepairBatch> {
        match input {
            BlobInput::Tick => return self.repairs.tick(now),
            BlobInput::Repaired(outcomes) => return self.repairs.finish(now, outcomes, &self.members),
            BlobInput::Members(members) => self.set_members(members),
            BlobInput::References { added, removed } => {
                for blob in added {
                    self.add_reference(blob);
                }
                for blob in removed {
                    self.remove_reference(blob);
                }
            }
            BlobInput::Found(blobs) => {
                for blob in blobs {
                    self.repairs.record_found(blob);
                }
            }
            BlobInput::Replaced(blobs) => {
                for blob in blobs {
                    self.repairs.remove(blob);
                }
            }
            BlobInput::Scanned(copies) => self.record_scan(copies),
            BlobInput::Damaged(blob) => self.record_damage(blob),
        }
        Vec::new()
    }

    /// Returns the next blobs to verify, if the scrub is due. `progress` is shared by the nodes of one directory.
    pub fn next_scrub(&mut self, wall_time: UnixMillis, progress: ScrubProgress) -> Option<ScrubBatch> {
        let start = progress.cursor().map_or(Bound::Unbounded, Bound::Excluded);
        let remaining = self.reference_counts.range((start, Bound::Unbounded)).map(|(blob, _)| *blob);
        self.scrub.next_batch(wall_time, progress, remaining.filter(|blob| !self.repairs.contains(*blob)))
    }

    /// Counts the blobs in each state. The caller sets `is_current`, since it knows whether the inputs are up to date.
    pub fn status(&self) -> BlobStatus {
        let mut status = BlobStatus::default();
        status.referenced = self.reference_counts.len() as u64;
        status.referenced_bytes = self.referenced_bytes;
        status.missing = self.repairs.missing_count();
        status.missing_bytes = self.repairs.missing_bytes();
        status.lost = self.repairs.lost().len() as u64;
        status.lost_checksum = Some(self.repairs.lost_checksum);
        status.stored = status.referenced - status.missing - status.lost;
        status
    }

    pub fn lost(&self) -> &BTreeSet<BlobRef> {
        self.repairs.lost()
    }

    /// Whether the blob is referenced and believed to be intact on this node.
    pub fn is_stored(&self, blob: BlobRef) -> bool {
        self.reference_counts.contains_key(&blob) && !self.repairs.contains(blob)
    }

    /// Whether any reference has this hash. The size is ignored, because a damaged file may have the wrong size.
    fn is_referenced(&self, hash: FileHash) -> bool {
        let any_size = BlobRef { hash, bytes: 0 }..=BlobRef { hash, bytes: u64::MAX };
        self.reference_counts.range(any_size).next().is_some()
    }

    /// Takes `count` referenced blobs in hash order from `start`, wrapping around at the end. Returns those that this
    /// node has stored.
    pub fn sample_stored(&self, start: FileHash, count: usize) -> impl Iterator<Item = BlobRef> {
        let start = BlobRef { hash: start, bytes: 0 };
        let blobs = self.reference_counts.range(start..).chain(self.reference_counts.range(..start));
        blobs.map(|(blob, _)| *blob).take(count).filter(|blob| !self.repairs.contains(*blob))
    }

    /// Returns the candidates for garbage collection: the files that had no reference during the last scan, and still
    /// have none.
    pub fn unreferenced(&self) -> Vec<BlobCopy> {
        self.unreferenced_at_last_scan.iter().copied().filter(|copy| !self.is_referenced(copy.blob.hash)).collect()
    }

    fn set_members(&mut self, members: BTreeSet<MemberId>) {
        if members != self.members {
            let has_new_member = !members.is_subset(&self.members);
            self.repairs.restart(has_new_member);
            self.members = members;
        }
    }

    fn record_damage(&mut self, blob: BlobRef) {
        if !self.reference_counts.contains_key(&blob) {
            return;
        }
        // Only newly discovered damage may trigger a scrub.
        let was_believed_intact = self.is_stored(blob);
        if was_believed_intact {
            self.scrub.record_damage(blob);
        }
        self.repairs.record_damaged(blob);
    }

    fn add_reference(&mut self, blob: BlobRef) {
        let count = self.reference_counts.entry(blob).or_default();
        *count += 1;
        if *count == 1 {
            self.referenced_bytes = self.referenced_bytes.wrapping_add(blob.bytes);
            self.repairs.record_absent(blob);
        }
    }

    fn remove_reference(&mut self, blob: BlobRef) {
        let Some(count) = self.reference_counts.get_mut(&blob) else { return };
        *count -= 1;
        if *count == 0 {
            self.reference_counts.remove(&blob);
            self.referenced_bytes = self.referenced_bytes.wrapping_sub(blob.bytes);
            self.repairs.remove(blob);
        }
    }

    /// Compares the directory's contents with the references, to find the blobs to repair and those to collect.
    fn record_scan(&mut self, copies: Vec<BlobCopy>) {
        let mut live = Vec::new();
        let mut set_aside = BTreeSet::new();
        let mut unreferenced = Vec::new();
        for copy in copies {
            if !self.is_referenced(copy.blob.hash) {
                unreferenced.push(copy);
                continue;
            }
            match copy.location {
                CopyLocation::Live => live.push(copy.blob),
                CopyLocation::SetAside => {
                    set_aside.insert(copy.blob.hash);
                }
                // A quarantined copy counts as absent. The resulting repair moves it out of quarantine.
                CopyLocation::Quarantined => {}
            }
        }
        live.sort_unstable();
        self.unreferenced_at_last_scan = unreferenced;
        for &blob in self.reference_counts.keys() {
            // A set-aside copy marks the blob as damaged. Even if there is a live file too, a repair must verify it.
            if set_aside.contains(&blob.hash) {
                self.repairs.record_damaged(blob);
            }
            if live.binary_search(&blob).is_ok() {
                self.repairs.record_found(blob);
            } else {
                self.repairs.record_absent(blob);
            }
        }
    }
}
