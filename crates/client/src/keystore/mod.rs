//! The local key store. Each user has a directory `CLUSTER/NAME/` that holds the keys (`identity.toml`), the journal of
//! pending requests, interrupted batches, leases, the catalog of sealed (encrypted) images, permission notes, the log
//! of photos, albums and previews. For a remote cluster, `CLUSTER.json` holds the connection details.
//!
//! New keys are written under a temporary name (`registering.toml`, `rotating.toml`) before they are sent to the
//! cluster, and renamed once the cluster has accepted them. A crash therefore never leaves a user without keys. If two
//! sets of keys exist, the cluster determines which is current.
//!
//! A *rotation* gives a user new keys. Those keys are *pending* until the rotation finishes, and the old ones are then
//! kept as *replaced* keys.

mod administered_clusters;
mod image_catalog;
mod joined_clusters;
mod leases;
mod permission_notes;
mod records;
mod request_journal;

use std::iter;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

pub use administered_clusters::AdministeredCluster;
pub(crate) use administered_clusters::query_identity;
pub use image_catalog::{CatalogEntry, CopyLocation, OriginalImageHash};
pub(crate) use joined_clusters::require_single_cluster;
pub use leases::{OfflineViewLease, ViewLeaseError, ViewLeaseStore};
pub use records::{Records, damaged, is_hex_name, read_record};
pub use request_journal::RequestJournalEntry;

use image_cloud_base::config::secrets::{
    Passphrase, SECRET_BYTES, SecretDirectory, SecretsError, UserIdentityFile, random_bytes, read_secret,
};
use image_cloud_base::identity::UserPrivateKeys;
use image_cloud_base::platform::fs::user_data_directory;
use image_cloud_base::time::unix_millis;
use image_cloud_image::file_name::safe_stem;
use image_cloud_protocol::id::{ClusterId, UserId};
use image_cloud_protocol::user::UserPublicKeys;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::api::UserRequestSigner;

const IDENTITY_FILE: &str = "identity.toml";
const REGISTERING_FILE: &str = "registering.toml";
const ROTATING_FILE: &str = "rotating.toml";
/// The file name prefix of replaced keys.
const REPLACED_KEY_PREFIX: &str = "replaced-";
/// The maximum number of replaced keys that are loaded.
const MAX_REPLACED_KEYS: usize = 8;

/// The number of cluster ID digits in a directory name.
const CLUSTER_ID_PREFIX_LEN: usize = 16;

/// The keys of all cluster users under one OS account.
#[derive(Debug)]
pub struct KeyStore(SecretDirectory);

/// A callback that prompts for the named user's passphrase.
pub type PassphrasePrompt<'a> = &'a dyn Fn(&str) -> Result<Passphrase, SecretsError>;

/// One user's keys.
#[derive(Debug)]
pub struct UserIdentity {
    pub directory: SecretDirectory,
    file: UserIdentityFile,
    signer: UserRequestSigner,
    passphrase: Option<Passphrase>,
    /// The new private keys of a pending rotation.
    pending_keys: Option<UserPrivateKeys>,
    /// Replaced keys, newest first. They unseal older data, and become current again if the cluster is restored from an
    /// older backup. Loaded lazily because passphrase key derivation is slow.
    replaced: OnceLock<Vec<UserPrivateKeys>>,
}

impl KeyStore {
    /// Returns the default location of the key store, or `None` if the user has no home directory.
    pub fn default_directory() -> Option<PathBuf> {
        Some(user_data_directory()?.join("image-cloud"))
    }

    /// Opens the store in `directory`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is accessible to other accounts.
    pub fn open(directory: &Path) -> Result<KeyStore, SecretsError> {
        Ok(KeyStore(SecretDirectory::create(directory)?))
    }

    #[doc(hidden)]
    pub fn directory(&self) -> &SecretDirectory {
        &self.0
    }

    fn cluster_dir_name(cluster: ClusterId) -> String {
        cluster.to_string()[..CLUSTER_ID_PREFIX_LEN].to_owned()
    }

    fn user_directory(&self, cluster: ClusterId, name: &str) -> Result<SecretDirectory, SecretsError> {
        let parent = self.0.child(&KeyStore::cluster_dir_name(cluster))?;
        let is_safe_file_name = safe_stem(name) == name;
        if is_safe_file_name {
            return parent.child(name);
        }
        // Names such as `..`, `bob.` and `aux` are not usable file names on every system, so they are escaped. Earlier
        // releases escaped them differently, and their directories remain valid.
        let legacy_name = legacy_directory_name(name);
        if parent.names()?.contains(&legacy_name) && has_keys(&parent.path(&legacy_name)) {
            return parent.child(&legacy_name);
        }
        parent.child(&format!("%{}", utf8_percent_encode(name, NON_ALPHANUMERIC)))
    }

