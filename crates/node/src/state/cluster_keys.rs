//! The cluster's keys in a running node, which follows changes of the files on disk.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::secrets::{
    CLUSTER_KEY_FILE, ClusterKeys, OLD_KEYS_FILE, SecretsError, key_ring, read_cluster_keys,
};
use image_cloud_base::id::KeyId;
use image_cloud_base::time::{self, Moment};
use image_cloud_image::{ClusterKey, Header, ImageError, KeyRing, Wrap};
use parking_lot::Mutex;

/// How old the keys in memory may be when a header is opened. So an image may still open for this long after its key was retired.
pub const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The keys in a directory. They are read again whenever one of the two files has changed, so a rotation or a retirement needs no signal,
/// which somebody could forget.
///
/// Checking the files takes a few microseconds. Locking an image takes so much longer that each checks them. For a view it would be a
/// fortieth of the work, so views use keys that were checked within [`LOOK_EVERY`].
#[derive(Debug)]
pub struct Keys {
    directory: PathBuf,
    loaded: Mutex<Loaded>,
}

/// The keys in memory, and the files that they come from.
#[derive(Debug)]
struct Loaded {
    checked_at: Moment,
    files: [FileVersion; 2],
    /// The files that could not be read, once the log has said so.
    unreadable: Option<[FileVersion; 2]>,
    ring: Arc<KeyRing>,
}

/// Shows whether a file has changed: a rename brings another inode, and a write another time of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileVersion {
    Missing,
    Unknown,
    Present { inode: u64, bytes: u64, changed: (i64, i64) },
}

impl FileVersion {
    fn at(path: &Path) -> FileVersion {
        match fs::metadata(path) {
            Ok(file) => {
                let changed = (file.ctime(), file.ctime_nsec());
                FileVersion::Present { inode: file.ino(), bytes: file.len(), changed }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => FileVersion::Missing,
            Err(_) => FileVersion::Unknown,
        }
    }

    fn both(directory: &Path) -> [FileVersion; 2] {
        [CLUSTER_KEY_FILE, OLD_KEYS_FILE].map(|name| FileVersion::at(&directory.join(name)))
    }
}

impl Keys {
    /// Reads the keys in a directory.
    ///
    /// # Errors
    /// A file that is missing, too open or damaged; a current key that was retired.
    pub fn open(directory: &Path) -> Result<Keys, SecretsError> {
        let (checked_at, files) = (time::now(), FileVersion::both(directory));
        let loaded = Loaded { checked_at, files, unreadable: None, ring: Arc::new(read_ring(directory)?) };
        Ok(Keys { directory: directory.to_owned(), loaded: Mutex::new(loaded) })
    }

    /// The keys as they are on disk. If they cannot be read, the previous ones stay in use, and the log says so once.
    pub fn ring(&self) -> Arc<KeyRing> {
        self.ring_checked_within(Duration::ZERO)
    }

    /// Opens a header with keys that are at most [`LOOK_EVERY`] old. If that fails, checks the files and tries again, as another node may
    /// have made the header under a new key.
    ///
    /// # Errors
    /// No key opens the header.
    pub fn open_header(&self, header: &Header) -> Result<Wrap, ImageError> {
        self.ring_checked_within(LOOK_EVERY).open(header).or_else(|_| self.ring().open(header))
    }

    /// The keys. The files are checked unless that was done less than `age` ago.
    fn ring_checked_within(&self, age: Duration) -> Arc<KeyRing> {
        let mut loaded = self.loaded.lock();
        let now = time::now();
        if now.since(loaded.checked_at) < age {
            return Arc::clone(&loaded.ring);
        }
        loaded.checked_at = now;
        // Note the state of the files before reading them, so that the next check sees a change in between.
        let files = FileVersion::both(&self.directory);
        if files != loaded.files {
            match read_ring(&self.directory) {
                Ok(ring) => {
                    (loaded.files, loaded.unreadable) = (files, None);
                    log::info!("the cluster keys were read anew: new images are locked under {}", ring.current().id());
                    loaded.ring = Arc::new(ring);
                }
                // Each check tries again, but logs the error only once.
                Err(error) if loaded.unreadable != Some(files) => {
                    loaded.unreadable = Some(files);
                    log::error!("the cluster keys stay as they were: {error}");
                }
                Err(_) => {}
            }
        }
        Arc::clone(&loaded.ring)
    }

