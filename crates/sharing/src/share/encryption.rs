//! Makes the encrypted copies that a plan needs: of inputs, and as stand-ins for copies that have a location.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};

use bytes::Bytes;
use image_cloud_base::time::now;
use image_cloud_client::SealedImageFile;
use image_cloud_client::keystore::{CatalogEntry, CopyLocation};
use image_cloud_image::{detect_corruption, remove_location};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::ViewBalance;
use image_cloud_protocol::user::UnixMillis;

use super::{Execution, ImageSource, ShareError, ShareWarning, SharedImage, blocking};
use crate::output_file::OutputDestination;
use crate::photos::entry::{Contents, Entry};
use crate::photos::plan::{Cleaning, GiftUpdate, Plan};
use crate::photos::step::Step;
use crate::photos::world::CopyState;
use crate::{PreviewCache, ShareOptions, SharingError};

/// What a new copy holds.
struct Payload {
    bytes: Bytes,
    /// The unchanged original's, even if the location is removed.
    contents: Contents,
    location: Option<CopyLocation>,
}

impl SharedImage {
    /// Describes an image that was already encrypted and has no offers yet.
    pub(super) fn new(file: &SealedImageFile, input: String, path: PathBuf) -> SharedImage {
        SharedImage {
            image: file.image,
            input,
            file: path,
            file_bytes: file.bytes.len(),
            encryption: None,
            is_location_removed: false,
            reveals_location: false,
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

    pub(super) async fn encrypt(
        &self,
        index: usize,
        expires: Option<UnixMillis>,
        gifts: &[GiftUpdate],
        until: Option<UnixMillis>,
    ) -> Result<(SealedImageFile, SharedImage), ShareError> {
        if let Some(image) = self.inputs[index].encrypted {
            let (file, path) = self.read_copy(image).await?;
            let entry = self.photos.entry_or(CatalogEntry::unknown(image));
            let source = source_beside(&path, &entry);
            let _output_path_guard = self.sharer.lock_output_path(&source).await;
            let payload = self.decrypt(&file, &entry, self.sharer.request.keep_location).await?;
            return self.encrypt_payload(&source, payload, expires, gifts, until).await;
        }
        let source = self.sources[index];
        // Images with the same output path are saved one at a time, so they are numbered in order.
        let _output_path_guard = self.sharer.lock_output_path(source).await;
        let original = self.read_original(index).await?;
        let contents = self.inputs[index].contents.clone();
        let is_only_for_owner = self.users.is_empty() && self.album.lock().is_none();
        let payload = if self.sharer.request.keep_location || is_only_for_owner {
            Payload { bytes: original, contents, location: None }
        } else {
            clean(original, contents).await?
        };
        self.encrypt_payload(source, payload, expires, gifts, until).await
    }

    /// Returns whether a copy has a location. If that is unknown, decrypts the copy to find out.
    pub(super) async fn has_location(&self, file: &SealedImageFile) -> Result<bool, SharingError> {
        let photos = self.photos;
        let entry = photos.entry_or(file.to_catalog_entry(photos.name(file.image), None));
        if let Some(location) = entry.location {
            return Ok(location == CopyLocation::Present);
        }
        let original = photos.session.open_as_owner(file).await?;
        let has_location = blocking(move || remove_location(&original) != Ok(None)).await;
        let location = if has_location { CopyLocation::Present } else { CopyLocation::Absent };
        photos.record_copy(CatalogEntry { location: Some(location), ..entry })?;
        Ok(has_location)
    }

    /// Gives the world a stand-in for each copy in the plan's `to_clean`, or else the fact that there is none.
    pub async fn make_stand_ins(&self, plan: &Plan) -> Result<(), ShareError> {
        let copies: Vec<(ImageId, Cleaning)> = plan.to_clean.clone().into_iter().collect();
        let make = async |&(image, cleaning): &(ImageId, Cleaning)| self.stand_in(image, cleaning).await;
        let record = |&(image, cleaning): &(ImageId, Cleaning), result: Result<ImageId, ShareError>| {
            self.photos.update(|world| world.stand_ins.insert(image, result.as_ref().ok().copied()));
            if let Err(error) = result {
                self.report_failure(self.label(cleaning.input, Some(image)), error, cleaning.is_requested);
            }
        };
        self.sharer.report_each(&copies, make, record).await
    }

    /// Returns a copy of the same contents without a location. That is `image` itself if it turns out to have none.
    /// The original may be gone, so a new copy is made by decrypting the old one.
    async fn stand_in(&self, image: ImageId, cleaning: Cleaning) -> Result<ImageId, ShareError> {
        let photos = self.photos;
        if let Some(existing) = photos.find_cleaned_copy(image)? {
            return Ok(existing);
        }
        let (file, path) = self.read_copy(image).await?;
        if !self.has_location(&file).await? {
            return Ok(image);
        }
        let entry = photos.entry_or(CatalogEntry::unknown(image));
        let keeps_location = false;
        let payload = self.decrypt(&file, &entry, keeps_location).await?;
        let source = source_beside(&path, &entry);
        let _output_path_guard = self.sharer.lock_output_path(&source).await;
        let expires = photos.read(|_, world| world.state(image)?.own_expiry());
        let (cleaned, mut report) = self.encrypt_payload(&source, payload, expires, &[], None).await?;
        report.input = self.label(cleaning.input, None).unwrap_or_else(|| path.display().to_string());
        self.just_encrypted.lock().insert(cleaned.image, report);
        let identity = &photos.session.identity;
        if let Some(metadata) = PreviewCache(identity).preview_metadata(image) {
            PreviewCache(identity).save_preview_metadata(cleaned.image, &metadata)?;
        }
        Ok(cleaned.image)
    }

    /// Returns what a new copy of the same contents holds.
    async fn decrypt(
        &self,
        file: &SealedImageFile,
        entry: &CatalogEntry,
        keeps_location: bool,
    ) -> Result<Payload, ShareError> {
        let bytes = Bytes::from(self.photos.session.open_as_owner(file).await?);
        if keeps_location || entry.is_cleaned() {
            return Ok(Payload { bytes, contents: entry.contents(), location: entry.location });
        }
        clean(bytes, entry.contents()).await
    }

    /// Encrypts a copy and saves its file. The copy and the views in its header are recorded before the file appears.
    async fn encrypt_payload(
        &self,
        source: &ImageSource,
        payload: Payload,
        expires: Option<UnixMillis>,
        gifts: &[GiftUpdate],
        until: Option<UnixMillis>,
    ) -> Result<(SealedImageFile, SharedImage), ShareError> {
        let (photos, request) = (self.photos, self.sharer.request);
        let Payload { bytes: plain, contents, location } = payload;
        let in_header = || gifts.iter().filter_map(|gift| Some((gift, gift.views_in_header?)));
        let quotas: BTreeMap<UserId, u64> = in_header().map(|(gift, views)| (gift.gave.holder, views)).collect();
        let start = now();
        let options = ShareOptions { expires, form: request.encoding, ..ShareOptions::default() };
        let bytes = photos.session.seal_locally((&source.name, &plain), &quotas, &options, &request.limits).await?;
        let file = SealedImageFile::parse(bytes, request.limits.clone())?;

        let entry =
            CatalogEntry { original: Some(contents), location, ..file.to_catalog_entry(source.name.clone(), None) };
        let rights = quotas.iter().map(|(user, views)| (*user, ViewBalance::with_views(*views))).collect();
        photos.update(|world| {
            world.catalog.insert(entry.clone());
            world.states.insert(file.image, Some(CopyState { expires, rights, ..CopyState::default() }));
        });
        photos.run(&Vec::from_iter(until.map(|until| Step::ExpireBy(file.image, until))), None).await?;
        let path = self.save(source, &file, entry, in_header().map(|(gift, _)| gift.entry(file.image)).collect())?;

        let mut report = SharedImage::new(&file, source.label(), path);
        report.encryption = Some((plain.len(), now().since(start)));
        if let Some(damage) = detect_corruption(&plain) {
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
}

/// Names a new copy like `entry`, and saves it beside the file at `path`.
fn source_beside(path: &Path, entry: &CatalogEntry) -> ImageSource {
    let directory = path.parent().unwrap_or(Path::new(""));
    ImageSource { name: entry.name.clone(), ..ImageSource::bytes(&entry.name, Bytes::new(), directory) }
}

async fn clean(original: Bytes, contents: Contents) -> Result<Payload, ShareError> {
    blocking(move || match remove_location(&original) {
        Ok(Some(cleaned)) => Ok(Payload { bytes: cleaned.into(), contents, location: Some(CopyLocation::Removed) }),
        Ok(None) => Ok(Payload { bytes: original, contents, location: Some(CopyLocation::Absent) }),
        Err(error) => Err(ShareError::LocationNotRemoved { format: error.format }),
    })
    .await
}
