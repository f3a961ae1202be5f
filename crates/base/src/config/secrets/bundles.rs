//! Secret bundles for multi-machine clusters: one per node, plus one for the operator.
//!
//! A bundle is a directory with the secrets that one machine needs. Only the operator's bundle contains the CA key.
//! [`key_ring`] explains current, old and retired cluster keys.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use image_cloud_protocol::id::{KeyId, NodeId};

use super::certificate_authority::{CertificateAuthority, CertificateValidity};
use super::cluster_key::{self, CLUSTER_KEY_FILE};
use super::files::{self, SecretDirectory};
use super::{ADMIN_TOKEN_FILE, AdminToken, CA_CERT_FILE, SecretsError, key_ring, now_s};
use crate::config::ConfiguredNode;

const OPERATOR_DIR: &str = "operator";

/// The operation that [`generate`] performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BundleAction {
    /// Generates the secrets for a new cluster.
    Create,
    /// Reissues all node certificates, including those of newly added nodes. Preserves the cluster key, CA and admin
    /// token.
    Renew,
    /// Generates the bundle for an additional or replacement node. Like [`BundleAction::Renew`], but leaves the other
    /// bundles unchanged.
    Add,
}

/// The directories written by [`generate`].
#[derive(Clone, Debug)]
pub struct GeneratedSecretBundles {
    /// The operator's directory. Only this directory contains the CA key.
    pub operator: PathBuf,
    /// Each node's bundle directory.
    pub nodes: Vec<(NodeId, PathBuf)>,
    /// Expiry time of the node certificates, in Unix seconds.
    pub valid_until_s: u64,
}

/// Writes the operator's bundle and one bundle per node to `out_dir`, with modes 0700 and 0600.
///
/// # Errors
/// Fails when creating over an existing cluster, when renewing a nonexistent one, or on an I/O error.
pub fn generate(
    out_dir: &Path,
    nodes: &[ConfiguredNode],
    action: BundleAction,
) -> Result<GeneratedSecretBundles, SecretsError> {
    let operator_path = operator_dir(out_dir);
    let operator = match action {
        BundleAction::Create => create_operator_bundle(out_dir)?,
        // These two actions differ only in which `nodes` the caller passes.
        BundleAction::Renew | BundleAction::Add => {
            let operator = SecretDirectory::open(&operator_path)?;
            merge_keys_into_operator(out_dir)?;
            operator
        }
    };

    let ca = CertificateAuthority::load(&operator)?;
    let validity = CertificateValidity::for_node(now_s());
    let mut node_dirs = Vec::new();
    for node in nodes {
        let path = out_dir.join(format!("node-{}", node.id));
        let bundle = SecretDirectory::create(&path)?;
        key_ring::copy_or_import(&operator_path, &bundle)?;
        for name in [ADMIN_TOKEN_FILE, CA_CERT_FILE] {
            copy_secret(&operator, &bundle, name)?;
        }
        let certificate = ca.issue(node.id, &[node.http.clone(), node.peer_address()], validity)?;
        certificate.store(&bundle, node.id)?;
        node_dirs.push((node.id, path));
    }
    Ok(GeneratedSecretBundles { operator: operator_path, nodes: node_dirs, valid_until_s: validity.until_s })
}

/// Generates a new cluster's key, admin token and CA. Fails if `out_dir` already holds a cluster's secrets.
fn create_operator_bundle(out_dir: &Path) -> Result<SecretDirectory, SecretsError> {
    let path = operator_dir(out_dir);
    // Allow an existing empty directory, such as a new container volume.
    if path.exists() && !SecretDirectory::open(&path)?.names()?.is_empty() {
        return Err(SecretsError::Exists { path });
    }
    SecretDirectory::create(out_dir)?;
    for bundle in find_bundles(out_dir)? {
        if bundle.join(CLUSTER_KEY_FILE).exists() {
            return Err(SecretsError::Exists { path: bundle });
        }
    }

    let operator = SecretDirectory::create(&path)?;
    operator.write(CLUSTER_KEY_FILE, &cluster_key::generate()?)?;
    AdminToken::generate()?.store(&operator)?;
    let ca = CertificateAuthority::generate(CertificateValidity::for_ca(now_s()))?;
    ca.store(&operator)?;
    Ok(operator)
}

