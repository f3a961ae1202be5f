//! The owner's notes of the permissions that they revoked or changed. A cluster that is restored from a backup forgets
//! such changes, and albums use the notes to repeat them.
//!
//! Each note is a file of its own that is replaced as a whole, so writing one needs no lock and no other record.
//!
//! The cluster treats a share link like a user, so both are identified by a [`UserId`].

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::ViewBalance;

use super::UserIdentity;
use super::records::{Records, read_record};

/// The subdirectory for notes. A permission's file is named `IMAGE-HOLDER`, where the holder is the ID of a user or a
/// share link. A withdrawn share link has an empty file that is named after its ID.
const NOTES_DIRECTORY: &str = "permissions";

impl UserIdentity {
    /// Durably notes the view balance that a user or a share link has after the owner's latest change.
    pub fn note_permission(&self, image: ImageId, holder: UserId, balance: ViewBalance) -> Result<(), SecretsError> {
        let json = serde_json::to_string(&balance).expect("view counters should serialize to JSON");
        self.directory.child(NOTES_DIRECTORY)?.write(&format!("{image}-{holder}"), &json)
    }

    pub fn permission_note(&self, image: ImageId, holder: UserId) -> Result<Option<ViewBalance>, SecretsError> {
        let path = self.directory.path(NOTES_DIRECTORY).join(format!("{image}-{holder}"));
        read_record(&path, "permission record", |json| serde_json::from_str(json).ok())
    }

    /// Returns the notes about the images that `is_wanted` selects.
    pub fn permission_notes(&self, is_wanted: impl Fn(ImageId) -> bool) -> Records<(ImageId, UserId, ViewBalance)> {
        let names = match self.record_names(NOTES_DIRECTORY) {
            Ok(names) => names,
            Err(error) => return Records { readable: Vec::new(), error: Some(error) },
        };
        names
            .iter()
            .filter_map(|name| parse_note_name(name))
            .filter(|(image, _)| is_wanted(*image))
            .map(|(image, holder)| {
                let note = self.permission_note(image, holder)?;
                Ok(note.map(|balance| (image, holder, balance)))
            })
            .collect()
    }

    pub fn note_withdrawn_link(&self, link: UserId) -> Result<(), SecretsError> {
        self.directory.child(NOTES_DIRECTORY)?.write(&link.to_string(), "")
    }

    pub fn has_withdrawn_link(&self, link: UserId) -> bool {
        self.directory.path(NOTES_DIRECTORY).join(link.to_string()).exists()
    }
}

/// Parses a file name of the form `IMAGE-HOLDER`.
fn parse_note_name(name: &str) -> Option<(ImageId, UserId)> {
    let (image, holder) = name.split_once('-')?;
    Some((image.parse().ok()?, holder.parse().ok()?))
}
