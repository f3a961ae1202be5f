//! The secrets of a node: a directory of mode 0700 with files of mode 0600; looser ones are refused.
//!
//! | file | what it is |
//! |---|---|
//! | `cluster.key` | opens what the cluster sealed |
//! | `old-keys.toml` | the cluster's old keys, which still open what they sealed, and the names of the retired ones; see [`key_ring`] |
//! | `ca.pem` | the cluster's certificate authority; a certificate that it signed proves that its owner is a node of the cluster |
//! | `ca.key` | the key of that authority. With all nodes on one machine it lies beside the rest, else with the operator only |
//! | `node-N.pem`, `node-N.key` | the certificate and key of node N, for other nodes and for clients off loopback |
//! | `admin.token` | the token that an administrator sends to a node |
//!
//! A user's own keys lie in files of the same kind ([`IdentityFile`]), elsewhere.
//!
//! With all nodes on one machine, [`of_one_machine`] makes the missing files. For several machines [`bundles::make`] makes the files, and
//! [`of_bundle`] only reads them.

mod admin_token;
pub mod bundles;
mod certificate_authority;
mod cluster_key;
mod credentials;
mod files;
mod identity_file;
pub mod key_ring;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use thiserror::Error;

pub use admin_token::{ADMIN_TOKEN_FILE, AdminToken};
pub use certificate_authority::{Authority, NODE_YEARS, Validity};
pub use cluster_key::{CLUSTER_KEY_FILE, KeyBytes, read_cluster_key};
pub use credentials::{
    CertificateFault, Credentials, cluster_of_authority, node_name, node_of_name, read_certificates,
};
pub use files::{SecretDirectory, random, read as read_secret};
pub use identity_file::{IdentityFile, JoinedCluster, Passphrase, SECRET_BYTES};
pub use key_ring::{ClusterKeys, OLD_KEYS_FILE, read_cluster_keys};

use crate::config::text_encoding::NotText;
use crate::id::{KeyId, NodeId};
use crate::protocol::address::Address;
use crate::time::unix_millis;

/// Turns core dumps off for this process, because its memory holds keys. If the system refuses, this is only logged.
pub fn leave_no_core_dump() {
    use rustix::process::{Resource, Rlimit, setrlimit};
    if setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).is_err() {
        log::warn!("the system does not let core dumps be turned off: a crash could write keys to the disk");
    }
}

/// The certificate of the cluster's authority.
pub const AUTHORITY_FILE: &str = "ca.pem";
const AUTHORITY_KEY_FILE: &str = "ca.key";

