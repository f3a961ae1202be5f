//! Verifies or restores the blobs of a backup, and counts the referenced blobs that a restored cluster would lack.
//!
//! A blob is a stored image file, named after its hash. The ledger (the replicated state) only references blobs.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use image_cloud_base::config::BucketUrl;
use image_cloud_base::fs::{Staging, replace_file_with};
use image_cloud_base::platform::fs::sync_directory;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::units::format::pluralize;

use super::NodeError;
use super::backup_file::{BackupBlobReader, BlobCopyError, is_damage};
use super::restore_error::DisasterRecoveryError;
use crate::services::{Bucket, blob_search_path, claim_blob_directory};

/// How the images of a backup are read.
#[non_exhaustive]
pub struct ImageRestoreOptions<'a> {
    /// Whether to continue with the intact images of a damaged backup.
    pub skip_damaged: bool,
    /// Called after each image with the bytes read so far and the expected total.
    pub on_progress: &'a dyn Fn(u64, u64),
}

impl Default for ImageRestoreOptions<'_> {
    fn default() -> Self {
        ImageRestoreOptions { skip_damaged: false, on_progress: &|_, _| {} }
    }
}

/// Where the image files that a backup references were found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupImageReport {
    /// Files that are intact in the backup.
    pub(crate) in_backup: u64,
    /// Files that are only in the blob directory or bucket.
    pub(crate) in_directory: u64,
    /// Files that are in neither place.
    pub(crate) missing: u64,
    /// The blob directory of this machine, or the URL of its bucket.
    pub(crate) directory: PathBuf,
    /// The damage that was skipped.
    pub(crate) damage: Option<String>,
}

impl BackupImageReport {
    /// Returns a warning for each reason why the backup alone cannot restore every image.
    pub fn warnings(&self) -> Vec<String> {
        let directory = self.directory.display();
        let files = |count| pluralize(count, "image file", "image files");
        let mut warnings = Vec::new();
        if let Some(damage) = &self.damage {
            warnings.push(format!("the backup is damaged: {damage}"));
        }
        if self.missing > 0 {
            warnings.push(format!(
                "the backup and {directory} both lack {}, which recipients cannot open after a restore; hint: copy \
                 another node's `kept` directory there, or use a backup that includes the images",
                files(self.missing)
            ));
        }
        if self.in_directory > 0 {
            warnings.push(format!(
                "the backup omits {} stored in {directory}; hint: keep that directory, or create a complete backup \
                 with `client backup FILE`",
                files(self.in_directory)
            ));
        }
        warnings
    }
}

impl fmt::Display for BackupImageReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupImageReport { in_backup, in_directory, missing, directory, .. } = self;
        let directory = directory.display();
        write!(
            formatter,
            "Image files: {in_backup} in the backup, {in_directory} only in {directory}, {missing} missing"
        )
    }
}

/// The blobs of a backup, and the blob directory or bucket that they belong in.
#[derive(Debug)]
pub(super) struct BackupImages {
    pub reader: BackupBlobReader,
    /// The blob directory. Unused if there is a bucket.
    pub root: PathBuf,
    pub bucket: Option<BucketUrl>,
    pub cluster: ClusterId,
}

impl BackupImages {
    /// Verifies the blobs without writing anything.
    pub fn verify(self, options: &ImageRestoreOptions<'_>) -> Result<BackupImageReport, NodeError> {
        self.copy_all(options, |reader, blob| reader.copy_content(blob, &mut io::sink()))
    }

