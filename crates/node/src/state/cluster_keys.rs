//! An in-memory cache of the cluster keys that reloads when the key files change.
//!
//! To *seal* an image is to encrypt it, which uses the current key. To *open* its header is to decrypt the header,
//! which every view of the image requires. The *ring* also holds older keys, which open headers until they are
//! *retired*.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::secrets::{
    CLUSTER_KEY_FILE, ClusterKeyRing, OLD_KEYS_FILE, SecretsError, read_cluster_keys,
};
use image_cloud_base::platform::fs::{FileVersion, file_version};
use image_cloud_base::time;
use image_cloud_image::{ClusterKey, ImageError, ImageKeyWrap, KeyRing, SealedImageHeader};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;

/// Maximum age of the cached keys when opening a header. An image may still open for this long after its key is
/// retired.
pub(crate) const KEY_CACHE_TTL: Duration = Duration::from_millis(100);

/// The cluster keys from a directory. They are reloaded whenever either key file changes, so rotating or retiring a key
/// requires no signal.
///
/// Checking the files takes a few microseconds. That is negligible for sealing, which always checks. It would be 2.5%
/// of the cost of a view, so views accept keys checked within [`KEY_CACHE_TTL`].
#[derive(Debug)]
pub(crate) struct ClusterKeyFileCache {
    cached: Mutex<CachedClusterKeys>,
}

/// The cached keys and the stamps of the two key files that they were read from.
#[derive(Debug)]
struct CachedClusterKeys {
    directory: PathBuf,
    checked_at: MonotonicTime,
    stamps: [FileChangeStamp; 2],
    /// The stamps at the last failed reload, so that the same error is not logged again.
    failed_stamps: Option<[FileChangeStamp; 2]>,
    ring: Arc<KeyRing>,
}

/// File metadata for change detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileChangeStamp {
    Missing,
    Unknown,
    Present(FileVersion),
}

impl FileChangeStamp {
    fn stat(path: &Path) -> FileChangeStamp {
        match file_version(path) {
            Ok(version) => FileChangeStamp::Present(version),
            Err(error) if error.kind() == ErrorKind::NotFound => FileChangeStamp::Missing,
            Err(_) => FileChangeStamp::Unknown,
        }
    }

    fn stat_key_files(directory: &Path) -> [FileChangeStamp; 2] {
        [CLUSTER_KEY_FILE, OLD_KEYS_FILE].map(|name| FileChangeStamp::stat(&directory.join(name)))
    }
}

impl ClusterKeyFileCache {
    /// Loads the keys from `directory`.
    ///
    /// # Errors
    /// Fails if a file is missing, corrupt or has insecure permissions, or if the current key is retired.
    pub fn open(directory: &Path) -> Result<ClusterKeyFileCache, SecretsError> {
        let checked_at = time::now();
        let stamps = FileChangeStamp::stat_key_files(directory);
        let ring = Arc::new(read_ring(directory)?);
        let cached =
            CachedClusterKeys { directory: directory.to_owned(), checked_at, stamps, failed_stamps: None, ring };
        Ok(ClusterKeyFileCache { cached: Mutex::new(cached) })
    }

    /// Reads the keys from `directory` from now on.
    pub fn use_directory(&self, directory: &Path) {
        let mut cached = self.cached.lock();
        if cached.directory != directory {
            directory.clone_into(&mut cached.directory);
            cached.reload(FileChangeStamp::stat_key_files(directory));
        }
    }

    /// Returns the keys currently on disk. If they are unreadable, logs the error once and returns the previous keys.
    pub fn ring(&self) -> Arc<KeyRing> {
        self.ring_with_max_age(Duration::ZERO)
    }

    /// Opens a header with keys at most [`KEY_CACHE_TTL`] old. On failure, reloads and retries, because another node
    /// may have sealed the header with a new key.
    ///
    /// # Errors
    /// Fails if no key opens the header.
    pub fn open_header(&self, header: &SealedImageHeader) -> Result<ImageKeyWrap, ImageError> {
        self.ring_with_max_age(KEY_CACHE_TTL).open(header).or_else(|_| self.ring().open(header))
    }

