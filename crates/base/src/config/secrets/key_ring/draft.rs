//! A key ring that is changed in memory and then stored. A node uses it to follow the retirements of other members.

use std::collections::BTreeSet;
use std::path::Path;

use image_cloud_protocol::id::KeyId;

use super::{
    CLUSTER_KEY_FILE, ClusterKeyBytes, HexClusterKey, KeyRingFile, MAX_KEYS, OLD_KEYS_FILE, SecretDirectory,
    SecretsError, UNKNOWN_CREATION_MS, cluster_key, import_error, read_cluster_key, retired_key_file,
};
use crate::time::unix_millis;

/// A complete key ring with changes that are not yet stored.
#[derive(Clone)]
pub struct KeyRingDraft {
    ring: KeyRingFile,
    current: ClusterKeyBytes,
    /// The keys that [`KeyRingDraft::retire`] has taken out of the ring.
    dropped: Vec<ClusterKeyBytes>,
}

impl KeyRingDraft {
    /// Reads the ring of a secrets directory.
    ///
    /// # Errors
    /// Fails if a file is missing, too permissive or corrupt.
    pub fn read(directory: &Path) -> Result<KeyRingDraft, SecretsError> {
        let current = read_cluster_key(&directory.join(CLUSTER_KEY_FILE))?;
        let ring = KeyRingFile::read(&directory.join(OLD_KEYS_FILE))?.complete_with(current.clone());
        Ok(KeyRingDraft { ring: ring.sorted(), current, dropped: Vec::new() })
    }

    /// Parses the result of [`export`](super::export). Errors name `destination`, the directory that the keys are for.
    ///
    /// # Errors
    /// Fails if the files are malformed.
    pub fn parse(current: &str, old: &str, destination: &Path) -> Result<KeyRingDraft, SecretsError> {
        let damaged = || import_error(destination, "that are damaged");
        let ring = KeyRingFile::parse(current, old).ok_or_else(damaged)?;
        let current = ClusterKeyBytes(cluster_key::parse(current).ok_or_else(damaged)?);
        Ok(KeyRingDraft { ring: ring.sorted(), current, dropped: Vec::new() })
    }

    /// Returns the IDs of the current and old keys.
    pub fn usable(&self) -> BTreeSet<KeyId> {
        self.ring.keys.iter().filter(|key| key.secret.is_some()).map(|key| key.id).collect()
    }

    pub fn retired(&self) -> BTreeSet<KeyId> {
        self.ring.keys.iter().filter(|key| key.retired_ms.is_some()).map(|key| key.id).collect()
    }

    /// Adds the keys of `other`, as [`import`](super::import) does. Errors name `destination`.
    ///
    /// Of the keys that are retired here, those in `reinstated` become usable again if `other` has their secret. Of the
    /// keys that are retired in `other` and unknown here, those in `retired` are listed as retired.
    ///
    /// # Errors
    /// Fails if the rings share no key.
    pub fn merge(
        &mut self,
        other: &KeyRingDraft,
        retired: &BTreeSet<KeyId>,
        reinstated: &BTreeSet<KeyId>,
        destination: &Path,
    ) -> Result<(), SecretsError> {
        let mut own = self.ring.clone();
        let usable_in_other = other.usable();
        for key in &mut own.keys {
            if reinstated.contains(&key.id) && usable_in_other.contains(&key.id) {
                key.retired_ms = None;
            }
        }
        let mut merged = own.merge(&other.ring).ok_or_else(|| import_error(destination, "of another cluster"))?;
        for key in &other.ring.keys {
            let is_known = merged.keys.iter().any(|own| own.id == key.id);
            if !is_known && retired.contains(&key.id) {
                merged.keys.push(key.clone());
            }
        }
        if let Some(newest) = merged.newest_secret() {
            self.current = newest.clone();
        }
        self.ring = merged.sorted();
        Ok(())
    }

    /// Retires the old keys among `ids`. The current key stays until a merge brings its successor.
    pub fn retire(&mut self, ids: &BTreeSet<KeyId>) {
        let current_id = self.current.id();
        for key in &mut self.ring.keys {
            if key.id == current_id || !ids.contains(&key.id) {
                continue;
            }
            if let Some(secret) = key.secret.take() {
                key.retired_ms = Some(unix_millis());
                self.dropped.push(secret.key);
            }
        }
    }

    /// Whether both rings have the same keys in the same states. The times of retirement may differ.
    pub fn has_same_keys(&self, other: &KeyRingDraft) -> bool {
        let states = |ring: &KeyRingFile| -> Vec<(KeyId, u64, bool)> {
            ring.keys.iter().map(|key| (key.id, key.created_ms, key.secret.is_some())).collect()
        };
        self.current == other.current && states(&self.ring) == states(&other.ring)
    }

    /// Saves each key that this draft has retired as `retired-ID.key`, as [`retire`](super::retire) does.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn archive_retired_keys(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        for key in &self.dropped {
            directory.write(&retired_key_file(key.id()), &cluster_key::render(&key.0))?;
        }
        Ok(())
    }

    /// Replaces the key files of `directory`, whose keys must all be in this draft. The caller excludes other writers.
    ///
    /// # Errors
    /// Fails if the key limit is reached, or on an I/O error.
    pub fn write(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        if self.ring.keys.len() > MAX_KEYS {
            return Err(SecretsError::TooManyKeys { path: directory.path(OLD_KEYS_FILE), limit: MAX_KEYS });
        }
        let mut old_keys = self.ring.clone();
        // The current key's secret is stored only in `cluster.key`.
        old_keys.get_or_insert(self.current.id(), UNKNOWN_CREATION_MS).secret = None;

        let previous = if directory.has(CLUSTER_KEY_FILE) { Some(cluster_key::read(directory)?) } else { None };
        if previous.as_ref() != Some(&self.current) {
            // A node cannot start with a retired key in `cluster.key`, so that key stays usable until it is replaced.
            let mut interim = old_keys.clone();
            if let Some(key) = previous {
                let entry = interim.get_or_insert(key.id(), UNKNOWN_CREATION_MS);
                entry.retired_ms = None;
                entry.secret = Some(HexClusterKey { key });
            }
            interim.write(directory)?;
            directory.write(CLUSTER_KEY_FILE, &cluster_key::render(&self.current.0))?;
        }
        old_keys.write(directory)
    }
}
