//! The hint for a secret that other users can access.
//!
//! A tool that drops permissions, such as git or zip, exposes all secrets at once, but a command reports only the first
//! one. To spare the user one error per file, the hint suggests a recursive change if other secrets are exposed too.
//!
//! A secret may be in any directory, such as the user's home, where a recursive change would affect unrelated files.
//! The hint is therefore recursive only for a directory that holds secrets and little else.

use std::path::{Path, PathBuf};

use super::bundles::operator_dir;
use super::shared_files::NODE_FILES;
use super::{ADMIN_TOKEN_FILE, CA_CERT_FILE, CA_KEY_FILE, CLUSTER_KEY_FILE};
use crate::platform::fs::{is_file_manager_metadata, is_private_mode, path_mode, restrict_hint, restrict_tree_hint};

/// The files that count as secrets. `identity.toml` is in the *key store*, the directory where a client keeps user
/// keys.
const SECRET_FILES: [&str; 4] = [CLUSTER_KEY_FILE, ADMIN_TOKEN_FILE, CA_KEY_FILE, "identity.toml"];

/// The deepest layout is the key store's `CLUSTER/NAME/identity.toml`.
const MAX_DEPTH: usize = 3;

/// Leaves room for a README, a configuration file and a `.gitignore` beside the secrets.
const MAX_UNRELATED_FILES: usize = 3;

/// The key store names its entries after this many hexadecimal digits of a cluster's ID.
const CLUSTER_ID_PREFIX_LEN: usize = 16;

/// Tells the user how to give `path` the mode `wanted`, and how to protect the secrets that belong with it.
pub(super) fn permission_hint(path: &Path, wanted: u32) -> String {
    match secrets_root(path) {
        Some(root) if has_exposed_secret(root, path, MAX_DEPTH) => restrict_tree_hint(root),
        _ => restrict_hint(path, wanted),
    }
}

/// Returns the outermost secrets directory that `path` is part of, if any.
fn secrets_root(path: &Path) -> Option<&Path> {
    let mut root = None;
    for ancestor in path.ancestors().take(MAX_DEPTH + 1) {
        if is_cluster_secrets(ancestor) || is_bundle_collection(ancestor) || is_key_store(ancestor) {
            root = Some(ancestor);
        }
        // A recursive change from further up would not reach `path`.
        if ancestor.is_symlink() || ancestor.ends_with("..") {
            break;
        }
    }
    root
}

fn is_cluster_secrets(directory: &Path) -> bool {
    let has = |name: &str| directory.join(name).is_file();
    has(CLUSTER_KEY_FILE) && has(CA_CERT_FILE) && contains_almost_only(directory, is_cluster_file)
}

fn is_cluster_file(path: &Path) -> bool {
    let name = file_name(path);
    path.is_file() && (NODE_FILES.contains(&name) || name.starts_with("node-") || name.starts_with("retired-"))
}

/// Whether `directory` is the output of `cloud-node init`.
fn is_bundle_collection(directory: &Path) -> bool {
    is_cluster_secrets(&operator_dir(directory)) && contains_almost_only(directory, is_cluster_secrets)
}

fn is_key_store(directory: &Path) -> bool {
    entries(directory).iter().any(|entry| is_named_after_cluster(entry))
        && contains_almost_only(directory, is_named_after_cluster)
}

fn is_named_after_cluster(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().as_encoded_bytes();
    stem.len() == CLUSTER_ID_PREFIX_LEN && stem.iter().all(u8::is_ascii_hexdigit)
}

/// Whether `directory` has only a few files, and no subdirectory, besides the entries that belong there.
fn contains_almost_only(directory: &Path, belongs: fn(&Path) -> bool) -> bool {
    let mut unrelated = entries(directory);
    unrelated.retain(|entry| !belongs(entry) && !is_bookkeeping_file(entry));
    unrelated.len() <= MAX_UNRELATED_FILES && unrelated.iter().all(|entry| entry.is_file())
}

fn is_bookkeeping_file(path: &Path) -> bool {
    let name = file_name(path);
    path.is_file() && (name == "lock" || is_file_manager_metadata(name))
}

/// Returns the last component of `path`, or an empty string if it is not UTF-8.
fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Whether other users can access a secret other than `except` within `depth` levels of `directory`.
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

/// Lists a directory. Returns nothing for a file, or for a directory that cannot be read.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = directory.read_dir() else { return Vec::new() };
    entries.flatten().map(|entry| entry.path()).collect()
}
