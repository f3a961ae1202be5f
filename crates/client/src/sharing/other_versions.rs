//! Warns when a revocation names an encrypted file, but the user can open what may be another version of its photo:
//! after an edit of `a.png`, its encrypted file is `locked_a-2.png`, and the previous version's `locked_a.png` stays.

use std::collections::BTreeSet;
use std::path::absolute;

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
    // Two images count as versions if their originals would have the same path beside their encrypted files.
    let mut original_paths = BTreeSet::new();
    for input in inputs.images.iter().filter(|input| !input.files.is_empty()) {
        let Some(record) = input.id.and_then(|id| owner.identity.current_or_retired_entry(id)) else { continue };
        let original_name = normalize_name(&record.name);
        // If the folder has moved, the catalog may have the old or the new directory for the other version.
        original_paths.extend(record.file.map(|file| file.with_file_name(&original_name)));
        for file in &input.files {
            // These two spellings differ behind a symbolic link, such as macOS's `/tmp`, and on Windows.
            original_paths.extend(absolute(file.with_file_name(&original_name)).ok());
            original_paths.insert(directory_of(file).join(&original_name));
        }
    }
    if original_paths.is_empty() {
        return Ok(Vec::new());
    }
    let covered = inputs.ids();
    let access = EarlierAccess::new(owner, &[], inputs.limits());
    let mut warnings = Vec::new();
    for record in owner.identity.readable_catalog_entries().readable {
        let Some(file) = &record.file else { continue };
        // A recorded directory may be on a drive that does not respond, so it is compared without being resolved. This
        // can miss a version that was recorded under another spelling, such as `../trip`.
        let is_version = original_paths.contains(&file.with_file_name(normalize_name(&record.name)));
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
