//! `cloud-node migrate-images`: copies a blob directory to a bucket. The directory is only read, so nodes may be using it.
//!
//! A blob is a stored image file, named after its hash.

use std::path::Path;
use std::{fmt, io};

use futures::{StreamExt, TryFutureExt, stream};
use image_cloud_base::config::BucketUrl;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::units::format::pluralize;

use super::NodeError;
use crate::services::{BlobDirectoryContents, Bucket};

const MAX_TRANSFERS: usize = 8;

/// The result of a complete migration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImageMigrationReport {
    pub(crate) copied: u64,
    /// Files that were already intact in the bucket.
    pub(crate) present: u64,
    pub(crate) target: BucketUrl,
}

impl fmt::Display for ImageMigrationReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ImageMigrationReport { copied, present, target } = self;
        write!(formatter, "Image files: {copied} copied, {present} already in {target}, all verified")
    }
}

enum Outcome {
    Copied,
    Present,
    /// A running node deleted the file after it was listed.
    Deleted,
    Unreadable(String),
}

/// Copies the blobs that the bucket lacks, including quarantined ones, and verifies all of them there. Calls
/// `on_progress` with the bytes done and the total.
///
/// # Errors
/// Fails at the first error of the bucket, or at the end if a file was corrupt or unreadable.
pub fn migrate_images(
    source: &Path,
    target: &BucketUrl,
    on_progress: &mut (dyn FnMut(u64, u64) + Send),
) -> Result<ImageMigrationReport, NodeError> {
    let bucket = Bucket::connect(target)?;
    let contents = BlobDirectoryContents::read(source)
        .map_err(|error| NodeError::Images(format!("cannot migrate {}: {error}", source.display())))?;
    let mut report = ImageMigrationReport { copied: 0, present: 0, target: target.clone() };
    let total_bytes: u64 = contents.blobs.iter().map(|blob| blob.bytes).sum();
    let mut done_bytes = 0;
    let mut unreadable = 0;

    let migrate = async {
        // Make sure that the target belongs to this cluster before writing to it. A bucket without an owner is
        // accepted if it is empty or holds one of these blobs.
        let blobs = contents.blobs.clone();
        bucket.claim(contents.cluster, move || blobs).await?;

        let copy = |blob| migrate_blob(&bucket, &contents, blob).map_ok(move |outcome| (blob, outcome));
        let mut outcomes = stream::iter(contents.blobs.clone()).map(copy).buffer_unordered(MAX_TRANSFERS);
        while let Some(result) = outcomes.next().await {
            let (blob, outcome) = result?;
            match outcome {
                Outcome::Copied => report.copied += 1,
                Outcome::Present => report.present += 1,
                Outcome::Deleted => {}
                Outcome::Unreadable(reason) => {
                    log::warn!("cannot copy {}: {reason}", source.join(blob.hash.to_string()).display());
                    unreadable += 1;
                }
            }
            done_bytes += blob.bytes;
            on_progress(done_bytes, total_bytes);
        }
        io::Result::Ok(())
    };
    bucket.block_on(migrate).map_err(|error| NodeError::Images(bucket.to_store_error(error).to_string()))?;

    if unreadable > 0 {
        return Err(NodeError::Images(format!(
            "{} not copied ({} copied, {} already in {target}); hint: run this command on another node's machine, or \
             again after the node has repaired its directory",
            pluralize(unreadable, "image file was", "image files were"),
            report.copied,
            report.present
        )));
    }
    Ok(report)
}

async fn migrate_blob(bucket: &Bucket, contents: &BlobDirectoryContents, blob: BlobRef) -> io::Result<Outcome> {
    if bucket.verify(blob).await? {
        return Ok(Outcome::Present);
    }
    let file = match contents.open(blob) {
        Ok(Some(file)) => file,
        Ok(None) => return Ok(Outcome::Deleted),
        Err(error) => return Ok(Outcome::Unreadable(error.to_string())),
    };
    bucket.upload_file(blob, file).await?;
    if !bucket.verify(blob).await? {
        return Err(io::Error::other(format!("{} is not intact after its upload; hint: check the store", blob.hash)));
    }
    Ok(Outcome::Copied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_separates_copied_and_present_files() {
        let report = ImageMigrationReport { copied: 5, present: 2, target: "s3://photos/home".parse().unwrap() };
        assert!(report.to_string().contains("5 copied, 2 already in s3://photos/home"), "{report}");
    }
}
