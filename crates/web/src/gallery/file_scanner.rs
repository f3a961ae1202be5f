//! Finds the sealed (encrypted) images in the gallery's directory, and caches their headers between scans.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use image_cloud_client::SealedImageFile;
use image_cloud_image::ImageSizeLimits;
use image_cloud_sharing::batch::{Entry, EntryKind, PlannedImage, Wanted, list_folder, plan, read_native_header};
use parking_lot::Mutex;

/// The maximum number of files inspected.
const MAX_SCANNED_FILES: usize = 20_000;

/// A caching scanner for one directory.
pub struct SealedFileScanner {
    directory: PathBuf,
    limits: ImageSizeLimits,
    /// Scan results by path, so that unchanged files are not reread on every poll.
    cache: Mutex<BTreeMap<PathBuf, CachedFileScan>>,
}

/// The scan result for one file.
struct CachedFileScan {
    size: u64,
    modified: SystemTime,
    /// `None` if the file is not a sealed image.
    header: Option<SealedImageFile>,
}

/// A file in the directory. Files are ordered by modification time, then size, then path.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedFile {
    modified: SystemTime,
    size: u64,
    path: PathBuf,
}

impl SealedFileScanner {
    pub fn new(directory: PathBuf, limits: ImageSizeLimits) -> SealedFileScanner {
        SealedFileScanner { directory, limits, cache: Mutex::default() }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the sealed images in the newest `limit` files that have one, with their headers. The scan decodes no pixels,
    /// so it misses a sealed image that other software has re-encoded.
    pub fn sealed_images(
        &self,
        skipped: &BTreeSet<PathBuf>,
        limit: usize,
    ) -> io::Result<Vec<(PlannedImage, SealedImageFile)>> {
        let files = self.newest_files(skipped)?;
        let mut cache = self.cache.lock();
        let paths: BTreeSet<&PathBuf> = files.iter().map(|file| &file.path).collect();
        cache.retain(|path, _| paths.contains(path));
        let mut entries = Vec::new();
        for ListedFile { modified, size, path } in files {
            if entries.len() == limit {
                break;
            }
            let scan = match cache.remove(&path) {
                Some(cached) if cached.size == size && cached.modified == modified => cached,
                _ => CachedFileScan { size, modified, header: read_native_header(&path, &self.limits) },
            };
            if let Some(header) = &scan.header {
                let kind = EntryKind::Sealed { image: header.image, original: None };
                entries.push(Entry { path: path.clone(), folder: None, kind });
            }
            cache.insert(path, scan);
        }

        // `plan` groups the files that hold the same image into one `PlannedImage`, and keeps their order.
        let mut images = Vec::new();
        for image in plan(entries, Wanted::Sealed).images {
            if let Some(scan) = cache.get(&image.path)
                && let Some(header) = &scan.header
            {
                images.push((image, header.clone()));
            }
        }
        Ok(images)
    }

    fn newest_files(&self, skipped: &BTreeSet<PathBuf>) -> io::Result<Vec<ListedFile>> {
        let mut files = Vec::new();
        for path in list_folder(&self.directory)? {
            if !skipped.contains(&path)
                && let Ok(metadata) = path.metadata()
                && metadata.is_file()
                && let Ok(modified) = metadata.modified()
            {
                files.push(ListedFile { modified, size: metadata.len(), path });
            }
        }
        files.sort_by(|a, b| b.cmp(a));
        files.truncate(MAX_SCANNED_FILES);
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[test]
    fn cache_follows_a_file_that_changes_disappears_and_returns() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notes.txt");
        let scanner = SealedFileScanner::new(directory.path().to_owned(), ImageSizeLimits::default());
        for _ in 0..2 {
            for content in ["short", "much longer"] {
                fs::write(&path, content).unwrap();
                scanner.sealed_images(&BTreeSet::new(), usize::MAX).unwrap();
                assert_eq!(scanner.cache.lock()[&path].size, content.len() as u64);
            }
            fs::remove_file(&path).unwrap();
            scanner.sealed_images(&BTreeSet::new(), usize::MAX).unwrap();
            assert!(scanner.cache.lock().is_empty());
        }
    }

    #[test]
    fn file_is_scanned_again_if_only_its_size_or_only_its_time_changes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notes.txt");
        let scanner = SealedFileScanner::new(directory.path().to_owned(), ImageSizeLimits::default());
        for (size, seconds) in [(5, 0), (5, 10), (6, 10)] {
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + seconds);
            let file = fs::File::create(&path).unwrap();
            file.set_len(size).unwrap();
            file.set_modified(modified).unwrap();
            drop(file);
            scanner.sealed_images(&BTreeSet::new(), usize::MAX).unwrap();
            let cache = scanner.cache.lock();
            assert_eq!((cache[&path].size, cache[&path].modified), (size, modified));
        }
    }

    #[test]
    fn files_are_listed_newest_first() {
        let directory = tempfile::tempdir().unwrap();
        for (name, seconds) in [("a", 20), ("b", 30), ("c", 10)] {
            let file = fs::File::create(directory.path().join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + seconds)).unwrap();
        }
        let scanner = SealedFileScanner::new(directory.path().to_owned(), ImageSizeLimits::default());
        let paths: Vec<PathBuf> =
            scanner.newest_files(&BTreeSet::new()).unwrap().into_iter().map(|file| file.path).collect();
        assert_eq!(paths, ["b", "a", "c"].map(|name| directory.path().join(name)));
    }
}
