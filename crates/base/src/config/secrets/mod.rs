//! Node secrets: a directory and files that only their owner can access. Looser permissions are rejected.
//!
//! | File | Contents |
//! |---|---|
//! | `cluster.key` | The current cluster key, with which the cluster seals (encrypts) and unseals images |
//! | `old-keys.toml` | Previous keys, still valid for unsealing, and the IDs of retired keys; see [`key_ring`] |
//! | `ca.pem` | The cluster CA certificate. A certificate signed by this CA identifies a node of the cluster |
//! | `ca.key` | The CA's private key. In a cluster that uses [`bundles`], only the operator has it |
//! | `node-N.pem`, `node-N.key` | Node N's certificate and private key, for peer and non-loopback client connections |
//! | `admin.token` | The bearer token for admin requests |
//! | `token-ranks.json`, `retirements.json` | The order of token replacements and key retirements, which nodes record |
//!
//! User keys ([`UserIdentityFile`]) are stored separately, with the same permissions.
//!
//! [`load_or_create`] creates any missing files, and other computers receive [`shared_files`] when they join. To keep the
//! CA key off the nodes, [`bundles::generate`] generates the files and [`load_bundle`] only reads them.

mod admin_token;
pub mod bundles;
mod certificate_authority;
mod cluster_key;
mod files;
mod identity_file;
pub mod key_ring;
mod node_certificate;
mod permission_hint;
pub mod shared_files;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::{KeyId, NodeId};
use thiserror::Error;

pub use admin_token::{ADMIN_TOKEN_FILE, AdminToken};
pub use certificate_authority::{CertificateAuthority, CertificateValidity, NODE_VALIDITY_YEARS};
pub use cluster_key::{CLUSTER_KEY_FILE, ClusterKeyBytes, read_cluster_key};
pub use files::{SecretDirectory, random_bytes, read as read_secret};
pub use identity_file::{ClusterConnectionDetails, Passphrase, SECRET_BYTES, UserIdentityFile};
pub use key_ring::{ClusterKeyRing, OLD_KEYS_FILE, read_cluster_keys};
pub use node_certificate::{
    NodeCertificateError, NodeTlsCredentials, certified_node_name, cluster_name_from_ca, node_name, parse_node_name,
    read_certificates,
};

use self::permission_hint::permission_hint;
use crate::config::decode_text_file::TextEncodingError;
use crate::platform::fs::describe_mode;
use crate::platform::process;
use crate::time::unix_millis;

/// Disables core dumps, because process memory contains keys. Logs a warning on failure.
pub fn disable_core_dumps() {
    if process::disable_core_dumps().is_err() {
        log::warn!("cannot disable core dumps; a crash could write keys to disk");
    }
}

/// File name of the cluster CA certificate.
pub const CA_CERT_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
/// Name of the file in which nodes record the key retirements that every member follows.
pub const RETIREMENTS_FILE: &str = "retirements.json";

/// An error loading or updating secrets. Messages never contain secret material.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SecretsError {
    #[error("cannot access secrets at {path}: {source}")]
    Unusable { path: PathBuf, source: std::io::Error },
    #[error("{} on {path} are too open; hint: {}", describe_mode(*.mode), permission_hint(.path, *.wanted))]
    TooOpen { path: PathBuf, mode: u32, wanted: u32 },
    #[error("cannot read {path}: {source}, or restore it from a backup")]
    NotText { path: PathBuf, source: TextEncodingError },
    #[error(
        "{path} is not a valid version 1 cluster key; hint: restore the file from a backup, or pass another file \
         with --cluster-key"
    )]
    Damaged { path: PathBuf },
    #[error(
        "{path} is not a valid version 1 key ring file; hint: restore the file from another node or a backup, \
         but keep cluster.key, which may be newer"
    )]
    DamagedRing { path: PathBuf },
    /// `cluster.key` contains a retired key, which means that an outdated backup was restored.
    #[error(
        "cluster key {id} in {path} has been retired; hint: restore the current key from another node, or run \
         `cloud-node key rotate`"
    )]
    CurrentRetired { path: PathBuf, id: KeyId },
    #[error(
        "no cluster key found in {path}; hint: start a node first, or pass the key location with --data, --secrets \
         or --out"
    )]
    NoKeys { path: PathBuf },
    #[error("cluster key {id} not found in {path}; hint: run `cloud-node key list` to see the available keys")]
    NoSuchKey { path: PathBuf, id: KeyId },
    #[error("cannot retire {id} because it is the current cluster key; hint: run `cloud-node key rotate` first")]
    IsCurrent { id: KeyId },
    #[error(
        "{path} has reached the limit of {limit} cluster keys; hint: keep using the current key, or create a new \
         cluster"
    )]
    TooManyKeys { path: PathBuf, limit: usize },
    #[error(
        "{path} is not a valid admin token (expected one line of 64 hexadecimal digits); hint: restore the file from \
         a backup"
    )]
    NotAToken { path: PathBuf },
    #[error("cannot use {path}: {fault}")]
    Certificate { path: PathBuf, fault: NodeCertificateError },
    #[error(
        "{path} not found; hint: copy the entire node-N directory that `cloud-node init` created for this node, and \
         pass it with --secrets"
    )]
    Missing { path: PathBuf },
    #[error(
        "cannot join: no cluster secrets found in {path}; hint: start one of the cluster's nodes there first, or for \
         a remote cluster, create this node's bundle with `cloud-node init --add` and pass it with --secrets"
    )]
    NoCluster { path: PathBuf },
    #[error(
        "{path} already exists, and `init` would overwrite the cluster's secrets; hint: add --renew to reissue its \
         certificates, or choose a different --out"
    )]
    Exists { path: PathBuf },
    #[error(
        "{path} is not a valid user key file; hint: restore the file from a backup created with `client keys export`"
    )]
    NoIdentity { path: PathBuf },
    #[error(
        "the keys for {name} are protected by a passphrase; hint: run this command in a terminal, or pass \
         --passphrase-file"
    )]
    NeedsPassphrase { name: String },
    #[error("wrong passphrase for {name}, or the key file has been modified")]
    WrongPassphrase { name: String },
    #[error(
        "{path} already exists, and keys are never overwritten; hint: keep using these keys if they are yours, or \
         choose a different name"
    )]
    KeysExist { path: PathBuf },
    #[error("cannot generate a secret: the system random number generator failed")]
    NoRandomness,
    #[error("cannot issue a certificate: {0}")]
    Issuing(String),
}

