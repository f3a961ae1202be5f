//! Uploads to a bucket. The last part is sent only once the blob matches its hash, so a wrong or abandoned upload never
//! creates or replaces an object.

use std::fs::File;
use std::io::{self, ErrorKind};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use image_cloud_base::protocol::blobs::BlobRef;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Bucket, spawn};
use crate::services::blobs::store::BlobStoreError;
use crate::services::blobs::writer::BlobSink;

/// S3's minimum. An upload holds one part in memory, and the largest blob needs 1,001 of the permitted 10,000.
pub(super) const PART_BYTES: usize = 5 << 20;

const MAX_QUEUED_CHUNKS: usize = 4;
const READ_BYTES: usize = 256 << 10;

/// Passes a blob to the task that uploads it. Dropping the writer aborts the upload.
pub(crate) struct BucketWriter {
    bucket: Bucket,
    /// `None` ends the blob.
    chunks: mpsc::Sender<Option<Bytes>>,
    upload: Option<JoinHandle<io::Result<()>>>,
}

impl Bucket {
    pub fn start_write(&self, blob: BlobRef) -> BucketWriter {
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let reader = PartReader { blob, chunks, pending: Some(Bytes::new()), hasher: blake3::Hasher::new() };
        let parts = stream::try_unfold(reader, |mut reader| async move {
            reader.next_part().await.map(|part| part.map(|part| (part, reader)))
        });
        let put = self.client.put(&blob.hash.to_string(), parts.boxed(), blob.bytes > PART_BYTES as u64);
        let state = self.state.clone();
        let upload = self.runtime.spawn(async move { put.await.map(|()| _ = state.lock().corrupt.remove(&blob.hash)) });
        BucketWriter { bucket: self.clone(), chunks: sender, upload: Some(upload) }
    }

    /// Uploads a blob from a file.
    pub async fn upload_file(&self, blob: BlobRef, file: File) -> io::Result<()> {
        let (mut writer, mut file) = (self.start_write(blob), tokio::fs::File::from_std(file));
        let upload = async move {
            let mut chunk = vec![0; READ_BYTES];
            loop {
                match file.read(&mut chunk).await? {
                    0 => return writer.finish().await,
                    length => writer.write_chunk(&chunk[..length]).await?,
                }
            }
        };
        spawn(&self.runtime, upload).await
    }
}

impl BucketWriter {
    pub async fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        match self.chunks.send(Some(Bytes::copy_from_slice(chunk))).await {
            Ok(()) => Ok(()),
            Err(_) => self.finish().await,
        }
    }

    /// Completes the upload. Fails with `InvalidData` if the blob does not match its size and hash.
    pub async fn finish(&mut self) -> io::Result<()> {
        // If the upload has already ended, its result has the reason.
        let _ = self.chunks.send(None).await;
        self.upload.take().ok_or(ErrorKind::BrokenPipe)?.await?
    }
}

impl BlobSink for BucketWriter {
    fn append<'a>(&'a mut self, chunk: &'a [u8]) -> BoxFuture<'a, Result<(), BlobStoreError>> {
        Box::pin(async move { self.write_chunk(chunk).await.map_err(|error| self.bucket.error(error)) })
    }

    fn commit(mut self: Box<Self>) -> BoxFuture<'static, Result<(), BlobStoreError>> {
        Box::pin(async move { self.finish().await.map_err(|error| self.bucket.error(error)) })
    }
}

/// For synchronous code.
impl io::Write for BucketWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let bucket = self.bucket.clone();
        bucket.block_on(self.write_chunk(chunk)).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Hashes the chunks of a blob, and regroups them into parts.
struct PartReader {
    blob: BlobRef,
    chunks: mpsc::Receiver<Option<Bytes>>,
    /// The rest of the current chunk, or `None` after the last part.
    pending: Option<Bytes>,
    hasher: blake3::Hasher,
}

impl PartReader {
    async fn next_part(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut pending) = self.pending.take() else { return Ok(None) };
        let mut part = Vec::with_capacity(self.blob.bytes.min(PART_BYTES as u64) as usize);
        loop {
            part.extend_from_slice(&pending.split_to(pending.len().min(PART_BYTES - part.len())));
            if !pending.is_empty() {
                self.pending = Some(pending);
                return Ok(Some(part.into()));
            }
            let is_complete = self.hasher.count() == self.blob.bytes;
            match self.chunks.recv().await.ok_or(ErrorKind::ConnectionAborted)? {
                Some(chunk) if self.hasher.count() + chunk.len() as u64 <= self.blob.bytes => {
                    self.hasher.update(&chunk);
                    pending = chunk;
                }
                None if is_complete && self.hasher.finalize() == self.blob.hash.0 => return Ok(Some(part.into())),
                _ => return Err(ErrorKind::InvalidData.into()),
            }
        }
    }
}
