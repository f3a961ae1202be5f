//! Cluster key rotation and retirement, recorded in `old-keys.toml`.
//!
//! A *ring* is all the keys in one secrets directory: the current key in `cluster.key`, and the old and retired keys in
//! `old-keys.toml`. A ring in memory is *complete* once it includes the current key's secret.
//!
//! The current key *seals* (encrypts) new images, and old keys only unseal existing ones. Rotation generates a new
//! current key, which makes the previous one old. Retirement takes an old key out of use.
//!
//! Rotation writes `old-keys.toml` *before* `cluster.key`, and readers read `cluster.key` first, so a reader always
//! finds a key that was just rotated out. Retirement moves the key to `retired-ID.key`. That file is never loaded; it
//! exists so that an accidental retirement can be undone manually.
//!
//! Nodes exchange keys with [`import`], which takes the union of two rings and never drops a key. [`retire`] drops a key
//! from the local ring, and other members follow with a [`KeyRingDraft`]. A new key's timestamp is later than all
//! others in its ring, even if the clock is wrong. The newest unretired key is current, so nodes that have merged their
//! rings agree on the current key.

mod draft;
#[cfg(test)]
mod merge_tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use image_cloud_protocol::id::KeyId;
use serde::{Deserialize, Serialize};

pub use self::draft::KeyRingDraft;
use super::cluster_key::{self, CLUSTER_KEY_FILE, ClusterKeyBytes};
use super::files::{self, SecretDirectory};
use super::{SecretsError, read_cluster_key};
use crate::time::unix_millis;

/// Name of the file that records old and retired keys.
pub const OLD_KEYS_FILE: &str = "old-keys.toml";

const FORMAT_VERSION: u32 = 1;
/// Maximum number of recorded keys. Keeps the file within the size limit for secret files.
const MAX_KEYS: usize = 256;
/// The timestamp of a key whose creation was not recorded. Such a key ranks below all of its successors.
const UNKNOWN_CREATION_MS: u64 = 0;

/// A cluster's current, old and retired keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterKeyRing {
    /// The key used to seal new images.
    pub current: ClusterKeyBytes,
    /// Previous keys, still valid for unsealing.
    pub old: Vec<ClusterKeyBytes>,
    /// IDs of retired keys, which can no longer unseal images.
    pub retired: BTreeSet<KeyId>,
}

/// A cluster key's metadata, without the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterKeyMetadata {
    pub id: KeyId,
    pub state: ClusterKeyState,
    /// Creation time, in Unix milliseconds. If a clock was wrong, it is just after that of the previous key.
    pub made_ms: u64,
}

/// The lifecycle state of a cluster key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKeyState {
    /// Used for both sealing and unsealing.
    Current,
    /// Used only to unseal existing images.
    Old,
    /// No longer used. Holds the retirement time, in Unix milliseconds.
    Retired(u64),
}

/// The outcome of [`retire`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetireKeyOutcome {
    /// The key was retired and moved to this file.
    Done(PathBuf),
    /// The key was already retired.
    Before,
}

/// Reads the current key from `path`, and the other keys from the same directory.
///
/// # Errors
/// Fails if a file is missing, too permissive or corrupt, or if the current key has been retired.
pub fn read_cluster_keys(path: &Path) -> Result<ClusterKeyRing, SecretsError> {
    let current = read_cluster_key(path)?;
    let KeyRingFile { keys, .. } = KeyRingFile::read(&path.with_file_name(OLD_KEYS_FILE))?;
    let retired: BTreeSet<KeyId> = keys.iter().filter(|key| key.retired_ms.is_some()).map(|key| key.id).collect();
    if retired.contains(&current.id()) {
        return Err(SecretsError::CurrentRetired { path: path.to_owned(), id: current.id() });
    }
    let secrets = keys.into_iter().filter_map(|key| key.secret).map(|secret| secret.key);
    let old = secrets.filter(|key| *key != current).collect();
    Ok(ClusterKeyRing { current, old, retired })
}

/// Generates a new current key and returns its ID. The previous key remains valid for unsealing.
///
/// # Errors
/// Fails if there is no cluster key, if a file is too permissive, corrupt or inaccessible, or if the key limit is
/// reached.
pub fn rotate(directory: &Path) -> Result<KeyId, SecretsError> {
    rotate_at(directory, unix_millis())
}

