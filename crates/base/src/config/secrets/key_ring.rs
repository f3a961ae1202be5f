//! Cluster key rotation and retirement, recorded in `old-keys.toml`.
//!
//! Rotation writes this file *before* `cluster.key`, and readers read `cluster.key` first, so a reader always finds a
//! key that was just rotated out. Retirement moves the key to `retired-ID.key`. That file is never loaded; it exists so
//! that an accidental retirement can be undone manually.
//!
//! Rings only merge: [`import`] takes the union of two, so only [`retire`] drops a key, and only from its own ring. Each
//! key has a stamp, `made_ms`, later than all others in the ring where it was created. The latest unretired one is
//! current, so rings converge whatever their clocks say.

#[cfg(test)]
mod merge_tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::cluster_key::{self, CLUSTER_KEY_FILE, ClusterKeyBytes};
use super::files::{self, SecretDirectory};
use super::{SecretsError, read_cluster_key};
use crate::id::KeyId;
use crate::time::unix_millis;

/// Name of the file that records old and retired keys.
pub const OLD_KEYS_FILE: &str = "old-keys.toml";

const FORMAT_VERSION: u32 = 1;
/// Maximum number of recorded keys. Keeps the file within the size limit for secret files.
const MAX_KEYS: usize = 256;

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
    let old = keys.into_iter().filter_map(|key| key.secret).map(|secret| secret.0);
    Ok(ClusterKeyRing { old: old.filter(|key| *key != current).collect(), current, retired })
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
    ring.entry(previous_key.id(), modified_ms(&path)?);
    let mut ring = ring.with_current(previous_key);
    let new_key = ClusterKeyBytes(files::random_bytes()?);
    let latest_ms = ring.keys.iter().map(|key| key.created_ms).max().unwrap_or(0);
    ring.entry(new_key.id(), now_ms.max(latest_ms.saturating_add(1)));
    if ring.keys.len() > MAX_KEYS {
        return Err(SecretsError::TooManyKeys { path: directory.path(OLD_KEYS_FILE), limit: MAX_KEYS });
    }
    ring.sorted().write(&directory)?;
    directory.write(CLUSTER_KEY_FILE, &cluster_key::render(&new_key.0))?;
    Ok(new_key.id())
}

/// Returns the contents of both key files if the peer's current key is old or retired on this node, and `None`
/// otherwise.
///
/// # Errors
/// Fails if a file is too permissive, corrupt or inaccessible.
pub fn export_if_newer(directory: &Path, peer_key_id: KeyId) -> Result<Option<(String, String)>, SecretsError> {
    let path = directory.join(CLUSTER_KEY_FILE);
    let keys = read_cluster_keys(&path)?;
    let is_old = keys.old.iter().any(|key| key.id() == peer_key_id) || keys.retired.contains(&peer_key_id);
    if !is_old || keys.current.id() == peer_key_id {
        return Ok(None);
    }
    Ok(Some((files::read(&path)?, files::read(&directory.join(OLD_KEYS_FILE))?)))
}

/// Returns the contents of both key files. The second is empty if the key has never been rotated.
///
/// # Errors
/// Fails if a file is too permissive or inaccessible.
pub fn export(directory: &Path) -> Result<(String, String), SecretsError> {
    let (current, old) = (files::read(&directory.join(CLUSTER_KEY_FILE))?, directory.join(OLD_KEYS_FILE));
    Ok((current, if old.exists() { files::read(&old)? } else { String::new() }))
}

