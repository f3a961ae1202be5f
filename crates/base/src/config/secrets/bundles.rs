//! Secrets for a cluster of several machines: one bundle for each node, and one for the operator.

use std::path::{Path, PathBuf};

use super::certificate_authority::{Authority, Validity};
use super::cluster_key::{self, CLUSTER_KEY_FILE};
use super::files::{self, SecretDirectory};
use super::{ADMIN_TOKEN_FILE, AUTHORITY_FILE, AdminToken, OLD_KEYS_FILE, SecretsError, now_s};
use crate::config::ConfiguredNode;
use crate::id::NodeId;

const OPERATOR: &str = "operator";

/// What [`make`] is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// Makes the secrets of a new cluster.
    Create,
    /// Makes new certificates, also for nodes that were added. Cluster key, authority and admin token stay.
    Renew,
    /// Makes the bundle of one more node, or of a machine that takes the place of another. Like [`Occasion::Renew`], but the other bundles
    /// are not touched.
    Add,
}

/// The directories that [`make`] has written.
#[derive(Clone, Debug)]
pub struct Bundles {
    /// The operator's directory, the only one with the authority's key.
    pub operator: PathBuf,
    /// The directory of each node.
    pub nodes: Vec<(NodeId, PathBuf)>,
    /// Until when the certificates of the nodes are valid, in seconds since 1970.
    pub valid_until_s: u64,
}

/// Makes one bundle for each of `nodes` in `out`, and the operator's; modes 0700 and 0600.
///
/// # Errors
/// There is a cluster already, or none to renew, or the system refused.
pub fn make(out: &Path, nodes: &[ConfiguredNode], occasion: Occasion) -> Result<Bundles, SecretsError> {
    let path = out.join(OPERATOR);
    let operator = match occasion {
        // In a container this directory may be a new volume, which exists already and is empty.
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

/// The directory in `out` that is for the operator.
pub fn operator(out: &Path) -> PathBuf {
    out.join(OPERATOR)
}

/// Copies the operator's cluster keys to each bundle in `out`, and returns the bundles.
///
/// # Errors
/// A directory or file that is too open, damaged or unusable.
pub fn spread_keys(out: &Path) -> Result<Vec<PathBuf>, SecretsError> {
    // The old keys are copied first, so that the bundle has every key at every moment.
    spread(out, &[OLD_KEYS_FILE, CLUSTER_KEY_FILE])
}

/// Makes a new admin token for the operator, copies it to each bundle in `out`, and returns the bundles.
///
/// # Errors
/// As [`spread_keys`].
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