fn rotate_at(directory: &Path, now_ms: u64) -> Result<KeyId, SecretsError> {
    let directory = SecretDirectory::open(directory)?;
    let _lock = directory.lock()?;
    let path = directory.existing_path(CLUSTER_KEY_FILE)?;
    let previous_key = read_cluster_key(&path)?;
    let mut ring = KeyRingFile::read(&directory.path(OLD_KEYS_FILE))?;
    // A cluster's first key has no entry until the first rotation.
    ring.get_or_insert(previous_key.id(), modified_ms(&path)?);
    // Copy the previous key's secret into the ring, before `cluster.key` is overwritten.
    let mut ring = ring.complete_with(previous_key);

    let new_key = ClusterKeyBytes(files::random_bytes()?);
    let latest_ms = ring.keys.iter().map(|key| key.created_ms).max().unwrap_or(0);
    let created_ms = now_ms.max(latest_ms.saturating_add(1));
    ring.get_or_insert(new_key.id(), created_ms);
    if ring.keys.len() > MAX_KEYS {
        return Err(SecretsError::TooManyKeys { path: directory.path(OLD_KEYS_FILE), limit: MAX_KEYS });
    }
    ring.sorted().write(&directory)?;
    directory.write(CLUSTER_KEY_FILE, &cluster_key::render(&new_key.0))?;
    Ok(new_key.id())
}

/// Returns the contents of both key files. The second is empty if the key has never been rotated.
///
/// # Errors
/// Fails if a file is too permissive or inaccessible.
pub fn export(directory: &Path) -> Result<(String, String), SecretsError> {
    let current_key_text = files::read(&directory.join(CLUSTER_KEY_FILE))?;
    let old_path = directory.join(OLD_KEYS_FILE);
    let old_keys_text = if old_path.exists() { files::read(&old_path)? } else { String::new() };
    Ok((current_key_text, old_keys_text))
}

/// Merges the contents of another node's key files into this ring, and returns the ID of the current key. Writes
/// nothing if the ring is unchanged. `current` is the text of `cluster.key`, and `old` that of `old-keys.toml`.
///
/// # Errors
/// Fails if the files are malformed or share no key with this ring, or on an I/O error.
pub fn import(directory: &Path, current: &str, old: &str) -> Result<KeyId, SecretsError> {
    let other = KeyRingFile::parse(current, old).ok_or_else(|| import_error(directory, "that are damaged"))?;
    let secret_directory = SecretDirectory::open(directory)?;

    // The directory may be read-only, so take the lock only if there is something to write.
    let preview = plan_import(directory, &other)?;
    if preview.changes_nothing {
        return Ok(preview.current_key.id());
    }

    // Plan again under the lock, because another process may have changed the files.
    let _lock = secret_directory.lock()?;
    let ImportPlan { mut merged, previous_key, current_key, changes_nothing } = plan_import(directory, &other)?;
    if changes_nothing {
        return Ok(current_key.id());
    }
    if merged.keys.len() > MAX_KEYS {
        return Err(SecretsError::TooManyKeys { path: secret_directory.path(OLD_KEYS_FILE), limit: MAX_KEYS });
    }

    // The current key's secret is stored only in `cluster.key`.
    let current_entry = merged.get_or_insert(current_key.id(), UNKNOWN_CREATION_MS);
    current_entry.secret = None;
    merged.sorted().write(&secret_directory)?;
    if current_key != previous_key {
        secret_directory.write(CLUSTER_KEY_FILE, &cluster_key::render(&current_key.0))?;
    }
    Ok(current_key.id())
}

/// The result of an import, before anything is written.
struct ImportPlan {
    merged: KeyRingFile,
    /// The key in `cluster.key` before the import.
    previous_key: ClusterKeyBytes,
    /// The key in `cluster.key` after the import.
    current_key: ClusterKeyBytes,
    changes_nothing: bool,
}

/// Reads the ring in `directory`, and merges it with `other` in memory.
fn plan_import(directory: &Path, other: &KeyRingFile) -> Result<ImportPlan, SecretsError> {
    let previous_key = read_cluster_key(&directory.join(CLUSTER_KEY_FILE))?;
    let own = KeyRingFile::read(&directory.join(OLD_KEYS_FILE))?.complete_with(previous_key.clone());
    let merged = own.merge(other).ok_or_else(|| import_error(directory, "of another cluster"))?;
    let current_key = merged.newest_secret().unwrap_or(&previous_key).clone();
    let changes_nothing = merged == own && current_key == previous_key;
    Ok(ImportPlan { merged, previous_key, current_key, changes_nothing })
}

