//! The error type of sharing and album edits.

use std::io;
use std::path::PathBuf;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_client::api::ClientError;
use image_cloud_image::{ImageError, ImageFileFormat};
use image_cloud_protocol::rights::MAX_RIGHTS;
use thiserror::Error;

use crate::SharingError;
use crate::output_file::OutputWriteError;

/// Why a share, an album edit or a revocation failed, either entirely or for one image.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ShareError {
    #[error(transparent)]
    Sharing(#[from] SharingError),
    /// The cluster accepts no more uploads, so the links were left unchanged.
    #[error(transparent)]
    LinkStorage(SharingError),
    #[error("cannot read {}: {source}; hint: specify an image file", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error(
        "{} is larger than {mebibytes} MiB; hint: use a smaller file, or raise limits.sealed_mib in the configuration",
        .path.display()
    )]
    TooLarge { path: PathBuf, mebibytes: u64 },
    #[error(
        "{} is larger than {mebibytes} MiB; hint: use a smaller file, or raise limits.original_mib in the \
         configuration",
        .path.display()
    )]
    OriginalTooLarge { path: PathBuf, mebibytes: u64 },
    #[error("cannot share with yourself: you can always open your own images; hint: specify other users with --to")]
    OwnerAsRecipient,
    #[error("{image} is already encrypted; hint: pass the original image to create a share link")]
    LinkToEncrypted { image: String },
    #[error(
        "cannot set --expires: {image} is already encrypted; hint: run `client expire` to set the expiration time for \
         all its recipients"
    )]
    ExpiryOfEncrypted { image: String },
    /// The image was saved as `file`, but some recipients have no offer. `retry` is the command that completes it.
    #[error("the image was encrypted but not offered: {source}; hint: run `{retry}` to finish")]
    NotOffered { file: PathBuf, retry: String, source: Box<SharingError> },
    #[error(
        "cannot remove the location from this {format} file; hint: export it as a JPEG, or pass --keep-location to send \
         it with its location"
    )]
    LocationNotRemoved { format: ImageFileFormat },
    #[error("cannot remove the location from this {format} file for a link; hint: export it as a JPEG, and share that")]
    LinkLocationNotRemoved { format: ImageFileFormat },

    #[error("{image} changed while it was being shared; hint: run the command again")]
    Changed { image: String },
    /// Nothing was given. [`ShareWarning::Withheld`](super::ShareWarning::Withheld) lists the images.
    #[error("nothing was shared, because every image is withheld")]
    AllWithheld,
    #[error("an album can have at most {MAX_RIGHTS} recipients; hint: remove one with --remove, or use a share link")]
    TooManyRecipients,
    #[error("album {album} not found; hint: run `client album {} IMAGE --to USER=VIEWS` to create it", quote(.album))]
    NoSuchAlbum { album: String },
    #[error(
        "{selector} does not match any recipient or image in album {album}; hint: run `client album {}` to list them",
        quote(.album)
    )]
    NotInAlbum { selector: String, album: String },
    #[error(
        "{selector} matches {} images: {}; hint: pass the path or the ID of one of them to --remove",
        .candidates.len(),
        .candidates.join(", ")
    )]
    AmbiguousImage { selector: String, candidates: Vec<String> },
    #[error(
        "the encrypted copy of {image} is no longer at {}; hint: run `client album {} FILE` with the image's current \
         path, or remove the image with --remove",
        .path.display(),
        quote(.album)
    )]
    EncryptedFileMissing { image: String, path: PathBuf, album: String },
    #[error(
        "recipient {user} is banned or no longer exists; hint: run `client album {} --remove {}`",
        quote(.album),
        quote(.user)
    )]
    RecipientGone { user: String, album: String },
    /// Access was taken away, but the cluster's copy of the owner's record lacks that.
    #[error("repeat this command later, because the cluster has not recorded it for your other computers: {0}")]
    RecordNotStored(SharingError),
    /// A path or a name identifies no photo or recipient.
    #[error("{detail}")]
    InvalidInput { detail: String },
}

impl ShareError {
    /// Whether the remaining images would fail too: the cluster is unavailable, or has no space for a link.
    pub(crate) fn affects_all_images(&self) -> bool {
        match self {
            ShareError::LinkStorage(_) => true,
            ShareError::Sharing(error) => is_cluster_unavailable(error),
            ShareError::NotOffered { source, .. } => is_cluster_unavailable(source),
            _ => false,
        }
    }
}

/// Whether a request to the cluster failed for a reason other than a permanent rejection.
fn is_cluster_unavailable(error: &SharingError) -> bool {
    matches!(error, SharingError::Call(_)) && !super::is_rejection(error)
}

/// Quotes a word for a shell command in a hint, if necessary.
pub(crate) fn quote(word: &str) -> String {
    ShellSyntax::NATIVE.quote(word).into_owned()
}

/// Lets `?` convert the given error types to [`ShareError::Sharing`].
macro_rules! from_sharing_error {
    ($($source:ty),*) => {$(
        impl From<$source> for ShareError {
            fn from(error: $source) -> ShareError {
                ShareError::Sharing(error.into())
            }
        }
    )*};
}

from_sharing_error!(ClientError, ImageError, OutputWriteError, SecretsError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_name_the_album() {
        let cases = [
            (ShareError::NotInAlbum { selector: "bob".into(), album: "Trip".into() }, "`client album Trip`"),
            (
                ShareError::RecipientGone { user: "bob".into(), album: "Trip".into() },
                "`client album Trip --remove bob`",
            ),
            (
                ShareError::EncryptedFileMissing { image: "a.jpg".into(), path: "b.png".into(), album: "Trip".into() },
                "a.jpg is no longer at b.png; hint: run `client album Trip FILE`",
            ),
        ];
        for (error, expected) in cases {
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
