//! Uploads to a bucket. The last part is sent only once the blob matches its hash, so a wrong or abandoned upload never
//! creates or replaces an object.

use std::fs::File;
use std::io::{self, ErrorKind};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use image_cloud_protocol::blobs::BlobRef;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Bucket, spawn};
use crate::services::blobs::store::BlobStoreError;
use crate::services::blobs::writer::BlobSink;

/// The size of one part of a multipart upload, which is the minimum that S3 allows. An upload holds one part in
/// memory, and the largest blob needs 1,001 of the permitted 10,000 parts.
pub(super) const PART_BYTES: usize = 5 << 20;

const MAX_QUEUED_CHUNKS: usize = 4;
const READ_BYTES: usize = 256 << 10;

/// Passes a blob to the task that uploads it. Dropping the writer aborts the upload.
pub(crate) struct BucketWriter {
    bucket: Bucket,
    sender: mpsc::Sender<UploadMessage>,
    /// `None` once `finish` has been called.
    upload_task: Option<JoinHandle<io::Result<()>>>,
}

enum UploadMessage {
    Chunk(Bytes),
    EndOfBlob,
}

impl Bucket {
    pub fn start_write(&self, blob: BlobRef) -> BucketWriter {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let reader =
            PartReader { blob, receiver, leftover: Bytes::new(), is_finished: false, hasher: blake3::Hasher::new() };
        let parts = stream::try_unfold(reader, |mut reader| async move {
            let part = reader.next_part().await?;
            Ok(part.map(|part| (part, reader)))
        });
        let is_multipart = blob.bytes > PART_BYTES as u64;
        let put = self.client.put(&blob.hash.to_string(), parts.boxed(), is_multipart);

        let state = self.state.clone();
        let upload_task = self.runtime.spawn(async move {
            put.await?;
            // The upload has replaced any corrupt object of the same name.
            state.lock().corrupt.remove(&blob.hash);
            Ok(())
        });
        BucketWriter { bucket: self.clone(), sender, upload_task: Some(upload_task) }
    }

    /// Uploads a blob from a file.
    pub async fn upload_file(&self, blob: BlobRef, file: File) -> io::Result<()> {
        let mut writer = self.start_write(blob);
        let mut file = tokio::fs::File::from_std(file);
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
        match self.sender.send(UploadMessage::Chunk(Bytes::copy_from_slice(chunk))).await {
            Ok(()) => Ok(()),
            // The upload task has ended early, and `finish` returns its error.
            Err(_) => self.finish().await,
        }
    }

    /// Completes the upload. Fails with `InvalidData` if the blob does not match its size and hash.
    pub async fn finish(&mut self) -> io::Result<()> {
        // If the upload has already ended, its result has the reason.
        let _ = self.sender.send(UploadMessage::EndOfBlob).await;
        let upload_task = self.upload_task.take().ok_or(ErrorKind::BrokenPipe)?;
        upload_task.await?
    }
}

impl BlobSink for BucketWriter {
    fn append<'a>(&'a mut self, chunk: &'a [u8]) -> BoxFuture<'a, Result<(), BlobStoreError>> {
        Box::pin(async move { self.write_chunk(chunk).await.map_err(|error| self.bucket.to_store_error(error)) })
    }

    fn commit(mut self: Box<Self>) -> BoxFuture<'static, Result<(), BlobStoreError>> {
        Box::pin(async move { self.finish().await.map_err(|error| self.bucket.to_store_error(error)) })
    }
}

/// Lets synchronous code write a blob. Each write blocks until its chunk is queued.
impl io::Write for BucketWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let bucket = self.bucket.clone();
        bucket.block_on(self.write_chunk(chunk))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Hashes the chunks of a blob, and regroups them into parts.
struct PartReader {
    blob: BlobRef,
    receiver: mpsc::Receiver<UploadMessage>,
    /// The bytes of the current chunk that are not yet in a part.
    leftover: Bytes,
    is_finished: bool,
    hasher: blake3::Hasher,
}

impl PartReader {
    /// Returns the next part, or `None` after the last one. A full part is held back until more data follows it, so
    /// the last part is never returned before the blob has been verified.
    async fn next_part(&mut self) -> io::Result<Option<Bytes>> {
        if self.is_finished {
            return Ok(None);
        }
        let mut leftover = std::mem::take(&mut self.leftover);
        let mut part = Vec::with_capacity(self.blob.bytes.min(PART_BYTES as u64) as usize);
        loop {
            let free_bytes = PART_BYTES - part.len();
            let length = leftover.len().min(free_bytes);
            part.extend_from_slice(&leftover.split_to(length));
            if !leftover.is_empty() {
                // The part is full, and the rest of the chunk starts the next one.
                self.leftover = leftover;
                return Ok(Some(part.into()));
            }

            // A closed channel means that the writer was dropped.
            let message = self.receiver.recv().await.ok_or(ErrorKind::ConnectionAborted)?;
            let chunk = match message {
                UploadMessage::Chunk(chunk) => chunk,
                UploadMessage::EndOfBlob => break,
            };
            if self.hasher.count() + chunk.len() as u64 > self.blob.bytes {
                return Err(ErrorKind::InvalidData.into());
            }
            self.hasher.update(&chunk);
            leftover = chunk;
        }

        self.is_finished = true;
        let is_intact = self.hasher.count() == self.blob.bytes && self.hasher.finalize() == self.blob.hash.0;
        if !is_intact {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(Some(part.into()))
    }
}