/// The secrets required to run a node.
#[derive(Clone, Debug)]
pub struct NodeSecrets {
    /// The current cluster key.
    pub cluster_key: ClusterKeyBytes,
    /// The token that authorizes admin requests.
    pub admin_token: AdminToken,
    /// The node's TLS certificate, private key and trusted CA.
    pub credentials: NodeTlsCredentials,
}

/// Loads a node's secrets in a single-machine cluster, creating any that are missing.
///
/// The first node creates the shared secrets under a file lock, so nodes that start concurrently agree on them. Later
/// nodes add only what they lack, such as their certificate.
///
/// # Errors
/// Fails if a directory or file is too permissive, corrupt or inaccessible.
pub fn load_or_create(directory: &Path, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    load_or_create_with_addresses(directory, node, &[])
}

/// Like [`load_or_create`], but the certificate also covers `addresses`. If the machine's addresses have changed, the
/// same CA reissues the certificate.
///
/// # Errors
/// Same as [`load_or_create`].
pub fn load_or_create_with_addresses(
    directory: &Path,
    node: NodeId,
    addresses: &[IpAddr],
) -> Result<NodeSecrets, SecretsError> {
    let directory = SecretDirectory::create(directory)?;
    let _lock = directory.lock()?;
    if !directory.has(CLUSTER_KEY_FILE) {
        directory.write(CLUSTER_KEY_FILE, &cluster_key::generate()?)?;
    }
    if !directory.has(ADMIN_TOKEN_FILE) {
        AdminToken::generate()?.store(&directory)?;
    }
    // If there is no certificate at all, no node trusts a CA yet, so generate one. This may overwrite a CA key that an
    // interrupted first start left without its certificate.
    let has_any_certificate = directory.names()?.iter().any(|name| name.ends_with(".pem"));
    if !has_any_certificate {
        let ca = CertificateAuthority::generate(CertificateValidity::for_ca(now_s()))?;
        ca.store(&directory)?;
    }
    if should_issue_certificate(&directory, node, addresses) {
        issue_certificate(&directory, node, addresses)?;
    }
    load(&directory, node)
}

/// Issues the node's certificate with the CA in `directory`, and stores it there.
fn issue_certificate(directory: &SecretDirectory, node: NodeId, addresses: &[IpAddr]) -> Result<(), SecretsError> {
    // A certificate names only hosts.
    let unused_port = 0;
    let hosts: Vec<HostAndPort> =
        addresses.iter().map(|address| SocketAddr::new(*address, unused_port).into()).collect();
    let ca = CertificateAuthority::load(directory)?;
    let certificate = ca.issue(node, &hosts, CertificateValidity::for_node(now_s()))?;
    certificate.store(directory, node)
}

