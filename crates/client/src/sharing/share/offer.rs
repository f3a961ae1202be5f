//! Carries out the deliveries of a plan: encrypts a copy if it is new, gives the views, and offers it to its users. An
//! offer is a message in the recipient's inbox.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::InboxRequest;
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::now;
use image_cloud_image::detect_corruption;

use super::error::quote;
use super::{ClusterStorage, Execution, ImageSource, SentOffer, ShareError, ShareWarning, SharedImage, blocking};
use crate::keystore::CatalogEntry;
use crate::sharing::output_file::OutputDestination;
use crate::sharing::photos::entry::Entry;
use crate::sharing::photos::plan::{Delivery, GiftUpdate, Target};
use crate::sharing::photos::step::Step;
use crate::sharing::photos::world::CopyState;
use crate::sharing::{PreviewMetadata, SealedImageFile, ShareOptions, SharingError, UploadedBlob};

impl SharedImage {
    /// Describes an image that was already encrypted and has no offers yet.
    fn new(file: &SealedImageFile, input: String, path: PathBuf) -> SharedImage {
        SharedImage {
            image: file.image,
            input,
            file: path,
            file_bytes: file.bytes.len(),
            encryption: None,
            offers: Vec::new(),
            expires: None,
            is_stored: false,
            warnings: Vec::new(),
        }
    }
}

