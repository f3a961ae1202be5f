//! Runs the scrub, which the core paces (`blob_lifecycle/scrub.rs`).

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
        let mut unsaved = None;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.monitor.report.borrow().status.stored > 0 {
                let turn = self.with_directory(move |monitor, directory| Ok(take_turn(monitor, directory, unsaved)));
                unsaved = turn.await.unwrap_or(unsaved);
            }
        }
    }
}

/// Verifies one batch if it is due. Returns the progress if it could not be saved: a full or read-only disk must be
/// scrubbed too.
fn take_turn(
    monitor: &BlobMonitor,
    directory: &BlobDirectory,
    unsaved: Option<ScrubProgress>,
) -> Option<ScrubProgress> {
    let file = match ScrubFile::lock(directory) {
        // Another node that shares the directory is scrubbing.
        Ok(None) => return unsaved,
        result => result.ok().flatten(),
    };
    let progress = unsaved.or_else(|| file.as_ref()?.load()).unwrap_or_default();
    let Some(batch) = monitor.core.lock().next_scrub(UnixMillis(unix_millis()), progress) else { return unsaved };
    let started = now();
    for &blob in &batch.blobs {
        if let Ok(file) = monitor.open(directory, blob) {
            // Background work must not displace what clients read.
            evict_from_cache(&file);
        }
        monitor.counters.lock().scrubbed_bytes += blob.bytes;
    }
    monitor.counters.lock().scrub_passes += u64::from(batch.ends_pass);
    let progress = batch.finish(UnixMillis(unix_millis()), now().since(started));
    file.is_none_or(|file| file.save(&progress).is_err()).then_some(progress)
}
