//! The survey, which tells the core (`blob_lifecycle`) what has changed on the disk. It runs every second and must be
//! cheap: normally it costs two `stat` calls.
//!
//! A *scan* lists the whole directory. A change triggers a scan only as long as scans take at most 1% of the time.
//! Until a scan is affordable, a sample of the blobs is checked, which detects an emptied disk immediately.
//! A *thorough* survey, which a status request asks for, always scans a directory that has changed.
//!
//! A directory's *stamp* is its identity and modification time, which change when a file is added or removed. A blob is
//! *lost* if no member has an intact copy.

use std::io;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_core::blob_lifecycle::BlobInput;
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;

use crate::services::blobs::backend::SurveyRequest;
use crate::services::blobs::layout::{BlobDirectory, DirectoryStamp};
use crate::services::blobs::monitor::BlobMonitor;

/// The pause after a scan is this multiple of its duration, so that scans take 1% of the time.
const SCAN_PAUSE_FACTOR: u32 = 99;

/// Even an unchanged directory is scanned at this interval, to find truncated blobs and abandoned transfers.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(3600);

/// Number of stored blobs that are checked in place of a scan.
const SAMPLE_BLOBS: usize = 64;
/// Number of lost blobs that are looked up in place of a scan, because they may have been restored.
const MAX_LOST_LOOKUPS: usize = 4096;

/// The state that the core was last told about. All methods block.
#[derive(Default)]
pub(super) struct DirectorySurvey {
    last_scan: Option<Scan>,
    has_reported_subdirectory: bool,
}

struct Scan {
    /// `None` if the scan is known to be outdated.
    stamp: Option<DirectoryStamp>,
    finished: MonotonicTime,
    duration: Duration,
}

impl DirectorySurvey {
    pub fn has_scanned(&self) -> bool {
        self.last_scan.is_some()
    }

    /// Compares the directory with the blobs that the ledger references.
    pub fn check_disk(
        &mut self,
        node: NodeId,
        monitor: &BlobMonitor,
        directory: &BlobDirectory,
        request: SurveyRequest,
    ) -> io::Result<()> {
        self.warn_once_if_subdirectory(node, directory);

        // Only a scan finds the files that have lost their reference, so treat the directory as changed.
        if request.has_removals
            && let Some(scan) = &mut self.last_scan
        {
            scan.stamp = None;
        }
        let stamp = directory.stamp()?;
        let Some(last_scan) = &self.last_scan else { return self.scan(monitor, directory, stamp) };
        // There is no stamp if the directory has changed too recently for its modification time to be reliable.
        let has_changed = stamp.is_none() || stamp != last_scan.stamp;
        let age = now().since(last_scan.finished);
        let is_affordable = age >= last_scan.duration.saturating_mul(SCAN_PAUSE_FACTOR);
        let should_scan_for_change = has_changed && (request.is_thorough || is_affordable);
        let is_periodic_scan_due = age >= MAX_SCAN_INTERVAL;
        if is_periodic_scan_due || should_scan_for_change {
            return self.scan(monitor, directory, stamp);
        }

        // In place of a scan, look up the newly referenced blobs, and the lost blobs that may have been restored.
        let mut blobs = request.added;
        if has_changed {
            blobs.extend(monitor.core.lock().lost().iter().take(MAX_LOST_LOOKUPS));
        }
        blobs.retain(|blob| directory.store.has(*blob));
        monitor.step(BlobInput::Found(blobs));

        // If a stored blob has disappeared, others may have too, so scan regardless of the cost.
        if has_changed && !is_sample_present(monitor, directory) {
            return self.scan(monitor, directory, stamp);
        }
        Ok(())
    }

    fn warn_once_if_subdirectory(&mut self, node: NodeId, directory: &BlobDirectory) {
        let is_subdirectory = directory.store.directory != directory.root;
        if is_subdirectory && !self.has_reported_subdirectory {
            self.has_reported_subdirectory = true;
            let root = directory.root.display();
            let subdirectory = directory.store.directory.display();
            log::warn!("node {node}: {root} belongs to another cluster; storing blobs in {subdirectory}");
        }
    }

    /// Counts every blob as missing, because the directory is unreadable or unused.
    pub fn mark_all_missing(&mut self, monitor: &BlobMonitor) {
        if self.has_scanned() {
            self.last_scan = None;
            monitor.step(BlobInput::Scanned(Vec::new()));
        }
    }

    fn scan(
        &mut self,
        monitor: &BlobMonitor,
        directory: &BlobDirectory,
        stamp: Option<DirectoryStamp>,
    ) -> io::Result<()> {
        let started = now();
        monitor.step(BlobInput::Scanned(directory.store.list_and_remove_abandoned()?));
        let finished = now();
        self.last_scan = Some(Scan { stamp, finished, duration: finished.since(started) });
        Ok(())
    }
}

/// Whether a random sample of the blobs that the core counts as stored is still on the disk.
fn is_sample_present(monitor: &BlobMonitor, directory: &BlobDirectory) -> bool {
    let start = FileHash(rand::random());
    let sample: Vec<BlobRef> = monitor.core.lock().sample_stored(start, SAMPLE_BLOBS).collect();
    sample.into_iter().all(|blob| directory.store.has(blob))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use image_cloud_core::blob_lifecycle::RepairOutcome;
    use image_cloud_protocol::id::MemberId;

    use super::*;
    use crate::services::BlobStore;

    #[test]
    fn thorough_survey_finds_every_change_although_a_scan_is_not_affordable() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = BlobDirectory::unowned(&BlobStore { directory: temporary.path().to_owned(), reserved: 0 });
        let blob =
            |number: usize| BlobRef { hash: FileHash(*blake3::hash(&number.to_be_bytes()).as_bytes()), bytes: 0 };
        let blobs: Vec<BlobRef> = (0..MAX_LOST_LOOKUPS + 1).map(blob).collect::<BTreeSet<_>>().into_iter().collect();
        let (monitor, members) = (BlobMonitor::new(), BTreeSet::from([MemberId::from(1_u64)]));
        monitor.step(BlobInput::Members(members.clone()));
        monitor.step(BlobInput::References { added: blobs.clone(), removed: Vec::new() });
        let absent = |blob: &BlobRef| (*blob, RepairOutcome::AbsentOn(members.clone()));
        monitor.step(BlobInput::Repaired(blobs.iter().map(absent).collect()));
        let stored_after_survey = |is_thorough| {
            let last_scan = Some(Scan { stamp: None, finished: now(), duration: Duration::from_secs(30) });
            let request = SurveyRequest { added: Vec::new(), has_removals: false, is_first: false, is_thorough };
            let mut survey = DirectorySurvey { last_scan, ..DirectorySurvey::default() };
            survey.check_disk(NodeId(1), &monitor, &directory, request).unwrap();
            monitor.core.lock().status().stored
        };

        let paths = [99, MAX_LOST_LOOKUPS].map(|index| directory.store.path(blobs[index].hash));
        paths.iter().for_each(|path| fs::write(path, "").unwrap());
        assert_eq!([false, true].map(stored_after_survey), [1, 2]);
        fs::remove_file(&paths[0]).unwrap();
        assert_eq!(stored_after_survey(true), 1);
    }
}