fn import_error(directory: &Path, reason: &str) -> SecretsError {
    let source = io::Error::other(format!("cannot import keys {reason}"));
    SecretsError::Unusable { path: directory.to_owned(), source }
}

/// Like [`import`], with the key files in `source`.
///
/// # Errors
/// Same as [`export`] and [`import`].
pub fn import_directory(directory: &Path, source: &Path) -> Result<KeyId, SecretsError> {
    let (current_key_text, old_keys_text) = export(source)?;
    import(directory, &current_key_text, &old_keys_text)
}

/// Copies the keys in `from` to `to`, merging them with any keys that are already there.
pub(super) fn copy_or_import(from: &Path, to: &SecretDirectory) -> Result<(), SecretsError> {
    let (current_key_text, old_keys_text) = export(from)?;
    install(to, &current_key_text, &old_keys_text)
}

/// Like [`import`], for a directory that may have no keys yet.
pub(super) fn install(
    directory: &SecretDirectory,
    current_key_text: &str,
    old_keys_text: &str,
) -> Result<(), SecretsError> {
    if directory.has(CLUSTER_KEY_FILE) {
        import(&directory.to_path_buf(), current_key_text, old_keys_text)?;
        return Ok(());
    }
    // Write the current key last, because the check above takes its presence to mean that all keys are installed.
    for (name, text) in [(OLD_KEYS_FILE, old_keys_text), (CLUSTER_KEY_FILE, current_key_text)] {
        if !text.is_empty() {
            directory.write(name, &format!("{text}\n"))?;
        }
    }
    Ok(())
}

/// Retires an old key in the secrets directory at `path`, keeping only its ID in the key ring.
///
/// # Errors
/// Fails if the key is current or unknown, or if a file is too permissive, corrupt or inaccessible.
pub fn retire(path: &Path, id: KeyId) -> Result<RetireKeyOutcome, SecretsError> {
    let directory = SecretDirectory::open(path)?;
    let _lock = directory.lock()?;
    if cluster_key::read(&directory)?.id() == id {
        return Err(SecretsError::IsCurrent { id });
    }
    let mut ring = KeyRingFile::read(&directory.path(OLD_KEYS_FILE))?;
    let Some(key) = ring.keys.iter_mut().find(|key| key.id == id && key.is_old_or_retired()) else {
        return Err(SecretsError::NoSuchKey { path: path.to_owned(), id });
    };
    let Some(secret) = key.secret.take() else {
        // The key was already retired.
        return Ok(RetireKeyOutcome::Before);
    };
    key.retired_ms = Some(unix_millis());
    let name = retired_key_file(id);
    directory.write(&name, &cluster_key::render(&secret.key.0))?;
    ring.write(&directory)?;
    Ok(RetireKeyOutcome::Done(directory.path(&name)))
}

pub(super) fn retired_key_file(id: KeyId) -> String {
    format!("retired-{id}.key")
}

/// Lists key metadata: the current key first, then the others from newest to oldest.
///
/// # Errors
/// Fails if there is no cluster key, or if a file is too permissive, corrupt or inaccessible.
pub fn list(directory: &Path) -> Result<Vec<ClusterKeyMetadata>, SecretsError> {
    let directory = SecretDirectory::open(directory)?;
    let path = directory.existing_path(CLUSTER_KEY_FILE)?;
    let current = read_cluster_key(&path)?.id();
    let mut ring = KeyRingFile::read(&directory.path(OLD_KEYS_FILE))?;
    // A cluster's first key has no entry until the first rotation.
    ring.get_or_insert(current, modified_ms(&path)?);

    let mut records = Vec::new();
    for key in &ring.keys {
        let state = if let Some(retired_ms) = key.retired_ms {
            ClusterKeyState::Retired(retired_ms)
        } else if key.id == current {
            ClusterKeyState::Current
        } else if key.secret.is_some() {
            ClusterKeyState::Old
        } else {
            // An interrupted command recorded this ID, but never wrote the key.
            continue;
        };
        records.push(ClusterKeyMetadata { id: key.id, state, made_ms: key.created_ms });
    }
    // The current key sorts first, then the newest. The ID breaks ties.
    records.sort_by_key(|key| (key.state != ClusterKeyState::Current, Reverse(key.made_ms), key.id));
    Ok(records)
}

/// Returns the key file's modification time, which is the only timestamp for a key that predates `old-keys.toml`.
fn modified_ms(path: &Path) -> Result<u64, SecretsError> {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified()).map_err(files::io_error(path))?;
    Ok(modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().saturating_mul(1000))
}

