//! The queue of referenced blobs that this node lacks, and the rule that declares one lost.
//!
//! First attempts run at full speed. A failed blob waits behind them, and retries start at one batch per second, so
//! neither a bad blob nor an outage costs much. Each retry that makes progress starts more, up to full speed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::blobs::{BlobRef, CHUNK_BYTES, FileHash, MAX_BATCH_BLOBS};
use image_cloud_base::time::MonotonicTime;

/// Maximum number of batches in progress.
pub(super) const MAX_REPAIRS: usize = 16;

/// Interval between retried batches while no retry makes progress.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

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
    New,
    Failed,
    Lost,
}

#[derive(Clone, Copy, Debug)]
struct Repair {
    stage: Stage,
    due: MonotonicTime,
    /// The presence of a file proves nothing: only a repair, which verifies it, ends this state.
    is_damaged: bool,
    /// Whether a file was present when last checked.
    has_file: bool,
}

const NEW_REPAIR: Repair = Repair { stage: Stage::New, due: MonotonicTime(0), is_damaged: false, has_file: false };

#[derive(Clone, Debug, Default)]
pub(super) struct RepairQueue {
    /// All missing and lost blobs.
    repairs: BTreeMap<BlobRef, Repair>,
    /// The repairs that are not in progress.
    waiting: BTreeSet<(Stage, MonotonicTime, BlobRef)>,
    lost: BTreeSet<BlobRef>,
    /// The exclusive or of the [`checksum`] of each lost blob.
    pub lost_checksum: u32,
    missing_bytes: u64,
    running: usize,
    next_retry: MonotonicTime,
    /// Overrides [`LOST_RETRY_DELAY`].
    pub lost_retry_delay: Option<Duration>,
}

fn checksum(blob: BlobRef) -> u32 {
    let [a, b, c, d, ..] = blob.hash.0;
    u32::from_le_bytes([a, b, c, d])
}

impl RepairQueue {
    pub fn contains(&self, blob: BlobRef) -> bool {
        self.repairs.contains_key(&blob)
    }

    /// The number and total size of the blobs that are missing but not lost.
    pub fn missing(&self) -> (u64, u64) {
        ((self.repairs.len() - self.lost.len()) as u64, self.missing_bytes)
    }

    pub fn lost(&self) -> &BTreeSet<BlobRef> {
        &self.lost
    }

    pub fn record_absent(&mut self, blob: BlobRef) {
        self.update(blob, |repair| repair.has_file = false);
    }

    pub fn record_damaged(&mut self, blob: BlobRef) {
        let was_stored = !self.contains(blob);
        self.update(blob, |repair| (repair.is_damaged, repair.has_file) = (true, repair.has_file || was_stored));
    }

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

    /// Queues the blob if necessary. `change` must not modify the stage or the due time.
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

    /// Retries at full speed after a membership change. A new member may have a copy of a lost blob.
    pub fn restart(&mut self, has_new_member: bool) {
        for (blob, repair) in self.repairs.clone() {
            if repair.stage == Stage::Failed || (repair.stage == Stage::Lost && has_new_member) {
                self.insert(blob, Repair { is_damaged: repair.is_damaged, ..NEW_REPAIR });
            }
        }
    }

    /// Returns the batches to start.
    pub fn tick(&mut self, now: MonotonicTime) -> Vec<Vec<BlobRef>> {
        let mut batches = self.start(now, Stage::New, MAX_REPAIRS);
        if now >= self.next_retry {
            self.next_retry = now + RETRY_INTERVAL;
            batches.extend(self.start(now, Stage::Failed, 1));
            batches.extend(self.start(now, Stage::Lost, 1));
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
        self.running = self.running.saturating_sub(1);
        let mut progressing = BTreeSet::from([Stage::New]);
        for (blob, outcome) in outcomes {
            let Some(repair) = self.repairs.get(&blob).copied() else { continue };
            let stage = match outcome {
                RepairOutcome::Stored => None,
                RepairOutcome::Exists => Some(Stage::Failed),
                RepairOutcome::AbsentOn(confirmed) if !members.is_empty() && members.is_subset(&confirmed) => {
                    Some(Stage::Lost)
                }
                // An outage does not undo an earlier confirmation.
                RepairOutcome::AbsentOn(_) => Some(repair.stage.max(Stage::Failed)),
            };
            if stage != Some(repair.stage) {
                progressing.insert(repair.stage);
            }
            match stage {
                None => self.remove(blob),
                Some(stage) => {
                    let lost_delay = self.lost_retry_delay.unwrap_or(LOST_RETRY_DELAY);
                    let delay = if stage == Stage::Lost { lost_delay } else { MISSING_RETRY_DELAY };
                    self.insert(blob, Repair { stage, due: now + delay, ..repair });
                }
            }
        }
        progressing.into_iter().flat_map(|stage| self.start(now, stage, MAX_REPAIRS)).collect()
    }

    fn start(&mut self, now: MonotonicTime, stage: Stage, max_batches: usize) -> Vec<Vec<BlobRef>> {
        let limit = max_batches.min(MAX_REPAIRS - self.running);
        let batches: Vec<_> = (0..limit).map_while(|_| self.take_batch(now, stage)).collect();
        self.running += batches.len();
        batches
    }

    fn take_batch(&mut self, now: MonotonicTime, stage: Stage) -> Option<Vec<BlobRef>> {
        let first = (stage, MonotonicTime(0), BlobRef { hash: FileHash([0; 32]), bytes: 0 });
        let (mut batch, mut bytes) = (Vec::new(), 0_u64);
        while let Some(&key) = self.waiting.range(first..).next() {
            let (next_stage, due, blob) = key;
            bytes = bytes.saturating_add(blob.bytes);
            let fits = batch.is_empty() || (bytes <= CHUNK_BYTES && batch.len() < MAX_BATCH_BLOBS);
            if next_stage != stage || due > now || !fits {
                break;
            }
            self.waiting.remove(&key);
            batch.push(blob);
        }
        (!batch.is_empty()).then_some(batch)
    }
}
