//! Share links: browser access to images for recipients without keys. See `protocol/share_links.rs` for what the
//! cluster stores.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use image_cloud_base::config::secrets::random;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::identity::{LinkSecret, SealedFor, SecondKey, open, seal};
use image_cloud_base::protocol::blobs::FileHash;
use image_cloud_base::protocol::rights::{ImageAction, MOST_VIEWS, Right};
use image_cloud_base::protocol::share_links::{LONGEST_MS, LinkRequest, LinkedPicture, MOST_PICTURES};
use image_cloud_base::protocol::user::Date;
use image_cloud_base::units::format::count;
use image_cloud_image::{Format, ImageError, Limits, Preview};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Glimpse, PeopleError, Person, SealedFile, Sharing};
use crate::api::fresh_id;
use crate::keystore::{KeptPicture, OriginalHash};

/// The maximum length of a share link's recipient name, in characters.
pub const LONGEST_NAME: usize = 64;

/// Retry policy for fetching a share link's manifest.
const ATTEMPTS: u32 = 10;
const PAUSE: Duration = Duration::from_millis(200);

/// Options for a new share link.
#[derive(Clone, Debug)]
pub struct LinkTo {
    /// A free-form recipient name.
    pub name: String,
    /// The view quota per image, or `None` for unlimited views.
    pub views: Option<u64>,
    pub until: Date,
}

/// An active share link with its owner-only fields decrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OwnLink {
    pub number: u64,
    /// The recipient name, or `None` if the note was sealed to keys that are not on this machine.
    pub name: Option<String>,
    /// A human-readable summary of the images.
    pub pictures: String,
    /// The full URL, including the secret.
    pub url: Option<String>,
    pub until: Date,
    /// The remaining views of each image.
    pub rights: BTreeMap<ImageId, Right>,
    /// When an image was last opened.
    pub opened: Option<Date>,
    #[serde(skip)]
    pub id: UserId,
}

impl OwnLink {
    fn secret(&self) -> Result<LinkSecret, PeopleError> {
        let secret = self.url.as_ref().and_then(|url| LinkSecret::parse(url.split_once('#')?.1));
        secret.ok_or(PeopleError::NoList { number: self.number })
    }
}

/// A newly created share link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MadeLink {
    pub number: u64,
    pub url: String,
    /// Whether the URL is reachable from other machines. False if `links.address` is not set.
    pub is_public: bool,
}

/// The version of an image that a share link serves.
#[derive(Clone, Debug)]
pub struct SentCopy {
    name: String,
    bytes: Bytes,
    original: OriginalHash,
    /// Whether the image was downscaled and stripped of location metadata.
    pub is_smaller: bool,
}

impl SentCopy {
    /// The size in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Creates a downscaled rendition. The original is used unchanged if `keeps_original` is set or the format cannot
    /// be decoded, e.g. HEIC.
    ///
    /// # Errors
    /// Fails if the image is corrupt or exceeds the limits.
    pub fn of(name: &str, original: Bytes, keeps_original: bool, limits: &Limits) -> Result<SentCopy, ImageError> {
        let (hash, name) = (OriginalHash::of(&original), image_cloud_image::seal::file_name(name));
        let smaller = if keeps_original { None } else { image_cloud_image::smaller(&original, limits)? };
        Ok(match smaller {
            Some(copy) => {
                let name = format!("{}.jpg", Path::new(&name).file_stem().unwrap_or_default().display());
                SentCopy { name, bytes: copy.into(), original: hash, is_smaller: true }
            }
            None => SentCopy { name, bytes: original, original: hash, is_smaller: false },
        })
    }
}

/// A share link's private details, replicated on every node but sealed to the owner.
#[derive(Serialize, Deserialize)]
struct Note {
    secret: String,
    name: String,
    pictures: String,
}

/// The list of images that a share link's page loads.
#[derive(Serialize, Deserialize)]
struct List {
    from: String,
    to: String,
    pictures: Vec<Listed>,
}

#[derive(Serialize, Deserialize)]
struct Listed {
    image: ImageId,
    file: FileHash,
    key: String,
    name: String,
    #[serde(rename = "type")]
    media_type: String,
    /// Whether views are limited.
    counts: bool,
}

impl Listed {
    /// Erases the name and key. The entry remains because the ledger still lists the image, and release 0.2.0 expects
    /// the two to match.
    fn erase(&mut self) {
        (self.key, self.name, self.media_type) = Default::default();
    }