/// Provisions secrets for a node that joins a local cluster with a separate directory. Issues a certificate from the
/// cluster's CA and copies the shared secrets, so they are available after a restart.
///
/// # Errors
/// Fails if the cluster does not exist, or if a directory or file is too permissive, corrupt or inaccessible.
pub fn join_local_cluster(cluster_dir: &Path, node_dir: &Path, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    // The CA certificate is copied last, so a node that has it has everything.
    let is_provisioned = || node_dir.join(CA_CERT_FILE).exists();
    if !has_ca_key(cluster_dir) && !is_provisioned() {
        return Err(SecretsError::NoCluster { path: cluster_dir.to_owned() });
    }
    // Nothing needs to be copied if the node shares the cluster's directory, or has joined before.
    if cluster_dir == node_dir || is_provisioned() {
        return load_or_create(node_dir, node);
    }

    let source = SecretDirectory::open(cluster_dir)?;
    let destination = SecretDirectory::create(node_dir)?;
    // Importing keys may take the destination's lock, so it must happen before the lock is taken here.
    key_ring::copy_or_import(&source.to_path_buf(), &destination)?;
    let _lock = destination.lock()?;
    let ca = CertificateAuthority::load(&source)?;
    let extra_hosts = [];
    let certificate = ca.issue(node, &extra_hosts, CertificateValidity::for_node(now_s()))?;
    certificate.store(&destination, node)?;
    // Copy the CA certificate last: its presence marks the directory as complete.
    for name in [ADMIN_TOKEN_FILE, CA_CERT_FILE] {
        bundles::copy_secret(&source, &destination, name)?;
    }
    load(&destination, node)
}

/// Returns whether `directory` contains the CA key, which lets nodes issue their own certificates.
pub fn has_ca_key(directory: &Path) -> bool {
    directory.join(CA_KEY_FILE).exists()
}

/// Returns whether `directory` is a node bundle of a multi-machine cluster, where only the operator has the CA key.
pub fn is_bundle(directory: &Path) -> bool {
    directory.join(CA_CERT_FILE).exists() && !directory.join(CA_KEY_FILE).exists()
}

/// Restores a backup of single-machine secrets, or of the cluster keys alone, into a directory without secrets. The
/// first node to start creates anything missing. If the directory already has a cluster key, the backup's cluster keys
/// are merged into it, and only the admin token is restored besides.
///
/// # Errors
/// Fails if a directory or file is too permissive, corrupt or inaccessible.
pub fn restore_backup(backup: &Path, destination: &Path) -> Result<(), SecretsError> {
    if destination.join(CLUSTER_KEY_FILE).exists() {
        key_ring::import_directory(destination, backup)?;
        return restore_admin_token(backup, destination);
    }
    let destination = SecretDirectory::create(destination)?;
    // Write the current key last: its presence marks the directory as complete.
    for name in [OLD_KEYS_FILE, RETIREMENTS_FILE, ADMIN_TOKEN_FILE, CA_KEY_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE] {
        let path = backup.join(name);
        if path.exists() {
            destination.write(name, &(files::read(&path)? + "\n"))?;
        }
    }
    Ok(())
}

/// Copies the backup's admin token, if it has one. Writes nothing if the token is in place, because the two directories
/// may be the same read-only bundle.
fn restore_admin_token(backup: &Path, destination: &Path) -> Result<(), SecretsError> {
    let path = backup.join(ADMIN_TOKEN_FILE);
    if !path.exists() {
        return Ok(());
    }
    let token = AdminToken::read(&path)?;
    let present = AdminToken::read(&destination.join(ADMIN_TOKEN_FILE));
    if present.is_ok_and(|present| present.matches(token.secret())) {
        return Ok(());
    }
    token.store(&SecretDirectory::open(destination)?)
}

/// Loads a node's secrets from its bundle without creating anything.
///
/// # Errors
/// Fails if a directory or file is missing, too permissive, corrupt or inaccessible.
pub fn load_bundle(directory: &Path, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    load(&SecretDirectory::open(directory)?, node)
}

fn load(directory: &SecretDirectory, node: NodeId) -> Result<NodeSecrets, SecretsError> {
    Ok(NodeSecrets {
        cluster_key: cluster_key::read(directory)?,
        admin_token: AdminToken::read(&directory.existing_path(ADMIN_TOKEN_FILE)?)?,
        credentials: NodeTlsCredentials::read(directory, node, now_s())?,
    })
}

/// Returns whether the node's certificate is missing, expires soon or does not cover `addresses`. Always false without
/// the CA key, which is required for issuing.
fn should_issue_certificate(directory: &SecretDirectory, node: NodeId, addresses: &[IpAddr]) -> bool {
    const RENEWAL_WINDOW_S: u64 = 30 * node_certificate::SECS_PER_DAY;
    if !directory.has(CA_KEY_FILE) {
        return false;
    }
    if !directory.has(&node_certificate::certificate_file(node)) {
        return true;
    }
    // Verifying at a future time makes a certificate that expires soon fail as expired.
    match NodeTlsCredentials::read(directory, node, now_s() + RENEWAL_WINDOW_S) {
        Ok(credentials) => !addresses.iter().all(|address| credentials.is_valid_for(*address)),
        Err(SecretsError::Certificate { fault, .. }) => matches!(fault, NodeCertificateError::Expired { .. }),
        // Other problems are left for `load` to report.
        Err(_) => false,
    }
}

/// Returns the wall-clock time in Unix seconds, for certificate validity checks.
fn now_s() -> u64 {
    unix_millis() / 1000
}

#[cfg(test)]
mod tests;
