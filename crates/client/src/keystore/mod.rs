//! The keys of users on this machine. Each user has a directory `CLUSTER/NAME/` with the keys (`identity.toml`), the journal of requests
//! that have no answer yet, the leases, the headers of the pictures that the user has locked, albums and previews. Beside the directory of a cluster on other
//! machines, `CLUSTER.json` says how to reach it.
//!
//! New keys are on disk before they are sent to the cluster, under a temporary name (`registering.toml`, `rotating.toml`). They get their
//! final name when the cluster has them. So no crash leaves a user without keys. If there are two sets of keys, the cluster says which one
//! counts.

mod catalog;
mod clusters;
mod journal;
mod leases;

use std::iter;
use std::path::Path;
use std::sync::OnceLock;

pub use catalog::{KeptPicture, OriginalHash};
pub use clusters::only_one;
pub use journal::JournalEntry;
pub use leases::{Lease, LeaseError, LeaseStore, StoredLeases};

use image_cloud_base::config::secrets::{
    IdentityFile, Passphrase, SECRET_BYTES, SecretDirectory, SecretsError, random, read_secret,
};
use image_cloud_base::id::{ClusterId, UserId};
use image_cloud_base::identity::UserSecret;
use image_cloud_base::protocol::user::UserKeys;
use image_cloud_base::time::unix_millis;

use crate::api::Signer;

const IDENTITY: &str = "identity.toml";
const REGISTERING: &str = "registering.toml";
const ROTATING: &str = "rotating.toml";
/// How the files of replaced keys begin, and how many of them are read.
const REPLACED: &str = "replaced-";
const MOST_REPLACED: usize = 8;

/// How many digits of the cluster id are in the name of its directory.
const CLUSTER_DIGITS: usize = 16;

/// The keys of all cluster users that belong to one account of this machine.
#[derive(Debug)]
pub struct KeyStore(SecretDirectory);

/// Asks for the passphrase of somebody's keys.
pub type AskPassphrase<'a> = &'a dyn Fn(&str) -> Result<Passphrase, SecretsError>;

/// One user's keys.
#[derive(Debug)]
pub struct Identity {
    pub(super) directory: SecretDirectory,
    file: IdentityFile,
    signer: Signer,
    passphrase: Option<Passphrase>,
    next: Option<UserSecret>,
    /// The keys that were replaced, the newest first. They open what was encrypted to them, and count again in a cluster that goes on from an
    /// older backup. They are read when they are needed, because a passphrase takes time.
    replaced: OnceLock<Vec<UserSecret>>,
}

impl KeyStore {
    /// Opens the store in `directory`, which is created if it does not exist.
    ///
    /// # Errors
    /// The directory cannot be created, or other accounts have access to it.
    pub fn open(directory: &Path) -> Result<KeyStore, SecretsError> {
        Ok(KeyStore(SecretDirectory::create(directory)?))
    }

    fn cluster_name(cluster: ClusterId) -> String {
        cluster.to_string()[..CLUSTER_DIGITS].to_owned()
    }

    fn directory(&self, cluster: ClusterId, name: &str) -> Result<SecretDirectory, SecretsError> {
        // A user name like ".." must not lead to another directory.
        let is_dots = name.chars().all(|letter| letter == '.');
        let name = if is_dots { format!("dots-{}", name.len()) } else { name.replace('/', "_") };
        self.0.child(&KeyStore::cluster_name(cluster))?.child(&name)
    }

    /// Returns the names of the users who have keys for this cluster.
    ///
    /// # Errors
    /// The store cannot be read, or other accounts have access to it.
    pub fn names(&self, cluster: ClusterId) -> Result<Vec<String>, SecretsError> {
        let name = KeyStore::cluster_name(cluster);
        if !self.0.has(&name) {
            return Ok(Vec::new());
        }
        let directory = self.0.child(&name)?;
        let mut names = Vec::new();
        for entry in directory.names()? {
            let path = directory.path(&entry).join(IDENTITY);
            if path.exists() {
                names.push(read_file(&path)?.name);
            }
        }
        Ok(names)
    }

    /// Loads the keys of a user, and the new keys of an unfinished rotation if there is one.
    ///
    /// # Errors
    /// There are none, they cannot be read, or the passphrase is wrong.
    pub fn load(&self, cluster: ClusterId, name: &str, ask: AskPassphrase<'_>) -> Result<Identity, SecretsError> {
        let directory = self.directory(cluster, name)?;
        let file = read_file(&directory.path(IDENTITY))?;
        let identity = Identity::unlock(directory, file, ask)?;
        if identity.signer.cluster != cluster {
            return Err(SecretsError::NoIdentity { path: identity.directory.path(IDENTITY) });
        }
        Ok(identity)
    }

