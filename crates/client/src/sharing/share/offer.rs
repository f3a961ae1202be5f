//! Seals (encrypts) images and offers them to users. An offer is a message in the recipient's inbox.
//!
//! The catalog is the local list of the user's sealed images. If it shows that an original was sealed before, the
//! existing file is reused, and the recipients' quotas (their numbers of views) are set in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf, absolute};

use bytes::Bytes;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::InboxResponse;
use image_cloud_base::protocol::sharing_api::OwnerDetails;
use image_cloud_base::protocol::user::{UnixMillis, User};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_image::{ImageFileFormat, detect_corruption};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::earlier_access::EarlierAccess;
use super::error::quote;
use super::restored_access::{Holder, PhotoAccess, other_copy_warning};
use super::{
    ClusterStorage, ImageSource, SentOffer, ShareError, ShareWarning, SharedImage, Sharer, blocking, is_rejection,
};
use crate::keystore::{CatalogEntry, OriginalImageHash, Records};
use crate::sharing::output_file::{OutputDestination, with_portable_name};
use crate::sharing::{PreviewMetadata, SealedImageFile, ShareOptions, SharingError};

/// The sealed files in the catalog, by the hash of their original. Share links' images are left out, because they have
/// no local file.
pub struct SealedImageIndex(BTreeMap<OriginalImageHash, Vec<CatalogEntry>>);

impl SealedImageIndex {
    pub fn new(catalog: impl IntoIterator<Item = CatalogEntry>) -> SealedImageIndex {
        let mut index: BTreeMap<OriginalImageHash, Vec<CatalogEntry>> = BTreeMap::new();
        for entry in catalog.into_iter().filter(|entry| entry.link.is_none()) {
            if let Some(original) = entry.original.clone() {
                index.entry(original).or_default().push(entry);
            }
        }
        SealedImageIndex(index)
    }

    pub fn get(&self, original: &OriginalImageHash) -> &[CatalogEntry] {
        self.0.get(original).map_or(&[], Vec::as_slice)
    }
}

/// One of the user's sealed files. It is in the catalog.
pub struct SealedImage {
    pub file: SealedImageFile,
    /// What the share reports about the image. Offers are added as they are sent.
    pub report: SharedImage,
    /// The name and, if requested and possible, the preview.
    pub metadata: PreviewMetadata,
}

/// What the images of one share have in common.
struct Offers<'a> {
    images: &'a [ImageSource],
    recipients: &'a [(User, u64)],
    quotas: BTreeMap<UserId, u64>,
    index: SealedImageIndex,
    earlier: &'a EarlierAccess<'a>,
    /// The existing files that have been used so far, even if a later step failed.
    reused: Mutex<Vec<ImageId>>,
    /// The files that the inputs of each name will reuse.
    planned_reuse: BTreeMap<&'a str, OnceCell<BTreeSet<ImageId>>>,
}

impl SharedImage {
    /// Describes an image that was already sealed and has no offers yet.
    pub(crate) fn new(file: &SealedImageFile, input: String, path: PathBuf, expires: Option<UnixMillis>) -> Self {
        let warning = has_passed(expires).then(|| ShareWarning::Expired { image: input.clone() });
        SharedImage {
            image: file.image,
            input,
            file: path,
            file_bytes: file.bytes.len(),
            encryption: None,
            offers: Vec::new(),
            expires,
            is_stored: false,
            warnings: Vec::from_iter(warning),
        }
    }
}

