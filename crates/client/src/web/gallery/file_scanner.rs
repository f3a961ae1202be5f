//! Scans a directory for sealed images.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use image_cloud_image::{ImageSizeLimits, has_sealed_prefix};
use parking_lot::Mutex;

use crate::SealedImageFile;

/// The maximum number of sealed images returned. The newest take priority.
const MAX_SEALED_FILES: usize = 2_000;

/// The maximum number of files inspected.
const MAX_SCANNED_FILES: usize = 20_000;

/// The number of leading bytes needed to recognize a sealed image.
const SIGNATURE_BYTES: u64 = 64;

/// A caching scanner for one directory.
pub struct SealedFileScanner {
    directory: PathBuf,
    limits: ImageSizeLimits,
    /// Scan results by path, so that unchanged files are not reread on every poll.
    cache: Mutex<BTreeMap<PathBuf, CachedFileScan>>,
}

/// The scan result for one file. Only the header of a sealed image is cached.
#[derive(Clone)]
struct CachedFileScan {
    size: u64,
    modified: SystemTime,
    sealed: Option<SealedImageFile>,
}

impl SealedFileScanner {
    pub fn new(directory: PathBuf, limits: ImageSizeLimits) -> SealedFileScanner {
        SealedFileScanner { directory, limits, cache: Mutex::default() }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the sealed images and their paths, newest first. Copies re-encoded by other software are not detected,
    /// since that would require decoding every image.
    pub fn sealed_files(&self) -> io::Result<Vec<(PathBuf, SealedImageFile)>> {
        let mut files: Vec<(SystemTime, u64, PathBuf)> = fs::read_dir(&self.directory)?
            .filter_map(|entry| {
                let path = entry.ok()?.path();
                let metadata = fs::metadata(&path).ok().filter(Metadata::is_file)?;
                Some((metadata.modified().ok()?, metadata.len(), path))
            })
            .filter(|(_, size, _)| *size <= self.limits.max_file_bytes())
            .collect();
        files.sort_by(|a, b| b.cmp(a));
        files.truncate(MAX_SCANNED_FILES);
        let mut cache = self.cache.lock();
        let previous = std::mem::take(&mut *cache);
        for (modified, size, path) in &files {
            let unchanged = previous.get(path).filter(|cached| (cached.size, cached.modified) == (*size, *modified));
            let load = || read_header(path, &self.limits);
            let cached = unchanged.cloned().unwrap_or_else(|| CachedFileScan {
                size: *size,
                modified: *modified,
                sealed: load(),
            });
            cache.insert(path.clone(), cached);
        }
        let sealed_files =
            files.into_iter().filter_map(|(_, _, path)| Some((path.clone(), cache.get(&path)?.sealed.clone()?)));
        Ok(sealed_files.take(MAX_SEALED_FILES).collect())
    }
}

/// Returns `None` if the file is unreadable or is not a sealed image.
fn read_header(path: &Path, limits: &ImageSizeLimits) -> Option<SealedImageFile> {
    let mut prefix = Vec::new();
    File::open(path).ok()?.take(SIGNATURE_BYTES).read_to_end(&mut prefix).ok()?;
    if !has_sealed_prefix(&prefix) {
        return None;
    }
    let sealed = SealedImageFile::parse(fs::read(path).ok()?.into(), limits.clone()).ok()?;
    Some(SealedImageFile { bytes: Bytes::new(), ..sealed })
}
