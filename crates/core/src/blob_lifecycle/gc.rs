//! Garbage collection of blobs: decides which unreferenced blobs to quarantine and which to delete.
//!
//! A missing reference does not prove that a blob is garbage: the ledger may come from an older backup, or a wrong
//! clock may have expired every offer. So only an explicit withdrawal deletes a blob directly. Any other unreferenced
//! blob spends [`QUARANTINE_PERIOD`] in quarantine first, and is restored if the ledger references it again. The period
//! counts the node's running time, so neither downtime nor a clock jump shortens it.
//!
//! The *ledger* is the cluster's replicated state. It references a blob while an *offer* (an image shared with another
//! user) or a share link uses it. Each quarantined blob has a *timer*, which adds up the time for which the node has
//! been running since the quarantine began.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::{BlobCopy, CopyLocation};

/// Interval between garbage collections.
pub const COLLECTION_INTERVAL: Duration = Duration::from_secs(60);

/// The most running time that is counted between two collections. A longer gap means that the process was suspended or
/// partitioned.
const MAX_COLLECTION_GAP: Duration = COLLECTION_INTERVAL.saturating_mul(2);

/// Interval at which the quarantine timers advance and are saved. A restart loses the time since the last save, which
/// is safe because it only lengthens the quarantine.
pub const TIMER_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a new upload may stay unreferenced while its owner creates the offer or share link.
pub const UPLOAD_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The running time that a blob spends in quarantine before it is deleted.
pub const QUARANTINE_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// A blob on disk that the ledger does not reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnreferencedBlob {
    pub hash: FileHash,
    /// When the blob was last uploaded, offered or restored from quarantine.
    pub modified: UnixMillis,
    /// When its last offer or share link was explicitly withdrawn.
    pub withdrawn: Option<UnixMillis>,
    pub is_quarantined: bool,
}

impl UnreferencedBlob {
    /// Whether this copy, rather than another copy of the same blob, determines the action. A live copy wins over a
    /// quarantined one, because quarantining it restarts the quarantine period. Otherwise the newer copy wins.
    fn takes_precedence_over(&self, other: &UnreferencedBlob) -> bool {
        if self.is_quarantined == other.is_quarantined {
            return self.modified > other.modified;
        }
        !self.is_quarantined
    }
}

/// Garbage collection action for an unreferenced blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobGcAction {
    Quarantine,
    DeleteWithdrawn,
    DeleteAfterQuarantine,
}

/// The copies that one collection considers.
#[derive(Clone, Debug, Default)]
pub struct BlobInventory {
    pub copies: Vec<BlobCopy>,
    /// The quarantine timers, if this collection advances them. In that case `copies` must include every quarantined
    /// copy, because the timer of a blob that is not listed is dropped.
    pub timers: Option<BlobQuarantineTracker>,
}

/// The ledger's *claims* on the blobs of an inventory: its reasons to keep or to delete them.
#[derive(Clone, Debug, Default)]
pub struct BlobClaims {
    pub referenced: BTreeSet<FileHash>,
    /// The blobs for which a user has reserved quota in order to upload them.
    pub reserved: BTreeSet<FileHash>,
    pub withdrawn: BTreeMap<FileHash, UnixMillis>,
}

impl BlobClaims {
    /// Returns when the blob was withdrawn, or `None` if it was not or is being uploaded again.
    ///
    /// `BlobQuarantineTracker::step` also detects a new upload, from the file's modification time. That is not enough,
    /// because it depends on a clock, and misses an upload that is still in progress.
    fn withdrawn_at(&self, hash: FileHash) -> Option<UnixMillis> {
        if self.reserved.contains(&hash) {
            return None;
        }
        self.withdrawn.get(&hash).copied()
    }

    /// Whether an action that was planned from earlier claims is still valid.
    pub fn permits(&self, blob: &UnreferencedBlob, action: BlobGcAction) -> bool {
        if self.referenced.contains(&blob.hash) {
            return false;
        }
        match action {
            BlobGcAction::DeleteWithdrawn => self.withdrawn_at(blob.hash) == blob.withdrawn,
            BlobGcAction::Quarantine | BlobGcAction::DeleteAfterQuarantine => true,
        }
    }
}

