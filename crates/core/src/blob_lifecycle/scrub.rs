//! The schedule of the scrub, which reads every stored blob to find bit rot.
//!
//! A pass starts when the node starts, when a read finds a damaged copy, and a day after the previous pass. Its
//! position and its next due time are in [`ScrubProgress`], which is stored with the blobs: a restarted node resumes
//! the pass, and nodes that share a directory work on the same pass in turns.

use std::time::Duration;

use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

/// Interval between the end of a pass and the start of the next one.
const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// A batch ends when it reaches either limit.
const MAX_BATCH_BYTES: u64 = 8 << 20;
const MAX_BATCH_BLOBS: usize = 256;

/// The pause after a batch is this multiple of its duration, so the scrub uses 1% of a core and of the disk's time.
const PAUSE_FACTOR: u32 = 99;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The persistent state of the scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// The last blob that was verified, or `None` between passes.
    cursor: Option<BlobRef>,
    updated_at: UnixMillis,
    /// The end of the pause after the last batch.
    resume_at: UnixMillis,
}

impl ScrubProgress {
    pub(super) fn cursor(&self) -> Option<BlobRef> {
        self.cursor
    }
}

/// Blobs to read and compare with their hashes.
#[derive(Clone, Debug)]
pub struct ScrubBatch {
    pub blobs: Vec<BlobRef>,
    pub ends_pass: bool,
}

impl ScrubBatch {
    /// Returns the progress to store, given how long the batch took.
    pub fn finish(&self, wall_time: UnixMillis, duration: Duration) -> ScrubProgress {
        let pause = duration.saturating_mul(PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        ScrubProgress {
            cursor: if self.ends_pass { None } else { self.blobs.last().copied() },
            updated_at: wall_time,
            resume_at: UnixMillis(wall_time.0.saturating_add(pause.as_millis() as u64)),
        }
    }
}

/// Decides when this node scrubs its next batch.
#[derive(Clone, Debug, Default)]
pub(super) struct ScrubSchedule {
    startup_scrub: StartupScrub,
    /// Whether a read found a damaged blob. That triggers a new pass, because the disk may have damaged others too.
    is_disk_suspect: bool,
    last_batch: Vec<BlobRef>,
}

/// The scrub that follows a node's start.
#[derive(Clone, Copy, Debug, Default)]
enum StartupScrub {
    Due {
        node_started_at: UnixMillis,
    },
    /// This node, or one that shares its directory, has taken a batch since this node started.
    #[default]
    Started,
}

impl ScrubSchedule {
    pub fn new(wall_time: UnixMillis) -> ScrubSchedule {
        let startup_scrub = StartupScrub::Due { node_started_at: wall_time };
        ScrubSchedule { startup_scrub, ..ScrubSchedule::default() }
    }

    pub fn record_damage(&mut self, blob: BlobRef) {
        // Damage that the scrub itself found does not trigger another pass.
        if !self.last_batch.contains(&blob) {
            self.is_disk_suspect = true;
        }
    }

    /// Returns the next batch, if one is due. `remaining` are the stored blobs after the cursor.
    pub fn next_batch(
        &mut self,
        wall_time: UnixMillis,
        progress: ScrubProgress,
        remaining: impl Iterator<Item = BlobRef>,
    ) -> Option<ScrubBatch> {
        self.last_batch.clear();
        // If the clock has gone back, the stored times mean nothing, and the batch runs immediately.
        let are_stored_times_valid = progress.updated_at <= wall_time;
        if are_stored_times_valid {
            self.update_startup_scrub(progress);
            if !self.is_batch_due(wall_time, progress) {
                return None;
            }
        }

        self.startup_scrub = StartupScrub::Started;
        let starts_new_pass = progress.cursor.is_none();
        if starts_new_pass {
            self.is_disk_suspect = false;
        }

        let mut remaining = remaining.peekable();
        let mut bytes = 0_u64;
        while bytes < MAX_BATCH_BYTES && self.last_batch.len() < MAX_BATCH_BLOBS {
            let Some(blob) = remaining.next() else { break };
            bytes = bytes.saturating_add(blob.bytes);
            self.last_batch.push(blob);
        }
        Some(ScrubBatch { blobs: self.last_batch.clone(), ends_pass: remaining.peek().is_none() })
    }

    /// Counts a batch that any node has scrubbed in this directory since this node started as the startup scrub.
    fn update_startup_scrub(&mut self, progress: ScrubProgress) {
        let StartupScrub::Due { node_started_at } = self.startup_scrub else { return };
        if progress.updated_at >= node_started_at {
            self.startup_scrub = StartupScrub::Started;
        }
    }

    /// Whether the pause after the last batch is over, and a pass is either in progress or due to start.
    fn is_batch_due(&self, wall_time: UnixMillis, progress: ScrubProgress) -> bool {
        if wall_time < progress.resume_at {
            return false;
        }
        let is_pass_in_progress = progress.cursor.is_some();
        let idle_time = Duration::from_millis(wall_time.0 - progress.updated_at.0);
        let is_startup_scrub_due = matches!(self.startup_scrub, StartupScrub::Due { .. });
        let is_new_pass_due = is_startup_scrub_due || self.is_disk_suspect || idle_time >= PASS_INTERVAL;
        is_pass_in_progress || is_new_pass_due
    }
}