    /// Returns keys for a new user: those of an unfinished registration, else new ones. They are on disk when this returns.
    ///
    /// # Errors
    /// There are keys of that name already; else as [`load`](KeyStore::load).
    pub fn prepare(
        &self,
        cluster: ClusterId,
        name: &str,
        passphrase: Option<&Passphrase>,
        ask: AskPassphrase<'_>,
    ) -> Result<Identity, SecretsError> {
        let directory = self.directory(cluster, name)?;
        let _lock = directory.lock()?;
        if directory.has(IDENTITY) {
            return Err(SecretsError::KeysExist { path: directory.path(IDENTITY) });
        }
        if directory.has(REGISTERING) {
            let mut file = read_file(&directory.path(REGISTERING))?;
            if let (Some(passphrase), false) = (passphrase, file.is_locked()) {
                // The first attempt had no passphrase, so encrypt its keys now.
                file = IdentityFile::new(cluster, file.user, name, &*file.secret(None)?, Some(passphrase))?;
                directory.write(REGISTERING, &file.text())?;
            }
            return Identity::unlock(directory, file, ask);
        }
        let bytes = zeroize::Zeroizing::new(random::<SECRET_BYTES>()?);
        let secret = UserSecret::from_bytes(&bytes);
        let user = secret.public().user();
        let file = IdentityFile::new(cluster, user, name, &bytes, passphrase)?;
        directory.write(REGISTERING, &file.text())?;
        let signer = Signer::new(cluster, user, secret);
        let (passphrase, replaced) = (passphrase.cloned(), OnceLock::new());
        Ok(Identity { directory, file, signer, passphrase, next: None, replaced })
    }

    /// Imports keys that were exported elsewhere.
    ///
    /// # Errors
    /// The file holds no keys, or there are keys of that name already.
    pub fn import(&self, path: &Path) -> Result<IdentityFile, SecretsError> {
        let mut file = read_file(path)?;
        if image_cloud_base::protocol::user::check_name(&file.name).is_err() {
            return Err(SecretsError::NoIdentity { path: path.to_owned() });
        }
        let directory = self.directory(file.cluster, &file.name)?;
        let _lock = directory.lock()?;
        if directory.has(IDENTITY) {
            return Err(SecretsError::KeysExist { path: directory.path(IDENTITY) });
        }
        if let Some(joined) = file.joined.take() {
            self.keep(&joined)?;
        }
        directory.write(IDENTITY, &file.text())?;
        Ok(file)
    }
}

impl Identity {
    fn unlock(
        directory: SecretDirectory,
        file: IdentityFile,
        ask: AskPassphrase<'_>,
    ) -> Result<Identity, SecretsError> {
        let passphrase = file.is_locked().then(|| ask(&file.name)).transpose()?;
        let open = |file: &IdentityFile| Ok(UserSecret::from_bytes(&*file.secret(passphrase.as_ref())?));
        let next = match directory.has(ROTATING) {
            true => Some(open(&read_file(&directory.path(ROTATING))?)?),
            false => None,
        };
        let signer = Signer::new(file.cluster, file.user, open(&file)?);
        Ok(Identity { directory, file, signer, passphrase, next, replaced: OnceLock::new() })
    }

    pub fn signer(&self) -> &Signer {
        &self.signer
    }

    pub fn user(&self) -> UserId {
        self.signer.user
    }

    /// The user's name, as it was registered.
    pub fn name(&self) -> &str {
        &self.file.name
    }

    /// The file as it lies on disk, for a copy elsewhere.
    pub fn file(&self) -> &IdentityFile {
        &self.file
    }

    /// The new public keys of an unfinished rotation.
    pub fn next(&self) -> Option<UserKeys> {
        self.next.as_ref().map(UserSecret::public)
    }

    /// The same user, who signs with the new keys of an unfinished rotation.
    pub fn next_signer(&self) -> Option<Signer> {
        Some(Signer::new(self.signer.cluster, self.signer.user, self.next.clone()?))
    }

    /// Whether the keys on disk are still these. Another program may have replaced them.
    pub(super) fn is_present(&self) -> Result<bool, SecretsError> {
        Ok(read_file(&self.directory.path(IDENTITY))? == self.file)
    }

    /// The keys to which something for this user may be encrypted: the present ones, those of an unfinished rotation, and the earlier ones.
    pub fn secrets(&self) -> impl Iterator<Item = &UserSecret> {
        let earlier = iter::once_with(|| self.replaced()).flatten();
        iter::once(self.signer.secret()).chain(&self.next).chain(earlier)
    }

    /// The files of the keys that were replaced, the newest first.
    fn replaced_files(&self) -> Vec<String> {
        let mut names = self.directory.names().unwrap_or_default();
        names.retain(|name| name.starts_with(REPLACED) && name.ends_with(".toml"));
        names.reverse();
        names
    }

