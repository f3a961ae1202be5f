//! Runs the scrub, which rereads the stored blobs in the background to find corrupt copies.
//!
//! The core (`blob_lifecycle/scrub.rs`) decides when the next batch is due. Nodes that share a directory take turns,
//! and keep their common progress in a locked file.

use std::time::Duration;

use image_cloud_base::platform::fs::evict_from_cache;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::ScrubProgress;
use image_cloud_protocol::user::UnixMillis;
use tokio::time::sleep;

use super::DirectoryBackend;
use crate::services::blobs::layout::{BlobDirectory, ScrubFile};
use crate::services::blobs::monitor::BlobMonitor;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Where the latest progress is.
#[derive(Clone, Copy)]
enum LatestProgress {
    InFile,
    /// The progress could not be saved. Keeping it in memory lets the scrub advance on a full or read-only disk.
    InMemory(ScrubProgress),
}

impl DirectoryBackend {
    pub(super) async fn scrub_forever(&self) {
        let mut latest = LatestProgress::InFile;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.monitor.report.borrow().status.stored > 0 {
                let scrub =
                    self.with_directory(move |monitor, directory| Ok(scrub_batch_if_due(monitor, directory, latest)));
                if let Ok(updated) = scrub.await {
                    latest = updated;
                }
            }
        }
    }
}

/// Verifies one batch if it is due. Returns where the next call finds the progress.
fn scrub_batch_if_due(monitor: &BlobMonitor, directory: &BlobDirectory, latest: LatestProgress) -> LatestProgress {
    let progress_file = match ScrubFile::lock(directory) {
        Ok(Some(file)) => Some(file),
        // Another node that shares the directory is scrubbing.
        Ok(None) => return latest,
        // The progress file cannot be used, so scrub without it.
        Err(_) => None,
    };
    let progress = match latest {
        LatestProgress::InMemory(progress) => progress,
        LatestProgress::InFile => progress_file.as_ref().and_then(ScrubFile::load).unwrap_or_default(),
    };
    let Some(batch) = monitor.core.lock().next_scrub(UnixMillis(unix_millis()), progress) else {
        return latest;
    };

    let started = now();
    for &blob in &batch.blobs {
        // Opening a blob verifies it, and queues a damaged copy for repair.
        if let Ok(file) = monitor.open(directory, blob) {
            // Background work must not push the blobs that clients read out of the page cache.
            evict_from_cache(&file);
        }
        monitor.counters.lock().scrubbed_bytes += blob.bytes;
    }
    if batch.ends_pass {
        monitor.counters.lock().scrub_passes += 1;
    }

    let progress = batch.finish(UnixMillis(unix_millis()), now().since(started));
    let Some(file) = progress_file else { return LatestProgress::InMemory(progress) };
    match file.save(&progress) {
        Ok(()) => LatestProgress::InFile,
        Err(_) => LatestProgress::InMemory(progress),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use image_cloud_core::blob_lifecycle::BlobInput;

    use super::*;
    use crate::services::blobs::BlobStore;
    use crate::services::blobs::test_fixtures::{blob, write_blob};

    #[test]
    fn scrub_counts_bytes_passes_and_corrupt_blobs() {
        let root = tempfile::tempdir().unwrap();
        let store = BlobStore { directory: root.path().to_owned(), reserved: 0 };
        write_blob(root.path(), 20);
        fs::write(store.path(blob(3).hash), "bad").unwrap();
        fs::write(store.path(blob(4).hash), "torn").unwrap();
        let blobs = [20, 3, 4].map(blob);
        let monitor = BlobMonitor::new();
        monitor.step(BlobInput::References { added: blobs.to_vec(), removed: Vec::new() });
        monitor.step(BlobInput::Found(blobs.to_vec()));

        scrub_batch_if_due(&monitor, &BlobDirectory::unowned(&store), LatestProgress::InFile);
        let counters = *monitor.counters.lock();
        assert_eq!((counters.scrubbed_bytes, counters.scrub_passes, counters.corrupt), (27, 1, 2));
        assert_eq!(blobs.map(|blob| store.has(blob)), [true, false, false]);
    }
}
