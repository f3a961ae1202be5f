//! Seals images and offers them to recipients, for `client share` and `client album`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_client::SealedFile;
use image_cloud_client::keystore::{KeptPicture, OriginalHash};
use image_cloud_client::sharing::output_file::Sink;
use image_cloud_client::sharing::{Glimpse, Person};
use image_cloud_image::{Format, Limits, Preview};

use crate::support::exit::{CommandError, Exit};
use crate::support::files;
use crate::support::image_job::file_name;
use crate::support::seal::{Owner, each_picture};

/// Sharing options beyond view quotas.
#[derive(Clone, Debug, Default)]
pub struct Extras {
    /// Whether to store a copy in the cluster, if the cluster supports it.
    pub is_kept: bool,
    /// Preview shown for unopened images.
    pub preview: Option<Preview>,
    /// Album that the images belong to.
    pub album: Option<String>,
}

/// Fails if the owner is among the recipients.
pub fn refuse_owner(owner: &Person, readers: &BTreeMap<UserId, u64>) -> Result<(), CommandError> {
    if readers.contains_key(&owner.identity.user()) {
        let text = "the pictures are yours, and you open them at any time: name others with --to";
        return Err(CommandError::new(Exit::Usage, text));
    }
    Ok(())
}

/// Shares images from one owner with a fixed set of recipients.
pub struct Sharer {
    pub owner: Owner,
    extras: Extras,
    limits: Limits,
    /// Recipients, in command-line order.
    to: Vec<User>,
    /// Images previously sealed on this machine.
    before: Vec<KeptPicture>,
    /// Images shared so far.
    shared: RefCell<Vec<ImageId>>,
}

impl Sharer {
    pub async fn new(owner: Owner, extras: Extras, limits: Limits) -> Result<Sharer, CommandError> {
        refuse_owner(&owner.person, &owner.readers)?;
        let before = owner.person.identity.pictures()?;
        let to = stream::iter(&owner.sharing.to).then(async |(name, _)| owner.person.known(name).await);
        let to: Vec<User> = to.try_collect().await?;
        let is_kept = owner.person.about.keeps_pictures && extras.is_kept;
        Ok(Sharer { owner, extras: Extras { is_kept, ..extras }, limits, to, before, shared: RefCell::default() })
    }

    /// Returns whether recipients can fetch the images from the cluster while this machine is offline.
    pub fn is_kept(&self) -> bool {
        self.extras.is_kept
    }

    /// Shares each image and prints a status line. An image that this user has already sealed is offered as is.
    pub async fn share(&self, places: &[(PathBuf, Sink)]) -> Result<(), CommandError> {
        let share = async |input: &Path, picture: Bytes, sink: &Sink| self.share_one(input, picture, sink).await;
        // Inputs may already be sealed, so they may exceed the size limit for originals.
        each_picture(places, |input| files::read(input, &self.limits), &self.owner.person.cluster, share).await
    }

    /// Returns the IDs of the images shared so far.
    pub fn shared(&self) -> Vec<ImageId> {
        self.shared.borrow().clone()
    }

    async fn share_one(&self, input: &Path, picture: Bytes, sink: &Sink) -> Result<String, CommandError> {
        let Sharer { owner, limits, .. } = self;
        // Only these formats can hold a sealed image. Probing a photo for one takes longer than sealing it.
        if matches!(Format::of(&picture), Some(Format::Png | Format::WebP))
            && let Ok(locked) = SealedFile::of(picture.clone(), limits.clone())
        {
            return self.offer_again(&locked, None, input).await;
        }
        // A new expiration time requires sealing the image again.
        let before = owner.sharing.expires.is_none().then(|| self.locked_before(&picture, sink)).flatten();
        if let Some((locked, place)) = before {
            match self.offer_again(&locked, Some(&picture), place).await {
                // The existing image no longer accepts grants, e.g. because it has expired.
                Err(error) if error.exit == Exit::Denied => {}
                offered => return offered,
            }
        }
        let locked = owner.lock(input, picture.clone(), sink).await?;
        let place = locked.place.name();
        // `client serve` serves the image from the path recorded here.
        let file =
            owner.keep(input, &picture, &locked).map_err(|error| self.not_offered(&place, &owner.sharing.to, error))?;
        Ok(format!("{}{}", locked.line, self.offer(&file, Some(&picture), &place).await?))
    }

