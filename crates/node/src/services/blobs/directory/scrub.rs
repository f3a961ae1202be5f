//! Runs the scrub, which rereads the stored blobs in the background to find corrupt copies.
//!
//! The core (`blob_lifecycle/scrub.rs`) decides when the next batch is due. Nodes that share a directory take turns,
//! and keep their common progress in a locked file.

use std::time::Duration;

use image_cloud_base::platform::fs::evict_from_cache;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::ScrubProgress;
use tokio::time::sleep;

use super::DirectoryBackend;
use crate::services::blobs::layout::{BlobDirectory, ScrubFile};
use crate::services::blobs::monitor::BlobMonitor;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl DirectoryBackend {
    pub(super) async fn scrub_forever(&self) {
        let mut unsaved_progress = None;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.monitor.report.borrow().status.stored > 0 {
                let scrub = self.with_directory(move |monitor, directory| {
                    Ok(scrub_batch_if_due(monitor, directory, unsaved_progress))
                });
                if let Ok(still_unsaved) = scrub.await {
                    unsaved_progress = still_unsaved;
                }
            }
        }
    }
}

/// Verifies one batch if it is due. Returns the progress if it could not be saved, and the caller passes that back as
/// `unsaved_progress`. This lets the scrub advance on a full or read-only disk.
fn scrub_batch_if_due(
    monitor: &BlobMonitor,
    directory: &BlobDirectory,
    unsaved_progress: Option<ScrubProgress>,
) -> Option<ScrubProgress> {
    let progress_file = match ScrubFile::lock(directory) {
        Ok(Some(file)) => Some(file),
        // Another node that shares the directory is scrubbing.
        Ok(None) => return unsaved_progress,
        // The progress file cannot be used, so scrub without it.
        Err(_) => None,
    };
    let progress = match unsaved_progress {
        Some(progress) => progress,
        None => progress_file.as_ref().and_then(ScrubFile::load).unwrap_or_default(),
    };
    let Some(batch) = monitor.core.lock().next_scrub(UnixMillis(unix_millis()), progress) else {
        return unsaved_progress;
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
    let Some(file) = progress_file else { return Some(progress) };
    match file.save(&progress) {
        Ok(()) => None,
        Err(_) => Some(progress),
    }
}
