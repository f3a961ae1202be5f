//! The locked pictures that lie in a directory.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use image_cloud_image::{Limits, begins_locked};
use parking_lot::Mutex;

use crate::SealedFile;

/// How many locked pictures are found, the newest first.
const MOST: usize = 2_000;

/// How many files are looked at.
const MOST_FILES: usize = 20_000;

/// How many of its first bytes show whether a file is a locked picture.
const BEGINNING: u64 = 64;

/// A directory, and what was found there.
pub struct Files {
    directory: PathBuf,
    limits: Limits,
    /// What was found in each file. Unchanged files are not read again for each look at the page.
    cache: Mutex<BTreeMap<PathBuf, Known>>,
}

/// What was found in a file. Of a locked picture only the header is kept.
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

    /// The locked pictures and their paths, newest first. Copies that other software has re-encoded are not found: for that, every picture
    /// would have to be decoded.
    ///
    /// # Errors
    /// The directory cannot be read.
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

/// Returns `None` if the file is no locked picture, or cannot be read.
fn header_of(path: &Path, limits: &Limits) -> Option<SealedFile> {
    let mut beginning = Vec::new();
    File::open(path).ok()?.take(BEGINNING).read_to_end(&mut beginning).ok()?;
    if !begins_locked(&beginning) {
        return None;
    }
    let locked = SealedFile::of(fs::read(path).ok()?.into(), limits.clone()).ok()?;
    Some(SealedFile { bytes: Bytes::new(), ..locked })
}
