//! Warns when a revocation names an encrypted file, but the user can open what may be another version of its photo:
//! after an edit of `a.png`, its encrypted file is `locked_a-2.png`, and the previous version's `locked_a.png` stays.
//!
//! The catalog may record directories on a drive that does not respond, so they are compared without being resolved.
//! The check can therefore miss a version that was recorded under another spelling, such as `../trip`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf, absolute};

use image_cloud_base::id::UserId;

use super::batch::{BatchInputs, directory_of, id_prefix};
use super::names::normalize_name;
use super::share::restored_access::Holder;
use super::share::{EarlierAccess, quote};
use super::{SharingError, UserSession};

/// Returns a warning for each image that is not among `inputs`, that the user can open, and that has the same original
/// name and the same directory as one of their encrypted files.
pub async fn check_other_versions(
    owner: &UserSession,
    inputs: &BatchInputs,
    user: UserId,
    name: &str,
) -> Result<Vec<String>, SharingError> {
    let mut names_and_directories = BTreeSet::new();
    for input in inputs.images.iter().filter(|input| !input.files.is_empty()) {
        let Some(record) = input.id.and_then(|id| owner.identity.current_or_retired_entry(id)) else { continue };
        // If the folder has moved, the catalog may have the old or the new directory for the other version.
        let mut directories = Vec::from_iter(record.file.as_deref().map(unresolved_directory));
        for file in &input.files {
            directories.push(unresolved_directory(&absolute(file).unwrap_or_else(|_| file.clone())));
            // The resolved spelling differs behind a symbolic link, such as macOS's `/tmp`, and on Windows.
            directories.push(directory_of(file));
        }
        for directory in directories {
            names_and_directories.insert((normalize_name(&record.name), directory));
        }
    }
    if names_and_directories.is_empty() {
        return Ok(Vec::new());
    }
    let covered = inputs.ids();
    let access = EarlierAccess::new(owner, &[], inputs.limits());
    let mut warnings = Vec::new();
    for record in owner.identity.readable_catalog_entries().readable {
        let Some(file) = &record.file else { continue };
        let is_version = names_and_directories.contains(&(normalize_name(&record.name), unresolved_directory(file)));
        let is_missed = is_version && !covered.contains(&record.image);
        if is_missed && access.of_copy(&record).await?.open_to.contains(&Holder::User(user)) {
            let file = file.file_name().unwrap_or_default().to_string_lossy().replace(char::is_control, "?");
            let command = format!("client revoke {} {}", id_prefix(record.image), quote(name));
            warnings.push(format!(
                "{name} can still open {file}, whose original had the same name; hint: if it is a version of the same \
                 photo, run `{command}`"
            ));
        }
    }
    Ok(warnings)
}

fn unresolved_directory(file: &Path) -> PathBuf {
    file.parent().unwrap_or(file).to_owned()
}