    fn is_erased(&self) -> bool {
        self.key.is_empty()
    }
}

impl Person {
    /// Creates a share link to the given images.
    pub async fn make_link(
        &self,
        to: &LinkTo,
        pictures: &[SentCopy],
        limits: &Limits,
    ) -> Result<MadeLink, PeopleError> {
        if !self.about.keeps_pictures {
            return Err(PeopleError::KeepsNone);
        }
        if to.until.0 > self.about.now.0.saturating_add(LONGEST_MS) {
            return Err(PeopleError::LongLink);
        }
        let list = List { from: self.identity.name().to_owned(), to: to.name.clone(), pictures: Vec::new() };
        self.write_link(&LinkSecret(random()?), to, list, pictures, limits).await
    }

    /// Adds images to an existing share link without changing its URL.
    pub async fn add_to_link(
        &self,
        link: &OwnLink,
        views: Option<u64>,
        pictures: &[SentCopy],
        limits: &Limits,
    ) -> Result<MadeLink, PeopleError> {
        let secret = link.secret()?;
        let list = self.list_of(link, &secret).await?;
        let to = LinkTo { name: list.to.clone(), views, until: link.until };
        self.write_link(&secret, &to, list, pictures, limits).await
    }

    /// Revokes every image of a share link that is not in `retained`, and retires its catalog entry so that no command
    /// can grant it views again.
    pub async fn revoke_link_images_except(
        &self,
        link: &OwnLink,
        retained: &BTreeSet<ImageId>,
        limits: &Limits,
    ) -> Result<(), PeopleError> {
        for (image, right) in link.rights.iter().filter(|(image, _)| !retained.contains(image)) {
            let record = self.identity.retire_record(*image)?;
            if let Some(file) = record.and_then(|record| SealedFile::of_kept(&record, limits.clone()))
                && !right.is_revoked
            {
                self.act(&file, ImageAction::Revoke { user: link.id }, fresh_id()).await?;
            }
        }
        Ok(())
    }

    /// Erases the name and key of every image that is not in `retained` from a share link's manifest.
    ///
    /// # Errors
    /// Nodes running release 0.2.0 reject the request.
    pub async fn erase_link_images_except(
        &self,
        link: &OwnLink,
        retained: &BTreeSet<ImageId>,
        limits: &Limits,
    ) -> Result<(), PeopleError> {
        if link.rights.keys().all(|image| retained.contains(image)) {
            return Ok(());
        }
        let secret = link.secret()?;
        let mut list = self.list_of(link, &secret).await?;
        let is_stale = |listed: &Listed| !listed.is_erased() && !retained.contains(&listed.image);
        if list.pictures.iter().any(is_stale) {
            list.pictures.iter_mut().filter(|listed| is_stale(listed)).for_each(Listed::erase);
            let to = LinkTo { name: list.to.clone(), views: None, until: link.until };
            self.write_link(&secret, &to, list, &[], limits).await?;
        }
        Ok(())
    }

    /// Fetches a share link's current manifest, retrying because a lagging node may serve a stale one.
    async fn list_of(&self, link: &OwnLink, secret: &LinkSecret) -> Result<List, PeopleError> {
        for _ in 0..ATTEMPTS {
            let locked = self.cluster.kept(self.signer(), link.number, 0).await?.bytes().await;
            let list = locked.ok().and_then(|locked| secret.list_key().open_one_of_several(&locked));
            let list: Option<List> = list.and_then(|list| serde_json::from_slice(&list).ok());
            let has_all =
                |list: &List| link.rights.keys().all(|image| list.pictures.iter().any(|listed| listed.image == *image));
            if let Some(list) = list.filter(has_all) {
                return Ok(list);
            }
            sleep(PAUSE).await;
        }
        Err(PeopleError::NoList { number: link.number })
    }