    /// Returns the names of the users who have keys for `cluster`.
    ///
    /// # Errors
    /// Fails if the store cannot be read or is accessible to other accounts.
    pub fn names(&self, cluster: ClusterId) -> Result<Vec<String>, SecretsError> {
        let directory_name = KeyStore::cluster_dir_name(cluster);
        if !self.0.has(&directory_name) {
            return Ok(Vec::new());
        }
        let directory = self.0.child(&directory_name)?;
        let mut names = Vec::new();
        for entry in directory.names()? {
            let path = directory.path(&entry).join(IDENTITY_FILE);
            if path.exists() {
                names.push(read_identity_file(&path)?.name);
            }
        }
        Ok(names)
    }

    /// Loads a user's keys, including the new keys of a pending rotation.
    ///
    /// # Errors
    /// Fails if the keys are missing or unreadable, or if the passphrase is wrong.
    pub fn load(
        &self,
        cluster: ClusterId,
        name: &str,
        prompt: PassphrasePrompt<'_>,
    ) -> Result<UserIdentity, SecretsError> {
        let directory = self.user_directory(cluster, name)?;
        let file = read_identity_file(&directory.path(IDENTITY_FILE))?;
        let identity = UserIdentity::unlock(directory, file, prompt)?;
        if identity.signer.cluster != cluster {
            return Err(SecretsError::NoIdentity { path: identity.directory.path(IDENTITY_FILE) });
        }
        Ok(identity)
    }

    /// Generates and persists keys for a new user, or reuses those of a pending registration.
    ///
    /// # Errors
    /// Fails if keys already exist for `name`. See also [`load`](KeyStore::load).
    pub fn prepare(
        &self,
        cluster: ClusterId,
        name: &str,
        passphrase: Option<&Passphrase>,
        prompt: PassphrasePrompt<'_>,
    ) -> Result<UserIdentity, SecretsError> {
        let directory = self.user_directory(cluster, name)?;
        let _lock = directory.lock()?;
        if directory.has(IDENTITY_FILE) {
            return Err(SecretsError::KeysExist { path: directory.path(IDENTITY_FILE) });
        }
        if directory.has(REGISTERING_FILE) {
            let mut file = read_identity_file(&directory.path(REGISTERING_FILE))?;
            if let Some(passphrase) = passphrase
                && !file.is_encrypted()
            {
                // The first attempt had no passphrase, so encrypt its keys now.
                let old_passphrase = None;
                file =
                    UserIdentityFile::new(cluster, file.user, name, &*file.secret(old_passphrase)?, Some(passphrase))?;
                directory.write(REGISTERING_FILE, &file.text())?;
            }
            return UserIdentity::unlock(directory, file, prompt);
        }
        let key_bytes = zeroize::Zeroizing::new(random_bytes::<SECRET_BYTES>()?);
        let secret = UserPrivateKeys::from_bytes(&key_bytes);
        let user = secret.public().user();
        let file = UserIdentityFile::new(cluster, user, name, &key_bytes, passphrase)?;
        directory.write(REGISTERING_FILE, &file.text())?;
        let signer = UserRequestSigner::new(cluster, user, secret);
        Ok(UserIdentity {
            directory,
            file,
            signer,
            passphrase: passphrase.cloned(),
            pending_keys: None,
            replaced: OnceLock::new(),
        })
    }

    /// Imports an exported key file. If the user has other keys here, as after a rotation on another computer, those are
    /// kept as replaced keys.
    ///
    /// # Errors
    /// Fails if the file contains no keys, if they are installed already, or if another user has that name here.
    pub fn import(&self, path: &Path) -> Result<UserIdentityFile, SecretsError> {
        let mut file = read_identity_file(path)?;
        if image_cloud_protocol::user::check_name(&file.name).is_err() {
            return Err(SecretsError::NoIdentity { path: path.to_owned() });
        }
        let directory = self.user_directory(file.cluster, &file.name)?;
        let _lock = directory.lock()?;
        let connection_details = file.joined.take();
        if directory.has(IDENTITY_FILE) {
            let existing = read_identity_file(&directory.path(IDENTITY_FILE))?;
            if existing.user != file.user || existing == file {
                return Err(SecretsError::KeysExist { path: directory.path(IDENTITY_FILE) });
            }
            keep_as_replaced(&directory, &existing)?;
        }
        if let Some(connection_details) = connection_details {
            self.save_cluster(&connection_details)?;
        }
        directory.write(IDENTITY_FILE, &file.text())?;
        Ok(file)
    }
}