/// Merges the contents of another node's key files into this ring, and returns the ID of the current key. Writes
/// nothing if they hold no news.
///
/// # Errors
/// Fails if the files are malformed or share no key with this ring, or on an I/O error.
pub fn import(directory: &Path, current: &str, old: &str) -> Result<KeyId, SecretsError> {
    let path = directory.join(CLUSTER_KEY_FILE);
    let rejected = |reason: &str| files::io_error(directory)(io::Error::other(format!("cannot import keys {reason}")));
    let other = KeyRingFile::parse(current, old).ok_or_else(|| rejected("that are damaged"))?;
    let directory = SecretDirectory::open(directory)?;
    // The directory may be read-only, so it is locked only for a change, and then read again.
    let mut lock = None;
    loop {
        let previous_key = read_cluster_key(&path)?;
        let own = KeyRingFile::read(&directory.path(OLD_KEYS_FILE))?.with_current(previous_key.clone());
        let mut merged = own.merge(&other).ok_or_else(|| rejected("of another cluster"))?;
        let latest = merged.keys.iter().filter(|key| key.secret.is_some()).max_by_key(|key| key.rank());
        let current_key = latest.and_then(|key| key.secret.clone()).map_or(previous_key.clone(), |secret| secret.0);
        if merged == own && current_key == previous_key {
            return Ok(current_key.id());
        }
        if lock.is_none() {
            lock = Some(directory.lock()?);
            continue;
        }
        if merged.keys.len() > MAX_KEYS {
            return Err(SecretsError::TooManyKeys { path: directory.path(OLD_KEYS_FILE), limit: MAX_KEYS });
        }
        merged.entry(current_key.id(), 0).secret = None;
        merged.sorted().write(&directory)?;
        if current_key != previous_key {
            directory.write(CLUSTER_KEY_FILE, &cluster_key::render(&current_key.0))?;
        }
        return Ok(current_key.id());
    }
}

/// Like [`import`], with the key files in `source`.
///
/// # Errors
/// Same as [`export`] and [`import`].
pub fn import_directory(directory: &Path, source: &Path) -> Result<KeyId, SecretsError> {
    let (current, old) = export(source)?;
    import(directory, &current, &old)
}

/// Gives `to` the keys in `from`: a copy if it has none, or else the union.
pub(super) fn copy_or_import(from: &Path, to: &SecretDirectory) -> Result<(), SecretsError> {
    let (current, old) = export(from)?;
    install(to, &current, &old)
}

/// Like [`import`], for a directory that may have no keys yet.
pub(super) fn install(directory: &SecretDirectory, current: &str, old: &str) -> Result<(), SecretsError> {
    if directory.has(CLUSTER_KEY_FILE) {
        return import(&directory.path(""), current, old).map(drop);
    }
    // The current key comes last: its presence marks the ring as complete.
    let mut files =
        [(OLD_KEYS_FILE, old), (CLUSTER_KEY_FILE, current)].into_iter().filter(|(_, text)| !text.is_empty());
    files.try_for_each(|(name, text)| directory.write(name, &format!("{text}\n")))
}