/// Plans the collections of a directory or a bucket, and measures the running time for its quarantine.
#[derive(Clone, Debug, Default)]
pub struct BlobCollector {
    last_collection: Option<MonotonicTime>,
    /// The running time that has not been added to the quarantine timers yet.
    uncounted_running_time: Duration,
}

impl BlobCollector {
    /// Starts a collection. Returns whether it is time to advance the quarantine timers.
    pub fn start(&mut self, now: MonotonicTime) -> bool {
        if let Some(previous) = self.last_collection {
            self.uncounted_running_time += now.since(previous).min(MAX_COLLECTION_GAP);
        }
        self.last_collection = Some(now);

        // `plan` adds this time to the timers, but does not run while the directory or bucket is unavailable. Without a
        // cap, a long outage would use up the quarantine period while nobody is able to recover a blob.
        let max_advance = TIMER_INTERVAL + MAX_COLLECTION_GAP;
        self.uncounted_running_time = self.uncounted_running_time.min(max_advance);
        self.uncounted_running_time >= TIMER_INTERVAL
    }

    /// Returns at most one action per hash, and advances the inventory's timers.
    pub fn plan(
        &mut self,
        wall_time: UnixMillis,
        inventory: &mut BlobInventory,
        claims: &BlobClaims,
    ) -> Vec<(UnreferencedBlob, BlobGcAction)> {
        let candidates = unreferenced_blobs(inventory, claims);
        match &mut inventory.timers {
            Some(timers) => {
                let elapsed = std::mem::take(&mut self.uncounted_running_time);
                timers.step(wall_time, elapsed, &candidates)
            }
            // This collection does not advance the timers. A temporary tracker plans the other actions. Its timers are
            // all zero, so it ends no quarantine.
            None => BlobQuarantineTracker::default().step(wall_time, Duration::ZERO, &candidates),
        }
    }
}

/// Returns the inventory's unreferenced blobs. A blob with several copies is listed once.
fn unreferenced_blobs(inventory: &BlobInventory, claims: &BlobClaims) -> Vec<UnreferencedBlob> {
    let mut blobs: BTreeMap<FileHash, UnreferencedBlob> = BTreeMap::new();
    for copy in inventory.copies.iter().filter(|copy| !claims.referenced.contains(&copy.blob.hash)) {
        let hash = copy.blob.hash;
        // A copy that was set aside as corrupt is treated like a quarantined one.
        let is_quarantined = copy.location != CopyLocation::Live;
        let blob =
            UnreferencedBlob { hash, modified: copy.modified, withdrawn: claims.withdrawn_at(hash), is_quarantined };
        if blobs.get(&hash).is_none_or(|other| blob.takes_precedence_over(other)) {
            blobs.insert(hash, blob);
        }
    }
    blobs.into_values().collect()
}

/// One node's quarantine timers. The node persists them between runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobQuarantineTracker {
    timers: BTreeMap<FileHash, BlobQuarantineTimer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct BlobQuarantineTimer {
    /// The file's modification time when the timer started. If it changes, the timer restarts: another node that shares
    /// the directory may have restored the blob and quarantined it again.
    modified: UnixMillis,
    elapsed_ms: u64,
}

