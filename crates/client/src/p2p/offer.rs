//! The recipient's view of an image offer.

use std::fs::File;
use std::ops::ControlFlow;
use std::path::Path;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::blobs::{FileHash, KeptOffer};
use image_cloud_base::protocol::inbox::{Letter, LetterState, Matter, Presence};
use image_cloud_base::protocol::user::User;
use image_cloud_base::time::local_date;
use image_cloud_image::file_name::safe_stem;

use super::error::PeerError;
use crate::sharing::ReadLetter;
use crate::sharing::output_file::locked_name;

/// A callback that receives the number of bytes downloaded so far. Returning `Break` cancels the download.
pub type Progress<'a> = dyn Fn(u64) -> ControlFlow<()> + Sync + 'a;

/// The details needed to download an offered image.
#[derive(Clone, Debug)]
pub struct Offered {
    /// The offer's inbox item number.
    pub number: u64,
    pub owner: User,
    /// The size of the sealed file in bytes.
    pub bytes: u64,
    /// The local file name for the sealed file.
    pub name: String,
    pub(super) hash: FileHash,
    pub(super) until: String,
    pub(super) presence: Option<Presence>,
    pub(super) image: ImageId,
    /// The blob, if the cluster stores the image.
    pub(super) kept: Option<KeptOffer>,
}

impl Offered {
    /// Extracts the offer to `reader` from an inbox item.
    ///
    /// # Errors
    /// Fails if the item is not an offer to `reader`, or if the offer is closed.
    pub fn of(read: &ReadLetter, reader: UserId) -> Result<Offered, PeerError> {
        let Letter { number, from, to, image, matter, state, until, presence, kept, .. } = read.letter.clone();
        let Matter::Offer { bytes, hash } = matter else { return Err(PeerError::NoOffer { number }) };
        if to.is_none_or(|to| to.id != reader) {
            return Err(PeerError::NoOffer { number });
        }
        let over = |why: &str| Err(PeerError::Over { number, why: why.to_owned() });
        match state {
            LetterState::Open | LetterState::Fetched => {}
            LetterState::Refused => return over("you have declined it"),
            _ => return over(&format!("{} has withdrawn it", from.name)),
        }
        let original = read.picture.clone().unwrap_or_else(|| image.to_string()[..12].to_owned());
        let stem = Path::new(&original).file_stem().unwrap_or_default().to_string_lossy();
        let name = locked_name(Path::new(&format!("{}.png", safe_stem(&stem))));
        Ok(Offered { number, owner: from, bytes, name, hash, until: local_date(until.0), presence, image, kept })
    }

    /// Whether the file at `place` has the offered size and hash.
    pub(super) fn is_at(&self, place: &Path) -> bool {
        let is_as_long = place.metadata().is_ok_and(|there| there.is_file() && there.len() == self.bytes);
        let hash = || -> std::io::Result<blake3::Hash> {
            let mut hasher = blake3::Hasher::new();
            hasher.update_reader(File::open(place)?)?;
            Ok(hasher.finalize())
        };
        is_as_long && hash().is_ok_and(|hash| hash == self.hash.0)
    }

    pub(super) fn wrong(&self, what: impl Into<String>) -> PeerError {
        PeerError::Wrong { owner: self.owner.name.clone(), what: what.into() }
    }
}