    /// Returns the sealed file for `original` if one already exists at the output path.
    fn locked_before<'a>(&self, original: &[u8], sink: &'a Sink) -> Option<(SealedFile, &'a Path)> {
        let place = sink.file()?;
        let file = SealedFile::of(files::read(place, &self.limits).ok()?, self.limits.clone()).ok()?;
        let hash = Some(OriginalHash::of(original));
        self.before.iter().any(|kept| kept.image == file.image && kept.original == hash).then_some((file, place))
    }

    /// Grants views of an already sealed image and offers it.
    async fn offer_again(
        &self,
        file: &SealedFile,
        original: Option<&Bytes>,
        input: &Path,
    ) -> Result<String, CommandError> {
        let Owner { person, sharing, readers, .. } = &self.owner;
        let place = input.display().to_string();
        if sharing.expires.is_some() {
            let text =
                format!("{place} is locked already: `client expire` says when the rights of all its readers end");
            return Err(CommandError::new(Exit::Usage, text));
        }
        person.allow(file, readers).await?;
        let kept = person.identity.picture(file.image)?;
        let name = kept.map_or_else(|| file_name(input), |kept| kept.name);
        person.identity.keep(&file.to_keep(name, absolute(input).ok()))?;
        Ok(format!("{place} was locked already{}", self.offer(file, original, &place).await?))
    }

    /// Offers the sealed image at `place` to the recipients. Returns the suffix for the status line.
    async fn offer(&self, file: &SealedFile, original: Option<&Bytes>, place: &str) -> Result<String, CommandError> {
        let Owner { person, sharing, .. } = &self.owner;
        let glimpse = self.glimpse(file.image, original)?;
        if sharing.to.is_empty() {
            self.shared.borrow_mut().push(file.image);
            return Ok(String::new());
        }
        let copy = if self.extras.is_kept { person.keep(file, &glimpse).await } else { Ok(None) };
        let copy = copy.map_err(|error| self.not_offered(place, &sharing.to, error.into()))?;
        let mut failed = Vec::new();
        for (named, reader) in sharing.to.iter().zip(&self.to) {
            // Offer sequentially so that the offers follow the order of the names.
            let offered = person.offer_copy(file, reader, copy.as_ref()).await;
            failed.extend(offered.err().map(|error| (named.clone(), error)));
        }
        let (rest, errors): (Vec<_>, Vec<_>) = failed.into_iter().unzip();
        if let Some(error) = errors.into_iter().next() {
            return Err(self.not_offered(place, &rest, error.into()));
        }
        self.shared.borrow_mut().push(file.image);
        let names: Vec<&str> = sharing.to.iter().map(|(name, _)| name.as_str()).collect();
        Ok(format!("; offered to {}", names.join(", ")))
    }

    /// Builds the preview metadata. Recipients added to an album later get the same preview as existing ones.
    fn glimpse(&self, image: ImageId, original: Option<&Bytes>) -> Result<Glimpse, CommandError> {
        let identity = &self.owner.person.identity;
        let Extras { preview, album, .. } = &self.extras;
        let name = identity.picture(image)?.map(|kept| kept.name);
        let known = identity.glimpse(image).filter(|known| album.is_some() && known.album == *album);
        let glimpse = Glimpse { name, album: album.clone(), preview: known.and_then(|known| known.preview) };
        let glimpse = match (original, preview) {
            (Some(original), Some(kind)) => glimpse.with_preview(original, *kind, &self.limits),
            _ => glimpse,
        };
        if album.is_some() {
            identity.keep_glimpse(image, &glimpse)?;
        }
        Ok(glimpse)
    }

    /// Builds the error for an image that was sealed but not offered to the recipients in `rest`. The message includes
    /// the command that completes the offer using the sealed file.
    fn not_offered(&self, place: &str, rest: &[(String, u64)], error: CommandError) -> CommandError {
        let rest: Vec<String> = rest.iter().map(|(name, views)| format!("{name}={views}")).collect();
        let user = self.owner.person.identity.name();
        let again = format!("client share {place} --to {} --user {user}", rest.join(","));
        let text = error.text.map(|text| format!("it is locked, but not offered: {text}; `{again}` does the rest"));
        CommandError { text, ..error }
    }
}