    /// Durably writes the blobs to the directory or bucket. After an error, the intact blobs written so far remain.
    pub fn restore(self, options: &ImageRestoreOptions<'_>) -> Result<BackupImageReport, NodeError> {
        if !self.reader.has_blobs() {
            // There is nothing to write, so only report which referenced blobs are already stored.
            return self.verify(options);
        }
        if let Some(url) = &self.bucket {
            let bucket = Bucket::connect(url)?;
            // Make sure that the bucket belongs to this cluster. A bucket without an owner is accepted if it is empty
            // or holds a referenced blob.
            let referenced = self.reader.referenced.clone();
            let claim = bucket.claim(self.cluster, move || referenced);
            bucket.block_on(claim).map_err(|error| bucket_error(url, &error))?;
            return self.copy_all(options, |reader, blob| {
                let mut writer = bucket.start_write(blob);
                reader.copy_content(blob, &mut writer)?;
                bucket.block_on(writer.finish()).map_err(BlobCopyError::Write)
            });
        }

        let root = self.root.clone();
        let write_error = |source| DisasterRecoveryError::ImagesUnwritable { path: root.clone(), source };
        let directory = claim_blob_directory(&self.root, self.cluster, &self.reader.referenced).map_err(write_error)?;
        let report = self.copy_all(options, |reader, blob| write_blob(reader, blob, &directory))?;
        sync_directory(&directory).map_err(write_error)?;
        Ok(report)
    }

    /// Calls `copy` for each blob in the backup, then looks for other referenced blobs in the directory or bucket.
    fn copy_all(
        self,
        options: &ImageRestoreOptions<'_>,
        copy: impl Fn(&mut BackupBlobReader, BlobRef) -> Result<(), BlobCopyError>,
    ) -> Result<BackupImageReport, NodeError> {
        let BackupImages { mut reader, root, bucket, cluster, .. } = self;
        let referenced = std::mem::take(&mut reader.referenced);
        let CopyOutcome { counts, not_in_backup, read_error } =
            match copy_blobs(&mut reader, referenced, options, &copy) {
                Ok(outcome) => outcome,
                Err(write_error) => {
                    return Err(match &bucket {
                        Some(url) => bucket_error(url, &write_error),
                        None => DisasterRecoveryError::ImagesUnwritable { path: root, source: write_error }.into(),
                    });
                }
            };

        let damage = check_damage(reader.path, &counts, read_error, options)?;
        let already_stored = match &bucket {
            Some(url) => count_in_bucket(url, &not_in_backup)?,
            None => count_on_disk(&root, cluster, &not_in_backup),
        };
        let storage_location = match bucket {
            Some(url) => PathBuf::from(url.to_string()),
            None => root,
        };
        let missing = not_in_backup.len() as u64 - already_stored;
        Ok(BackupImageReport {
            in_backup: counts.intact,
            in_directory: already_stored,
            missing,
            directory: storage_location,
            damage,
        })
    }
}

/// What [`copy_blobs`] found in the backup.
struct CopyOutcome {
    counts: BlobCounts,
    /// The referenced blobs that were not found intact.
    not_in_backup: BTreeSet<BlobRef>,
    /// Why the backup could not be read to its end.
    read_error: Option<io::Error>,
}

/// How many blobs a backup references, and how many were read from it.
struct BlobCounts {
    referenced: u64,
    intact: u64,
    corrupt: u64,
}

/// Calls `copy` for each blob, until the backup ends or becomes unreadable. Fails only if a blob cannot be written.
fn copy_blobs(
    reader: &mut BackupBlobReader,
    referenced: BTreeSet<BlobRef>,
    options: &ImageRestoreOptions<'_>,
    copy: &dyn Fn(&mut BackupBlobReader, BlobRef) -> Result<(), BlobCopyError>,
) -> io::Result<CopyOutcome> {
    let total_bytes = referenced.iter().map(|blob| blob.bytes).fold(0, u64::saturating_add);
    let mut counts = BlobCounts { referenced: referenced.len() as u64, intact: 0, corrupt: 0 };
    let mut not_in_backup = referenced;
    let mut bytes_read = 0;
    loop {
        let blob = match reader.next_blob() {
            Ok(Some(blob)) => blob,
            Ok(None) => return Ok(CopyOutcome { counts, not_in_backup, read_error: None }),
            Err(error) => return Ok(CopyOutcome { counts, not_in_backup, read_error: Some(error) }),
        };
        match copy(reader, blob) {
            Ok(()) => {
                let was_needed = not_in_backup.remove(&blob);
                if was_needed {
                    counts.intact += 1;
                }
            }
            Err(BlobCopyError::Corrupt) => counts.corrupt += 1,
            Err(BlobCopyError::Read(error)) => {
                return Ok(CopyOutcome { counts, not_in_backup, read_error: Some(error) });
            }
            Err(BlobCopyError::Write(error)) => return Err(error),
        }
        bytes_read += blob.bytes;
        (options.on_progress)(bytes_read, total_bytes);
    }
}