impl Execution<'_> {
    /// Encrypts an input that an album needs a file of. It gets no views, so an interruption leaves no access behind.
    pub async fn encrypt_for_album(&self, input: usize) -> Result<ImageId, ShareError> {
        let (file, report) = self.encrypt(input, None, &[], None).await?;
        self.just_encrypted.lock().insert(file.image, report);
        Ok(file.image)
    }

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
        self.photos.read(|_, world| {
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

    /// Encrypts an input and saves the file. The copy and the views in its header are recorded before the file appears.
    async fn encrypt(
        &self,
        index: usize,
        expires: Option<UnixMillis>,
        gifts: &[GiftUpdate],
        until: Option<UnixMillis>,
    ) -> Result<(SealedImageFile, SharedImage), ShareError> {
        let (source, input, photos) = (self.sources[index], &self.inputs[index], self.photos);
        let request = self.sharer.request;
        // Images with the same output path are saved one at a time, so they are numbered in order.
        let _output_path_guard = self.sharer.lock_output_path(source).await;
        let original = self.read_original(index).await?;
        let in_header = || gifts.iter().filter_map(|gift| Some((gift, gift.views_in_header?)));
        let quotas: BTreeMap<UserId, u64> = in_header().map(|(gift, views)| (gift.gave.holder, views)).collect();
        let start = now();
        let options = ShareOptions { expires, form: request.encoding, ..ShareOptions::default() };
        let bytes = photos.session.seal_locally((&source.name, &original), &quotas, &options, &request.limits).await?;
        let file = SealedImageFile::parse(bytes, request.limits.clone())?;

        let entry =
            CatalogEntry { original: Some(input.contents.clone()), ..file.to_catalog_entry(source.name.clone(), None) };
        let rights = quotas.iter().map(|(user, views)| (*user, ViewBalance::with_views(*views))).collect();
        photos.update(|world| {
            world.catalog.insert(entry.clone());
            world.states.insert(file.image, Some(CopyState { expires, rights, ..CopyState::default() }));
        });
        photos.run(&Vec::from_iter(until.map(|until| Step::ExpireBy(file.image, until))), None).await?;
        let path = self.save(source, &file, entry, in_header().map(|(gift, _)| gift.entry(file.image)).collect())?;

        let mut report = SharedImage::new(&file, input.label.clone(), path);
        report.encryption = Some((original.len(), now().since(start)));
        if let Some(damage) = detect_corruption(&original) {
            report.warnings.push(ShareWarning::Corrupt { image: source.label(), damage: damage.to_string() });
        }
        Ok((file, report))
    }

    /// Records a copy, then saves its file, and returns the path.
    pub(super) fn save(
        &self,
        source: &ImageSource,
        file: &SealedImageFile,
        entry: CatalogEntry,
        gifts: Vec<Entry>,
    ) -> Result<PathBuf, ShareError> {
        let path_of = |destination: &OutputDestination| {
            destination.file().map_or_else(|| destination.name().into(), Path::to_owned)
        };
        let record_and_write = |destination: &OutputDestination| -> Result<OutputDestination, ShareError> {
            let writer = destination.open()?;
            let entry = CatalogEntry { file: absolute(path_of(destination)).ok(), ..entry.clone() };
            self.photos.record_copy(entry)?;
            self.photos.log(gifts)?;
            Ok(writer.publish_buffered(&file.bytes, destination)?)
        };
        let written = match &source.destination {
            OutputDestination::Numbered(path) => self.sharer.outputs.save_with(path, record_and_write)?,
            named => record_and_write(named)?,
        };
        self.photos.found_file(entry, path_of(&written))?;
        Ok(path_of(&written))
    }

    /// Gives each user their views and an offer. One user's failure does not affect the others.
    async fn give(
        &self,
        delivery: &Delivery,
        file: &SealedImageFile,
        report: &mut SharedImage,
    ) -> Result<(), SharingError> {
        let metadata = self.preview_metadata(delivery.input, file.image).await?;
        if delivery.gifts.is_empty() {
            return Ok(());
        }
        self.photos.run(&Vec::from_iter(delivery.until.map(|until| Step::ExpireBy(file.image, until))), None).await?;
        let blob = self.upload(file, &metadata, report).await?;
        report.is_stored = blob.is_some();
        let mut result = Ok(());
        for gift in &delivery.gifts {
            let user = &self.users[&gift.gave.holder];
            report.warnings.extend(ShareWarning::for_recipient(user));
            match self.give_to_user(gift, file, blob.as_ref()).await {
                Ok(number) => report.offers.push(SentOffer { user: user.name.clone(), views: 0, number }),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Returns the number of the offer.
    async fn give_to_user(
        &self,
        gift: &GiftUpdate,
        file: &SealedImageFile,
        blob: Option<&UploadedBlob>,
    ) -> Result<Option<u64>, SharingError> {
        let session = self.photos.session;
        let user = &self.users[&gift.gave.holder];
        let (before, after) = gift.steps(file.image);
        self.photos.run(&before, None).await?;
        let number = session.offer_with_blob(file, user, blob).await?.number;
        self.photos.run(&after, None).await?;
        // If a lost offer was still open, the new one has got the same number.
        let lost = self.lost_offers.get(&(file.image, user.id)).into_iter().flatten();
        for &lost_number in lost.filter(|lost_number| Some(**lost_number) != number) {
            session.send_inbox_request(&InboxRequest::Close { number: lost_number }).await?;
        }
        if let Some(album) = &mut *self.album.lock() {
            album.state.pending_offers.remove(&(user.name.clone(), file.image));
        }
        Ok(number)
    }

    async fn upload(
        &self,
        file: &SealedImageFile,
        metadata: &PreviewMetadata,
        report: &mut SharedImage,
    ) -> Result<Option<UploadedBlob>, SharingError> {
        let storage = self.sharer.request.storage;
        if storage == ClusterStorage::Off {
            return Ok(None);
        }
        match self.photos.session.upload_blob(file, metadata).await {
            Err(error) if storage == ClusterStorage::Preferred => {
                let warning = ShareWarning::NotStored { image: report.input.clone(), reason: error.to_string() };
                report.warnings.push(warning);
                Ok(None)
            }
            result => result,
        }
    }

    /// Returns what recipients see before they open the image. An album keeps its previews for later recipients.
    async fn preview_metadata(&self, input: Option<usize>, image: ImageId) -> Result<PreviewMetadata, SharingError> {
        let identity = &self.photos.session.identity;
        let album = self.album.lock().as_ref().map(|record| record.album.name.clone());
        let cached =
            album.as_ref().and_then(|_| identity.preview_metadata(image)).filter(|cached| cached.album == album);
        let name = Some(self.photos.name(image));
        let metadata = PreviewMetadata { name, album, preview: cached.and_then(|cached| cached.preview) };
        let input = input.filter(|input| self.inputs[*input].encrypted.is_none() && metadata.preview.is_none());
        let Some((kind, input)) = self.sharer.request.preview.zip(input) else { return Ok(metadata) };
        let Ok(original) = self.read_original(input).await else { return Ok(metadata) };
        let limits = self.sharer.request.limits.clone();
        let metadata = blocking(move || metadata.with_preview(&original, kind, &limits)).await;
        if metadata.album.is_some() && metadata.preview.is_some() {
            identity.save_preview_metadata(image, &metadata)?;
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
