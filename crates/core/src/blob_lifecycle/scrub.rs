//! The schedule of the scrub, which reads every stored blob to find bit rot.
//!
//! A pass starts when the node starts, when a read finds a damaged copy, and a day after the previous pass. Its
//! position and its next due time are in [`ScrubProgress`], which is stored with the blobs: a restarted node resumes
//! the pass, and nodes that share a directory take turns at a single one.

use std::time::Duration;

use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::user::UnixMillis;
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
            cursor: self.blobs.last().copied().filter(|_| !self.ends_pass),
            updated_at: wall_time,
            resume_at: UnixMillis(wall_time.0.saturating_add(pause.as_millis() as u64)),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct ScrubSchedule {
    /// When the node started, until a scrub has run since then.
    started_at: Option<UnixMillis>,
    /// A disk that damaged one blob may have damaged others.
    is_disk_suspect: bool,
    last_batch: Vec<BlobRef>,
}

impl ScrubSchedule {
    pub fn new(wall_time: UnixMillis) -> ScrubSchedule {
        ScrubSchedule { started_at: Some(wall_time), ..ScrubSchedule::default() }
    }

    pub fn record_damage(&mut self, blob: BlobRef) {
        // What the scrub finds does not start another pass.
        self.is_disk_suspect |= !self.last_batch.contains(&blob);
    }

    /// `remaining` are the stored blobs after the cursor.
    pub fn next_batch(
        &mut self,
        wall_time: UnixMillis,
        progress: ScrubProgress,
        remaining: impl Iterator<Item = BlobRef>,
    ) -> Option<ScrubBatch> {
        self.last_batch.clear();
        // If the clock went back, the stored times mean nothing, and the scrub is due.
        if let Some(idle_ms) = wall_time.0.checked_sub(progress.updated_at.0) {
            self.started_at = self.started_at.filter(|started_at| progress.updated_at < *started_at);
            let is_pass_due =
                self.started_at.is_some() || self.is_disk_suspect || Duration::from_millis(idle_ms) >= PASS_INTERVAL;
            if wall_time < progress.resume_at || (progress.cursor.is_none() && !is_pass_due) {
                return None;
            }
        }
        self.started_at = None;
        self.is_disk_suspect &= progress.cursor.is_some();
        let (mut remaining, mut bytes) = (remaining.peekable(), 0_u64);
        while let Some(blob) = remaining.next_if(|_| bytes < MAX_BATCH_BYTES && self.last_batch.len() < MAX_BATCH_BLOBS)
        {
            bytes = bytes.saturating_add(blob.bytes);
            self.last_batch.push(blob);
        }
        Some(ScrubBatch { blobs: self.last_batch.clone(), ends_pass: remaining.peek().is_none() })
    }
}