/// The contents of `old-keys.toml`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[serde(rename = "Record")]
struct KeyRingFile {
    version: u32,
    #[serde(default, rename = "key", skip_serializing_if = "Vec::is_empty")]
    keys: Vec<KeyRingFileEntry>,
}

/// An entry in `old-keys.toml`. An old key has a secret, a retired key has a retirement time, and the current key has
/// neither. In a complete ring in memory, the current key has its secret too.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[serde(rename = "Key")]
struct KeyRingFileEntry {
    id: KeyId,
    #[serde(rename = "made_ms")]
    created_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retired_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    secret: Option<HexClusterKey>,
}

impl KeyRingFileEntry {
    fn rank(&self) -> KeyRank {
        KeyRank { created_ms: self.created_ms, id: self.id }
    }

    fn is_old_or_retired(&self) -> bool {
        self.secret.is_some() || self.retired_ms.is_some()
    }

    /// Whether an interrupted command left this entry. Rotation and import record a new key's ID before they write its
    /// secret to `cluster.key`. After an interruption between these steps, the secret is in neither file.
    fn is_orphan(&self, current_id: KeyId) -> bool {
        self.id != current_id && !self.is_old_or_retired()
    }

    /// An entry with a secret must have that secret's ID, and must not be retired.
    fn is_valid(&self) -> bool {
        match &self.secret {
            Some(secret) => secret.key.id() == self.id && self.retired_ms.is_none(),
            None => true,
        }
    }
}

/// Orders keys from oldest to newest. The ID breaks ties.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyRank {
    created_ms: u64,
    id: KeyId,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct HexClusterKey {
    key: ClusterKeyBytes,
}

impl TryFrom<String> for HexClusterKey {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        let bytes = cluster_key::from_hex(&digits).ok_or("expected 64 hexadecimal digits")?;
        Ok(HexClusterKey { key: ClusterKeyBytes(bytes) })
    }
}

impl From<HexClusterKey> for String {
    fn from(secret: HexClusterKey) -> String {
        files::encode_hex(&secret.key.0)
    }
}

impl KeyRingFile {
    /// Reads the file, treating a missing file as empty. Parser errors are discarded because they may quote a line that
    /// contains a secret.
    fn read(path: &Path) -> Result<KeyRingFile, SecretsError> {
        if !path.exists() {
            return Ok(KeyRingFile { version: FORMAT_VERSION, keys: Vec::new() });
        }
        let ring = toml::from_str::<KeyRingFile>(&files::read(path)?).ok();
        ring.filter(KeyRingFile::is_valid).ok_or_else(|| SecretsError::DamagedRing { path: path.to_owned() })
    }

    /// Parses the result of [`export`] into a complete ring.
    fn parse(current_key_text: &str, old_keys_text: &str) -> Option<KeyRingFile> {
        let ring = match old_keys_text {
            "" => KeyRingFile { version: FORMAT_VERSION, keys: Vec::new() },
            text => toml::from_str(text).ok().filter(KeyRingFile::is_valid)?,
        };
        Some(ring.complete_with(ClusterKeyBytes(cluster_key::parse(current_key_text)?)))
    }

    /// Completes the ring with its current key, so that every key has a secret or is retired.
    fn complete_with(mut self, current: ClusterKeyBytes) -> KeyRingFile {
        let current_id = current.id();
        let was_interrupted = self.keys.iter().any(|key| key.is_orphan(current_id));
        self.keys.retain(|key| !key.is_orphan(current_id));
        self.repair_timestamps();

        let entry = self.get_or_insert(current_id, UNKNOWN_CREATION_MS);
        // A restored backup can put a retired key in `cluster.key`. That key stays retired.
        entry.secret = if entry.retired_ms.is_none() { Some(HexClusterKey { key: current }) } else { None };

        // `import` chooses the newest key, so the current key must be the newest to stay current. But if an interrupted
        // command was replacing the current key, that key keeps its timestamp, so that its successors remain newer.
        if !was_interrupted {
            self.make_newest(current_id);
        }
        self
    }

    /// Moves the key's timestamp to just after that of the newest other key, unless the key is already the newest.
    fn make_newest(&mut self, id: KeyId) {
        let other_keys = self.keys.iter().filter(|key| key.id != id);
        let Some(newest_other) = other_keys.map(KeyRingFileEntry::rank).max() else { return };
        let entry = self.get_or_insert(id, UNKNOWN_CREATION_MS);
        if entry.rank() < newest_other {
            entry.created_ms = newest_other.created_ms.saturating_add(1);
        }
    }

