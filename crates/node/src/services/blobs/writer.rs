//! Writes a new blob to a directory or a bucket.

use image_cloud_base::protocol::blobs::BlobRef;

use super::bucket::BucketWriter;
use super::store::{BlobStore, BlobStoreError, FileWriter};

/// Writes an incoming blob and verifies its size and hash.
pub struct BlobWriter(Destination);

enum Destination {
    File(Box<FileWriter>),
    Bucket(BucketWriter),
}

impl BlobWriter {
    pub(super) fn for_bucket(writer: BucketWriter) -> BlobWriter {
        BlobWriter(Destination::Bucket(writer))
    }

    /// Appends a chunk.
    pub async fn write_chunk(&mut self, chunk: &[u8]) -> Result<(), BlobStoreError> {
        match &mut self.0 {
            Destination::File(writer) => writer.write_chunk(chunk).await,
            Destination::Bucket(writer) => writer.write_chunk(chunk).await.map_err(|error| writer.bucket.error(error)),
        }
    }

    /// Verifies the blob and puts it in place. The blob is durable when this returns.
    pub async fn finish(self) -> Result<(), BlobStoreError> {
        match self.0 {
            Destination::File(writer) => writer.finish().await,
            Destination::Bucket(mut writer) => writer.finish().await.map_err(|error| writer.bucket.error(error)),
        }
    }
}

impl BlobStore {
    /// Starts writing a new blob to a temporary file.
    pub async fn start_write(&self, file: BlobRef) -> Result<BlobWriter, BlobStoreError> {
        Ok(BlobWriter(Destination::File(Box::new(self.create_writer(file).await?))))
    }
}
