//! Letters (requests for views, and offers of pictures) as their reader sees them. Only the reader can decrypt the picture's name in a
//! letter.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::identity::{SealedFor, SecondKey, open, seal};
use image_cloud_base::protocol::blobs::{KeptFile, KeptOffer};
use image_cloud_base::protocol::inbox::{FileHash, Letter, LetterAnswer, LetterRequest};
use image_cloud_base::protocol::user::User;
use image_cloud_image::seal::file_name;

use super::{Glimpse, PeopleError, Person, SealedFile};
use crate::api::fresh_id;

/// A letter, and the name of the picture that it is about.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ReadLetter {
    #[serde(flatten)]
    pub letter: Letter,
    /// The picture's name. None if it is encrypted for somebody else, or for keys that have been replaced since.
    pub picture: Option<String>,
}

/// A copy of a locked picture that the cluster keeps, and the key that opens it.
#[derive(Clone)]
pub struct KeptCopy {
    file: KeptFile,
    key: SecondKey,
}

fn hash_of(file: &SealedFile) -> FileHash {
    FileHash(*blake3::hash(&file.bytes).as_bytes())
}

impl Person {
    /// Asks the owner of a locked picture for views.
    ///
    /// # Errors
    /// No answer, or a refusal.
    pub async fn request_views(&self, file: &SealedFile, views: u64) -> Result<LetterAnswer, PeopleError> {
        self.write(&LetterRequest::Request { header: file.coded(), views }).await
    }

    /// Has the cluster keep a locked picture of this user, so that its readers get it while this machine is off, and what they may see of
    /// it before. Returns nothing if the cluster does not keep pictures, because its upgrade is not finished or its settings say so.
    ///
    /// # Errors
    /// No answer, or a refusal: the disks are full, for example.
    pub async fn keep(&self, file: &SealedFile, glimpse: &Glimpse) -> Result<Option<KeptCopy>, PeopleError> {
        if !self.about.keeps_pictures {
            return Ok(None);
        }
        let key = SecondKey::of(self.signer().secret(), &hash_of(file));
        let content = [key.lock(file.bytes.to_vec()), glimpse.lock(&key)].concat();
        let kept = self.cluster.keep(self.signer(), content.into()).await?;
        Ok(Some(KeptCopy { file: kept, key }))
    }

    /// Offers a locked picture of this user to another user, who fetches it from this machine.
    ///
    /// # Errors
    /// No answer, or a refusal.
    pub async fn offer(&self, file: &SealedFile, to: UserId) -> Result<LetterAnswer, PeopleError> {
        self.write_offer(file, to, None).await
    }

    /// Like [`offer`](Self::offer), but the reader gets the copy that the cluster keeps, if there is one.
    ///
    /// # Errors
    /// No answer, or a refusal.
    pub async fn offer_copy(
        &self,
        file: &SealedFile,
        to: &User,
        copy: Option<&KeptCopy>,
    ) -> Result<LetterAnswer, PeopleError> {
        let kept = copy.and_then(|KeptCopy { file: kept, key }| {
            let purpose = SealedFor::SecondKey { cluster: self.about.cluster_id, image: file.image, user: to.id };
            // Nodes register no key to which nothing can be sealed.
            let sealed = seal(&key.0, &to.keys.agreement, &purpose)?;
            Some(KeptOffer { file: *kept, key: BASE64_STANDARD.encode(sealed) })
        });
        self.write_offer(file, to.id, kept).await
    }

    async fn write_offer(
        &self,
        file: &SealedFile,
        to: UserId,
        kept: Option<KeptOffer>,
    ) -> Result<LetterAnswer, PeopleError> {
        let (bytes, hash) = (file.bytes.len() as u64, hash_of(file));
        self.write(&LetterRequest::Offer { header: file.coded(), to, bytes, hash, kept }).await
    }

    /// Opens the key of the second lock in an offer to this user. None if it is not for the keys that are here.
    pub fn second_key(&self, image: ImageId, kept: &KeptOffer) -> Option<SecondKey> {
        let purpose = SealedFor::SecondKey { cluster: self.about.cluster_id, image, user: self.signer().user };
        let sealed = BASE64_STANDARD.decode(&kept.key).ok()?;
        let key = self.identity.secrets().find_map(|secret| open(&sealed, secret, &purpose))?;
        Some(SecondKey(key.try_into().ok()?))
    }

    /// Writes a letter or answers one.
    ///
    /// # Errors
    /// No answer, or a refusal.
    pub async fn write(&self, request: &LetterRequest) -> Result<LetterAnswer, PeopleError> {
        Ok(self.cluster.write_letter(self.signer(), fresh_id(), request).await?)
    }

    /// All letters that this user has written and received, the oldest first.
    ///
    /// # Errors
    /// No answer, or the user's files on this machine cannot be read.
    pub async fn letters(&self) -> Result<Vec<ReadLetter>, PeopleError> {
        let letters = self.cluster.letters(self.signer()).await?;
        self.read(letters)
    }

    /// Returns the letter with this number.
    ///
    /// # Errors
    /// As [`letters`](Self::letters); [`PeopleError::NoSuchLetter`].
    pub async fn letter(&self, number: u64) -> Result<ReadLetter, PeopleError> {
        let found = self.cluster.letter(self.signer(), number).await?;
        self.read(found.into_iter().collect())?.pop().ok_or(PeopleError::NoSuchLetter { number })
    }

    fn read(&self, letters: Vec<Letter>) -> Result<Vec<ReadLetter>, PeopleError> {
        let kept = self.identity.pictures()?;
        let name_here = |image: ImageId| kept.iter().find(|kept| kept.image == image).map(|kept| kept.name.clone());
        let read = letters.into_iter().map(|letter| {
            let picture = self.name_in(&letter).or_else(|| name_here(letter.image));
            ReadLetter { letter, picture }
        });
        Ok(read.collect())
    }

    fn name_in(&self, letter: &Letter) -> Option<String> {
        let purpose =
            SealedFor::Letter { cluster: self.about.cluster_id, image: letter.image, user: self.signer().user };
        let sealed = BASE64_STANDARD.decode(&letter.name).ok()?;
        let name = String::from_utf8(self.identity.secrets().find_map(|secret| open(&sealed, secret, &purpose))?);
        Some(file_name(&name.ok()?))
    }
}
