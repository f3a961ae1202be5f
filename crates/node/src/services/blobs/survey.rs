//! The survey: tells the core what has changed in the ledger and on the disk. It runs every second and for each status
//! request, so it normally costs a ledger diff and two `stat` calls.
//!
//! The directory is listed only after it has changed, and for at most 1% of the time. Until a listing is affordable, a
//! sample of the blobs is checked, which detects an emptied disk immediately.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobEffect, BlobInput};
use image_cloud_core::ledger::Ledger;

use super::directory::{BlobDirectory, DirectoryStamp};
use super::monitor::BlobMonitor;

/// The pause after a scan is this multiple of its duration.
const SCAN_PAUSE_FACTOR: u32 = 99;

/// Even an unchanged directory is scanned at this interval, to find truncated blobs and abandoned transfers.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(3600);

/// Number of blobs that are checked in place of a scan.
const SAMPLE_BLOBS: usize = 64;

/// The state that the core was last told about. All methods block.
pub(super) struct BlobSurvey {
    node: NodeId,
    monitor: Arc<BlobMonitor>,
    ledger: Ledger,
    /// New references whose files have not been looked up yet.
    unchecked: Vec<BlobRef>,
    last_scan: Option<Scan>,
    has_loaded_timers: bool,
}

struct Scan {
    /// `None` if the scan is known to be outdated.
    stamp: Option<DirectoryStamp>,
    finished: MonotonicTime,
    duration: Duration,
}

impl BlobSurvey {
    pub fn new(node: NodeId, monitor: Arc<BlobMonitor>) -> BlobSurvey {
        let (ledger, unchecked) = (Ledger::default(), Vec::new());
        BlobSurvey { node, monitor, ledger, unchecked, last_scan: None, has_loaded_timers: false }
    }

    pub fn follow_ledger(&mut self, ledger: Ledger, members: BTreeSet<MemberId>) {
        let (added, removed) =
            (ledger.blob_references_not_in(&self.ledger), self.ledger.blob_references_not_in(&ledger));
        if let Some(scan) = self.last_scan.as_mut().filter(|_| !removed.is_empty()) {
            scan.stamp = None;
        }
        (self.ledger, self.unchecked) = (ledger, added.clone());
        self.monitor.step(BlobInput::Members(members));
        self.monitor.step(BlobInput::References { added, removed });
    }

    /// Returns the new references, for a node that looks them up in a bucket.
    pub fn take_unchecked(&mut self) -> Vec<BlobRef> {
        std::mem::take(&mut self.unchecked)
    }

    /// Compares the directory with the references, and returns the repairs to start.
    pub fn check_disk(&mut self, directory: &BlobDirectory, should_collect: bool) -> io::Result<Vec<BlobEffect>> {
        let (mut unchecked, stamp) = (self.take_unchecked(), directory.stamp()?);
        if self.needs_scan(directory, stamp, &mut unchecked) {
            let started = now();
            self.monitor.step(BlobInput::Scanned(directory.store.scan()?));
            let finished = now();
            self.last_scan = Some(Scan { stamp, finished, duration: finished.since(started) });
        }
        if should_collect {
            self.collect(directory)?;
        }
        Ok(self.monitor.step(BlobInput::Tick))
    }

    /// Counts every blob as missing, because the directory cannot be read.
    pub fn forget_disk(&mut self) {
        if self.last_scan.take().is_some() {
            self.monitor.step(BlobInput::Scanned(Vec::new()));
        }
    }

    /// Whether to list the directory. Otherwise, looks up the files of the new references, and of some lost blobs, which
    /// may have been restored.
    fn needs_scan(&self, directory: &BlobDirectory, stamp: Option<DirectoryStamp>, new: &mut Vec<BlobRef>) -> bool {
        let Some(scan) = &self.last_scan else { return true };
        let (age, has_changed) = (now().since(scan.finished), stamp.is_none() || stamp != scan.stamp);
        if age >= MAX_SCAN_INTERVAL || (has_changed && age >= scan.duration.saturating_mul(SCAN_PAUSE_FACTOR)) {
            return true;
        }
        if has_changed {
            new.extend(self.monitor.core.lock().lost().iter().take(SAMPLE_BLOBS));
        }
        new.retain(|blob| directory.store.has(*blob));
        self.monitor.step(BlobInput::Found(std::mem::take(new)));
        has_changed && {
            let start = FileHash(rand::random());
            let sample: Vec<BlobRef> = self.monitor.core.lock().sample_stored(start, SAMPLE_BLOBS).collect();
            !sample.into_iter().all(|blob| directory.store.has(blob))
        }
    }

    fn collect(&mut self, directory: &BlobDirectory) -> io::Result<()> {
        let (store, withdrawals) = (&directory.store, self.ledger.withdrawals());
        if !directory.is_owned || store.directory != directory.root {
            directory.delete_withdrawn_from_root(|hash| self.monitor.core.lock().is_referenced(hash), withdrawals)?;
        }
        if !directory.is_owned {
            return Ok(());
        }
        if !std::mem::replace(&mut self.has_loaded_timers, true) {
            self.monitor.step(BlobInput::TimersLoaded(store.load_timers(self.node)));
        }
        let withdrawal = |hash| Some((hash, withdrawals.withdrawn_at(hash)?));
        let withdrawn = self.monitor.core.lock().unreferenced().filter_map(withdrawal).collect();
        for effect in self.monitor.step(BlobInput::Collect { wall_time: UnixMillis(unix_millis()), withdrawn }) {
            match effect {
                BlobEffect::Collect(actions) => store.apply_all(actions),
                BlobEffect::SaveTimers(timers) => store.save_timers(self.node, &timers),
                BlobEffect::Repair(_) => {}
            }
        }
        Ok(())
    }
}
