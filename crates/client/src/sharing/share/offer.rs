//! Seals images, or finds the files that they were sealed to before, and offers them to users.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf, absolute};

use bytes::Bytes;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::InboxResponse;
use image_cloud_base::protocol::user::User;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_image::{ImageFileFormat, detect_corruption};
use parking_lot::Mutex;

use super::error::quote;
use super::{
    ClusterStorage, ImageSource, SentOffer, ShareError, ShareWarning, SharedImage, Sharer, blocking, is_rejection,
};
use crate::api::new_request_id;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::output_file::OutputDestination;
use crate::sharing::{PreviewMetadata, SealedImageFile, ShareOptions, SharingError};

/// The sealed files in the catalog, by the hash of their original.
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
    /// The result so far, without offers.
    pub shared: SharedImage,
    /// The name and, if requested and possible, the preview.
    pub metadata: PreviewMetadata,
}

impl SharedImage {
    /// Describes an image that was already sealed and has no offers yet.
    pub(in crate::sharing) fn new(file: &SealedImageFile, input: String, path: PathBuf) -> SharedImage {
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

impl Sharer<'_> {
    /// Gives every recipient their views of every image, and an offer.
    pub(super) async fn seal_and_offer(
        &self,
        images: &[ImageSource],
        recipients: &[(User, u64)],
    ) -> Result<(), ShareError> {
        let index = SealedImageIndex::new(self.session.identity.catalog_entries()?);
        let quotas: BTreeMap<UserId, u64> = recipients.iter().map(|(user, views)| (user.id, *views)).collect();
        let reused: Mutex<Vec<ImageId>> = Mutex::default();
        let share = async |source: &ImageSource| {
            let namesakes = self.wait_for_namesakes(source).await;
            let contents = source.read(&self.request.limits).await?;
            let mut sealed = self.seal_or_reuse(source, contents, &quotas, &index).await?;
            drop(namesakes);
            if sealed.shared.encryption.is_none() {
                reused.lock().push(sealed.file.image);
                self.session.set_quotas(&sealed.file, &quotas).await?;
            }
            if let Err(error) = self.offer(&mut sealed, recipients).await {
                return Err(self.not_offered(sealed.shared, recipients, error));
            }
            Ok(sealed.shared)
        };
        let report = |source: &ImageSource, result: Result<SharedImage, ShareError>| match result {
            Ok(shared) => self.report_image(shared),
            Err(error) => self.fail(Some(source.label()), error),
        };
        let finished = self.report_each(images, share, report).await;
        let names: Vec<&str> = recipients.iter().map(|(user, _)| user.name.as_str()).collect();
        let recorded = self.session.identity.record_direct_shares(&reused.into_inner(), &names);
        finished?;
        Ok(recorded?)
    }

    /// Returns the sealed file for `source`. Only a newly sealed file grants `quotas`.
    pub async fn seal_or_reuse(
        &self,
        source: &ImageSource,
        contents: Bytes,
        quotas: &BTreeMap<UserId, u64>,
        index: &SealedImageIndex,
    ) -> Result<SealedImage, ShareError> {
        // Only these formats can hold a sealed image. Probing a photo for one takes longer than sealing it.
        if matches!(ImageFileFormat::detect(&contents), Some(ImageFileFormat::Png | ImageFileFormat::WebP))
            && let Ok(file) = SealedImageFile::parse(contents.clone(), self.request.limits.clone())
        {
            return self.adopt(source, file).await;
        }
        let hash = OriginalImageHash::from_bytes(&contents);
        let mut sealed = match self.find_sealed(source, index.get(&hash)).await? {
            Some((file, path)) => self.add_to_catalog(source, file, path, hash)?,
            None => self.seal(source, &contents, quotas, hash).await?,
        };
        if let Some(kind) = self.request.preview {
            let (metadata, limits) = (std::mem::take(&mut sealed.metadata), self.request.limits.clone());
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
        let (limits, expires, start) = (&self.request.limits, self.request.expiry(), now());
        let options = ShareOptions { expires, form: self.request.encoding, ..ShareOptions::default() };
        let bytes = self.session.seal_locally((&source.name, original), quotas, &options, limits).await?;
        let file = SealedImageFile::parse(bytes, limits.clone())?;
        let path = self.save(source, &file)?;
        let mut sealed = self.add_to_catalog(source, file, path, hash)?;
        (sealed.shared.encryption, sealed.shared.expires) = (Some((original.len(), now().since(start))), expires);
        let damage = detect_corruption(original).map(|damage| damage.to_string());
        sealed.shared.warnings.extend(damage.map(|damage| ShareWarning::Corrupt { image: source.label(), damage }));
        Ok(sealed)
    }

    /// Saves a sealed file and returns its path. It does not yield, so Ctrl-C leaves no file that the catalog lacks.
    fn save(&self, source: &ImageSource, file: &SealedImageFile) -> Result<PathBuf, ShareError> {
        let written = match &source.destination {
            OutputDestination::Numbered(path) => self.outputs.save(path, &file.bytes)?,
            named => named.write(&file.bytes)?,
        };
        Ok(written.file().map_or_else(|| written.name().into(), Path::to_owned))
    }

    /// Accepts an input that is already sealed, if the user owns it.
    async fn adopt(&self, source: &ImageSource, file: SealedImageFile) -> Result<SealedImage, ShareError> {
        if self.request.expires_in.is_some() {
            return Err(ShareError::ExpiryOfEncrypted { image: source.label() });
        }
        let warning = self.expiry_warning(&file, source.label()).await?;
        let entry = self.session.identity.catalog_entry(file.image)?;
        let is_intact = |path: &PathBuf| fs::read(path).is_ok_and(|contents| contents == file.bytes);
        let known_path = || entry.and_then(|entry| entry.file).filter(is_intact);
        let path = match source.path().map(Path::to_owned).or_else(known_path) {
            Some(path) => path,
            None => self.save(source, &file)?,
        };
        let mut sealed = self.add_to_catalog(source, file, path, None)?;
        sealed.shared.warnings.extend(warning);
        Ok(sealed)
    }

    /// Returns a warning if recipients cannot open the image named `image`. Fails if the user does not own it.
    pub async fn expiry_warning(
        &self,
        file: &SealedImageFile,
        image: String,
    ) -> Result<Option<ShareWarning>, ShareError> {
        Ok(self.is_expired(file).await?.then_some(ShareWarning::Expired { image }))
    }

    /// Finds a usable file among `candidates`, the images sealed from the same original. It must be where a new file
    /// would be saved: under the default name, or under a numbered one.
    async fn find_sealed(
        &self,
        source: &ImageSource,
        candidates: &[CatalogEntry],
    ) -> Result<Option<(SealedImageFile, PathBuf)>, ShareError> {
        let OutputDestination::Numbered(default_path) = &source.destination else { return Ok(None) };
        // A new expiry requires a new header.
        if candidates.is_empty() || self.request.expires_in.is_some() {
            return Ok(None);
        }
        let namesakes = candidates.iter().filter(|entry| entry.name == source.name);
        // The folder may have been moved, so only the names of the recorded files count.
        let names = namesakes.filter_map(|entry| entry.file.as_ref()?.file_name()?.to_str());
        let numbered_prefix = format!("{}-", default_path.file_stem().unwrap_or_default().display());
        let mut names: Vec<&str> = names.filter(|name| name.starts_with(&numbered_prefix)).collect();
        names.sort_by_key(|name| (name.len(), *name));
        let mut paths = vec![default_path.clone()];
        paths.extend(names.iter().map(|name| default_path.with_file_name(name)));
        paths.dedup();
        for path in paths {
            let file = self.read_sealed(&path).await;
            let Some(file) = file.filter(|file| candidates.iter().any(|entry| entry.image == file.image)) else {
                continue;
            };
            if !self.claimed.lock().insert(file.image) {
                continue;
            }
            match self.is_expired(&file).await {
                Ok(false) => return Ok(Some((file, path))),
                Err(error) if !is_rejection(&error) => return Err(error.into()),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Reads a sealed file. Returns `None` if there is none at `path`.
    pub async fn read_sealed(&self, path: &Path) -> Option<SealedImageFile> {
        let limits = &self.request.limits;
        let bytes = if path.is_file() { ImageSource::file(path).read(limits).await.ok() } else { None };
        SealedImageFile::parse(bytes?, limits.clone()).ok()
    }

    /// Whether the permissions of the user's image have expired. Fails if the user does not own the image.
    async fn is_expired(&self, file: &SealedImageFile) -> Result<bool, SharingError> {
        let (session, query) = (self.session, file.rights_query(u64::MAX));
        let info = session.cluster.query_rights(session.signer(), new_request_id(), &query).await?;
        if info.owned.is_none() {
            return Err(SharingError::NotTheOwner);
        }
        Ok(info.expires.is_some_and(|expires| expires.0 <= unix_millis()))
    }

    /// Records the file's current path, from which `client serve` serves it. A known image keeps its name.
    fn add_to_catalog(
        &self,
        source: &ImageSource,
        file: SealedImageFile,
        path: PathBuf,
        original: impl Into<Option<OriginalImageHash>>,
    ) -> Result<SealedImage, ShareError> {
        let identity = &self.session.identity;
        let name = identity.catalog_entry(file.image)?.map_or_else(|| source.name.clone(), |entry| entry.name);
        let entry = file.to_catalog_entry(name.clone(), absolute(&path).ok());
        identity.save_catalog_entry(&CatalogEntry { original: original.into(), ..entry })?;
        let shared = SharedImage::new(&file, source.label(), path);
        Ok(SealedImage { file, shared, metadata: PreviewMetadata { name: Some(name), ..PreviewMetadata::default() } })
    }

    /// Uploads the image and offers it to the recipients in order. Each offer is added to `sealed.shared`, even if
    /// another one fails.
    pub async fn offer(&self, sealed: &mut SealedImage, recipients: &[(User, u64)]) -> Result<(), SharingError> {
        let SealedImage { file, shared, metadata } = sealed;
        let storage = self.request.storage;
        let is_uploaded = storage != ClusterStorage::Off && !recipients.is_empty();
        let upload = if is_uploaded { self.session.upload_blob(file, metadata).await } else { Ok(None) };
        let blob = match upload {
            Err(error) if storage == ClusterStorage::Preferred => {
                shared
                    .warnings
                    .push(ShareWarning::NotStored { image: shared.input.clone(), reason: error.to_string() });
                None
            }
            upload => upload?,
        };
        shared.is_stored = blob.is_some();
        let mut result = Ok(());
        for (user, views) in recipients {
            shared.warnings.extend(ShareWarning::for_recipient(user));
            match self.session.offer_with_blob(file, user, blob.as_ref()).await {
                Ok(InboxResponse { number, .. }) => {
                    shared.offers.push(SentOffer { user: user.name.clone(), views: *views, number });
                }
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    fn not_offered(&self, shared: SharedImage, recipients: &[(User, u64)], error: SharingError) -> ShareError {
        let remaining =
            recipients.iter().filter(|(user, _)| !shared.offers.iter().any(|offer| offer.user == user.name));
        let remaining: Vec<String> = remaining.map(|(user, views)| format!("{}={views}", user.name)).collect();
        let [file, to, user] =
            [&*shared.file.to_string_lossy(), &remaining.join(","), self.session.identity.name()].map(quote);
        let retry = format!("client share {file} --to {to} --user {user}");
        ShareError::NotOffered { file: shared.file, retry, source: Box::new(error) }
    }
}