impl Sharer<'_> {
    /// Gives every recipient their views of every image, and an offer.
    pub(super) async fn seal_and_offer(
        &self,
        images: &[ImageSource],
        recipients: &[(User, u64)],
        catalog: Records<CatalogEntry>,
        earlier: &EarlierAccess<'_>,
    ) -> Result<(), ShareError> {
        let index = SealedImageIndex::new(catalog.all()?);
        let quotas: BTreeMap<UserId, u64> = recipients.iter().map(|(user, views)| (user.id, *views)).collect();
        let planned_reuse = images.iter().map(|source| (source.name.as_str(), OnceCell::new())).collect();
        let batch = Offers { images, recipients, quotas, index, earlier, reused: Mutex::default(), planned_reuse };
        let share = async |source: &ImageSource| self.share_one(source, &batch).await;
        let on_result = |source: &ImageSource, result: Result<SharedImage, ShareError>| match result {
            Ok(report) => self.report_image(report),
            Err(error) => self.fail(Some(source.label()), error),
        };
        let share_result = self.report_each(images, share, on_result).await;

        // A reused image may be in an album. Record that it was also shared directly, even if the batch stopped early,
        // so that a removal from the album does not revoke these views.
        let names: Vec<&str> = recipients.iter().map(|(user, _)| user.name.as_str()).collect();
        let record_result = self.session.identity.record_direct_shares(&batch.reused.into_inner(), &names);
        share_result?;
        Ok(record_result?)
    }

    async fn share_one(&self, source: &ImageSource, batch: &Offers<'_>) -> Result<SharedImage, ShareError> {
        let Offers { recipients, quotas, index, earlier, reused, .. } = batch;
        // Images with the same output path are saved one at a time, so they are numbered in order.
        let output_path_guard = self.lock_output_path(source).await;
        let contents = source.read(&self.request.limits).await?;
        // A new file grants its views as soon as it exists, so this lookup, which may fail, comes first.
        let mut photo = earlier.of_original(&OriginalImageHash::from_bytes(&contents)).await?;
        let mut sealed = self.seal_or_reuse(source, contents, quotas, index).await?;
        drop(output_path_guard);

        let is_reused = sealed.report.encryption.is_none();
        if is_reused {
            // The input may be the sealed file, whose hash is not that of the original.
            photo = earlier.of_sealed(sealed.file.image).await?;
        }
        // Warn first, because the views may be set even if the share then fails or is interrupted.
        for warning in self.warnings_for(&photo, &sealed.report, batch).await {
            self.warn(warning.clone());
            sealed.report.warnings.push(warning);
        }
        if is_reused {
            reused.lock().push(sealed.file.image);
            self.session.set_quotas(&sealed.file, quotas).await?;
        }
        match self.offer(&mut sealed, recipients).await {
            Ok(()) => Ok(sealed.report),
            Err(error) => Err(self.not_offered_error(sealed.report, recipients, error)),
        }
    }

    /// Describes the access that sharing `image` gives back, and the access that outlasts its expiry.
    async fn warnings_for(&self, photo: &PhotoAccess, image: &SharedImage, batch: &Offers<'_>) -> Vec<ShareWarning> {
        let owner = self.session.identity.name();
        let mut warnings = Vec::new();
        for (user, views) in batch.recipients {
            let restriction = photo.lifted_restriction(image.image, &Holder::User(user.id), &user.name);
            if let Some(restriction) = restriction.filter(|_| *views > 0) {
                warnings.push(restriction.user_warning(&user.name, image.image, &image.input, owner));
            }
            for copy in photo.copies_open_to(user).filter(|copy| *copy != image.image) {
                if self.request.expires_in.is_some() && !self.reuses(copy, batch).await {
                    warnings.push(other_copy_warning(&user.name, copy, &image.input, owner));
                }
            }
        }
        warnings
    }

    /// Whether the batch shares `copy` too, e.g. for an identical input. A failure only causes a needless warning.
    async fn reuses(&self, copy: ImageId, batch: &Offers<'_>) -> bool {
        let Ok(Some(entry)) = self.session.identity.catalog_entry(copy) else { return false };
        let Some(planned) = batch.planned_reuse.get(entry.name.as_str()) else { return false };
        let rehearse = async || {
            let rehearsal = Sharer::new(self.session, self.request, &|_event| ());
            let mut images = BTreeSet::new();
            for source in batch.images.iter().filter(|source| source.name == entry.name) {
                let Ok(contents) = source.read(&self.request.limits).await else { continue };
                let candidates = batch.index.get(&OriginalImageHash::from_bytes(&contents));
                let claim = rehearsal.claim_reusable_file(source, candidates, &batch.quotas).await;
                images.extend(claim.ok().flatten().map(|(file, ..)| file.image));
            }
            images
        };
        planned.get_or_init(rehearse).await.contains(&copy)
    }

    /// Returns the sealed file for `source`. A new file has `quotas` in its header. For a reused file, the caller must
    /// set them.
    pub async fn seal_or_reuse(
        &self,
        source: &ImageSource,
        contents: Bytes,
        quotas: &BTreeMap<UserId, u64>,
        index: &SealedImageIndex,
    ) -> Result<SealedImage, ShareError> {
        // The input may already be sealed. Parsing is slow, so try it only for the formats that sealed files can have.
        if matches!(ImageFileFormat::detect(&contents), Some(ImageFileFormat::Png | ImageFileFormat::WebP))
            && let Ok(file) = SealedImageFile::parse(contents.clone(), self.request.limits.clone())
        {
            return self.adopt_sealed_input(source, file).await;
        }
        let hash = OriginalImageHash::from_bytes(&contents);
        let mut sealed = match self.claim_reusable_file(source, index.get(&hash), quotas).await? {
            Some((file, path, expires)) => self.add_to_catalog(source, file, path, expires, Some(hash))?,
            None => self.seal(source, &contents, quotas, hash).await?,
        };
        if let Some(kind) = self.request.preview {
            let metadata = std::mem::take(&mut sealed.metadata);
            let limits = self.request.limits.clone();
            sealed.metadata = blocking(move || metadata.with_preview(&contents, kind, &limits)).await;
        }
        Ok(sealed)
    }

    async fn seal(
        &self,
        source: &ImageSource,
        original: &Bytes,
        quotas: &BTreeMap<UserId, u64>,
        hash: OriginalImageHash,
    ) -> Result<SealedImage, ShareError> {
        let limits = &self.request.limits;
        let expires = self.request.expiry();
        let start = now();
        let options = ShareOptions { expires, form: self.request.encoding, ..ShareOptions::default() };
        let bytes = self.session.seal_locally((&source.name, original), quotas, &options, limits).await?;
        let file = SealedImageFile::parse(bytes, limits.clone())?;
        let path = self.save(source, &file)?;
        let mut sealed = self.add_to_catalog(source, file, path, None, Some(hash))?;

        sealed.report.encryption = Some((original.len(), now().since(start)));
        // Set this afterwards, because the warning about an expired image advises a renewal, which its header forbids.
        sealed.report.expires = expires;
        if let Some(damage) = detect_corruption(original) {
            sealed.report.warnings.push(ShareWarning::Corrupt { image: source.label(), damage: damage.to_string() });
        }
        Ok(sealed)
    }

    /// Saves a sealed file and returns its path. This function is not async, so that Ctrl-C cannot cancel the share
    /// between saving the file and adding it to the catalog.
    fn save(&self, source: &ImageSource, file: &SealedImageFile) -> Result<PathBuf, ShareError> {
        let written = match &source.destination {
            OutputDestination::Numbered(path) => self.outputs.save(path, &file.bytes)?,
            named => named.write(&file.bytes)?,
        };
        match written.file() {
            Some(path) => Ok(path.to_owned()),
            None => Ok(written.name().into()),
        }
    }

    /// Accepts an input that is already sealed, if the user owns it.
    async fn adopt_sealed_input(&self, source: &ImageSource, file: SealedImageFile) -> Result<SealedImage, ShareError> {
        if self.request.expires_in.is_some() {
            return Err(ShareError::ExpiryOfEncrypted { image: source.label() });
        }
        let (expires, _) = self.own_rights(&file).await?;
        let entry = self.session.identity.catalog_entry(file.image)?;
        // The image needs a file on disk: the input itself, an identical file from the catalog, or else a new one.
        let path = if let Some(input_path) = source.path() {
            input_path.to_owned()
        } else if let Some(catalog_path) = entry.and_then(|entry| entry.file)
            && fs::read(&catalog_path).is_ok_and(|contents| contents == file.bytes)
        {
            catalog_path
        } else {
            self.save(source, &file)?
        };
        self.add_to_catalog(source, file, path, expires, None)
    }

    /// Claims a usable file among `candidates`, the images sealed from the same original. Looks only where a new file
    /// would be saved: under the default name, or under a numbered one.
    async fn claim_reusable_file(
        &self,
        source: &ImageSource,
        candidates: &[CatalogEntry],
        quotas: &BTreeMap<UserId, u64>,
    ) -> Result<Option<(SealedImageFile, PathBuf, Option<UnixMillis>)>, ShareError> {
        // Any other destination was named by the user, who expects a new file there.
        let OutputDestination::Numbered(default_path) = &source.destination else { return Ok(None) };
        if candidates.is_empty() {
            return Ok(None);
        }
        for path in reusable_paths(default_path, &source.name, candidates) {
            let Some(file) = self.read_sealed(&path).await else { continue };
            let is_candidate = candidates.iter().any(|entry| entry.image == file.image);
            if !is_candidate {
                continue;
            }
            // Two inputs with identical contents must not reuse the same sealed file.
            let is_first_claim = self.claimed_for_reuse.lock().insert(file.image);
            if !is_first_claim {
                continue;
            }
            let (expires, OwnerDetails { terms, .. }) = match self.own_rights(&file).await {
                Ok(found) => found,
                // The cluster no longer accepts this file, e.g. because its key was retired.
                Err(error) if is_rejection(&error) => continue,
                Err(error) => return Err(error.into()),
            };
            let names_all = quotas.keys().all(|user| terms.rights.contains_key(user));
            let is_repeat = names_all && expires == terms.expires && self.request.is_close_to_expiry(expires);
            if !has_passed(expires) && (self.request.expires_in.is_none() || is_repeat) {
                return Ok(Some((file, path, expires)));
            }
        }
        Ok(None)
    }

    /// Reads a sealed file. Returns `None` if there is none at `path`.
    pub async fn read_sealed(&self, path: &Path) -> Option<SealedImageFile> {
        let limits = &self.request.limits;
        if !path.is_file() {
            return None;
        }
        let bytes = ImageSource::file(path).read(limits).await.ok()?;
        SealedImageFile::parse(bytes, limits.clone()).ok()
    }

    /// Whether the file at `path` is `image`, which must have been sealed before this command.
    pub async fn file_holds_image(&self, path: &Path, image: ImageId) -> bool {
        if let Some(found) = self.found_images.lock().get(path) {
            return *found == Some(image);
        }
        let found = self.read_sealed(path).await.map(|file| file.image);
        self.found_images.lock().insert(path.to_owned(), found);
        found == Some(image)
    }

    /// Returns an image's current expiry and permissions. Fails if the user does not own the image.
    pub async fn own_rights(&self, file: &SealedImageFile) -> Result<(Option<UnixMillis>, OwnerDetails), SharingError> {
        let info = self.session.current_rights(file).await?;
        Ok((info.expires, info.owned.ok_or(SharingError::NotTheOwner)?))
    }

    /// Records the file's current path, from which `client serve` serves it. A known image keeps its name.
    fn add_to_catalog(
        &self,
        source: &ImageSource,
        file: SealedImageFile,
        path: PathBuf,
        expires: Option<UnixMillis>,
        original: Option<OriginalImageHash>,
    ) -> Result<SealedImage, ShareError> {
        let identity = &self.session.identity;
        let name = match identity.catalog_entry(file.image)? {
            Some(known) => known.name,
            None => source.name.clone(),
        };
        let entry = file.to_catalog_entry(name.clone(), absolute(&path).ok());
        identity.save_catalog_entry(&CatalogEntry { original, ..entry })?;
        let report = SharedImage::new(&file, source.label(), path, expires);
        Ok(SealedImage { file, report, metadata: PreviewMetadata { name: Some(name), ..PreviewMetadata::default() } })
    }

    /// Uploads the image and offers it to the recipients in order. Each offer is added to `sealed.report`, even if
    /// another one fails.
    pub async fn offer(&self, sealed: &mut SealedImage, recipients: &[(User, u64)]) -> Result<(), SharingError> {
        let SealedImage { file, report, metadata } = sealed;
        let storage = self.request.storage;
        let mut blob = None;
        if storage != ClusterStorage::Off && !recipients.is_empty() {
            match self.session.upload_blob(file, metadata).await {
                Ok(uploaded) => blob = uploaded,
                Err(error) if storage == ClusterStorage::Preferred => {
                    let warning = ShareWarning::NotStored { image: report.input.clone(), reason: error.to_string() };
                    report.warnings.push(warning);
                }
                Err(error) => return Err(error),
            }
        }
        report.is_stored = blob.is_some();

        let mut first_error = None;
        for (user, views) in recipients {
            report.warnings.extend(ShareWarning::for_recipient(user));
            match self.session.offer_with_blob(file, user, blob.as_ref()).await {
                Ok(InboxResponse { number, .. }) => {
                    report.offers.push(SentOffer { user: user.name.clone(), views: *views, number });
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Wraps `error` with the command that offers the image to the remaining recipients.
    fn not_offered_error(&self, report: SharedImage, recipients: &[(User, u64)], error: SharingError) -> ShareError {
        let mut remaining = Vec::new();
        for (user, views) in recipients {
            let has_offer = report.offers.iter().any(|offer| offer.user == user.name);
            if !has_offer {
                remaining.push(format!("{}={views}", user.name));
            }
        }
        let file = quote(&report.file.to_string_lossy());
        let to = quote(&remaining.join(","));
        let user = quote(self.session.identity.name());
        let retry = format!("client share {file} --to {to} --user {user}");
        ShareError::NotOffered { file: report.file, retry, source: Box::new(error) }
    }
}

fn has_passed(expires: Option<UnixMillis>) -> bool {
    expires.is_some_and(|expires| expires.0 <= unix_millis())
}

/// Returns the paths at which to look for an earlier sealed file: `default_path`, followed by its variants
/// (e.g. `locked_cat-2.png`) that `candidates` record for an original named `original_name`.
fn reusable_paths(default_path: &Path, original_name: &str, candidates: &[CatalogEntry]) -> Vec<PathBuf> {
    let numbered_prefix = format!("{}-", default_path.file_stem().unwrap_or_default().display());
    let is_variant = |name: &str| {
        let name = with_portable_name(Path::new(name));
        default_path.ends_with(&name) || name.to_string_lossy().starts_with(&numbered_prefix)
    };
    // The folder may have been moved, so use only the file name of each recorded path.
    let mut names: Vec<&str> = candidates
        .iter()
        .filter(|entry| entry.name == original_name)
        .filter_map(|entry| entry.file.as_ref()?.file_name()?.to_str())
        .filter(|name| is_variant(name))
        .collect();
    // Shorter names come first, so that `-2` precedes `-10`.
    names.sort_by_key(|name| (name.len(), *name));

    let mut paths = vec![default_path.to_owned()];
    paths.extend(names.iter().map(|name| default_path.with_file_name(name)));
    paths.dedup();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_files_of_the_same_name_are_tried_in_numeric_order_in_the_current_folder() {
        let entry = |name: &str, file: &str| CatalogEntry {
            image: ImageId([1; 32]),
            name: name.to_owned(),
            file: Some(Path::new("old").join(file)),
            header: String::new(),
            original: None,
            link: None,
        };
        let candidates = [
            entry("a.jpg", "locked_a-10.png"),
            entry("a.jpg", "locked_a-2.png"),
            entry("a.png", "locked_a-3.png"),
            entry("a.jpg", "locked_ab.png"),
            entry("a.jpg", "locked_a.png"),
        ];
        let expected = ["locked_a.png", "locked_a-2.png", "locked_a-10.png"].map(|name| Path::new("new").join(name));
        assert_eq!(reusable_paths(&expected[0], "a.jpg", &candidates), expected);
    }
}