    /// Seals and uploads the images, adds them to the manifest, and commits the share link.
    async fn write_link(
        &self,
        secret: &LinkSecret,
        to: &LinkTo,
        mut list: List,
        pictures: &[SentCopy],
        limits: &Limits,
    ) -> Result<MadeLink, PeopleError> {
        let have = list.pictures.len() + pictures.len();
        if have > MOST_PICTURES {
            return Err(PeopleError::LargeLink { have });
        }
        let is_existing_link = !list.pictures.is_empty();
        let terms = Sharing { expires: Some(to.until), ..Sharing::default() };
        let (mut linked, mut records) = (Vec::new(), Vec::new());
        for SentCopy { name, bytes, original, .. } in pictures {
            // Nodes can unseal the header, so the name is stored in the manifest instead.
            let (header, data_key) = self.header_for("", bytes, &BTreeMap::new(), &terms, limits).await?;
            let locked = image_cloud_image::seal::without_cover(bytes, &header, &data_key);
            let key = SecondKey::of(self.signer().secret(), &FileHash(*blake3::hash(&locked).as_bytes()));
            let file = self.cluster.keep(self.signer(), key.lock(locked).into()).await?;
            list.pictures.push(Listed {
                image: header.image_id(),
                file: file.hash,
                key: BASE64_STANDARD.encode(key.0),
                name: name.clone(),
                media_type: Format::of(bytes).map_or("application/octet-stream", Format::media_type).to_owned(),
                counts: to.views.is_some(),
            });
            let header_text = BASE64_STANDARD.encode(header.as_bytes());
            linked.push(LinkedPicture { file, header: header_text.clone() });
            let (image, name, original) = (header.image_id(), name.clone(), Some(original.clone()));
            let link = Some((secret.id(), to.name.clone()));
            records.push(KeptPicture { image, name, file: None, header: header_text, original, link });
        }
        let listed = serde_json::to_vec(&list).expect("names and ids are JSON");
        let listed = self.cluster.keep(self.signer(), secret.list_key().lock_one_of_several(&listed).into()).await?;
        let request = LinkRequest {
            id: secret.id(),
            until: to.until,
            list: listed,
            pictures: linked,
            views: to.views.unwrap_or(MOST_VIEWS),
            note: self.note(secret, &list)?,
        };
        if is_existing_link {
            // If this call is interrupted after the commit, these records still allow the images to be revoked.
            records.iter().try_for_each(|record| self.identity.save_retired_record(record))?;
        }
        let made = self.cluster.make_link(self.signer(), fresh_id(), &request).await?;
        // Catalog entries let commands look up images by their original file names.
        for (record, copy) in records.iter().zip(pictures) {
            self.identity.keep(record)?;
            // Save a preview now, since there is no local sealed file for the gallery to generate one from.
            let preview = Glimpse::default().with_preview(&copy.bytes, Preview::Sharp, limits);
            self.identity.keep_own_preview(record.image, &preview)?;
        }
        let url = format!("{}#{}", made.address, secret.text());
        Ok(MadeLink { number: made.number, url, is_public: made.is_public })
    }

    fn note(&self, secret: &LinkSecret, list: &List) -> Result<String, PeopleError> {
        let names: Vec<&str> =
            list.pictures.iter().filter(|listed| !listed.is_erased()).map(|listed| &*listed.name).collect();
        let pictures = match &names[..] {
            [] => "no images".to_owned(),
            [only] => (*only).to_owned(),
            [first, others @ ..] => format!("{first} and {}", count(others.len() as u64, "other", "others")),
        };
        let note = Note { secret: secret.text(), name: list.to.clone(), pictures };
        let note = serde_json::to_vec(&note).expect("names are JSON");
        let sealed = seal(&note, &self.signer().keys().agreement, &self.of_note()).ok_or(PeopleError::NoClusterKey)?;
        Ok(BASE64_STANDARD.encode(sealed))
    }

    fn of_note(&self) -> SealedFor {
        SealedFor::LinkNote { cluster: self.about.cluster_id, user: self.signer().user }
    }

    /// Returns the user's active share links, oldest first.
    pub async fn links(&self) -> Result<Vec<OwnLink>, PeopleError> {
        let found = self.cluster.picture_links(self.signer()).await?;
        let own = found.links.into_iter().map(|link| {
            let sealed = BASE64_STANDARD.decode(&link.note).unwrap_or_default();
            let note = self.identity.secrets().find_map(|secret| open(&sealed, secret, &self.of_note()));
            let note: Option<Note> = note.and_then(|note| serde_json::from_slice(&note).ok());
            let url = note.as_ref().map(|note| format!("{}#{}", found.address, note.secret));
            let (name, pictures) = note.map(|note| (note.name, note.pictures)).unzip();
            let pictures = pictures.unwrap_or_else(|| count(link.pictures.len() as u64, "picture", "pictures"));
            let (number, until, opened, id) = (link.number, link.until, link.opened, link.id);
            OwnLink { number, name, pictures, url, until, rights: link.pictures, opened, id }
        });
        Ok(own.collect())
    }
}
