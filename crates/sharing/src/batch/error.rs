//! Why one input of a batch failed. A batch is one run of a command that takes several images.

use std::io;
use std::path::PathBuf;

use image_cloud_client::keystore::ViewLeaseError;
use image_cloud_protocol::problem_details::ProblemCode;
use thiserror::Error;

use crate::SharingError;

#[derive(Debug, Error)]
pub enum BatchError {
    #[error(transparent)]
    Sharing(SharingError),

    #[error("cannot read {}: {source}; hint: specify an image file", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("cannot read {}: {source}; hint: check its permissions", .path.display())]
    UnreadableFolder { path: PathBuf, source: io::Error },
    #[error("no {wanted} found in directory {}", .path.display())]
    NoImages { path: PathBuf, wanted: &'static str },
    #[error(
        "{} is larger than {mebibytes} MiB; hint: use a smaller file, or raise {setting} in the configuration",
        .path.display()
    )]
    TooLarge { path: PathBuf, mebibytes: u64, setting: &'static str },
    #[error("{} is already encrypted; hint: use `client share` to offer it to others", .path.display())]
    AlreadySealed { path: PathBuf },
    #[error("{} is labeled, not encrypted", .path.display())]
    Labeled { path: PathBuf },
    #[error(
        "the encrypted image was written to {location} but is no longer there; hint: specify the path of the encrypted file"
    )]
    Moved { location: String },
    #[error("only the image's owner can change its permissions")]
    NotTheOwner,
    #[error("another input holds the same image")]
    Duplicate,
    /// A pipe that was read during the batch delivered no image, perhaps because Ctrl-C ended its writer.
    #[error(transparent)]
    LatePipe(Box<BatchError>),

    #[error(
        "no file or local image ID matches {prefix}; hint: run `client images` to list your images, or specify the \
         encrypted file"
    )]
    UnknownId { prefix: String },
    #[error("ID prefix {prefix} is ambiguous, matching {}; hint: use a longer prefix", .candidates.join(", "))]
    AmbiguousId { prefix: String, candidates: Vec<String> },
    #[error("the local record of {name} has been modified; hint: specify the encrypted file instead")]
    ModifiedRecord { name: String },

    #[error("{} was encrypted more than once; hint: specify one of {}", .path.display(), .copies.join(", "))]
    AmbiguousOriginal { path: PathBuf, copies: Vec<String> },
    #[error(
        "{} was edited, and this version is not shared; hint: share it first, which moves the remaining views to it, \
         or name the earlier version by its ID from `client images`",
        .path.display()
    )]
    UnsharedEdit { path: PathBuf },
    #[error("{name} is an image, not a user; hint: specify the user as the last argument, after all images")]
    ImageAsUser { name: String },
    #[error(
        "the share link for {name} does not include this image, but may include another copy of the photo; \
         hint: specify the unchanged original, or an ID from `client images`"
    )]
    NotInLink { name: String },
    #[error(
        "{name} has multiple share links with this image; hint: use the link number ({}) instead of the name",
        .numbers.join(" or ")
    )]
    AmbiguousLink { name: String, numbers: Vec<String> },
}

impl<E: Into<SharingError>> From<E> for BatchError {
    fn from(error: E) -> BatchError {
        BatchError::Sharing(error.into())
    }
}

impl BatchError {
    /// Whether the fault is in the file, so that another copy of the image may work.
    pub(super) fn is_bad_file(&self) -> bool {
        matches!(
            self,
            BatchError::Unreadable { .. } | BatchError::Moved { .. } | BatchError::Sharing(SharingError::Image(_))
        )
    }

    /// Whether the image is still *pending*: the network or a disk failed, so repeating the command may succeed for it.
    /// A denied or damaged image is not pending, because it would fail again.
    pub(super) fn leaves_image_pending(&self) -> bool {
        let BatchError::Sharing(error) = self else {
            return matches!(self, BatchError::Unreadable { .. } | BatchError::LatePipe(_));
        };
        match error {
            // An error has a problem code only if a node rejected the request.
            SharingError::Call(_) | SharingError::Job(_) => error.problem_code().is_none_or(is_temporary),
            // The output could not be written (`Sink`, `NotKept`), or a key could not be read or stored.
            SharingError::Sink(_)
            | SharingError::NotKept(_)
            | SharingError::Keys(_)
            | SharingError::Lease(ViewLeaseError::Store(_) | ViewLeaseError::KeysReplaced { .. })
            | SharingError::NoKeyInAnswer => true,
            _ => false,
        }
    }
}

/// Whether a rejected request may succeed later. That includes a refused signature, because a signature's timestamp is
/// out of date if the clock jumps or the computer sleeps before the request is sent.
pub(crate) fn is_temporary(code: ProblemCode) -> bool {
    code.is_retryable() || matches!(code, ProblemCode::SignatureRefused | ProblemCode::TooSlow | ProblemCode::Internal)
}
