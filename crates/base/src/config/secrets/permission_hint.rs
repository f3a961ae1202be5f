//! The hint for a secret that other users can access.
//!
//! A tool that drops permissions, such as git or zip, exposes all secrets at once, but a command stops at the first one.
//! The hint therefore covers the others too. It is recursive only where it finds further exposed secrets, because the
//! path may be in a directory with unrelated files, such as the user's home.

use std::path::{Path, PathBuf};

use super::bundles::operator_dir;
use super::{ADMIN_TOKEN_FILE, CA_CERT_FILE, CA_KEY_FILE, CLUSTER_KEY_FILE};
use crate::platform::fs::{is_private_mode, path_mode, restrict_hint, restrict_tree_hint};

/// The files by which the secrets of a cluster, and a user's key store, are recognized.
const SECRET_FILES: [&str; 4] = [CLUSTER_KEY_FILE, ADMIN_TOKEN_FILE, CA_KEY_FILE, "identity.toml"];

/// The deepest layout is the key store's `CLUSTER/NAME/identity.toml`.
const MAX_DEPTH: usize = 3;

/// Tells the user how to give `path` the mode `wanted`, and how to protect the secrets that belong with it.
pub(super) fn permission_hint(path: &Path, wanted: u32) -> String {
    match secrets_root(path) {
        // A recursive change would not reach the target of a link.
        Some(root) if (path == root || !path.is_symlink()) && has_exposed_secret(root, path, MAX_DEPTH) => {
            restrict_tree_hint(root)
        }
        _ => restrict_hint(path, wanted),
    }
}

/// Returns the outermost secrets directory that `path` is part of, or `None` for a file that stands alone.
fn secrets_root(path: &Path) -> Option<&Path> {
    let directory = if path.is_dir() { path } else { path.parent().filter(|parent| is_cluster_secrets(parent))? };
    let bundles = directory.parent().filter(|parent| is_bundle_collection(parent));
    Some(bundles.unwrap_or(directory))
}

fn is_cluster_secrets(directory: &Path) -> bool {
    let entries = entries(directory);
    let has = |name: &str| entries.contains(&directory.join(name));
    has(CLUSTER_KEY_FILE) && has(CA_CERT_FILE) && entries.iter().all(|entry| entry.is_file())
}

/// Whether `directory` is the output of `cloud-node init`.
fn is_bundle_collection(directory: &Path) -> bool {
    let entries = entries(directory);
    entries.contains(&operator_dir(directory))
        && entries.iter().all(|entry| entry.is_file() || is_cluster_secrets(entry))
}

/// Skips symbolic links, as a recursive change of permissions does.
fn has_exposed_secret(directory: &Path, except: &Path, depth: usize) -> bool {
    if depth == 0 {
        return false;
    }
    entries(directory).iter().filter(|entry| !entry.is_symlink()).any(|entry| {
        if entry.is_dir() {
            has_exposed_secret(entry, except, depth - 1)
        } else {
            entry.as_path() != except && is_exposed_secret(entry)
        }
    })
}

fn is_exposed_secret(path: &Path) -> bool {
    SECRET_FILES.iter().any(|name| path.ends_with(name)) && path_mode(path).is_ok_and(|mode| !is_private_mode(mode))
}

/// Returns nothing for a file, or for a directory that cannot be read.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = directory.read_dir() else { return Vec::new() };
    entries.flatten().map(|entry| entry.path()).collect()
}