impl BlobQuarantineTracker {
    /// Runs one collection over all unreferenced blobs. `elapsed` is the running time since the previous one.
    pub fn step(
        &mut self,
        now: UnixMillis,
        elapsed: Duration,
        blobs: &[UnreferencedBlob],
    ) -> Vec<(UnreferencedBlob, BlobGcAction)> {
        // The timers are rebuilt, which drops those of blobs that have left the quarantine.
        let previous_timers = std::mem::take(&mut self.timers);
        let mut actions = Vec::new();
        for &blob in blobs {
            // An upload after the withdrawal belongs to a newer offer, which this ledger may not know. The withdrawal
            // therefore applies only if the file has not been modified since.
            let is_withdrawn = blob.withdrawn.is_some_and(|withdrawn_at| blob.modified <= withdrawn_at);
            if is_withdrawn {
                actions.push((blob, BlobGcAction::DeleteWithdrawn));
            } else if blob.is_quarantined {
                let quarantined_ms = match previous_timers.get(&blob.hash) {
                    Some(timer) if timer.modified == blob.modified => {
                        timer.elapsed_ms.saturating_add(elapsed.as_millis() as u64)
                    }
                    // The blob is new in quarantine, or has been restored and quarantined again.
                    _ => 0,
                };
                self.timers
                    .insert(blob.hash, BlobQuarantineTimer { modified: blob.modified, elapsed_ms: quarantined_ms });
                if Duration::from_millis(quarantined_ms) >= QUARANTINE_PERIOD {
                    actions.push((blob, BlobGcAction::DeleteAfterQuarantine));
                }
            } else {
                let age = Duration::from_millis(now.0.saturating_sub(blob.modified.0));
                if age > UPLOAD_GRACE_PERIOD {
                    actions.push((blob, BlobGcAction::Quarantine));
                }
            }
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const DAY: Duration = Duration::from_secs(24 * 3600);
    const UPLOADED: UnreferencedBlob = UnreferencedBlob {
        hash: FileHash([1; 32]),
        modified: UnixMillis(HOUR_MS),
        withdrawn: None,
        is_quarantined: false,
    };
    const QUARANTINED: UnreferencedBlob = UnreferencedBlob { is_quarantined: true, ..UPLOADED };

    fn action(
        collector: &mut BlobQuarantineTracker,
        now_ms: u64,
        elapsed: Duration,
        blob: UnreferencedBlob,
    ) -> Option<BlobGcAction> {
        collector.step(UnixMillis(now_ms), elapsed, &[blob]).pop().map(|(_, action)| action)
    }

    #[test]
    fn an_unknown_blob_is_quarantined_after_the_grace_period() {
        for (now_ms, expected) in [
            (0, None),
            (2 * HOUR_MS, None),
            (2 * HOUR_MS + 1, Some(BlobGcAction::Quarantine)),
            (u64::MAX, Some(BlobGcAction::Quarantine)),
        ] {
            assert_eq!(action(&mut BlobQuarantineTracker::default(), now_ms, 30 * DAY, UPLOADED), expected, "{now_ms}");
        }
    }

    #[test]
    fn quarantine_lasts_seven_days_of_uptime_regardless_of_wall_clock() {
        let mut collector = BlobQuarantineTracker::default();
        for day in 0..7 {
            assert_eq!(action(&mut collector, u64::MAX, DAY, QUARANTINED), None, "day {day}");
        }
        assert_eq!(action(&mut collector, 0, DAY, QUARANTINED), Some(BlobGcAction::DeleteAfterQuarantine));
    }

    #[test]
    fn a_restored_blob_gets_a_full_quarantine_period_again() {
        let mut collector = BlobQuarantineTracker::default();
        action(&mut collector, 0, DAY, QUARANTINED);
        action(&mut collector, 0, 6 * DAY, QUARANTINED);

        let restored_by_another_node = UnreferencedBlob { modified: UnixMillis(5 * HOUR_MS), ..QUARANTINED };
        assert_eq!(action(&mut collector.clone(), 0, 2 * DAY, restored_by_another_node), None);
        collector.step(UnixMillis(0), DAY, &[]);
        assert_eq!(action(&mut collector, 0, 2 * DAY, QUARANTINED), None);
    }

    #[test]
    fn a_withdrawn_blob_is_deleted_unless_it_was_uploaded_again() {
        let decide = |withdrawn_ms, blob| {
            let blob = UnreferencedBlob { withdrawn: Some(UnixMillis(withdrawn_ms)), ..blob };
            action(&mut BlobQuarantineTracker::default(), 3 * HOUR_MS, Duration::ZERO, blob)
        };
        assert_eq!(decide(HOUR_MS, UPLOADED), Some(BlobGcAction::DeleteWithdrawn));
        assert_eq!(decide(HOUR_MS, QUARANTINED), Some(BlobGcAction::DeleteWithdrawn));
        assert_eq!(decide(HOUR_MS - 1, UPLOADED), Some(BlobGcAction::Quarantine));
    }
}
