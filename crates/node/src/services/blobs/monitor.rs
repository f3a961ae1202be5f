//! The state that all work on a node's blobs shares: the core, and what the node reports about its blobs.
//!
//! The *core* is the state machine that tracks which blobs are stored, missing or lost. A *survey* (`maintenance.rs`)
//! brings it up to date with the ledger and the disk. A *thorough* survey does so without relying on a sample.
//!
//! A *missing* blob has no intact copy on this node, and a *lost* blob has none on any member. Verification *sets
//! aside* a corrupt copy, by moving it to the quarantine directory.

use std::fs::File;
use std::time::Duration;

use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobInput, BlobLifecycle, RepairBatch};
use image_cloud_protocol::blobs::{BlobChunk, BlobRef, BlobStatus};
use image_cloud_protocol::status::NodeHealthWarning;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::layout::BlobDirectory;
use super::store::{CopyError, read_chunk_at};

/// A status request that follows a timed-out one within this time is its retry.
const RETRY_WINDOW: Duration = Duration::from_secs(5);

pub(super) struct BlobMonitor {
    /// A scan holds this lock for a long time, so only blocking threads may take it.
    pub core: Mutex<BlobLifecycle>,
    pub counters: Mutex<BlobCounters>,
    /// Why the last attempt to store a repaired blob failed.
    pub store_error: Mutex<Option<String>>,
    /// Why the last garbage collection failed.
    pub collection_error: Mutex<Option<String>>,
    pub thorough_demand: Mutex<SurveyDemand>,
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
            collection_error: Mutex::default(),
            thorough_demand: Mutex::default(),
            report: watch::Sender::default(),
            wake: Notify::new(),
        }
    }

    /// Passes an input to the core, and returns the repairs to start. Only `Tick` and `Repaired` start any.
    pub fn step(&self, input: BlobInput) -> Vec<RepairBatch> {
        self.core.lock().step(now(), input)
    }

    /// Opens and verifies the local copy. A damaged one is queued for repair.
    pub fn open(&self, directory: &BlobDirectory, blob: BlobRef) -> Result<File, CopyError> {
        let result = self.restore_and_verify(directory, blob);
        match &result {
            Ok(_) | Err(CopyError::Absent) => {}
            Err(error) => self.report_damage(directory, blob, error),
        }
        result
    }

    fn restore_and_verify(&self, directory: &BlobDirectory, blob: BlobRef) -> Result<File, CopyError> {
        let has_complete_file = directory.restore(blob)?;
        // An operator may be copying a lost blob into place. The incomplete file must not be set aside as corrupt.
        if !has_complete_file && self.core.lock().lost().contains(&blob) {
            return Err(CopyError::Absent);
        }
        // Any other file is verified even if its size is wrong, so that a truncated copy is set aside.
        directory.store.verify(blob)
    }

    fn report_damage(&self, directory: &BlobDirectory, blob: BlobRef, error: &CopyError) {
        // Count each damaged copy once. A copy that was set aside is never found again. One that stays in place is
        // found by every repair, so it counts only the first time, while the core still considers the blob stored.
        let was_set_aside = matches!(error, CopyError::Corrupt { is_set_aside: true });
        if was_set_aside || self.core.lock().is_stored(blob) {
            log::warn!("blob {} {error}", directory.store.path(blob.hash).display());
            self.counters.lock().corrupt += 1;
            self.wake.notify_one();
        }
        self.step(BlobInput::Damaged(blob));
    }

    /// Reads a chunk for a peer. A transfer starts at offset 0, so the whole blob is verified at that point.
    pub fn read_chunk(&self, directory: &BlobDirectory, blob: BlobRef, offset: u64) -> BlobChunk {
        let file = if offset == 0 { self.open(directory, blob) } else { directory.open_unverified(blob) };
        match file.and_then(|file| read_chunk_at(file, offset).map_err(CopyError::from)) {
            Ok(chunk) => BlobChunk::Data(chunk.into()),
            Err(CopyError::Absent | CopyError::Corrupt { .. }) => BlobChunk::Absent,
            Err(CopyError::Unreadable(_)) => BlobChunk::Unknown,
        }
    }
}

/// The result of the latest survey.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlobReport {
    /// When the survey started. It reflects every earlier change.
    pub started: MonotonicTime,
    pub last_thorough_start: MonotonicTime,
    pub status: BlobStatus,
    pub disk_free_bytes: Option<u64>,
    pub warnings: Vec<NodeHealthWarning>,
}

/// Tracks which thorough survey the status requests are waiting for. Surveying a large directory can take longer than
/// a request's timeout, so a retry accepts the survey that was started for the request that timed out.
#[derive(Default)]
pub(super) struct SurveyDemand {
    /// A thorough survey must start at or after this time.
    pub earliest_start: MonotonicTime,
    /// A request before this time counts as a retry.
    retry_deadline: MonotonicTime,
}

impl SurveyDemand {
    /// Registers a status request, and returns the earliest start of a survey that satisfies it.
    pub fn request(&mut self, now: MonotonicTime) -> MonotonicTime {
        let is_retry = now < self.retry_deadline;
        if !is_retry {
            self.earliest_start = now;
        }
        self.earliest_start
    }

    /// Records the end of a status request. Only a timeout opens the window for a retry.
    pub fn finish(&mut self, now: MonotonicTime, has_timed_out: bool) {
        self.retry_deadline = if has_timed_out { now + RETRY_WINDOW } else { now };
    }
}

/// Totals since the node started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlobCounters {
    pub repaired: u64,
    pub corrupt: u64,
    pub scrubbed_bytes: u64,
    pub scrub_passes: u64,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use image_cloud_core::blob_lifecycle::RepairOutcome;
    use image_cloud_protocol::blobs::FileHash;
    use image_cloud_protocol::id::MemberId;

    use super::*;
    use crate::services::BlobStore;

    #[test]
    fn only_a_retry_accepts_an_earlier_survey() {
        let (mut demand, at) = (SurveyDemand::default(), |seconds: u64| MonotonicTime::from_millis(seconds * 1000));
        for (second, since, has_timed_out) in [(1, 1, true), (4, 1, true), (7, 1, false), (9, 9, true), (20, 20, false)]
        {
            assert_eq!(demand.request(at(second)), at(since));
            demand.finish(at(second + 2), has_timed_out);
        }
    }

    #[test]
    fn lost_blob_is_not_set_aside_while_it_is_copied_into_place() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = BlobDirectory::unowned(&BlobStore { directory: temporary.path().to_owned(), reserved: 0 });
        let blob = BlobRef { hash: FileHash(*blake3::hash(b"image").as_bytes()), bytes: 5 };
        let (monitor, members) = (BlobMonitor::new(), BTreeSet::from([MemberId::from(1_u64)]));
        monitor.step(BlobInput::Members(members.clone()));
        monitor.step(BlobInput::References { added: vec![blob], removed: Vec::new() });
        monitor.step(BlobInput::Repaired(vec![(blob, RepairOutcome::AbsentOn(members))]));

        let path = directory.store.path(blob.hash);
        fs::write(&path, "ima").unwrap();
        assert!(matches!(monitor.open(&directory, blob), Err(CopyError::Absent)) && path.exists());
        fs::write(&path, "image").unwrap();
        assert!(monitor.open(&directory, blob).is_ok());
    }
}