    /// The files of the keys, for a node whose current key is an old one here.
    pub fn newer_than(&self, theirs: KeyId) -> Option<(String, String)> {
        key_ring::newer_than(&self.directory, theirs).ok().flatten()
    }

    /// Replaces the keys by those of another node.
    ///
    /// # Errors
    /// They are no newer keys of this cluster, or the system refuses.
    pub fn adopt(&self, current: &str, old: &str) -> Result<KeyId, SecretsError> {
        key_ring::adopt(&self.directory, current, old)
    }

    /// The key under which new images are sealed.
    pub fn current(&self) -> ClusterKey {
        self.ring().current().clone()
    }
}

fn read_ring(directory: &Path) -> Result<KeyRing, SecretsError> {
    let ClusterKeys { current, old, retired } = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE))?;
    Ok(KeyRing::new(ClusterKey::new(current.0), old.into_iter().map(|key| ClusterKey::new(key.0)), retired))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::secrets::{self, key_ring};
    use image_cloud_base::id::{ClusterId, NodeId};
    use image_cloud_image::{DataKey, Header, ImageError, ImageNonce, Limits, Terms, Wrap};

    use super::*;

    fn header(key: &ClusterKey) -> Header {
        let wrap =
            Wrap { data_key: DataKey([9; 32]), terms: Terms::default(), media_type: String::new(), name: "cat".into() };
        Header::create(&wrap, key, ClusterId([1; 32]), ImageNonce([2; 32]), 5, &Limits::default()).unwrap()
    }

    #[test]
    fn rotated_and_retired_keys_take_effect_without_a_restart() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("cluster");
        secrets::of_one_machine(&directory, NodeId(1)).unwrap();
        let keys = Keys::open(&directory).unwrap();
        let first = keys.current();
        let image = header(&first);
        let second = key_ring::rotate(&directory).unwrap();
        assert_eq!(keys.current().id(), second);
        assert!(keys.ring().open(&image).is_ok(), "old images still open");
        key_ring::retire(&directory, first.id()).unwrap();
        assert_eq!(keys.ring().open(&image), Err(ImageError::RetiredKey { key: first.id() }));
        assert!(keys.ring().open(&header(&keys.current())).is_ok());
    }

    #[test]
    fn an_image_that_another_node_locked_under_a_new_key_opens_at_once() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("cluster");
        secrets::of_one_machine(&directory, NodeId(1)).unwrap();
        let [keys, other_nodes] = [(); 2].map(|()| Keys::open(&directory).unwrap());
        for _ in 0..10 {
            keys.open_header(&header(&keys.current())).unwrap();
            key_ring::rotate(&directory).unwrap();
            keys.open_header(&header(&other_nodes.current())).unwrap();
        }
    }

    #[test]
    fn the_previous_keys_stay_in_use_while_the_files_are_unreadable() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("cluster");
        secrets::of_one_machine(&directory, NodeId(1)).unwrap();
        let keys = Keys::open(&directory).unwrap();
        let first = keys.current();
        let text = fs::read(directory.join(CLUSTER_KEY_FILE)).unwrap();
        fs::write(directory.join(CLUSTER_KEY_FILE), "half").unwrap();
        assert_eq!(keys.current(), first);
        assert!(Keys::open(&directory).is_err(), "a node must not start with unreadable keys");
        fs::write(directory.join(CLUSTER_KEY_FILE), text).unwrap();
        assert_eq!(keys.current(), first);
    }
}
