//! Scans a directory for sealed images.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use image_cloud_image::{Limits, begins_locked};
use parking_lot::Mutex;

use crate::SealedFile;

/// The maximum number of sealed images returned. The newest take priority.
const MOST: usize = 2_000;

/// The maximum number of files inspected.
const MOST_FILES: usize = 20_000;

/// The number of leading bytes needed to recognize a sealed image.
const BEGINNING: u64 = 64;

/// A caching scanner for one directory.
pub struct Files {
    directory: PathBuf,
    limits: Limits,
    /// Scan results by path, so that unchanged files are not reread on every poll.
    cache: Mutex<BTreeMap<PathBuf, Known>>,
}

/// The scan result for one file. Only the header of a sealed image is cached.
#[derive(Clone)]
struct Known {
    bytes: u64,
    changed: SystemTime,
    locked: Option<SealedFile>,
}

impl Files {
    pub fn new(directory: PathBuf, limits: Limits) -> Files {
        Files { directory, limits, cache: Mutex::default() }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the sealed images and their paths, newest first. Copies re-encoded by other software are not detected,
    /// since that would require decoding every image.
    pub fn locked(&self) -> io::Result<Vec<(PathBuf, SealedFile)>> {
        let mut files: Vec<(SystemTime, u64, PathBuf)> = fs::read_dir(&self.directory)?
            .filter_map(|entry| {
                let path = entry.ok()?.path();
                let there = fs::metadata(&path).ok().filter(Metadata::is_file)?;
                Some((there.modified().ok()?, there.len(), path))
            })
            .filter(|(_, bytes, _)| *bytes <= self.limits.file_bytes())
            .collect();
        files.sort_by(|one, other| other.cmp(one));
        files.truncate(MOST_FILES);
        let mut cache = self.cache.lock();
        let before = std::mem::take(&mut *cache);
        for (changed, bytes, path) in &files {
            let same = before.get(path).filter(|known| (known.bytes, known.changed) == (*bytes, *changed));
            let locked = || header_of(path, &self.limits);
            let known = same.cloned().unwrap_or_else(|| Known { bytes: *bytes, changed: *changed, locked: locked() });
            cache.insert(path.clone(), known);
        }
        let found =
            files.into_iter().filter_map(|(_, _, path)| Some((path.clone(), cache.get(&path)?.locked.clone()?)));
        Ok(found.take(MOST).collect())
    }
}

/// Returns `None` if the file is unreadable or is not a sealed image.
fn header_of(path: &Path, limits: &Limits) -> Option<SealedFile> {
    let mut beginning = Vec::new();
    File::open(path).ok()?.take(BEGINNING).read_to_end(&mut beginning).ok()?;
    if !begins_locked(&beginning) {
        return None;
    }
    let locked = SealedFile::of(fs::read(path).ok()?.into(), limits.clone()).ok()?;
    Some(SealedFile { bytes: Bytes::new(), ..locked })
}
