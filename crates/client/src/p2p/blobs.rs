//! Downloads an offered image from the cluster's blob store, which works while the owner is offline.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::time::{MonotonicTime, now};

use super::error::P2pTransferError;
use super::offer::{DownloadProgressFn, IncomingOffer};
use super::partial_download::PartialDownload;
use crate::api::NodeRequestError;
use crate::sharing::{PreviewMetadata, UserSession, metadata_offset};

/// The maximum number of times a download fails without progress. Each attempt may use a different node.
const MAX_ATTEMPTS: usize = 6;

/// How long after the last progress a silent node does not count as a failure.
const SILENCE_PATIENCE: Duration = Duration::from_secs(90);

/// Decides whether to resume a download.
#[derive(Default)]
struct ResumeLimit {
    /// Only exceeding this counts as progress, so a corrupt blob is not downloaded forever.
    most_received: u64,
    progress_at: MonotonicTime,
    failures: usize,
}

impl ResumeLimit {
    fn record_attempt(&mut self, now: MonotonicTime, received: u64, was_silent: bool) {
        if received > self.most_received {
            *self = ResumeLimit { most_received: received, progress_at: now, failures: 0 };
        } else if !was_silent || now.since(self.progress_at) >= SILENCE_PATIENCE {
            self.failures += 1;
        }
    }

    fn allows_attempt(&self) -> bool {
        self.failures < MAX_ATTEMPTS
    }
}

/// An error from downloading a blob.
pub enum BlobFetchError {
    /// The blob does not exist or no node can serve it.
    Unavailable(String),
    /// An error that fetching from the owner would not avoid.
    Fatal(P2pTransferError),
}

impl From<P2pTransferError> for BlobFetchError {
    fn from(error: P2pTransferError) -> Self {
        BlobFetchError::Fatal(error)
    }
}

/// Downloads the offer's blob and unseals it with the blob key. A partial download is retained for the next call.
pub async fn fetch_from_cluster(
    session: &UserSession,
    offer: &IncomingOffer,
    path: &Path,
    progress: &DownloadProgressFn<'_>,
) -> Result<PathBuf, BlobFetchError> {
    let unavailable = |unavailable: &str| BlobFetchError::Unavailable(unavailable.to_owned());
    let blob = offer.blob.as_ref().ok_or_else(|| unavailable("the image is not stored in the cluster"))?;
    let key = session.unseal_blob_key(offer.image, blob);
    let key = key.ok_or_else(|| unavailable("it is encrypted for keys that are not on this machine"))?;
    let mut last_error = unavailable("no node can serve it");
    let mut limit = ResumeLimit { progress_at: now(), ..ResumeLimit::default() };
    while limit.allows_attempt() {
        let mut partial = PartialDownload::open(path, blob.file.hash, blob.file.bytes)?;
        let result = download_remaining(session, offer.number, &mut partial, progress).await;
        if let Err(BlobFetchError::Fatal(error)) = result {
            return Err(error.into());
        }
        let was_silent = matches!(result, Ok(Some(NodeRequestError::Timeout(_))));
        limit.record_attempt(now(), partial.received(), was_silent);
        if partial.remaining() > 0 {
            let is_empty = partial.received() == 0;
            if is_empty {
                partial.delete();
            }
            match result {
                // Every node has been tried, and none has the blob.
                Err(error) if is_empty => return Err(error),
                Err(error) => last_error = error,
                Ok(Some(cause)) => last_error = unavailable(&format!("the download was interrupted: {cause}")),
                Ok(None) => {}
            }
            continue;
        }
        let mut content = if partial.has_hash(blob.file.hash) { partial.read_contents()? } else { Vec::new() };
        partial.delete();
        let metadata_start = usize::try_from(metadata_offset(offer.bytes)).unwrap_or(usize::MAX).min(content.len());
        let metadata = PreviewMetadata::open(&content.split_off(metadata_start), &key);
        let Some(image) = key.open(content) else {
            last_error = unavailable("it is corrupt");
            continue;
        };
        let mut output = PartialDownload::open(path, offer.hash, offer.bytes)?;
        output.reset()?;
        output.append(&image)?;
        if output.has_hash(offer.hash) {
            // Failing to cache the preview does not fail the download.
            let _ = metadata.map(|metadata| session.identity.save_preview_metadata(offer.image, &metadata));
            return Ok(output.finish(path)?);
        }
        output.delete();
        return Err(unavailable("it does not match the offer"));
    }
    Err(last_error)
}

/// Downloads the remaining bytes until the end of the blob. Returns the cause if the download was interrupted.
async fn download_remaining(
    session: &UserSession,
    number: u64,
    partial: &mut PartialDownload,
    progress: &DownloadProgressFn<'_>,
) -> Result<Option<NodeRequestError>, BlobFetchError> {
    if partial.remaining() == 0 {
        return Ok(None);
    }
    let response = session.cluster.download_blob(session.signer(), number, partial.received()).await;
    let mut response = response.map_err(|error| BlobFetchError::Unavailable(error.reason()))?;
    if response.content_length() != Some(partial.remaining()) {
        return Err(BlobFetchError::Unavailable("its size does not match the offer".to_owned()));
    }
    loop {
        let chunk = match session.cluster.read_blob_chunk(&mut response).await {
            Ok(Some(chunk)) => chunk,
            end => return Ok(end.err()),
        };
        partial.append(&chunk)?;
        if progress(partial.received()) == ControlFlow::Break(()) {
            return Err(BlobFetchError::Fatal(P2pTransferError::Stopped { have: partial.received() }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_without_progress_end_a_download() {
        let mut limit = ResumeLimit::default();
        for second in 1..=195_u64 {
            assert!(limit.allows_attempt(), "{second}");
            limit.record_attempt(MonotonicTime::from_millis(second * 1000), second.min(100), second > 100);
        }
        assert!(!limit.allows_attempt());
    }
}
