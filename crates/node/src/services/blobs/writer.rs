//! Writes a new blob to a directory or a bucket.

use futures::future::BoxFuture;
use image_cloud_protocol::blobs::BlobRef;

use super::store::{BlobStore, BlobStoreError, FileWriter};

/// Writes an incoming blob and verifies its size and hash.
pub(crate) struct BlobWriter(pub(super) Box<dyn BlobSink>);

/// A backend's side of a [`BlobWriter`].
pub(super) trait BlobSink: Send + Sync {
    fn append<'a>(&'a mut self, chunk: &'a [u8]) -> BoxFuture<'a, Result<(), BlobStoreError>>;
    fn commit(self: Box<Self>) -> BoxFuture<'static, Result<(), BlobStoreError>>;
}

impl BlobWriter {
    /// Appends a chunk.
    pub async fn write_chunk(&mut self, chunk: &[u8]) -> Result<(), BlobStoreError> {
        self.0.append(chunk).await
    }

    /// Verifies the blob and puts it in place. The blob is durable when this returns.
    pub async fn finish(self) -> Result<(), BlobStoreError> {
        self.0.commit().await
    }
}

impl BlobSink for FileWriter {
    fn append<'a>(&'a mut self, chunk: &'a [u8]) -> BoxFuture<'a, Result<(), BlobStoreError>> {
        Box::pin(self.write_chunk(chunk))
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, Result<(), BlobStoreError>> {
        Box::pin(self.finish())
    }
}

impl BlobStore {
    /// Starts writing a new blob to a temporary file.
    pub async fn start_write(&self, blob: BlobRef) -> Result<BlobWriter, BlobStoreError> {
        let file_writer = self.create_writer(blob).await?;
        Ok(BlobWriter(Box::new(file_writer)))
    }
}