impl UserIdentity {
    /// Decrypts the keys in `file` and those of a pending rotation. Prompts for the passphrase if one is needed.
    fn unlock(
        directory: SecretDirectory,
        file: UserIdentityFile,
        prompt: PassphrasePrompt<'_>,
    ) -> Result<UserIdentity, SecretsError> {
        let passphrase = if file.is_encrypted() { Some(prompt(&file.name)?) } else { None };
        let pending_keys = if directory.has(ROTATING_FILE) {
            Some(read_keys(&directory.path(ROTATING_FILE), passphrase.as_ref())?)
        } else {
            None
        };
        let current_keys = decrypt_keys(&file, passphrase.as_ref())?;
        let signer = UserRequestSigner::new(file.cluster, file.user, current_keys);
        Ok(UserIdentity { directory, file, signer, passphrase, pending_keys, replaced: OnceLock::new() })
    }

    pub fn signer(&self) -> &UserRequestSigner {
        &self.signer
    }

    pub fn user(&self) -> UserId {
        self.signer.user
    }

    /// The user's registered name.
    pub fn name(&self) -> &str {
        &self.file.name
    }

    /// The key file as stored on disk, for export.
    pub fn file(&self) -> &UserIdentityFile {
        &self.file
    }

    /// The new public keys of a pending rotation.
    pub fn next(&self) -> Option<UserPublicKeys> {
        self.pending_keys.as_ref().map(UserPrivateKeys::public)
    }

    /// A signer that uses the new keys of a pending rotation.
    pub fn next_signer(&self) -> Option<UserRequestSigner> {
        Some(UserRequestSigner::new(self.signer.cluster, self.signer.user, self.pending_keys.clone()?))
    }

    /// Returns the file names in a subdirectory, without creating it.
    pub fn record_names(&self, directory: &str) -> Result<Vec<String>, SecretsError> {
        if self.directory.has(directory) { self.directory.child(directory)?.names() } else { Ok(Vec::new()) }
    }

    /// Whether the keys on disk still match the loaded keys. Another process may have replaced them.
    pub(super) fn is_current(&self) -> Result<bool, SecretsError> {
        Ok(read_identity_file(&self.directory.path(IDENTITY_FILE))? == self.file)
    }

    /// Returns every key that the user's data may be sealed to: current, pending and replaced.
    pub fn secrets(&self) -> impl Iterator<Item = &UserPrivateKeys> {
        // The replaced keys are slow to load, so load them only if the iteration reaches them.
        let replaced_keys = iter::once_with(|| self.replaced()).flatten();
        iter::once(self.signer.secret()).chain(&self.pending_keys).chain(replaced_keys)
    }

    /// Returns the file names of the replaced keys, newest first.
    fn replaced_files(&self) -> Vec<String> {
        let mut names = self.directory.names().unwrap_or_default();
        names.retain(|name| name.starts_with(REPLACED_KEY_PREFIX) && name.ends_with(".toml"));
        // The directory lists its names in sorted order, and these names differ only in their timestamp.
        names.reverse();
        names
    }

    /// Whether replaced keys exist. Does not load them.
    pub fn has_replaced(&self) -> bool {
        !self.replaced_files().is_empty()
    }

    /// Returns the replaced keys, newest first.
    pub fn replaced(&self) -> &[UserPrivateKeys] {
        self.replaced.get_or_init(|| {
            let names = self.replaced_files();
            let read_key = |name: &String| read_keys(&self.directory.path(name), self.passphrase.as_ref()).ok();
            names.iter().take(MAX_REPLACED_KEYS).filter_map(read_key).collect()
        })
    }

    /// Switches to signing with a replaced key, for when that is the key the cluster has on record.
    pub fn revert_to(&mut self, secret: UserPrivateKeys) {
        self.signer = UserRequestSigner::new(self.signer.cluster, self.signer.user, secret);
    }

    /// Commits the new keys under their final name. Call this once the cluster has registered them for `user`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if another process has stored keys under that name.
    pub fn finish_registration(&mut self, user: UserId) -> Result<(), SecretsError> {
        let _lock = self.directory.lock()?;
        if self.directory.has(IDENTITY_FILE) {
            return Err(SecretsError::KeysExist { path: self.directory.path(IDENTITY_FILE) });
        }
        // The ID was derived from the new keys. If the name was registered before, the cluster keeps its original ID,
        // so rewrite the file with that ID.
        if user != self.user() {
            let cluster = self.signer.cluster;
            let secret = self.signer.secret().clone();
            let key_bytes = zeroize::Zeroizing::new(secret.to_bytes());
            self.file = UserIdentityFile::new(cluster, user, &self.file.name, &key_bytes, self.passphrase.as_ref())?;
            self.directory.write(REGISTERING_FILE, &self.file.text())?;
            self.signer = UserRequestSigner::new(cluster, user, secret);
        }
        self.directory.rename(REGISTERING_FILE, IDENTITY_FILE)
    }

