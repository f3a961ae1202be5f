//! Downloads an offered image from the cluster's blob store, which works while the owner is offline.
//!
//! A blob holds the offered file, encrypted with the blob key, followed by the encrypted preview metadata.

use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::api::NodeRequestError;
use image_cloud_protocol::time::MonotonicTime;

use super::buffered_download::BufferedDownload;
use super::error::P2pTransferError;
use super::offer::{DownloadProgressFn, IncomingOffer};
use super::partial_download::PartialDownload;
use crate::{PreviewMetadata, UserSession, metadata_offset};

/// The maximum number of times a download fails without progress. Each attempt may use a different node.
const MAX_FAILURES: usize = 6;

/// For this long after the last progress, a timeout does not count as a failure.
const TIMEOUT_GRACE_PERIOD: Duration = Duration::from_secs(90);

const CORRUPT_BLOB_REASON: &str = "it is corrupt";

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

/// Downloads the offer's blob and decrypts it with the blob key. A partial download is retained for the next call.
pub async fn fetch_from_cluster(
    session: &UserSession,
    offer: &IncomingOffer,
    path: &Path,
    progress: &DownloadProgressFn<'_>,
) -> Result<PathBuf, BlobFetchError> {
    let blob = offer.blob.as_ref().ok_or_else(|| unavailable("the image is not stored in the cluster"))?;
    let key = session.unseal_blob_key(offer.image, blob);
    let key = key.ok_or_else(|| unavailable("it is encrypted for keys that are not on this machine"))?;

    let mut last_error = unavailable("no node can serve it");
    let mut limit = ResumeLimit { last_progress_at: now(), ..ResumeLimit::default() };
    while limit.allows_attempt() {
        let partial = PartialDownload::open(path, blob.file.hash, blob.file.bytes)?;
        let mut download = BufferedDownload::resume(now(), partial)?;
        let end = download_remaining(session, offer.number, &mut download, progress).await?;
        let timed_out = matches!(end, DownloadEnd::Interrupted(NodeRequestError::Timeout(_)));
        limit.record_attempt(now(), download.received(), timed_out);

        if download.remaining() > 0 {
            let is_empty = download.received() == 0;
            if is_empty {
                download.discard();
            } else {
                download.save()?;
            }
            match end {
                // The request has already tried every node. If none sent a single byte, do not retry.
                DownloadEnd::NotServed(reason) if is_empty => return Err(unavailable(&reason)),
                DownloadEnd::NotServed(reason) => last_error = unavailable(&reason),
                DownloadEnd::Interrupted(cause) => {
                    last_error = unavailable(&format!("the download was interrupted: {cause}"));
                }
                DownloadEnd::Finished => {}
            }
            continue;
        }

        let mut content = download.into_content();
        if blake3::hash(&content) != blob.file.hash.0 {
            last_error = unavailable(CORRUPT_BLOB_REASON);
            continue;
        }

        let encrypted_metadata = split_off_metadata(&mut content, offer.bytes);
        let metadata = PreviewMetadata::open(&encrypted_metadata, &key);
        match key.open(content) {
            Some(image) => return save_image(session, offer, path, &image, metadata),
            None => last_error = unavailable(CORRUPT_BLOB_REASON),
        }
    }
    Err(last_error)
}

/// Removes and returns the metadata that follows a file of `file_bytes`. A blob that is too short yields none.
fn split_off_metadata(blob: &mut Vec<u8>, file_bytes: u64) -> Vec<u8> {
    let metadata_start = usize::try_from(metadata_offset(file_bytes)).unwrap_or(usize::MAX);
    blob.split_off(metadata_start.min(blob.len()))
}

/// Saves the file from a blob if it matches the offer, and caches its preview. Returns the file's final path.
fn save_image(
    session: &UserSession,
    offer: &IncomingOffer,
    path: &Path,
    image: &[u8],
    metadata: Option<PreviewMetadata>,
) -> Result<PathBuf, BlobFetchError> {
    // The file is already complete, but `PartialDownload` is reused to check its hash and to give it its final name.
    let mut output = PartialDownload::open(path, offer.hash, offer.bytes)?;
    // An interrupted download from the owner uses the same partial file, and may have left data in it.
    output.reset()?;
    output.append(image)?;
    if !output.has_hash(offer.hash) {
        output.delete();
        return Err(unavailable("it does not match the offer"));
    }
    if let Some(metadata) = metadata {
        // Failing to cache the preview does not fail the download.
        let _ = session.previews().save_offered_metadata(offer.image, &metadata);
    }
    Ok(output.finish(path)?)
}

fn unavailable(reason: &str) -> BlobFetchError {
    BlobFetchError::Unavailable(reason.to_owned())
}

/// Decides whether to resume a download.
#[derive(Default)]
struct ResumeLimit {
    /// The most bytes that any attempt has reached. Only exceeding this counts as progress, so a corrupt blob is not
    /// downloaded again and again.
    most_received: u64,
    last_progress_at: MonotonicTime,
    failures_since_progress: usize,
}

impl ResumeLimit {
    fn record_attempt(&mut self, now: MonotonicTime, received: u64, timed_out: bool) {
        if received > self.most_received {
            *self = ResumeLimit { most_received: received, last_progress_at: now, failures_since_progress: 0 };
            return;
        }
        let is_tolerated = timed_out && now.since(self.last_progress_at) < TIMEOUT_GRACE_PERIOD;
        if !is_tolerated {
            self.failures_since_progress += 1;
        }
    }

    fn allows_attempt(&self) -> bool {
        self.failures_since_progress < MAX_FAILURES
    }
}

/// How one download attempt ended.
enum DownloadEnd {
    Finished,
    /// No node started to send the blob, for this reason.
    NotServed(String),
    Interrupted(NodeRequestError),
}

/// Receives the rest of an offer's blob. Fails only on a disk error or if the caller cancels.
async fn download_remaining(
    session: &UserSession,
    offer_number: u64,
    download: &mut BufferedDownload,
    progress: &DownloadProgressFn<'_>,
) -> Result<DownloadEnd, P2pTransferError> {
    if download.remaining() == 0 {
        return Ok(DownloadEnd::Finished);
    }
    let response = session.cluster.download_blob(session.signer(), offer_number, download.received()).await;
    let mut response = match response {
        Ok(response) => response,
        Err(error) => return Ok(DownloadEnd::NotServed(error.reason())),
    };
    if response.content_length() != Some(download.remaining()) {
        return Ok(DownloadEnd::NotServed("its size does not match the offer".to_owned()));
    }
    loop {
        let chunk = match session.cluster.read_blob_chunk(&mut response).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Ok(DownloadEnd::Finished),
            Err(cause) => return Ok(DownloadEnd::Interrupted(cause)),
        };
        download.append(now(), &chunk)?;
        if progress(download.received()).is_break() {
            download.save()?;
            return Err(P2pTransferError::Stopped { have: download.received() });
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