/// Returns the operator's directory under `out_dir`.
pub fn operator_dir(out_dir: &Path) -> PathBuf {
    out_dir.join(OPERATOR_DIR)
}

/// Applies the operator's cluster keys and retirements to every bundle in `out_dir`, and returns the bundle paths.
///
/// # Errors
/// Fails if a directory or file is too permissive, corrupt or inaccessible.
pub fn distribute_keys(out_dir: &Path) -> Result<Vec<PathBuf>, SecretsError> {
    merge_keys_into_operator(out_dir)?;
    let operator = operator_dir(out_dir);
    let retired = key_ring::read_cluster_keys(&operator.join(CLUSTER_KEY_FILE))?.retired;
    for_each_bundle(out_dir, |bundle| {
        key_ring::copy_or_import(&operator, bundle)?;
        apply_retirements(bundle, &retired)
    })
}

/// Retires each of the bundle's old keys whose ID is in `retired`.
fn apply_retirements(bundle: &SecretDirectory, retired: &BTreeSet<KeyId>) -> Result<(), SecretsError> {
    let old_keys = key_ring::read_cluster_keys(&bundle.path(CLUSTER_KEY_FILE))?.old;
    for key in old_keys {
        let id = key.id();
        if retired.contains(&id) {
            key_ring::retire(&bundle.to_path_buf(), id)?;
            // `retire` leaves a backup of the key, which only the operator should have.
            bundle.remove(&key_ring::retired_key_file(id))?;
        }
    }
    Ok(())
}

/// Generates a new admin token, copies it to every bundle in `out_dir`, and returns the bundle paths.
///
/// # Errors
/// Same as [`distribute_keys`].
pub fn rotate_token(out_dir: &Path) -> Result<Vec<PathBuf>, SecretsError> {
    AdminToken::renew(&operator_dir(out_dir))?;
    let operator = SecretDirectory::open(&operator_dir(out_dir))?;
    for_each_bundle(out_dir, |bundle| {
        let _lock = bundle.lock()?;
        copy_secret(&operator, bundle, ADMIN_TOKEN_FILE)
    })
}

/// Merges the keys of all bundles into the operator's. A node that runs directly on its bundle may have added keys.
fn merge_keys_into_operator(out_dir: &Path) -> Result<(), SecretsError> {
    for bundle in find_bundles(out_dir)? {
        if bundle.join(CLUSTER_KEY_FILE).exists() {
            key_ring::import_directory(&operator_dir(out_dir), &bundle)?;
        }
    }
    Ok(())
}

/// Applies `update` to each node's bundle, and returns the bundle paths.
fn for_each_bundle(
    out_dir: &Path,
    update: impl Fn(&SecretDirectory) -> Result<(), SecretsError>,
) -> Result<Vec<PathBuf>, SecretsError> {
    let bundles = find_bundles(out_dir)?;
    for path in &bundles {
        update(&SecretDirectory::open(path)?)?;
    }
    Ok(bundles)
}

fn find_bundles(out_dir: &Path) -> Result<Vec<PathBuf>, SecretsError> {
    let is_bundle = |name: &str| name.strip_prefix("node-").is_some_and(|id| id.parse::<NodeId>().is_ok());
    let mut bundles = Vec::new();
    for entry in std::fs::read_dir(out_dir).map_err(files::io_error(out_dir))? {
        let path = entry.map_err(files::io_error(out_dir))?.path();
        if path.is_dir() && path.file_name().and_then(|name| name.to_str()).is_some_and(is_bundle) {
            bundles.push(path);
        }
    }
    bundles.sort();
    Ok(bundles)
}

pub(super) fn copy_secret(from: &SecretDirectory, to: &SecretDirectory, name: &str) -> Result<(), SecretsError> {
    let text = files::read(&from.existing_path(name)?)?;
    // Reading strips the final newline.
    to.write(name, &(text + "\n"))
}
