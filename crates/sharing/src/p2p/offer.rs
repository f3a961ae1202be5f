//! The recipient's view of an image offer.

use std::fs::File;
use std::ops::ControlFlow;
use std::path::Path;

use image_cloud_base::time::format_local;
use image_cloud_image::file_name::safe_stem;
use image_cloud_protocol::blobs::{FileHash, OfferBlob};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState, UserPresence};
use image_cloud_protocol::user::User;

use super::error::P2pTransferError;
use crate::DecryptedInboxItem;
use crate::output_file::default_sealed_name;

/// An image without a name is named after this many digits of its ID.
const ID_PREFIX_LEN: usize = 12;

/// A callback that receives the number of bytes downloaded so far. Returning `Break` cancels the download.
pub type DownloadProgressFn<'a> = dyn Fn(u64) -> ControlFlow<()> + Sync + 'a;

/// The details needed to download an offered image.
#[derive(Clone, Debug)]
pub struct IncomingOffer {
    /// The offer's inbox item number.
    pub number: u64,
    pub owner: User,
    /// The size of the sealed (encrypted) file in bytes.
    pub bytes: u64,
    /// The local file name for the sealed file.
    pub name: String,
    pub(super) hash: FileHash,
    pub(super) expiry_text: String,
    /// Where the owner can be reached, or `None` if the owner is offline.
    pub(super) presence: Option<UserPresence>,
    pub(super) image: ImageId,
    /// The blob, if the cluster stores the image.
    pub(super) blob: Option<OfferBlob>,
}

impl IncomingOffer {
    /// Extracts the offer to `recipient` from an inbox item.
    ///
    /// # Errors
    /// Fails if the item is not an offer to `recipient`, or if the offer is closed.
    pub fn from_inbox_item(item: &DecryptedInboxItem, recipient: UserId) -> Result<IncomingOffer, P2pTransferError> {
        let DecryptedInboxItem { item: stored_item, image_name } = item;
        let InboxItem {
            number, from: owner, to: addressee, image, kind, state, until: expires_at, presence, blob, ..
        } = stored_item.clone();
        let InboxItemKind::Offer { bytes, hash } = kind else { return Err(P2pTransferError::NoOffer { number }) };
        let is_for_recipient = addressee.is_some_and(|user| user.id == recipient);
        if !is_for_recipient {
            return Err(P2pTransferError::NoOffer { number });
        }
        let closed_error = |reason: &str| Err(P2pTransferError::Over { number, why: reason.to_owned() });
        match state {
            InboxItemState::Open | InboxItemState::Fetched => {}
            InboxItemState::Refused => return closed_error("you declined it"),
            _ => return closed_error(&format!("{} withdrew it", owner.name)),
        }

        let name = local_file_name(image_name.clone(), image);
        Ok(IncomingOffer {
            number,
            owner,
            bytes,
            name,
            hash,
            expiry_text: format_local(expires_at.0),
            presence,
            image,
            blob,
        })
    }

    /// Whether the file at `path` has the offered size and hash.
    pub(super) fn matches_file(&self, path: &Path) -> bool {
        let has_expected_size =
            path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == self.bytes);
        has_expected_size && hash_file(path).is_ok_and(|hash| hash == self.hash.0)
    }

    pub(super) fn bad_response_error(&self, description: impl Into<String>) -> P2pTransferError {
        P2pTransferError::Wrong { owner: self.owner.name.clone(), what: description.into() }
    }
}

/// Returns the name under which to save the sealed file. The owner chose `image_name`, so it cannot be trusted, and
/// only its sanitized stem is used.
fn local_file_name(image_name: Option<String>, image: ImageId) -> String {
    let untrusted_name = image_name.unwrap_or_else(|| image.to_string()[..ID_PREFIX_LEN].to_owned());
    let stem = Path::new(&untrusted_name).file_stem().unwrap_or_default().to_string_lossy();
    // `default_sealed_name` strips an extension. Give it one, so that a stem with a dot in it stays intact.
    let safe_name = format!("{}.png", safe_stem(&stem));
    default_sealed_name(Path::new(&safe_name))
}

fn hash_file(path: &Path) -> std::io::Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(path)?)?;
    Ok(hasher.finalize())
}
