//! The queue of referenced blobs that this node lacks, and the rule that declares one lost.
//!
//! A repair obtains a copy of a missing blob. The blob is *lost* once every member has confirmed that it has no copy.
//!
//! Repairs run in batches. First attempts have priority and run at *full speed*, with up to [`MAX_RUNNING_BATCHES`] at
//! a time. Retries start at one batch per second, so neither a bad blob nor an outage costs much. When a retry makes
//! progress, more retries start immediately, up to full speed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::blobs::{BlobRef, CHUNK_BYTES, FileHash, MAX_BATCH_BLOBS};
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::time::MonotonicTime;

pub(super) const MAX_RUNNING_BATCHES: usize = 16;

/// Interval between retried batches while no retry makes progress.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of batches that each stage retries per [`RETRY_INTERVAL`].
const BATCHES_PER_RETRY: usize = 1;

/// Minimum delay before a missing blob is requested again.
const MISSING_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Minimum delay before a lost blob is requested again.
const LOST_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The result of one attempt to obtain a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// This node has a verified copy.
    Stored,
    /// A member has the blob, but this node could not store it.
    Exists,
    /// No copy was found. These members, which may include this node, confirmed that they have no intact one. An
    /// unreachable member, an I/O error or an unmounted disk confirms nothing.
    AbsentOn(BTreeSet<MemberId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The first attempt has not finished yet.
    New,
    /// An attempt failed, but a member may still have a copy.
    Failed,
    /// Every member confirmed that it has no intact copy.
    Lost,
}

#[derive(Clone, Copy, Debug)]
struct Repair {
    stage: Stage,
    due: MonotonicTime,
    /// Whether the local copy was found corrupt. If so, finding a file is not enough: a repair must verify it.
    is_damaged: bool,
    /// Whether a file was present when last checked. It tells a newly appeared file from the known corrupt one.
    has_file: bool,
}

/// A first attempt, which is due immediately.
const NEW_REPAIR: Repair = Repair { stage: Stage::New, due: MonotonicTime(0), is_damaged: false, has_file: false };

#[derive(Clone, Debug, Default)]
pub(super) struct RepairQueue {
    /// All missing and lost blobs.
    repairs: BTreeMap<BlobRef, Repair>,
    /// The repairs that are not in progress, ordered by stage and then by due time.
    waiting: BTreeSet<(Stage, MonotonicTime, BlobRef)>,
    lost: BTreeSet<BlobRef>,
    /// The exclusive or of the [`checksum`] of each lost blob. It shows whether two nodes have lost the same blobs.
    pub lost_checksum: u32,
    missing_bytes: u64,
    /// The number of batches in progress.
    running_batches: usize,
    next_retry: MonotonicTime,
    /// Overrides [`LOST_RETRY_DELAY`].
    pub lost_retry_delay: Option<Duration>,
}

impl RepairQueue {
    pub fn contains(&self, blob: BlobRef) -> bool {
        self.repairs.contains_key(&blob)
    }

    /// The number of blobs that are missing but not lost.
    pub fn missing_count(&self) -> u64 {
        (self.repairs.len() - self.lost.len()) as u64
    }

    /// The total size of the blobs that are missing but not lost.
    pub fn missing_bytes(&self) -> u64 {
        self.missing_bytes
    }

    pub fn lost(&self) -> &BTreeSet<BlobRef> {
        &self.lost
    }

    pub fn record_absent(&mut self, blob: BlobRef) {
        self.update(blob, |repair| repair.has_file = false);
    }

    pub fn record_damaged(&mut self, blob: BlobRef) {
        let was_stored = !self.contains(blob);
        self.update(blob, |repair| {
            repair.is_damaged = true;
            // A blob that counted as stored until now has a file, although a corrupt one.
            if was_stored {
                repair.has_file = true;
            }
        });
    }

    /// Records that the blob has a file. That completes the repair, unless the blob is known to be damaged.
    pub fn record_found(&mut self, blob: BlobRef) {
        let Some(repair) = self.repairs.get(&blob).copied() else { return };
        if !repair.is_damaged {
            self.remove(blob);
        } else if repair.stage == Stage::Lost && !repair.has_file {
            // The file is new, e.g. from a backup, so the blob counts as missing until a repair has verified it.
            self.insert(blob, Repair { is_damaged: true, has_file: true, ..NEW_REPAIR });
        } else {
            self.update(blob, |repair| repair.has_file = true);
        }
    }

    /// Changes the blob's repair, first queuing one if there is none. `change` must not modify the stage or the due
    /// time, because `waiting` is keyed by them.
    fn update(&mut self, blob: BlobRef, change: impl FnOnce(&mut Repair)) {
        if !self.contains(blob) {
            self.insert(blob, NEW_REPAIR);
        }
        self.repairs.entry(blob).and_modify(change);
    }

    pub fn remove(&mut self, blob: BlobRef) {
        let Some(repair) = self.repairs.remove(&blob) else { return };
        self.waiting.remove(&(repair.stage, repair.due, blob));
        if self.lost.remove(&blob) {
            self.lost_checksum ^= checksum(blob);
        } else {
            self.missing_bytes = self.missing_bytes.wrapping_sub(blob.bytes);
        }
    }

    fn insert(&mut self, blob: BlobRef, repair: Repair) {
        self.remove(blob);
        self.repairs.insert(blob, repair);
        self.waiting.insert((repair.stage, repair.due, blob));
        if repair.stage == Stage::Lost {
            self.lost.insert(blob);
            self.lost_checksum ^= checksum(blob);
        } else {
            self.missing_bytes = self.missing_bytes.wrapping_add(blob.bytes);
        }
    }

