//! Keeps a backup that is about to be overwritten, if it holds an image that the new backup lacks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use image_cloud_base::platform::fs::rename;
use image_cloud_protocol::backup_archive::{ArchiveRecord, MAGIC};
use image_cloud_protocol::blobs::BlobRef;

/// If the backup at `path` holds one of the `missing` blobs, renames it to the first unused name among `PATH.1`,
/// `PATH.2` and so on. Returns that name.
///
/// # Errors
/// Fails if the file exists, but cannot be read or renamed.
pub fn keep_earlier_backup(path: &Path, missing: &BTreeSet<BlobRef>) -> io::Result<Option<PathBuf>> {
    if missing.is_empty() || !path.try_exists()? {
        return Ok(None);
    }
    let has_missing_blob = match holds_any(path, missing) {
        Ok(is_found) => is_found,
        // A restore could not read beyond this damage either.
        Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) => false,
        Err(error) => return Err(error),
    };
    if !has_missing_blob {
        return Ok(None);
    }
    // The new backup replaces the target of a symbolic link, not the link.
    let file = if path.is_symlink() { fs::canonicalize(path)? } else { path.to_owned() };
    let new_name = unused_name(&file);
    rename(&file, &new_name)?;
    Ok(Some(new_name))
}

/// Reads only the headers of the records.
fn holds_any(path: &Path, blobs: &BTreeSet<BlobRef>) -> io::Result<bool> {
    let mut input = BufReader::new(File::open(path)?);
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Ok(false);
    }
    loop {
        let content_bytes = match ArchiveRecord::read(&mut input)? {
            ArchiveRecord::Blob(blob) if blobs.contains(&blob) => return Ok(true),
            ArchiveRecord::Blob(blob) => blob.bytes,
            ArchiveRecord::State { bytes } => bytes,
            ArchiveRecord::End { .. } => return Ok(false),
        };
        let offset = i64::try_from(content_bytes).map_err(|_| ErrorKind::InvalidData)?;
        input.seek_relative(offset)?;
    }
}

fn unused_name(path: &Path) -> PathBuf {
    let mut number = 1;
    loop {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        if fs::symlink_metadata(&name).is_err() {
            return name.into();
        }
        number += 1;
    }
}
