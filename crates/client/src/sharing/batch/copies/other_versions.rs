//! Warns when a revocation names an encrypted file, but the user can open what may be another version of its photo:
//! after an edit of `a.png`, its encrypted file is `locked_a-2.png`, and the previous version's `locked_a.png` stays.

use std::collections::BTreeSet;

use image_cloud_base::id::{ImageId, UserId};

use crate::sharing::batch::files::directory_of;
use crate::sharing::batch::plan::{EntryKind, id_prefix};
use crate::sharing::batch::scan::Scan;
use crate::sharing::names::normalize_name;
use crate::sharing::share::restored_access::Holder;
use crate::sharing::share::{EarlierAccess, quote};
use crate::sharing::{SharingError, UserSession};

impl Scan {
    /// Returns a warning for each other version that is not `selected` and that the user can open.
    pub(super) async fn check_other_versions(
        &self,
        owner: &UserSession,
        user: UserId,
        name: &str,
        selected: &BTreeSet<ImageId>,
    ) -> Result<Vec<String>, SharingError> {
        let mut names_and_directories = BTreeSet::new();
        for entry in &self.entries {
            let EntryKind::Sealed { image, .. } = entry.kind else { continue };
            let Some(record) = owner.identity.current_or_retired_entry(image) else { continue };
            // If the folder has moved, the catalog may have either directory for the other version.
            for file in record.file.iter().chain([&entry.path]) {
                names_and_directories.insert((normalize_name(&record.name), directory_of(file)));
            }
        }
        let access = EarlierAccess::new(owner, &[], &self.options.limits);
        let mut warnings = Vec::new();
        for record in owner.identity.readable_catalog_entries().readable {
            let Some(file) = &record.file else { continue };
            let is_version = names_and_directories.contains(&(normalize_name(&record.name), directory_of(file)));
            let is_missed = is_version && !selected.contains(&record.image);
            if is_missed && access.of_copy(&record).await?.open_to.contains(&Holder::User(user)) {
                let file = file.file_name().unwrap_or_default().to_string_lossy().replace(char::is_control, "?");
                let command = format!("client revoke {} {}", id_prefix(record.image), quote(name));
                warnings.push(format!(
                    "{name} can still open {file}, whose original had the same name; hint: if it is a version of the \
                     same photo, run `{command}`"
                ));
            }
        }
        Ok(warnings)
    }
}