/// Why secrets cannot be used. No message holds a secret.
#[derive(Debug, Error)]
pub enum SecretsError {
    #[error("cannot use the secrets in {path}: {source}")]
    Unusable { path: PathBuf, source: std::io::Error },
    #[error("{path} has mode {mode:04o}, which lets others in: run chmod {wanted:o} {path}")]
    TooOpen { path: PathBuf, mode: u32, wanted: u32 },
    #[error("{path} cannot be read: {source}, or restore it from a copy")]
    NotText { path: PathBuf, source: NotText },
    #[error(
        "{path} is not a cluster key of version 1; restore it from a copy, or name another file with --cluster-key"
    )]
    Damaged { path: PathBuf },
    #[error(
        "{path} is not a record of old cluster keys of version 1: restore it from a copy, with the cluster.key beside it"
    )]
    DamagedRing { path: PathBuf },
    /// `cluster.key` has a key that was retired: somebody has restored an old copy.
    #[error(
        "the cluster key in {path} is {id}, which was retired: restore the current one from another node, or make a new one with \
         `cloud-node key rotate`"
    )]
    CurrentRetired { path: PathBuf, id: KeyId },
    #[error(
        "there is no cluster key in {path}: start a node first, or name where the keys are with --data, --secrets or --out"
    )]
    NoKeys { path: PathBuf },
    #[error("{path} has no cluster key {id}: `cloud-node key list` shows those that there are")]
    NoSuchKey { path: PathBuf, id: KeyId },
    #[error(
        "{id} is the current cluster key, under which images are locked now: make another first, with `cloud-node key rotate`"
    )]
    IsCurrent { id: KeyId },
    #[error(
        "the cluster has had {limit} keys, the most that {path} remembers: make a new cluster, or go on with the key that it has"
    )]
    TooManyKeys { path: PathBuf, limit: usize },
    #[error("{path} is not an admin token, which is one line of 64 hexadecimal digits; restore it from a copy")]
    NotAToken { path: PathBuf },
    #[error("{path} cannot be used: {fault}")]
    Certificate { path: PathBuf, fault: CertificateFault },
    #[error(
        "there is no {path}: copy the whole directory node-N that `cloud-node init` made for this node, and name it with --secrets"
    )]
    Missing { path: PathBuf },
    #[error(
        "there are no secrets of a cluster in {path} to join with: start one of its nodes there first, or, where the cluster runs on other \
         machines, name this node's bundle with --secrets; `cloud-node init --add` makes it"
    )]
    NoCluster { path: PathBuf },
    #[error(
        "{path} exists: `init` would make another cluster over it; add --renew for new certificates of this one, or name another --out"
    )]
    Exists { path: PathBuf },
    #[error(
        "{path} holds no keys of a user as this program writes them; restore it from a copy made with `client keys export`"
    )]
    NoIdentity { path: PathBuf },
    #[error("the keys of {name} lie under a passphrase: call from a terminal, or name a file with --passphrase-file")]
    NeedsPassphrase { name: String },
    #[error("that is not the passphrase of {name}'s keys, or their file was altered")]
    WrongPassphrase { name: String },
    #[error(
        "{path} exists, and keys are never overwritten: go on with them if they are yours, or else take another name"
    )]
    KeysExist { path: PathBuf },
    #[error("the system gave no random bytes for a new secret")]
    NoRandomness,
    #[error("cannot make a certificate: {0}")]
    Issuing(String),
}

/// The secrets that one node needs.
#[derive(Clone, Debug)]
pub struct NodeSecrets {
    /// The key that opens what the cluster sealed.
    pub cluster_key: KeyBytes,
    /// The token that administrators show.
    pub admin_token: AdminToken,
    /// The node's certificate and key, and the authority that it trusts.
    pub credentials: Credentials,
}

/// The secrets of a node whose cluster runs on this machine alone. The first node makes them under a lock file, so nodes that start
/// together share them. What is missing for a later node, such as its certificate, is added.
///
/// # Errors
/// A directory or file that is too open, damaged or unusable.
pub fn of_one_machine(directory: &Path, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    of_machine_at(directory, node, &[])
}

/// Like [`of_one_machine`], for a node that others reach at these addresses: its certificate names them. If the machine has other addresses
/// than before, the same authority makes a new certificate.
///
/// # Errors
/// As [`of_one_machine`].
pub fn of_machine_at(directory: &Path, node: NodeId, addresses: &[IpAddr]) -> Result<NodeSecrets, SecretsError> {
    let directory = SecretDirectory::create(directory)?;
    let _lock = directory.lock()?;
    if !directory.has(CLUSTER_KEY_FILE) {
        directory.write(CLUSTER_KEY_FILE, &cluster_key::fresh()?)?;
    }
    if !directory.has(ADMIN_TOKEN_FILE) {
        directory.write(ADMIN_TOKEN_FILE, &AdminToken::fresh()?.line())?;
    }
    // The authority's key is written before its certificate. If there is no certificate at all, the first start was interrupted in between,
    // and no node knows that authority yet. So it can be replaced.
    if !directory.names()?.iter().any(|name| name.ends_with(".pem")) {
        Authority::fresh(Validity::of_authority(now_s()))?.store(&directory)?;
    }
    if needs_certificate(&directory, node, addresses) {
        let hosts: Vec<Address> = addresses.iter().map(|address| SocketAddr::new(*address, 0).into()).collect();
        let issued = Authority::load(&directory)?.issue(node, &hosts, Validity::of_node(now_s()))?;
        issued.store(&directory, node)?;
    }
    load(&directory, node)
}

