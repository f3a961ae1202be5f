//! The warnings about an edited photo whose previous version stays in an album. Like those about restored access
//! (`restored_access.rs`), their commands name images by ID, because a path may lead to either version.

use image_cloud_base::id::ImageId;

use super::quote;
use crate::sharing::batch::id_prefix;

/// A file that was added to an album, and that is or may be an edit of another image.
pub struct EditedFile<'a> {
    pub album: &'a str,
    pub path: &'a str,
    pub image: ImageId,
    /// Whether the owner has revoked an image of the album from anyone.
    pub is_revoked: &'a dyn Fn(ImageId) -> bool,
}

/// A file for whose sake a previous version stays.
pub struct OtherFile {
    pub path: String,
    /// An edited file needs the previous version until it is added, because it must inherit that version's revocations.
    pub is_edited: bool,
}

impl OtherFile {
    pub fn unedited(path: &str) -> OtherFile {
        OtherFile { path: path.to_owned(), is_edited: false }
    }
}

impl EditedFile<'_> {
    /// Says that the previous version, `old`, stays. Without `other`, the album has a second image with its contents.
    pub fn kept_version_warning(&self, old: ImageId, other: Option<&OtherFile>) -> String {
        let opening = format!("the previous version of {} stays in the album", self.path);
        let hint = format!("hint: {} has changed; if you edited it, {}", self.path, self.removal_advice(old));
        match other {
            Some(OtherFile { path, is_edited: true }) => format!(
                "{opening} until you add {path}, another edit of it; {hint}; the other edit then counts as a new image"
            ),
            Some(OtherFile { path, is_edited: false }) => format!(
                "{opening}, because {path} has the same contents; {hint}; then keep that copy out of later updates"
            ),
            None => format!("{opening} as a duplicate; {hint}"),
        }
    }

    /// Says that the file has inherited the restrictions of `original` on a guess. `kept` is the image that has the
    /// original's contents, unless a proven edit has just replaced it.
    pub fn guess_warning(&self, original: &str, kept: Option<&ImageId>, has_expiry: bool) -> String {
        let mut warning = format!("{} may be an edit of {original}, so it has the same restrictions", self.path);
        if let Some(kept) = kept {
            warning += &format!("; hint: if it is, {}", self.removal_advice(*kept));
        }
        // Unlike `client grant`, adding the file again also works for share links. The image keeps its expiry.
        let mut undo = format!("`{} {}`", self.removal_command(self.image), quote(self.path));
        if has_expiry {
            undo = format!("`client expire {} --never` and {undo}", id_prefix(self.image));
        }
        format!("{warning}; hint: if it is not, run {undo} to add it without restrictions")
    }

    fn removal_advice(&self, old: ImageId) -> String {
        let consequence = if (self.is_revoked)(old) { ", which forgets its revocations" } else { "" };
        format!("run `{}` to remove the previous version{consequence}", self.removal_command(old))
    }

    fn removal_command(&self, image: ImageId) -> String {
        format!("client album {} --remove {}", quote(self.album), id_prefix(image))
    }
}
