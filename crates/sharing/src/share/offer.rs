//! Carries out the deliveries of a plan: encrypts a copy if it is new, gives the views, and offers it to its users. An
//! offer is a message in the recipient's inbox.

use bytes::Bytes;
use image_cloud_client::SealedImageFile;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::inbox::InboxRequest;

use super::error::quote;
use super::upload::Storage;
use super::{Execution, SentOffer, ShareError, ShareWarning, SharedImage, blocking};
use crate::photos::plan::{Delivery, GiftUpdate, Target};
use crate::photos::step::Step;
use crate::{PreviewCache, PreviewMetadata, SharingError};

impl Execution<'_> {
    pub(super) async fn deliver(&self, delivery: &Delivery, known_blocks: usize) -> Result<SharedImage, ShareError> {
        let (file, mut report) = match (delivery.target, delivery.input) {
            (Target::New { expires }, Some(input)) => {
                self.encrypt(input, expires, &delivery.gifts, delivery.until).await?
            }
            (Target::Existing(image), input) => {
                let (file, path) = self.read_copy(image).await?;
                let label = input.map_or_else(|| path.display().to_string(), |input| self.inputs[input].label.clone());
                let report = self.just_encrypted.lock().get(&image).cloned();
                let report = report.unwrap_or_else(|| SharedImage::new(&file, label, path));
                (file, report)
            }
            (Target::New { .. }, None) => unreachable!("only an input can be encrypted"),
        };
        let image = file.image;
        let result = self.give(delivery, &file, &mut report).await;
        for gift in &delivery.gifts {
            self.photos.yield_to_new_blocks(known_blocks, gift.gave.holder, &[image]).await?;
        }
        if !report.offers.is_empty() && !self.sharer.request.keep_location {
            // The offers are made, so a copy that cannot be examined is only reported as one with a location.
            report.reveals_location = self.has_location(&file).await.unwrap_or(true);
        }
        self.photos.read(|_, world| {
            report.is_location_removed = world.catalog.is_cleaned(image);
            report.expires = world.state(image).and_then(|state| state.expires);
            let mut users = delivery.gifts.iter().map(|gift| gift.gave.holder);
            for offer in &mut report.offers {
                let user = users.find(|user| self.users[user].name == offer.user);
                offer.views = user.map_or(0, |user| world.permission((image, user)).left());
            }
        });
        match result {
            Ok(()) => Ok(report),
            Err(error) if self.album.lock().is_some() => Err(error.into()),
            Err(error) => Err(self.not_offered_error(report, &delivery.gifts, error)),
        }
    }

    /// Gives each user their views and an offer. One user's failure does not affect the others.
    async fn give(
        &self,
        delivery: &Delivery,
        file: &SealedImageFile,
        report: &mut SharedImage,
    ) -> Result<(), SharingError> {
        let metadata = self.preview_metadata(delivery.input, file).await?;
        if delivery.gifts.is_empty() {
            return Ok(());
        }
        self.photos.run(&Vec::from_iter(delivery.until.map(|until| Step::ExpireBy(file.image, until))), None).await?;
        let mut storage = self.store(file, &metadata, report).await?;
        let mut result = Ok(());
        for gift in &delivery.gifts {
            let user = &self.users[&gift.gave.holder];
            report.warnings.extend(ShareWarning::for_recipient(user));
            match self.give_to_user(gift, file, &mut storage, report).await {
                Ok(number) => report.offers.push(SentOffer { user: user.name.clone(), views: 0, number }),
                Err(error) => result = result.and(Err(error)),
            }
        }
        report.is_stored = storage.blob().is_some();
        result
    }

    /// Returns the number of the offer.
    async fn give_to_user(
        &self,
        gift: &GiftUpdate,
        file: &SealedImageFile,
        storage: &mut Storage,
        report: &mut SharedImage,
    ) -> Result<Option<u64>, SharingError> {
        let session = self.photos.session;
        let user = &self.users[&gift.gave.holder];
        let (before, after) = gift.steps(file.image);
        self.photos.run(&before, None).await?;
        let number = self.offer(file, user, storage, report).await?;
        self.photos.run(&after, None).await?;
        // If a lost offer was still open, the new one has got the same number.
        let lost = self.lost_offers.get(&(file.image, user.id)).into_iter().flatten();
        for &lost_number in lost.filter(|lost_number| Some(**lost_number) != number) {
            session.send_inbox_request(&InboxRequest::Close { number: lost_number }).await?;
        }
        // The offer may be of a stand-in for the album's image.
        let copies: Vec<ImageId> = self.photos.read(|_, world| world.catalog.copies(&gift.gave.contents).collect());
        if let Some(album) = &mut *self.album.lock() {
            for image in copies.into_iter().chain([file.image]) {
                album.state.pending_offers.remove(&(user.name.clone(), image));
            }
        }
        Ok(number)
    }

    /// Returns what recipients see before they open the image. An album keeps its previews for later recipients.
    async fn preview_metadata(
        &self,
        input: Option<usize>,
        file: &SealedImageFile,
    ) -> Result<PreviewMetadata, SharingError> {
        let image = file.image;
        let identity = &self.photos.session.identity;
        let album = self.album.lock().as_ref().map(|record| record.album.name.clone());
        let cached = album
            .as_ref()
            .and_then(|_| PreviewCache(identity).preview_metadata(image))
            .filter(|cached| cached.album == album);
        let name = Some(self.photos.name(image));
        let preview = cached.and_then(|cached| cached.preview);
        let metadata = PreviewMetadata { name, album, preview, ..PreviewMetadata::default() };
        let input = input.filter(|_| metadata.preview.is_none());
        let Some((kind, input)) = self.sharer.request.preview.zip(input) else { return Ok(metadata) };
        let original = match self.inputs[input].encrypted {
            None => self.read_original(input).await.ok(),
            Some(_) => self.photos.session.open_as_owner(file).await.ok().map(Bytes::from),
        };
        let Some(original) = original else { return Ok(metadata) };
        let limits = self.sharer.request.limits.clone();
        let metadata = blocking(move || metadata.with_preview(&original, kind, &limits)).await;
        if metadata.album.is_some() && metadata.preview.is_some() {
            PreviewCache(identity).save_preview_metadata(image, &metadata)?;
        }
        Ok(metadata)
    }

    /// Wraps `error` with the command that offers the image to the remaining recipients.
    fn not_offered_error(&self, report: SharedImage, gifts: &[GiftUpdate], error: SharingError) -> ShareError {
        let mut remaining = Vec::new();
        for gift in gifts {
            let name = &self.users[&gift.gave.holder].name;
            if !report.offers.iter().any(|offer| offer.user == *name) {
                remaining.push(format!("{name}={}", gift.gave.number.unwrap_or_default()));
            }
        }
        let file = quote(&report.file.to_string_lossy());
        let to = quote(&remaining.join(","));
        let user = quote(self.photos.session.identity.name());
        let retry = format!("client share {file} --to {to} --user {user}");
        ShareError::NotOffered { file: report.file, retry, source: Box::new(error) }
    }
}