    /// Returns the keys, checking the files first unless the last check is less than `max_age` old.
    fn ring_with_max_age(&self, max_age: Duration) -> Arc<KeyRing> {
        let mut cached = self.cached.lock();
        let now = time::now();
        if now.since(cached.checked_at) < max_age {
            return Arc::clone(&cached.ring);
        }
        cached.checked_at = now;
        // Stat the files before reading them, so that the next check detects a concurrent change.
        let stamps = FileChangeStamp::stat_key_files(&cached.directory);
        if stamps != cached.stamps {
            cached.reload(stamps);
        }
        Arc::clone(&cached.ring)
    }

    pub(crate) fn directory(&self) -> PathBuf {
        self.cached.lock().directory.clone()
    }

    /// Returns the key used to seal new images.
    pub fn current(&self) -> ClusterKey {
        self.ring().current().clone()
    }
}

impl CachedClusterKeys {
    /// Reads the key files, which now have `stamps`. On failure, the old keys stay, and the next check retries.
    fn reload(&mut self, stamps: [FileChangeStamp; 2]) {
        match read_ring(&self.directory) {
            Ok(ring) => {
                self.stamps = stamps;
                self.failed_stamps = None;
                log::info!("reloaded the cluster keys; new images are encrypted with key {}", ring.current().id());
                self.ring = Arc::new(ring);
            }
            Err(error) => {
                let is_already_logged = self.failed_stamps == Some(stamps);
                if !is_already_logged {
                    self.failed_stamps = Some(stamps);
                    log::error!("cannot reload the cluster keys, keeping the current ones: {error}");
                }
            }
        }
    }
}

fn read_ring(directory: &Path) -> Result<KeyRing, SecretsError> {
    let ClusterKeyRing { current, old, retired } = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE))?;
    Ok(KeyRing::new(ClusterKey::new(current.0), old.into_iter().map(|key| ClusterKey::new(key.0)), retired))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use image_cloud_base::config::secrets::{self, key_ring};
    use image_cloud_image::{
        DataKey, ImageAccessTerms, ImageError, ImageKeyWrap, ImageNonce, ImageSizeLimits, SealedImageHeader,
    };
    use image_cloud_protocol::id::{ClusterId, NodeId};

    use super::*;

    fn make_header(key: &ClusterKey) -> SealedImageHeader {
        let wrap = ImageKeyWrap {
            data_key: DataKey([9; 32]),
            terms: ImageAccessTerms::default(),
            media_type: String::new(),
            name: "cat".into(),
        };
        SealedImageHeader::create(&wrap, key, ClusterId([1; 32]), ImageNonce([2; 32]), 5, &ImageSizeLimits::default())
            .unwrap()
    }

    #[test]
    fn rotated_and_retired_keys_take_effect_without_a_restart() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("cluster");
        secrets::load_or_create(&directory, NodeId(1)).unwrap();
        let keys = ClusterKeyFileCache::open(&directory).unwrap();
        let first = keys.current();
        let image = make_header(&first);
        let second = key_ring::rotate(&directory).unwrap();
        assert_eq!(keys.current().id(), second);
        assert!(keys.ring().open(&image).is_ok(), "existing images must still open");
        key_ring::retire(&directory, first.id()).unwrap();
        assert_eq!(keys.ring().open(&image), Err(ImageError::RetiredKey { key: first.id() }));
        assert!(keys.ring().open(&make_header(&keys.current())).is_ok());
    }

    #[test]
    fn header_sealed_with_newly_rotated_key_opens_immediately() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("cluster");
        secrets::load_or_create(&directory, NodeId(1)).unwrap();
        let [keys, peer_keys] = [(); 2].map(|()| ClusterKeyFileCache::open(&directory).unwrap());
        for _ in 0..10 {
            keys.open_header(&make_header(&keys.current())).unwrap();
            key_ring::rotate(&directory).unwrap();
            keys.open_header(&make_header(&peer_keys.current())).unwrap();
        }
    }

    #[test]
    fn previous_keys_are_retained_while_files_are_unreadable() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("cluster");
        secrets::load_or_create(&directory, NodeId(1)).unwrap();
        let keys = ClusterKeyFileCache::open(&directory).unwrap();
        let first = keys.current();
        let text = fs::read(directory.join(CLUSTER_KEY_FILE)).unwrap();
        fs::write(directory.join(CLUSTER_KEY_FILE), "half").unwrap();
        assert_eq!(keys.current(), first);
        assert!(ClusterKeyFileCache::open(&directory).is_err(), "a node must not start with unreadable keys");
        fs::write(directory.join(CLUSTER_KEY_FILE), text).unwrap();
        assert_eq!(keys.current(), first);
    }
}
