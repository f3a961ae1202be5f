//! Reads the inputs of a share or an album edit, and carries out its plan: first what takes away, and then what
//! gives.
//!
//! If one image fails, the others are still delivered. A plan also includes work that earlier commands left undone.
//! This command did not request that work, so its failures are only warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use image_cloud_client::SealedImageFile;
use image_cloud_image::{ImageFileFormat, has_sealed_prefix, may_be_reencoded};
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::InboxRequest;
use image_cloud_protocol::user::User;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{ImageSource, ShareError, ShareFailure, ShareWarning, SharedImage, Sharer, blocking};
use crate::SharingError;
use crate::album_record::AlbumRecord;
use crate::output_file::OutputDestination;
use crate::photos::entry::{Contents, Place};
use crate::photos::plan::{Delivery, Plan, Target};
use crate::photos::record::Holding;
use crate::photos::step::Step;
use crate::photos::world::Input;
use crate::photos::{Photos, capture_time};

pub struct Execution<'a> {
    pub sharer: &'a Sharer<'a>,
    pub photos: &'a Photos<'a>,
    pub users: BTreeMap<UserId, User>,
    /// The source of each input.
    pub(super) sources: Vec<&'a ImageSource>,
    pub inputs: Vec<Input>,
    /// The album that is edited, as it was last saved.
    pub album: Mutex<Option<AlbumRecord>>,
    /// The numbers of the offers whose stored image the cluster has lost.
    pub lost_offers: BTreeMap<Holding, Vec<u64>>,
    /// The reports of the images that were encrypted ahead of their delivery.
    pub(super) just_encrypted: Mutex<BTreeMap<ImageId, SharedImage>>,
    /// The blobs of the owner's offers that the cluster still has. They are listed when the first one is needed.
    pub(super) stored_blobs: OnceCell<BTreeSet<BlobRef>>,
}

