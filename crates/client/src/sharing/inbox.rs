//! The client side of the inbox: view requests and image offers. The image name in an item is sealed so that only its
//! recipient can read it.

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

/// An inbox item with its image name decrypted.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ReadLetter {
    #[serde(flatten)]
    pub letter: Letter,
    /// The image name, or `None` if it was sealed to another user or to keys that have since been replaced.
    pub picture: Option<String>,
}

/// A sealed image stored in the cluster as a blob, and the blob's key.
#[derive(Clone)]
pub struct KeptCopy {
    file: KeptFile,
    key: SecondKey,
}

fn hash_of(file: &SealedFile) -> FileHash {
    FileHash(*blake3::hash(&file.bytes).as_bytes())
}

impl Person {
    /// Requests views of a sealed image from its owner.
    pub async fn request_views(&self, file: &SealedFile, views: u64) -> Result<LetterAnswer, PeopleError> {
        self.write(&LetterRequest::Request { header: file.coded(), views }).await
    }

    /// Uploads a sealed image and its preview metadata as a blob, so that recipients can fetch it while this machine is
    /// offline. Returns `None` if blob storage is disabled or the cluster has not finished upgrading.
    ///
    /// # Errors
    /// Fails if no node responds or the upload is rejected, e.g. because the disks are full.
    pub async fn keep(&self, file: &SealedFile, glimpse: &Glimpse) -> Result<Option<KeptCopy>, PeopleError> {
        if !self.about.keeps_pictures {
            return Ok(None);
        }
        let key = SecondKey::of(self.signer().secret(), &hash_of(file));
        let content = [key.lock(file.bytes.to_vec()), glimpse.lock(&key)].concat();
        let kept = self.cluster.keep(self.signer(), content.into()).await?;
        Ok(Some(KeptCopy { file: kept, key }))
    }

    /// Offers a sealed image to another user, who fetches it from this machine.
    pub async fn offer(&self, file: &SealedFile, to: UserId) -> Result<LetterAnswer, PeopleError> {
        self.write_offer(file, to, None).await
    }

    /// Like [`offer`](Self::offer), but the recipient fetches the uploaded blob if there is one.
    pub async fn offer_copy(
        &self,
        file: &SealedFile,
        to: &User,
        copy: Option<&KeptCopy>,
    ) -> Result<LetterAnswer, PeopleError> {
        let kept = copy.and_then(|KeptCopy { file: kept, key }| {
            let purpose = SealedFor::SecondKey { cluster: self.about.cluster_id, image: file.image, user: to.id };
            // Sealing cannot fail here, because nodes reject invalid public keys at registration.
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

    /// Unseals the blob key in an offer. Returns `None` if it was not sealed to any of the user's local keys.
    pub fn second_key(&self, image: ImageId, kept: &KeptOffer) -> Option<SecondKey> {
        let purpose = SealedFor::SecondKey { cluster: self.about.cluster_id, image, user: self.signer().user };
        let sealed = BASE64_STANDARD.decode(&kept.key).ok()?;
        let key = self.identity.secrets().find_map(|secret| open(&sealed, secret, &purpose))?;
        Some(SecondKey(key.try_into().ok()?))
    }

    /// Creates or responds to an inbox item.
    pub async fn write(&self, request: &LetterRequest) -> Result<LetterAnswer, PeopleError> {
        Ok(self.cluster.write_letter(self.signer(), fresh_id(), request).await?)
    }

    /// Returns all inbox items that the user has sent or received, oldest first.
    pub async fn letters(&self) -> Result<Vec<ReadLetter>, PeopleError> {
        let letters = self.cluster.letters(self.signer()).await?;
        self.read(letters)
    }

    /// Returns the inbox item with the given number.
    ///
    /// # Errors
    /// Returns [`PeopleError::NoSuchLetter`] if it does not exist.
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
