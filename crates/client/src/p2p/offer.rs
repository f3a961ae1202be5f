//! An offered picture, as its reader needs to know it.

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

/// Called with the number of bytes that have arrived so far. `Break` stops the fetch.
pub type Progress<'a> = dyn Fn(u64) -> ControlFlow<()> + Sync + 'a;

/// What a reader needs to know of an offer to fetch the picture.
#[derive(Clone, Debug)]
pub struct Offered {
    /// The number of the letter that offers the picture.
    pub number: u64,
    pub owner: User,
    /// Size of the locked file, in bytes.
    pub bytes: u64,
    /// What the locked file is called here.
    pub name: String,
    pub(super) hash: FileHash,
    pub(super) until: String,
    pub(super) presence: Option<Presence>,
    pub(super) image: ImageId,
    /// The copy that the cluster keeps.
    pub(super) kept: Option<KeptOffer>,
}

impl Offered {
    /// Takes the offer to `reader` from a letter.
    ///
    /// # Errors
    /// The letter offers nothing to `reader`, or no longer does.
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

    /// Whether the file at `place` is the offered picture.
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