    /// Whether there are earlier keys. This reads none of them.
    pub fn has_replaced(&self) -> bool {
        !self.replaced_files().is_empty()
    }

    /// The keys that were replaced, the newest first.
    pub fn replaced(&self) -> &[UserSecret] {
        self.replaced.get_or_init(|| {
            let names = self.replaced_files();
            let read = |name: &String| {
                let file = read_file(&self.directory.path(name)).ok()?;
                Some(UserSecret::from_bytes(&*file.secret(self.passphrase.as_ref()).ok()?))
            };
            names.iter().take(MOST_REPLACED).filter_map(read).collect()
        })
    }

    /// Signs with earlier keys from now on, because they are those that the cluster knows.
    pub fn go_back_to(&mut self, secret: UserSecret) {
        self.signer = Signer::new(self.signer.cluster, self.signer.user, secret);
    }

    /// Gives new keys their final name. Call this when the cluster has registered them, with the user whose keys they are.
    ///
    /// # Errors
    /// The system refuses, or another program has stored keys of that name.
    pub fn finish_registration(&mut self, user: UserId) -> Result<(), SecretsError> {
        let _lock = self.directory.lock()?;
        if self.directory.has(IDENTITY) {
            return Err(SecretsError::KeysExist { path: self.directory.path(IDENTITY) });
        }
        if user != self.user() {
            // Somebody with new keys for an old name is still that user.
            let (cluster, secret) = (self.signer.cluster, self.signer.secret().clone());
            let bytes = zeroize::Zeroizing::new(secret.to_bytes());
            self.file = IdentityFile::new(cluster, user, &self.file.name, &bytes, self.passphrase.as_ref())?;
            self.directory.write(REGISTERING, &self.file.text())?;
            self.signer = Signer::new(cluster, user, secret);
        }
        self.directory.rename(REGISTERING, IDENTITY)
    }

    /// Deletes new keys. Call this when the cluster will never register the user.
    ///
    /// # Errors
    /// The system refuses.
    pub fn abandon_registration(&self) -> Result<(), SecretsError> {
        self.directory.remove(REGISTERING)
    }

    /// Returns new keys, which are on disk beside the present ones. Those of an unfinished rotation are used again, because the cluster may
    /// have them already.
    ///
    /// # Errors
    /// The system refuses.
    pub fn prepare_rotation(&mut self) -> Result<UserKeys, SecretsError> {
        if let Some(next) = self.next() {
            return Ok(next);
        }
        let _lock = self.directory.lock()?;
        if self.directory.has(ROTATING) {
            return Err(SecretsError::KeysExist { path: self.directory.path(ROTATING) });
        }
        let bytes = zeroize::Zeroizing::new(random::<SECRET_BYTES>()?);
        let IdentityFile { cluster, user, name, .. } = &self.file;
        let file = IdentityFile::new(*cluster, *user, name, &bytes, self.passphrase.as_ref())?;
        self.directory.write(ROTATING, &file.text())?;
        let next = UserSecret::from_bytes(&bytes);
        let keys = next.public();
        self.next = Some(next);
        Ok(keys)
    }

    /// Replaces the old keys by the new ones, and encrypts the leases anew. Call this when the cluster has the new keys.
    ///
    /// # Errors
    /// The system refuses, or a lease cannot be read.
    pub fn finish_rotation(&mut self) -> Result<(), LeaseError> {
        let Some(next) = self.next.clone() else { return Ok(()) };
        let _lock = self.directory.lock()?;
        // Another program may have finished this rotation, and begun the next one.
        let replaced = || LeaseError::KeysReplaced { name: self.file.name.clone() };
        if !self.is_present()? || !self.directory.has(ROTATING) {
            return Err(replaced());
        }
        let file = read_file(&self.directory.path(ROTATING))?;
        if UserSecret::from_bytes(&*file.secret(self.passphrase.as_ref())?) != next {
            return Err(replaced());
        }
        let _leases = LeaseStore::of(self)?.seal_anew(&next.public().agreement)?;
        // The old keys stay: what was encrypted to them opens with nothing else. The name sorts by time.
        self.directory.write(&format!("{REPLACED}{:015}.toml", unix_millis()), &self.file.text())?;
        self.directory.rename(ROTATING, IDENTITY)?;
        self.signer = Signer::new(file.cluster, file.user, next);
        (self.file, self.next, self.replaced) = (file, None, OnceLock::new());
        Ok(())
    }
}

fn read_file(path: &Path) -> Result<IdentityFile, SecretsError> {
    IdentityFile::parse(&read_secret(path)?).ok_or_else(|| SecretsError::NoIdentity { path: path.to_owned() })
}

#[cfg(test)]
mod tests;
