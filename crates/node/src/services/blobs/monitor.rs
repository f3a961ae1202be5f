//! The state that reads, the survey, repairs and the scrub share: the core, and what the node reports about its blobs.

use std::fs::File;

use image_cloud_base::protocol::blobs::{BlobChunk, BlobRef, BlobStatus};
use image_cloud_base::protocol::status::NodeHealthWarning;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobEffect, BlobInput, BlobLifecycle};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::directory::BlobDirectory;
use super::store::{CopyError, read_chunk_at};

/// The result of the latest survey.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlobReport {
    /// When the survey started. It reflects every earlier change.
    pub started: MonotonicTime,
    pub status: BlobStatus,
    pub disk_free_bytes: Option<u64>,
    pub warnings: Vec<NodeHealthWarning>,
}

/// Totals since the node started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlobCounters {
    pub repaired: u64,
    pub corrupt: u64,
    pub scrubbed_bytes: u64,
    pub scrub_passes: u64,
}

pub(super) struct BlobMonitor {
    /// A scan holds this lock for a long time, so only blocking threads may take it.
    pub core: Mutex<BlobLifecycle>,
    pub counters: Mutex<BlobCounters>,
    /// Why the last attempt to store a repaired blob failed.
    pub store_error: Mutex<Option<String>>,
    pub report: watch::Sender<BlobReport>,
    /// Starts a survey immediately.
    pub wake: Notify,
}

impl BlobMonitor {
    pub fn new() -> BlobMonitor {
        BlobMonitor {
            core: Mutex::new(BlobLifecycle::new(UnixMillis(unix_millis()))),
            counters: Mutex::default(),
            store_error: Mutex::default(),
            report: watch::Sender::default(),
            wake: Notify::new(),
        }
    }

    pub fn step(&self, input: BlobInput) -> Vec<BlobEffect> {
        self.core.lock().step(now(), input)
    }

    /// Opens and verifies the local copy. A damaged one is queued for repair.
    pub fn open(&self, directory: &BlobDirectory, blob: BlobRef) -> Result<File, CopyError> {
        let result = directory.restore(blob).map_err(CopyError::from).and_then(|_| directory.store.verify(blob));
        match &result {
            Ok(_) | Err(CopyError::Absent) => {}
            Err(error) => {
                // A copy that cannot be set aside is found again by each repair, and counts once.
                let was_moved = matches!(error, CopyError::Corrupt { is_set_aside: true });
                if was_moved || self.core.lock().is_stored(blob) {
                    log::warn!("blob {} {error}", directory.store.path(blob.hash).display());
                    self.counters.lock().corrupt += 1;
                    self.wake.notify_one();
                }
                self.step(BlobInput::Damaged(blob));
            }
        }
        result
    }

    /// Reads a chunk for a peer. A transfer starts at offset 0, so the whole blob is verified at that point.
    pub fn read_chunk(&self, directory: &BlobDirectory, blob: BlobRef, offset: u64) -> BlobChunk {
        let file = if offset == 0 { self.open(directory, blob) } else { directory.open_unverified(blob) };
        match file.and_then(|file| Ok(read_chunk_at(file, offset)?)) {
            Ok(chunk) => BlobChunk::Data(chunk.into()),
            Err(CopyError::Absent | CopyError::Corrupt { .. }) => BlobChunk::Absent,
            Err(CopyError::Unreadable(_)) => BlobChunk::Unknown,
        }
    }
}