/// The secrets of a node that joins the cluster of this machine with a directory of its own: a certificate of that cluster's authority,
/// and copies of the rest, so that the node finds them at its next start too.
///
/// # Errors
/// There is no such cluster; a directory or file that is too open, damaged or unusable.
pub fn of_cluster_here(cluster: &Path, own: &Path, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    if !cluster.join(AUTHORITY_KEY_FILE).exists() && !own.join(AUTHORITY_FILE).exists() {
        return Err(SecretsError::NoCluster { path: cluster.to_owned() });
    }
    if cluster == own || own.join(AUTHORITY_FILE).exists() {
        return of_one_machine(own, node);
    }
    let cluster = SecretDirectory::open(cluster)?;
    let own = SecretDirectory::create(own)?;
    let _lock = own.lock()?;
    let issued = Authority::load(&cluster)?.issue(node, &[], Validity::of_node(now_s()))?;
    issued.store(&own, node)?;
    // The authority's certificate is copied last, because its presence means that the rest is there.
    for name in [CLUSTER_KEY_FILE, ADMIN_TOKEN_FILE, AUTHORITY_FILE] {
        bundles::copy(&cluster, &own, name)?;
        if name == CLUSTER_KEY_FILE && cluster.has(OLD_KEYS_FILE) {
            bundles::copy(&cluster, &own, OLD_KEYS_FILE)?;
        }
    }
    load(&own, node)
}

/// Whether the nodes with these secrets make their certificates themselves.
pub fn has_authority_key(directory: &Path) -> bool {
    directory.join(AUTHORITY_KEY_FILE).exists()
}

/// Whether a directory is the bundle of one node of several machines: only the operator has the authority's key.
pub fn is_bundle(directory: &Path) -> bool {
    directory.join(AUTHORITY_FILE).exists() && !directory.join(AUTHORITY_KEY_FILE).exists()
}

/// Restores a copy of one machine's secrets, or of the keys alone, to a directory that has none. The first node that starts there makes the
/// rest.
///
/// # Errors
/// A directory or file that is too open, damaged or unusable.
pub fn restore_copy(copy: &Path, place: &Path) -> Result<(), SecretsError> {
    let place = SecretDirectory::create(place)?;
    // The current key is written last, because its presence means that the rest is there.
    for name in [OLD_KEYS_FILE, ADMIN_TOKEN_FILE, AUTHORITY_KEY_FILE, AUTHORITY_FILE, CLUSTER_KEY_FILE] {
        let path = copy.join(name);
        if path.exists() {
            place.write(name, &(files::read(&path)? + "\n"))?;
        }
    }
    Ok(())
}

/// The secrets of a node from its own bundle; nothing is made.
///
/// # Errors
/// A directory or file that is missing, too open, damaged or unusable.
pub fn of_bundle(directory: &Path, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    load(&SecretDirectory::open(directory)?, node)
}

fn load(directory: &SecretDirectory, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    Ok(NodeSecrets {
        cluster_key: cluster_key::read(directory)?,
        admin_token: AdminToken::read(&directory.existing(ADMIN_TOKEN_FILE)?)?,
        credentials: Credentials::read(directory, node, now_s())?,
    })
}

/// Whether the node needs a new certificate, because it has none, or one that almost expired or lacks one of these addresses. Only a
/// directory with the authority's key can issue it.
fn needs_certificate(directory: &SecretDirectory, node: NodeId, addresses: &[IpAddr]) -> bool {
    const AHEAD_S: u64 = 30 * credentials::DAY_S;
    let is_outdated = || match Credentials::read(directory, node, now_s() + AHEAD_S) {
        Ok(credentials) => !addresses.iter().all(|address| credentials.are_valid_at(*address)),
        Err(SecretsError::Certificate { fault, .. }) => matches!(fault, CertificateFault::Expired { .. }),
        Err(_) => false,
    };
    directory.has(AUTHORITY_KEY_FILE) && (!directory.has(&credentials::certificate_file(node)) || is_outdated())
}

/// Wall time in seconds since 1970, which decides whether a certificate is valid.
fn now_s() -> u64 {
    unix_millis() / 1000
}

#[cfg(test)]
mod tests;