/// Describes the damage to the backup at `path`, if any. Damage is an error unless `options` allow skipping it.
fn check_damage(
    path: PathBuf,
    counts: &BlobCounts,
    read_error: Option<io::Error>,
    options: &ImageRestoreOptions<'_>,
) -> Result<Option<String>, DisasterRecoveryError> {
    let mut faults = Vec::new();
    if counts.corrupt > 0 {
        faults.push(pluralize(counts.corrupt, "image file is corrupt", "image files are corrupt"));
    }
    if let Some(error) = read_error {
        if error.kind() == ErrorKind::UnexpectedEof {
            faults.push("the file is truncated".to_owned());
        } else if is_damage(&error) {
            faults.push("the rest of the file is corrupt".to_owned());
        } else if options.skip_damaged {
            faults.push(format!("the rest of the file is unreadable: {error}"));
        } else {
            return Err(DisasterRecoveryError::Unreadable { path, source: error });
        }
    }
    if faults.is_empty() {
        return Ok(None);
    }

    let damage =
        format!("{}, leaving {} of {} image files intact", faults.join(" and "), counts.intact, counts.referenced);
    if !options.skip_damaged {
        return Err(DisasterRecoveryError::ImagesDamaged { path, what: damage });
    }
    Ok(Some(damage))
}

fn count_on_disk(root: &Path, cluster: ClusterId, blobs: &BTreeSet<BlobRef>) -> u64 {
    let directories = blob_search_path(root, cluster);
    let on_disk = blobs.iter().filter(|blob| directories.iter().any(|directory| has_copy(directory, blob)));
    on_disk.count() as u64
}

/// Whether `directory` has a file with the blob's name and size.
fn has_copy(directory: &Path, blob: &BlobRef) -> bool {
    directory.join(blob.hash.to_string()).metadata().is_ok_and(|metadata| metadata.len() == blob.bytes)
}

fn count_in_bucket(url: &BucketUrl, blobs: &BTreeSet<BlobRef>) -> Result<u64, NodeError> {
    if blobs.is_empty() {
        return Ok(0);
    }
    let bucket = Bucket::connect(url)?;
    let copies = bucket.block_on(bucket.list()).map_err(|error| bucket_error(url, &error))?;
    let stored: BTreeSet<BlobRef> = copies.iter().map(|copy| copy.blob).collect();
    Ok(stored.intersection(blobs).count() as u64)
}

fn bucket_error(url: &BucketUrl, error: &io::Error) -> NodeError {
    NodeError::Images(format!("cannot access {url}: {error}"))
}

/// Writes the current blob under its name, replacing any existing copy, which may be corrupt.
fn write_blob(reader: &mut BackupBlobReader, blob: BlobRef, directory: &Path) -> Result<(), BlobCopyError> {
    // The callback can only return an `io::Error`, so it saves the real error here and aborts with a placeholder.
    let mut copy_error = None;
    let result = replace_file_with(&directory.join(blob.hash.to_string()), Staging::Shared, |file| {
        if let Err(error) = reader.copy_content(blob, file) {
            copy_error = Some(error);
            return Err(ErrorKind::Other.into());
        }
        Ok(())
    });
    result.map_err(|error| copy_error.unwrap_or(BlobCopyError::Write(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_lists_each_fault_and_the_intact_files() {
        let counts = BlobCounts { referenced: 9, intact: 4, corrupt: 2 };
        let options = ImageRestoreOptions { skip_damaged: true, ..ImageRestoreOptions::default() };
        let damage = check_damage(PathBuf::new(), &counts, Some(ErrorKind::UnexpectedEof.into()), &options).unwrap();
        let expected = "2 image files are corrupt and the file is truncated, leaving 4 of 9 image files intact";
        assert_eq!(damage.unwrap(), expected);
    }
}