    /// Turns failed repairs back into first attempts after a membership change. Lost blobs are included only if there
    /// is a new member, which may have a copy.
    pub fn restart(&mut self, has_new_member: bool) {
        for (blob, repair) in self.repairs.clone() {
            let should_restart = match repair.stage {
                Stage::New => false,
                Stage::Failed => true,
                Stage::Lost => has_new_member,
            };
            if should_restart {
                self.insert(blob, Repair { is_damaged: repair.is_damaged, ..NEW_REPAIR });
            }
        }
    }

    /// Returns the batches to start.
    pub fn tick(&mut self, now: MonotonicTime) -> Vec<Vec<BlobRef>> {
        let mut batches = self.start_batches(now, Stage::New, MAX_RUNNING_BATCHES);
        if now >= self.next_retry {
            self.next_retry = now + RETRY_INTERVAL;
            batches.extend(self.start_batches(now, Stage::Failed, BATCHES_PER_RETRY));
            batches.extend(self.start_batches(now, Stage::Lost, BATCHES_PER_RETRY));
        }
        batches
    }

    /// Records the result of one batch, and returns the batches to start.
    pub fn finish(
        &mut self,
        now: MonotonicTime,
        outcomes: Vec<(BlobRef, RepairOutcome)>,
        members: &BTreeSet<MemberId>,
    ) -> Vec<Vec<BlobRef>> {
        self.running_batches = self.running_batches.saturating_sub(1);
        // First attempts always run at full speed. If a retry has moved a blob out of its stage, the other blobs in
        // that stage may make progress too, so they are also retried at full speed.
        let mut full_speed_stages = BTreeSet::from([Stage::New]);
        for (blob, outcome) in outcomes {
            let Some(repair) = self.repairs.get(&blob).copied() else { continue };
            let next_stage = match outcome {
                RepairOutcome::Stored => {
                    full_speed_stages.insert(repair.stage);
                    self.remove(blob);
                    continue;
                }
                RepairOutcome::Exists => Stage::Failed,
                RepairOutcome::AbsentOn(absent_on) => stage_without_copy(repair.stage, &absent_on, members),
            };
            if next_stage != repair.stage {
                full_speed_stages.insert(repair.stage);
            }
            let due = now + self.retry_delay(next_stage);
            self.insert(blob, Repair { stage: next_stage, due, ..repair });
        }

        let mut batches = Vec::new();
        for stage in full_speed_stages {
            batches.extend(self.start_batches(now, stage, MAX_RUNNING_BATCHES));
        }
        batches
    }

    fn retry_delay(&self, stage: Stage) -> Duration {
        match stage {
            Stage::New | Stage::Failed => MISSING_RETRY_DELAY,
            Stage::Lost => self.lost_retry_delay.unwrap_or(LOST_RETRY_DELAY),
        }
    }

    fn start_batches(&mut self, now: MonotonicTime, stage: Stage, max_batches: usize) -> Vec<Vec<BlobRef>> {
        let free_slots = MAX_RUNNING_BATCHES - self.running_batches;
        let limit = max_batches.min(free_slots);
        let mut batches = Vec::new();
        for _ in 0..limit {
            let Some(batch) = self.take_batch(now, stage) else { break };
            batches.push(batch);
        }
        self.running_batches += batches.len();
        batches
    }

    /// Dequeues as many of the stage's due repairs as fit in one batch. The first blob fits regardless of its size.
    fn take_batch(&mut self, now: MonotonicTime, stage: Stage) -> Option<Vec<BlobRef>> {
        let mut batch = Vec::new();
        let mut bytes = 0_u64;
        while let Some((due, blob)) = self.first_waiting(stage) {
            bytes = bytes.saturating_add(blob.bytes);
            let fits = batch.is_empty() || (bytes <= CHUNK_BYTES && batch.len() < MAX_BATCH_BLOBS);
            if due > now || !fits {
                break;
            }
            self.waiting.remove(&(stage, due, blob));
            batch.push(blob);
        }
        if batch.is_empty() { None } else { Some(batch) }
    }

    /// Returns the stage's waiting blob that is due first, with its due time.
    fn first_waiting(&self, stage: Stage) -> Option<(MonotonicTime, BlobRef)> {
        let lowest_key_of_stage = (stage, MonotonicTime(0), BlobRef { hash: FileHash([0; 32]), bytes: 0 });
        let &(found_stage, due, blob) = self.waiting.range(lowest_key_of_stage..).next()?;
        if found_stage == stage { Some((due, blob)) } else { None }
    }
}

/// Returns a blob's stage after an attempt that found no copy. The members in `absent_on` confirmed its absence.
fn stage_without_copy(stage: Stage, absent_on: &BTreeSet<MemberId>, members: &BTreeSet<MemberId>) -> Stage {
    let is_absent_everywhere = !members.is_empty() && members.is_subset(absent_on);
    // A lost blob stays lost even if some members were unreachable this time.
    if is_absent_everywhere || stage == Stage::Lost { Stage::Lost } else { Stage::Failed }
}

/// The first four bytes of the blob's hash.
fn checksum(blob: BlobRef) -> u32 {
    let [a, b, c, d, ..] = blob.hash.0;
    u32::from_le_bytes([a, b, c, d])
}