impl<'a> Execution<'a> {
    pub fn new(sharer: &'a Sharer<'a>, photos: &'a Photos<'a>, users: impl IntoIterator<Item = User>) -> Execution<'a> {
        let users: BTreeMap<UserId, User> = users.into_iter().map(|user| (user.id, user)).collect();
        users.values().for_each(|user| photos.add_user(user));
        Execution {
            sharer,
            photos,
            users,
            sources: Vec::new(),
            inputs: Vec::new(),
            album: Mutex::default(),
            lost_offers: BTreeMap::new(),
            just_encrypted: Mutex::default(),
            stored_blobs: OnceCell::new(),
        }
    }

    /// Identifies and records the inputs, and finds their encrypted files. An unreadable input fails alone.
    pub async fn read_inputs(
        &mut self,
        sources: &[&'a ImageSource],
        members: &BTreeSet<ImageId>,
    ) -> Result<(), ShareError> {
        let results = self.sharer.for_each(sources, async |source| self.identify(source).await).await?;
        for (source, result) in sources.iter().zip(results) {
            match result {
                Ok(input) => {
                    self.sources.push(source);
                    self.inputs.push(input);
                }
                Err(error) => self.sharer.fail(Some(source.label()), error),
            }
        }
        self.photos.see(&mut self.inputs)?;
        for input in &self.inputs {
            if let Some(path) = input.place.as_ref().and_then(Place::path) {
                self.photos.update(|world| world.originals.insert(path.to_owned(), input.contents.clone()));
            }
        }
        let wants_files = !self.users.is_empty() || self.sharer.request.links.is_empty();
        for (source, input) in self.sources.iter().zip(&mut self.inputs).filter(|_| wants_files) {
            // Any other destination was named by the user, who expects a new file there.
            if let OutputDestination::Numbered(default_path) = &source.destination {
                self.photos.find_files(input, default_path, members)?;
            }
        }
        Ok(())
    }

    /// Drops the inputs with these indexes, which have failed.
    pub fn drop_inputs(&mut self, failed: &[usize]) {
        for &index in failed.iter().rev() {
            self.sources.remove(index);
            self.inputs.remove(index);
        }
    }

    async fn identify(&self, source: &ImageSource) -> Result<Input, ShareError> {
        let limits = &self.sharer.request.limits;
        let bytes = source.read(limits).await?;
        // Parsing is slow, so try it only for files that can be encrypted ones.
        let may_be_encrypted = has_sealed_prefix(&bytes)
            || may_be_reencoded(&bytes)
            || ImageFileFormat::detect(&bytes) == Some(ImageFileFormat::WebP);
        if may_be_encrypted && let Ok(file) = SealedImageFile::parse(bytes.clone(), limits.clone()) {
            let input = self.identify_encrypted(source, &file).await?;
            return Ok(Input { label: source.label(), is_in_folder: source.is_in_folder, ..input });
        }
        if source.is_own_copy() {
            return Err(ShareError::Changed { image: source.label() });
        }
        let (path, name) = (source.path().map(PathBuf::from), source.name.clone());
        Ok(blocking(move || match path {
            Some(path) => Input::of_file(&path, &bytes),
            None => Input::of_upload(&name, Contents::from_bytes(&bytes), capture_time(&bytes)),
        })
        .await)
    }

    async fn identify_encrypted(&self, source: &ImageSource, file: &SealedImageFile) -> Result<Input, ShareError> {
        let request = self.sharer.request;
        let is_album = self.album.lock().is_some();
        let is_only_for_links = !request.links.is_empty() && self.users.is_empty();
        if !is_album && is_only_for_links && !source.is_own_copy() {
            return Err(ShareError::LinkToEncrypted { image: source.label() });
        }
        if !is_album && !is_only_for_links && request.expires_in.is_some() {
            return Err(ShareError::ExpiryOfEncrypted { image: source.label() });
        }
        let known = self.photos.read(|_, world| world.catalog.get(file.image).cloned());
        // The image needs a file on disk: the input itself, an identical file from the catalog, or else a new one.
        let is_identical = |path: &PathBuf| fs::read(path).is_ok_and(|contents| contents == file.bytes);
        let recorded = || known.as_ref().and_then(|entry| entry.file.clone()).filter(is_identical);
        let path = if let Some(path) = source.path().map(PathBuf::from).or_else(recorded) {
            path
        } else {
            self.photos.session.current_rights(file).await?.owned.ok_or(SharingError::NotTheOwner)?;
            let entry = known.unwrap_or_else(|| file.to_catalog_entry(source.name.clone(), None));
            self.save(source, file, entry, Vec::new())?
        };
        Ok(self.photos.identify_file(file, &source.name, path).await?)
    }

    /// Reads an original again. It must not have changed, because the plan is for its contents.
    pub(super) async fn read_original(&self, input: usize) -> Result<Bytes, ShareError> {
        let original = self.sources[input].read(&self.sharer.request.limits).await?;
        if Contents::from_bytes(&original) != self.inputs[input].contents {
            return Err(ShareError::Changed { image: self.inputs[input].label.clone() });
        }
        Ok(original)
    }

    /// Reads the encrypted file of a copy.
    pub async fn read_copy(&self, image: ImageId) -> Result<(SealedImageFile, PathBuf), ShareError> {
        let (name, path) = self.photos.read(|_, world| {
            let recorded = || world.catalog.get(image)?.file.clone();
            (world.catalog.name(image), world.files.get(&image).cloned().or_else(recorded).unwrap_or_default())
        });
        let limits = &self.sharer.request.limits;
        if path.is_file()
            && let Ok(bytes) = ImageSource::file(&path).read(limits).await
            && let Ok(file) = SealedImageFile::parse(bytes, limits.clone())
            && file.image == image
        {
            return Ok((file, path));
        }
        match &*self.album.lock() {
            Some(record) => {
                Err(ShareError::EncryptedFileMissing { image: name, path, album: record.album.name.clone() })
            }
            None => Err(ShareError::Changed { image: path.display().to_string() }),
        }
    }

    pub fn save_album(&self, record: AlbumRecord) -> Result<(), ShareError> {
        let result = self.photos.session.album_store().save_album_record(&record);
        self.photos.update(|world| {
            world.albums.retain(|other| other.album.name != record.album.name);
            world.albums.push(record.clone());
        });
        *self.album.lock() = Some(record);
        Ok(result?)
    }

    /// Records the plan, and closes what it lists. Every step runs before the first error is returned, so that access
    /// ends even if the disk is full.
    pub async fn restrict(&self, plan: &mut Plan) -> Result<(), ShareError> {
        let photos = self.photos;
        photos.log(std::mem::take(&mut plan.entries))?;
        let mut result = plan.album.take().map_or(Ok(()), |record| self.save_album(record));
        for link in plan.close_links.iter().filter_map(|id| photos.link(*id)) {
            result = result.and(photos.session.withdraw_share_link(&link).await.map(drop).map_err(ShareError::from));
        }
        self.run_each(&plan.repairs).await.and(result)?;

        let mut album = self.album.lock().clone();
        if album.as_mut().is_some_and(AlbumRecord::finish_removals) {
            album.map_or(Ok(()), |record| self.save_album(record))?;
        }
        for (user, images) in &plan.kept_directly {
            let user = self.users.get(user).map_or_else(|| user.to_string(), |user| user.name.clone());
            self.sharer.warn(ShareWarning::DirectShareKept { user, images: *images });
        }
        Ok(())
    }

    /// Runs independent lists of steps, a few at a time.
    pub(super) async fn run_each(&self, lists: &[Vec<Step>]) -> Result<(), ShareError> {
        let run = async |steps: &Vec<Step>| Ok(self.photos.run(steps, None).await?);
        self.sharer.for_each(lists, run).await?.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Gives what the plan lists, and reports what it withholds.
    pub async fn give_all(&self, plan: &Plan) -> Result<(), ShareError> {
        for &(skipped, chosen) in &plan.duplicates {
            let (image, same_as) = (self.inputs[skipped].label.clone(), self.inputs[chosen].label.clone());
            self.sharer.warn(ShareWarning::SamePhoto { image, same_as });
        }
        if !plan.withheld.is_empty() {
            self.sharer.warn(ShareWarning::Withheld(plan.withheld.clone()));
        }
        // A share prints its links first, because the user is waiting for their addresses.
        let is_album = self.album.lock().is_some();
        if !is_album {
            self.update_links(&plan.links, plan.known_blocks).await?;
        }
        let deliver = async |delivery: &Delivery| self.deliver(delivery, plan.known_blocks).await;
        let report = |delivery: &Delivery, result| match (result, delivery.target) {
            (Ok(image), _) => self.sharer.report_image(image),
            (Err(error), Target::Existing(image)) => {
                self.report_failure(self.label(delivery.input, Some(image)), error, delivery.is_requested);
            }
            (Err(error), Target::New { .. }) => self.report_failure(self.label(delivery.input, None), error, true),
        };
        self.sharer.report_each(&plan.deliveries, deliver, report).await?;
        self.withdraw_stale_offers(plan).await?;
        if is_album {
            self.update_links(&plan.links, plan.known_blocks).await?;
        }
        if plan.is_all_withheld { Err(ShareError::AllWithheld) } else { Ok(()) }
    }

    async fn withdraw_stale_offers(&self, plan: &Plan) -> Result<(), ShareError> {
        if plan.stale_offers.is_empty() {
            return Ok(());
        }
        let mut offers = self.photos.open_offers().await?;
        offers.retain(|offer| {
            let holding = offer.to.as_ref().map(|user| (offer.image, user.id));
            let is_closed = |holding| !self.photos.read(|_, world| world.permission(holding).is_active());
            holding.is_some_and(|holding| plan.stale_offers.contains(&holding) && is_closed(holding))
        });
        let numbers: Vec<u64> = offers.iter().map(|offer| offer.number).collect();
        let close =
            async |&number: &u64| Ok(self.photos.session.send_inbox_request(&InboxRequest::Close { number }).await?);
        self.sharer.for_each(&numbers, close).await?.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Names an image in a failure.
    pub(super) fn label(&self, input: Option<usize>, image: Option<ImageId>) -> Option<String> {
        let of_image = || image.map(|image| self.photos.name(image));
        input.map(|input| self.inputs[input].label.clone()).or_else(of_image)
    }

    /// Reports a failure if the command requested the work, and a warning if an earlier one left it undone.
    pub(super) fn report_failure(&self, image: Option<String>, error: ShareError, is_requested: bool) {
        if is_requested {
            self.sharer.fail(image, error);
        } else {
            self.sharer.warn(ShareWarning::AlbumIncomplete { reason: ShareFailure { image, error }.to_string() });
        }
    }
}