    /// Deletes the new keys. Call this if registration was permanently rejected.
    pub fn abandon_registration(&self) -> Result<(), SecretsError> {
        self.directory.remove(REGISTERING_FILE)
    }

    /// Generates new keys and persists them next to the current ones. The keys of a pending rotation are reused because
    /// the cluster may already have accepted them.
    pub fn prepare_rotation(&mut self) -> Result<UserPublicKeys, SecretsError> {
        if let Some(public_keys) = self.next() {
            return Ok(public_keys);
        }
        let _lock = self.directory.lock()?;
        if self.directory.has(ROTATING_FILE) {
            return Err(SecretsError::KeysExist { path: self.directory.path(ROTATING_FILE) });
        }
        let key_bytes = zeroize::Zeroizing::new(random_bytes::<SECRET_BYTES>()?);
        let UserIdentityFile { cluster, user, name, .. } = &self.file;
        let file = UserIdentityFile::new(*cluster, *user, name, &key_bytes, self.passphrase.as_ref())?;
        self.directory.write(ROTATING_FILE, &file.text())?;
        let pending_keys = UserPrivateKeys::from_bytes(&key_bytes);
        let public_keys = pending_keys.public();
        self.pending_keys = Some(pending_keys);
        Ok(public_keys)
    }

    /// Replaces the current keys with the new ones and reseals the leases. Call this once the cluster has accepted the
    /// new keys.
    ///
    /// # Errors
    /// Fails on an I/O error or if a lease cannot be read.
    pub fn finish_rotation(&mut self) -> Result<(), ViewLeaseError> {
        let Some(pending_keys) = self.pending_keys.clone() else { return Ok(()) };
        let _lock = self.directory.lock()?;
        // Another process may have finished this rotation and started the next one.
        let replaced_error = || ViewLeaseError::KeysReplaced { name: self.file.name.clone() };
        if !self.is_current()? || !self.directory.has(ROTATING_FILE) {
            return Err(replaced_error());
        }
        let file = read_identity_file(&self.directory.path(ROTATING_FILE))?;
        if decrypt_keys(&file, self.passphrase.as_ref())? != pending_keys {
            return Err(replaced_error());
        }

        // Reseal the leases to the new keys. The leases stay locked until those keys are current.
        let leases = ViewLeaseStore::open(self)?;
        let encryption_key = pending_keys.public().agreement;
        let _lease_lock = leases.lock_and_reseal(&encryption_key)?;

        keep_as_replaced(&self.directory, &self.file)?;
        self.directory.rename(ROTATING_FILE, IDENTITY_FILE)?;
        self.signer = UserRequestSigner::new(file.cluster, file.user, pending_keys);
        self.file = file;
        self.pending_keys = None;
        self.replaced = OnceLock::new();
        Ok(())
    }
}

/// Retains old keys, since existing data may be sealed to them. The file names sort chronologically.
fn keep_as_replaced(directory: &SecretDirectory, keys: &UserIdentityFile) -> Result<(), SecretsError> {
    directory.write(&format!("{REPLACED_KEY_PREFIX}{:015}.toml", unix_millis()), &keys.text())
}

/// Returns the name that earlier releases gave to a user's directory.
fn legacy_directory_name(user_name: &str) -> String {
    let is_only_dots = user_name.chars().all(|c| c == '.');
    if is_only_dots { format!("dots-{}", user_name.len()) } else { user_name.replace('/', "_") }
}

fn has_keys(user_directory: &Path) -> bool {
    user_directory.join(IDENTITY_FILE).exists() || user_directory.join(REGISTERING_FILE).exists()
}

fn read_keys(path: &Path, passphrase: Option<&Passphrase>) -> Result<UserPrivateKeys, SecretsError> {
    decrypt_keys(&read_identity_file(path)?, passphrase)
}

fn decrypt_keys(file: &UserIdentityFile, passphrase: Option<&Passphrase>) -> Result<UserPrivateKeys, SecretsError> {
    let key_bytes = file.secret(passphrase)?;
    Ok(UserPrivateKeys::from_bytes(&key_bytes))
}

fn read_identity_file(path: &Path) -> Result<UserIdentityFile, SecretsError> {
    UserIdentityFile::parse(&read_secret(path)?).ok_or_else(|| SecretsError::NoIdentity { path: path.to_owned() })
}

#[cfg(test)]
mod tests;
