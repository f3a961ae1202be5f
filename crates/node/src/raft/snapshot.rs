//! Snapshot storage: a single file that is replaced atomically and synced before the log it covers is purged.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::fs::{Staging, replace_file_with};
use image_cloud_base::platform::fs::{remove_file, sync_directory};

/// Magic bytes at the start of a snapshot file. The last byte is the format version. They are followed by the
/// BLAKE3-256 hash of the rest of the file, the metadata length (big-endian `u32`), the metadata and the state.
const MAGIC: [u8; 8] = *b"ICSNAP\0\x03";
const HASH_BYTES: usize = 32;
const LENGTH_BYTES: usize = 4;

/// An encoded snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSnapshot {
    /// The encoded `SnapshotMeta`: the last entry and the last membership that the snapshot covers.
    pub description: Vec<u8>,
    /// The encoded state.
    pub state: Vec<u8>,
}

/// Storage for the latest snapshot. Nodes use a file, and the simulator uses memory.
pub trait SnapshotStore: Send + Sync + 'static {
    /// Replaces the stored snapshot. The new one is durable when this returns.
    fn save(&self, meta: &[u8], state: &[u8]) -> io::Result<()>;

    /// Loads the stored snapshot, if any.
    ///
    /// # Errors
    /// Returns `InvalidData` if the snapshot is corrupt, or any underlying I/O error.
    fn load(&self) -> io::Result<Option<StoredSnapshot>>;
}

/// A [`SnapshotStore`] backed by a file.
#[derive(Debug)]
pub struct FileSnapshotStore {
    directory: PathBuf,
}

impl FileSnapshotStore {
    /// Opens an existing directory and cleans up after a crash.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let store = FileSnapshotStore { directory: directory.to_owned() };
        // Remove any partially written snapshot to reclaim its space.
        let temporary_path = Staging::Exclusive.path(&store.path());
        match remove_file(&temporary_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // A killed process may have renamed a snapshot into place without syncing the directory. Sync it before the log
        // relies on that snapshot.
        sync_directory(directory)?;
        Ok(store)
    }

    fn path(&self) -> PathBuf {
        self.directory.join("snapshot")
    }
}

impl SnapshotStore for FileSnapshotStore {
    fn save(&self, meta: &[u8], state: &[u8]) -> io::Result<()> {
        let meta_length = u32::try_from(meta.len()).map_err(io::Error::other)?.to_be_bytes();
        let parts = [&meta_length, meta, state];
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(part);
        }
        replace_file_with(&self.path(), Staging::Exclusive, |file| {
            file.write_all(&MAGIC)?;
            file.write_all(hasher.finalize().as_bytes())?;
            for part in parts {
                file.write_all(part)?;
            }
            Ok(())
        })?;
        sync_directory(&self.directory)
    }

    fn load(&self) -> io::Result<Option<StoredSnapshot>> {
        let mut file = match File::open(self.path()) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let corrupt =
            |reason| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", self.path().display()));
        let mut magic = [0; MAGIC.len()];
        if file.read_exact(&mut magic).is_err() || magic != MAGIC {
            return Err(corrupt("not a snapshot, or an unsupported format version"));
        }

        let mut stored_hash = [0; HASH_BYTES];
        let mut length_bytes = [0; LENGTH_BYTES];
        let truncated = |_| corrupt("snapshot is truncated");
        file.read_exact(&mut stored_hash).map_err(truncated)?;
        file.read_exact(&mut length_bytes).map_err(truncated)?;
        let meta_length = u64::from(u32::from_be_bytes(length_bytes));
        // `meta_length` is untrusted until the hash is verified, so do not preallocate from it.
        let mut meta = Vec::new();
        (&file).take(meta_length).read_to_end(&mut meta)?;
        let mut state = Vec::new();
        file.read_to_end(&mut state)?;

        let actual_hash = blake3::Hasher::new().update(&length_bytes).update(&meta).update(&state).finalize();
        if *actual_hash.as_bytes() != stored_hash {
            return Err(corrupt("checksum mismatch"));
        }
        Ok(Some(StoredSnapshot { description: meta, state }))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn snapshot_is_replaced_atomically_and_corruption_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileSnapshotStore::open(directory.path()).unwrap();
        assert_eq!(store.load().unwrap(), None);
        store.save(b"one", b"first").unwrap();
        store.save(b"two", b"second").unwrap();
        // Simulate a crash during the next save.
        fs::write(Staging::Exclusive.path(&store.path()), b"half").unwrap();
        let store = FileSnapshotStore::open(directory.path()).unwrap();
        let expected = StoredSnapshot { description: b"two".to_vec(), state: b"second".to_vec() };
        assert_eq!(store.load().unwrap(), Some(expected));
        assert!(!Staging::Exclusive.path(&store.path()).exists(), "temporary file should be removed");

        let mut bytes = fs::read(store.path()).unwrap();
        let assert_rejected = |bytes: &[u8], context: &str| {
            fs::write(store.path(), bytes).unwrap();
            assert_eq!(store.load().unwrap_err().kind(), io::ErrorKind::InvalidData, "{context}");
        };
        for offset in 0..bytes.len() {
            bytes[offset] ^= 1;
            assert_rejected(&bytes, &format!("byte {offset}"));
            bytes[offset] ^= 1;
            assert_rejected(&bytes[..offset], &format!("truncated at {offset}"));
        }
    }
}
