//! The secret files that a join code gives to another computer.

use std::collections::BTreeMap;
use std::path::Path;

use super::files::{self, SecretDirectory, io_error};
use super::{ADMIN_TOKEN_FILE, CA_CERT_FILE, CA_KEY_FILE, CLUSTER_KEY_FILE, OLD_KEYS_FILE, SecretsError, key_ring};
use crate::fs::sync_parent_directory;
use crate::platform::fs::{remove_dir_all, rename};

/// The files of an administrator's client.
pub const CLIENT_FILES: &[&str] = &[CA_CERT_FILE, ADMIN_TOKEN_FILE];

/// The files of a node, which issues its own certificate. The order matters: a key rotation moves the current key
/// to the old keys, so reading the old keys first could miss that key in both files.
pub const NODE_FILES: &[&str] = &[CA_CERT_FILE, ADMIN_TOKEN_FILE, CA_KEY_FILE, CLUSTER_KEY_FILE, OLD_KEYS_FILE];

/// Reads the files with these names. Only the old keys may be missing.
///
/// # Errors
/// Fails if a file is missing, too permissive or inaccessible.
pub fn read(directory: &Path, names: &[&str]) -> Result<BTreeMap<String, String>, SecretsError> {
    let directory = SecretDirectory::open(directory)?;
    let mut contents = BTreeMap::new();
    for &name in names {
        if name == OLD_KEYS_FILE && !directory.has(name) {
            continue;
        }
        let text = files::read(&directory.existing_path(name)?)?;
        contents.insert(name.to_owned(), text);
    }
    Ok(contents)
}

/// Writes each file in `names`, taking its text from `contents`. Only the old keys may be missing. Cluster keys are
/// merged with any that are already in the directory.
///
/// # Errors
/// Fails if a file is missing from `contents`, or on an I/O error.
pub fn write(
    directory: &SecretDirectory,
    names: &[&str],
    contents: &BTreeMap<String, String>,
) -> Result<(), SecretsError> {
    let old_keys = contents.get(OLD_KEYS_FILE).map_or("", String::as_str);
    for &name in names {
        // The old keys are installed together with the current key.
        if name == OLD_KEYS_FILE {
            continue;
        }
        let Some(text) = contents.get(name) else {
            return Err(SecretsError::Missing { path: directory.path(name) });
        };
        if name == CLUSTER_KEY_FILE {
            key_ring::install(directory, text, old_keys)?;
        } else {
            directory.write(name, &format!("{text}\n"))?;
        }
    }
    Ok(())
}

/// Creates the directory at `path` with the files that `fill` writes. After a crash, it is complete or absent.
///
/// # Errors
/// Fails if the directory exists and is not empty, or on an I/O error.
pub fn create_atomically<E: From<SecretsError>>(
    path: &Path,
    fill: impl FnOnce(&SecretDirectory) -> Result<(), E>,
) -> Result<(), E> {
    let partial = path.with_extension("new");
    if partial.exists() {
        remove_dir_all(&partial).map_err(io_error(&partial))?;
    }
    let directory = SecretDirectory::create(&partial)?;
    if let Err(error) = fill(&directory) {
        let _ = remove_dir_all(&partial);
        return Err(error);
    }
    rename(&partial, path).map_err(io_error(path))?;
    sync_parent_directory(path).map_err(io_error(path))?;
    Ok(())
}
