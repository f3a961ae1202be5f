//! A resumable download whose result is needed in memory. Its partial file is written only if the download is slow or
//! interrupted. A quick one leaves the file empty, and uses it only as a lock.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

use super::error::P2pTransferError;
use super::partial_download::PartialDownload;

/// Bounds what `kill -9` loses. The value is an estimate: on a local network, most photos arrive sooner.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub struct BufferedDownload {
    /// Holds a prefix of `content`. `None` once it is deleted.
    partial: Option<PartialDownload>,
    content: Vec<u8>,
    total_bytes: u64,
    saved_at: MonotonicTime,
}

impl BufferedDownload {
    pub fn resume(now: MonotonicTime, mut partial: PartialDownload) -> Result<BufferedDownload, P2pTransferError> {
        let content = partial.read_contents()?;
        let total_bytes = partial.received() + partial.remaining();
        Ok(BufferedDownload { partial: Some(partial), content, total_bytes, saved_at: now })
    }

    pub fn received(&self) -> u64 {
        self.content.len() as u64
    }

    pub fn remaining(&self) -> u64 {
        self.total_bytes.saturating_sub(self.received())
    }

    pub fn append(&mut self, now: MonotonicTime, chunk: &[u8]) -> Result<(), P2pTransferError> {
        self.content.extend_from_slice(chunk);
        if now.since(self.saved_at) >= SAVE_INTERVAL {
            self.saved_at = now;
            self.save()?;
        }
        Ok(())
    }

    /// Writes what the partial file does not have yet.
    pub fn save(&mut self) -> Result<(), P2pTransferError> {
        let Some(partial) = &mut self.partial else { return Ok(()) };
        let unsaved = self.content.get(partial.received() as usize..).unwrap_or_default();
        partial.append(unsaved)?;
        partial.flush()
    }

    /// Deletes the partial file, and returns what was received.
    pub fn into_content(mut self) -> Vec<u8> {
        let content = std::mem::take(&mut self.content);
        self.discard();
        content
    }

    /// Deletes the partial file.
    pub fn discard(mut self) {
        if let Some(partial) = self.partial.take() {
            partial.delete();
        }
    }
}

impl Drop for BufferedDownload {
    /// Keeps what was received if the download's future is dropped, e.g. after Ctrl-C.
    fn drop(&mut self) {
        // A failure only makes the next download start earlier.
        let _ = self.save();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use image_cloud_protocol::inbox::FileHash;

    use super::*;

    #[test]
    fn download_resumes_wherever_it_stops_and_leaves_no_file() {
        for stop in 0..=6 {
            for chunk_ms in [0, 400, 1000] {
                let directory = tempfile::tempdir().unwrap();
                let resume = || {
                    let partial = PartialDownload::open(&directory.path().join("a.png"), FileHash([1; 32]), 6).unwrap();
                    BufferedDownload::resume(MonotonicTime::default(), partial).unwrap()
                };
                let mut download = resume();
                for (index, byte) in (1..).zip(&b"abcdef"[..stop]) {
                    download.append(MonotonicTime::from_millis(index * chunk_ms), &[*byte]).unwrap();
                    let file = fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap();
                    let unsaved = download.received() - fs::metadata(file.path()).unwrap().len();
                    assert!(unsaved * chunk_ms < 1000, "{stop}, {chunk_ms}");
                    assert!(chunk_ms > 0 || unsaved == index, "a quick download should write nothing");
                }
                drop(download);

                let mut download = resume();
                assert_eq!(download.remaining(), 6 - stop as u64);
                download.append(MonotonicTime::default(), &b"abcdef"[stop..]).unwrap();
                assert_eq!(download.into_content(), b"abcdef");
                assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
            }
        }
    }
}