    /// Makes the timestamps follow the order of the entries. Releases before 0.6.0 recorded the clock's time even if it
    /// was wrong, but listed the keys in the order of their creation.
    fn repair_timestamps(&mut self) {
        for index in 1..self.keys.len() {
            let previous = self.keys[index - 1].rank();
            if self.keys[index].rank() < previous {
                self.keys[index].created_ms = previous.created_ms.saturating_add(1);
            }
        }
    }

    /// Returns the newest key that still has its secret.
    fn newest_secret(&self) -> Option<&ClusterKeyBytes> {
        let newest = self.keys.iter().filter(|key| key.secret.is_some()).max_by_key(|key| key.rank())?;
        newest.secret.as_ref().map(|secret| &secret.key)
    }

    /// Returns the union of two complete rings, without adopting the retirements in `other`. Returns `None` if the rings
    /// have no key in common, which means that they belong to different clusters.
    fn merge(&self, other: &KeyRingFile) -> Option<KeyRingFile> {
        let is_known = |key: &KeyRingFileEntry| self.keys.iter().any(|own| own.id == key.id);
        if !other.keys.iter().any(is_known) {
            return None;
        }
        let mut merged = self.clone();
        for key in &other.keys {
            // A retired key has no secret, so all that it can contribute is the timestamp of a key in this ring.
            let is_retired_in_other = key.secret.is_none();
            if is_retired_in_other && !is_known(key) {
                continue;
            }
            let entry = merged.get_or_insert(key.id, UNKNOWN_CREATION_MS);
            // Taking the later timestamp gives the same result on both nodes.
            entry.created_ms = entry.created_ms.max(key.created_ms);
            let is_retired_here = entry.retired_ms.is_some();
            if !is_retired_here && !is_retired_in_other {
                entry.secret.clone_from(&key.secret);
            }
        }
        Some(merged)
    }

    fn is_valid(&self) -> bool {
        let ids: BTreeSet<KeyId> = self.keys.iter().map(|key| key.id).collect();
        let has_unique_ids = ids.len() == self.keys.len();
        self.version == FORMAT_VERSION
            && self.keys.len() <= MAX_KEYS
            && has_unique_ids
            && self.keys.iter().all(KeyRingFileEntry::is_valid)
    }

    /// Returns the entry for `id`, inserting it if absent.
    fn get_or_insert(&mut self, id: KeyId, created_ms: u64) -> &mut KeyRingFileEntry {
        if let Some(index) = self.keys.iter().position(|key| key.id == id) {
            return &mut self.keys[index];
        }
        let index = self.keys.len();
        self.keys.push(KeyRingFileEntry { id, created_ms, retired_ms: None, secret: None });
        &mut self.keys[index]
    }

    /// Sorts the keys from oldest to newest. Call it only after [`Self::complete_with`], which needs the file's original
    /// order to repair the timestamps.
    fn sorted(mut self) -> KeyRingFile {
        self.keys.sort_by_key(KeyRingFileEntry::rank);
        self
    }

