//! Secret bundles for multi-machine clusters: one per node, plus one for the operator.

use std::path::{Path, PathBuf};

use super::certificate_authority::{Authority, Validity};
use super::cluster_key::{self, CLUSTER_KEY_FILE};
use super::files::{self, SecretDirectory};
use super::{ADMIN_TOKEN_FILE, AUTHORITY_FILE, AdminToken, OLD_KEYS_FILE, SecretsError, now_s};
use crate::config::ConfiguredNode;
use crate::id::NodeId;

const OPERATOR: &str = "operator";

/// The operation that [`make`] performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// Generates the secrets for a new cluster.
    Create,
    /// Reissues all node certificates, including those of newly added nodes. Preserves the cluster key, CA and admin
    /// token.
    Renew,
    /// Generates the bundle for an additional or replacement node. Like [`Occasion::Renew`], but leaves the other
    /// bundles unchanged.
    Add,
}

/// The directories written by [`make`].
#[derive(Clone, Debug)]
pub struct Bundles {
    /// The operator's directory. Only this directory contains the CA key.
    pub operator: PathBuf,
    /// Each node's bundle directory.
    pub nodes: Vec<(NodeId, PathBuf)>,
    /// Expiry time of the node certificates, in Unix seconds.
    pub valid_until_s: u64,
}

/// Writes the operator's bundle and one bundle per node to `out`, with modes 0700 and 0600.
///
/// # Errors
/// Fails when creating over an existing cluster, when renewing a nonexistent one, or on an I/O error.
pub fn make(out: &Path, nodes: &[ConfiguredNode], occasion: Occasion) -> Result<Bundles, SecretsError> {
    let path = out.join(OPERATOR);
    let operator = match occasion {
        // Allow an existing empty directory, such as a new container volume.
        Occasion::Create if path.exists() && !SecretDirectory::open(&path)?.names()?.is_empty() => {
            return Err(SecretsError::Exists { path });
        }
        Occasion::Create => {
            SecretDirectory::create(out)?;
            let operator = SecretDirectory::create(&path)?;
            operator.write(CLUSTER_KEY_FILE, &cluster_key::fresh()?)?;
            operator.write(ADMIN_TOKEN_FILE, &AdminToken::fresh()?.line())?;
            Authority::fresh(Validity::of_authority(now_s()))?.store(&operator)?;
            operator
        }
        Occasion::Renew | Occasion::Add => SecretDirectory::open(&path)?,
    };
    let authority = Authority::load(&operator)?;
    let valid = Validity::of_node(now_s());
    let mut made = Vec::new();
    for node in nodes {
        let path = out.join(format!("node-{}", node.id));
        let bundle = SecretDirectory::create(&path)?;
        if operator.has(OLD_KEYS_FILE) {
            copy(&operator, &bundle, OLD_KEYS_FILE)?;
        }
        for name in [CLUSTER_KEY_FILE, ADMIN_TOKEN_FILE, AUTHORITY_FILE] {
            copy(&operator, &bundle, name)?;
        }
        authority.issue(node.id, &[node.http.clone(), node.peer_address()], valid)?.store(&bundle, node.id)?;
        made.push((node.id, path));
    }
    Ok(Bundles { operator: path, nodes: made, valid_until_s: valid.until_s })
}

/// Returns the operator's directory under `out`.
pub fn operator(out: &Path) -> PathBuf {
    out.join(OPERATOR)
}

/// Copies the operator's cluster keys to every bundle in `out`, and returns the bundle paths.
///
/// # Errors
/// Fails if a directory or file is too permissive, corrupt or inaccessible.
pub fn spread_keys(out: &Path) -> Result<Vec<PathBuf>, SecretsError> {
    // Copy the old keys first, so that a bundle never lacks a key.
    spread(out, &[OLD_KEYS_FILE, CLUSTER_KEY_FILE])
}

/// Generates a new admin token, copies it to every bundle in `out`, and returns the bundle paths.
///
/// # Errors
/// Same as [`spread_keys`].
pub fn new_token(out: &Path) -> Result<Vec<PathBuf>, SecretsError> {
    AdminToken::renew(&operator(out))?;
    spread(out, &[ADMIN_TOKEN_FILE])
}

fn spread(out: &Path, files: &[&str]) -> Result<Vec<PathBuf>, SecretsError> {
    let operator = SecretDirectory::open(&operator(out))?;
    let is_bundle = |name: &str| name.strip_prefix("node-").is_some_and(|id| id.parse::<NodeId>().is_ok());
    let mut bundles = Vec::new();
    for entry in std::fs::read_dir(out).map_err(files::unusable(out))? {
        let path = entry.map_err(files::unusable(out))?.path();
        if path.is_dir() && path.file_name().and_then(|name| name.to_str()).is_some_and(is_bundle) {
            let bundle = SecretDirectory::open(&path)?;
            files.iter().try_for_each(|name| copy(&operator, &bundle, name))?;
            bundles.push(path);
        }
    }
    bundles.sort();
    Ok(bundles)
}

pub(super) fn copy(from: &SecretDirectory, to: &SecretDirectory, name: &str) -> Result<(), SecretsError> {
    let text = files::read(&from.existing(name)?)?;
    to.write(name, &(text + "\n"))
}