/// Retires an old key, keeping only its ID in the key ring.
///
/// # Errors
/// Fails if the key is current or unknown, or if a file is too permissive, corrupt or inaccessible.
pub fn retire(directory: &Path, id: KeyId) -> Result<RetireKeyOutcome, SecretsError> {
    let path = directory;
    let directory = SecretDirectory::open(path)?;
    let _lock = directory.lock()?;
    if read_cluster_key(&directory.existing_path(CLUSTER_KEY_FILE)?)?.id() == id {
        return Err(SecretsError::IsCurrent { id });
    }
    let mut ring = KeyRingFile::read(&directory.path(OLD_KEYS_FILE))?;
    let key = ring.keys.iter_mut().find(|key| key.id == id && (key.secret.is_some() || key.retired_ms.is_some()));
    let key = key.ok_or_else(|| SecretsError::NoSuchKey { path: path.to_owned(), id })?;
    let Some(secret) = key.secret.take() else { return Ok(RetireKeyOutcome::Before) };
    key.retired_ms = Some(unix_millis());
    let name = retired_key_file(id);
    directory.write(&name, &cluster_key::render(&secret.0.0))?;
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
    ring.entry(current, modified_ms(&path)?);
    let key_state = |key: &KeyRingFileEntry| match (key.retired_ms, &key.secret) {
        (Some(retired_ms), _) => Some(ClusterKeyState::Retired(retired_ms)),
        _ if key.id == current => Some(ClusterKeyState::Current),
        (None, secret) => secret.is_some().then_some(ClusterKeyState::Old),
    };
    let records = ring.keys.iter().filter_map(|key| Some((key, key_state(key)?)));
    let mut records: Vec<_> =
        records.map(|(key, state)| ClusterKeyMetadata { id: key.id, state, made_ms: key.created_ms }).collect();
    records.sort_by_key(|key| (key.state != ClusterKeyState::Current, std::cmp::Reverse(key.made_ms), key.id));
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
/// neither.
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
    fn rank(&self) -> (u64, KeyId) {
        (self.created_ms, self.id)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct HexClusterKey(ClusterKeyBytes);

impl TryFrom<String> for HexClusterKey {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        cluster_key::from_hex(&digits)
            .map(|key| HexClusterKey(ClusterKeyBytes(key)))
            .ok_or("expected 64 hexadecimal digits")
    }
}

impl From<HexClusterKey> for String {
    fn from(secret: HexClusterKey) -> String {
        files::encode_hex(&secret.0.0)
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
    fn parse(current: &str, old: &str) -> Option<KeyRingFile> {
        let ring = match old {
            "" => KeyRingFile { version: FORMAT_VERSION, keys: Vec::new() },
            old => toml::from_str(old).ok().filter(KeyRingFile::is_valid)?,
        };
        Some(ring.with_current(ClusterKeyBytes(cluster_key::parse(current)?)))
    }

    /// Completes the ring with its current key, so that every key has a secret or is retired.
    fn with_current(mut self, current: ClusterKeyBytes) -> KeyRingFile {
        let (id, count) = (current.id(), self.keys.len());
        // Drop the ID of a key that an interrupted command never wrote to `cluster.key`.
        self.keys.retain(|key| key.secret.is_some() || key.retired_ms.is_some() || key.id == id);
        let was_interrupted = self.keys.len() < count;
        // Releases before 0.6.0 trusted the clock, but listed the keys in the order of their creation.
        for index in 1..self.keys.len() {
            let previous = self.keys[index - 1].rank();
            if self.keys[index].rank() < previous {
                self.keys[index].created_ms = previous.0.saturating_add(1);
            }
        }
        let latest = self.keys.iter().filter(|key| key.id != id).map(KeyRingFileEntry::rank).max();
        // A key that was never rotated has no stamp, and ranks below any successor.
        let entry = self.entry(id, 0);
        entry.secret = entry.retired_ms.is_none().then_some(HexClusterKey(current));
        // The current key stays current, unless it was being replaced.
        if let Some((latest_ms, _)) = latest.filter(|latest| *latest > entry.rank() && !was_interrupted) {
            entry.created_ms = latest_ms.saturating_add(1);
        }
        self
    }

    /// Returns the union of two complete rings, without the other's retirements. Returns `None` if they have no key in
    /// common, as the rings of one cluster always have.
    fn merge(&self, other: &KeyRingFile) -> Option<KeyRingFile> {
        let is_known = |key: &KeyRingFileEntry| self.keys.iter().any(|own| own.id == key.id);
        let mut merged = other.keys.iter().any(is_known).then(|| self.clone())?;
        for key in other.keys.iter().filter(|key| key.secret.is_some() || is_known(key)) {
            let entry = merged.entry(key.id, 0);
            entry.created_ms = entry.created_ms.max(key.created_ms);
            if entry.retired_ms.is_none() && key.secret.is_some() {
                entry.secret.clone_from(&key.secret);
            }
        }
        Some(merged)
    }

    fn is_valid(&self) -> bool {
        let ids: BTreeSet<KeyId> = self.keys.iter().map(|key| key.id).collect();
        let is_valid_entry = |key: &KeyRingFileEntry| {
            let id_matches = key.secret.as_ref().is_none_or(|secret| secret.0.id() == key.id);
            id_matches && !(key.secret.is_some() && key.retired_ms.is_some())
        };
        self.version == FORMAT_VERSION
            && self.keys.len() <= MAX_KEYS
            && ids.len() == self.keys.len()
            && self.keys.iter().all(is_valid_entry)
    }

    /// Returns the entry for `id`, inserting it if absent.
    fn entry(&mut self, id: KeyId, made_ms: u64) -> &mut KeyRingFileEntry {
        let index = self.keys.iter().position(|key| key.id == id).unwrap_or_else(|| {
            self.keys.push(KeyRingFileEntry { id, created_ms: made_ms, retired_ms: None, secret: None });
            self.keys.len() - 1
        });
        &mut self.keys[index]
    }

    /// Only a complete ring may be sorted, because the order of an older release's file corrects its stamps.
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