    fn write(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        let text = toml::to_string(self).expect("integers and hex strings serialize to TOML");
        directory.write(OLD_KEYS_FILE, &format!("# Written by `cloud-node key`. It holds secrets: mode 0600.\n{text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a secrets directory with an initial key.
    fn create_cluster() -> (tempfile::TempDir, PathBuf, ClusterKeyBytes) {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("cluster");
        let directory = SecretDirectory::create(&path).unwrap();
        directory.write(CLUSTER_KEY_FILE, &cluster_key::generate().unwrap()).unwrap();
        let key = cluster_key::read(&directory).unwrap();
        (temp_dir, path, key)
    }

    fn read_keys(directory: &Path) -> ClusterKeyRing {
        read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap()
    }

    #[test]
    fn rotate_keeps_old_key_and_retire_removes_it() {
        let (_temp_dir, directory, first) = create_cluster();
        assert_eq!(
            read_keys(&directory),
            ClusterKeyRing { current: first.clone(), old: vec![], retired: BTreeSet::new() }
        );
        let second = rotate(&directory).unwrap();
        let third = rotate(&directory).unwrap();
        let loaded = read_keys(&directory);
        assert_eq!(loaded.current.id(), third);
        assert_eq!(loaded.old.iter().map(ClusterKeyBytes::id).collect::<Vec<_>>(), [first.id(), second]);
        assert!(loaded.old.contains(&first));

        assert!(matches!(retire(&directory, third), Err(SecretsError::IsCurrent { .. })));
        assert!(matches!(retire(&directory, KeyId([1; 8])), Err(SecretsError::NoSuchKey { .. })));
        let RetireKeyOutcome::Done(retired_path) = retire(&directory, first.id()).unwrap() else {
            panic!("key should not be retired already")
        };
        assert_eq!(read_cluster_key(&retired_path).unwrap(), first, "retired key should remain recoverable");
        assert_eq!(retire(&directory, first.id()).unwrap(), RetireKeyOutcome::Before);
        let loaded = read_keys(&directory);
        assert_eq!((loaded.old.len(), loaded.retired), (1, [first.id()].into()));
        let contents = fs::read_to_string(directory.join(OLD_KEYS_FILE)).unwrap();
        assert!(
            !contents.contains(&files::encode_hex(&first.0)),
            "file is distributed to nodes and must not contain the retired secret"
        );

        let states: Vec<_> = list(&directory).unwrap().into_iter().map(|key| (key.id, key.state)).collect();
        assert_eq!(states[..2], [(third, ClusterKeyState::Current), (second, ClusterKeyState::Old)]);
        assert!(matches!(states[2], (id, ClusterKeyState::Retired(_)) if id == first.id()));
        for entry in fs::read_dir(&directory).unwrap() {
            let entry = entry.unwrap();
            assert_eq!(crate::platform::fs::path_mode(&entry.path()).unwrap(), 0o600, "{:?}", entry.file_name());
        }
    }

    #[test]
    fn retired_key_is_rejected_as_current() {
        let (_temp_dir, directory, first) = create_cluster();
        rotate(&directory).unwrap();
        retire(&directory, first.id()).unwrap();
        fs::write(directory.join(CLUSTER_KEY_FILE), cluster_key::render(&first.0)).unwrap();
        let error = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap_err();
        assert!(matches!(error, SecretsError::CurrentRetired { id, .. } if id == first.id()), "{error}");
        let new_id = rotate(&directory).unwrap();
        let loaded = read_keys(&directory);
        assert_eq!((loaded.current.id(), loaded.retired.contains(&first.id())), (new_id, true));
        assert!(!loaded.old.contains(&first));
    }

    /// Rotation writes `old-keys.toml` first, so no key is lost if it is interrupted before writing `cluster.key`.
    #[test]
    fn interrupted_rotation_preserves_keys() {
        let (_temp_dir, directory, first) = create_cluster();
        let original = fs::read_to_string(directory.join(CLUSTER_KEY_FILE)).unwrap();
        rotate(&directory).unwrap();
        fs::write(directory.join(CLUSTER_KEY_FILE), original).unwrap();
        assert_eq!(
            read_keys(&directory),
            ClusterKeyRing { current: first.clone(), old: vec![], retired: BTreeSet::new() }
        );
        assert_eq!(list(&directory).unwrap().len(), 1);
        let new_id = rotate(&directory).unwrap();
        assert_eq!((read_keys(&directory).current.id(), read_keys(&directory).old), (new_id, vec![first]));
        assert_eq!(list(&directory).unwrap().len(), 2);
    }

    #[test]
    fn corrupt_or_permissive_file_is_rejected_without_leaking_secrets() {
        let (_temp_dir, directory, first) = create_cluster();
        rotate(&directory).unwrap();
        let path = directory.join(OLD_KEYS_FILE);
        let valid = fs::read_to_string(&path).unwrap();
        let digits = files::encode_hex(&first.0);
        for corrupt in [
            valid.replace("version = 1", "version = 2"),
            valid.replace(&digits, &digits[1..]),
            valid.replace(&digits, &files::encode_hex(&[7; 32])),
            valid.replace("made_ms", "mode_ms"),
            format!("{valid}\n[[key]]\nid = \"{}\"\nmade_ms = 1\n", first.id()),
            String::new(),
        ] {
            fs::write(&path, corrupt).unwrap();
            for error in [rotate(&directory).unwrap_err(), list(&directory).unwrap_err()] {
                assert!(matches!(error, SecretsError::DamagedRing { .. }), "{error}");
                assert!(!error.to_string().contains(&digits[1..]));
            }
        }
        fs::write(&path, valid).unwrap();
        crate::platform::fs::set_mode(&path, 0o644).unwrap();
        assert!(matches!(list(&directory), Err(SecretsError::TooOpen { .. })));
    }
}
