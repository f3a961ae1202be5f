//! Encrypts the images that an edit adds, and finds the album's images that they replace.
//!
//! To *seal* an original is to encrypt it into a file with its own image ID. The *catalog* is this machine's list of
//! sealed files. It has the hash of each original, so an unchanged original is not sealed twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use image_cloud_base::id::ImageId;
use tokio::sync::Mutex;

use super::deliver::AddedImage;
use super::observe::AlbumContext;
use super::originals::{name_next_to, without_repeated_names};
use super::plan::Changes;
use super::plan::names::{Input, Location, Namesake};
use super::possible_edits::find_revocations;
use super::record::{NamesByImage, OriginalName};
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::names::normalize_name;
use crate::sharing::share::{EditedFile, OtherFile, SealedImageIndex, Sharer};
use crate::sharing::{AlbumRemoval, ImageSource, PreviewMetadata, ShareError, ShareRequest};

/// The result of sealing one input.
struct SealOutcome<'a> {
    input: Input,
    /// `None` if the album already has the image with an intact file, or an earlier input added it.
    added: Option<AddedImage<'a>>,
}

/// Indexes of the images that were sealed before this edit.
struct KnownImages<'a> {
    in_album: SealedImageIndex,
    in_catalog: SealedImageIndex,
    /// The album's images and their names, by normalized file name.
    by_name: BTreeMap<String, Vec<(&'a CatalogEntry, OriginalName)>>,
    /// The contents that this edit has removed by name. Added again, they inherit nothing from a similar name.
    removed: BTreeSet<&'a OriginalImageHash>,
}

/// The image that this edit has sealed from each content. An input locks its entry while it is being sealed, so that an
/// equal input waits for the result.
type NewImages = BTreeMap<OriginalImageHash, Arc<Mutex<Option<ImageId>>>>;

impl AlbumContext<'_> {
    /// Seals the images without granting views, so that an interruption leaves no access outside the album. Adds them
    /// to `changes`. Each image that they replace is recorded in both `changes` and `removals`.
    pub async fn seal_images<'s>(
        &mut self,
        sources: &'s [ImageSource],
        removed: &BTreeSet<ImageId>,
        changes: &mut Changes,
        removals: &mut Vec<AlbumRemoval>,
    ) -> Result<BTreeMap<ImageId, AddedImage<'s>>, ShareError> {
        // The edit's expiry applies to links only, so the images are sealed by a `Sharer` whose request has none.
        let request = ShareRequest { expires_in: None, ..self.sharer.request.clone() };
        let sharer_without_expiry = Sharer::new(self.sharer.session, &request, &|_event| ());
        let names: NamesByImage = self.record.images().map(|image| (image, self.names_of(image))).collect();
        let known = self.known_images(&names, removed);
        let sources = without_repeated_names(sources);
        let new_images = Mutex::default();
        let seal_source =
            async |source: &&'s ImageSource| self.seal_image(source, &sharer_without_expiry, &known, &new_images).await;
        let results = self.sharer.for_each(&sources, seal_source).await?;

        let mut inputs = Vec::new();
        let mut descriptions = BTreeMap::new();
        let mut added = BTreeMap::new();
        for (source, result) in sources.iter().zip(results) {
            let SealOutcome { input, added: details } = match result {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.sharer.fail(Some(source.label()), error);
                    continue;
                }
            };
            if let Some(entry) = self.sharer.session.identity.catalog_entry(input.image)? {
                self.catalog.insert(input.image, entry);
            }
            match details {
                Some(details) => _ = added.insert(input.image, details),
                None if input.nearby_images().contains(&input.image) => {}
                None => {
                    let image = self.image_name(input.image);
                    self.announce(&format!("skipped {}: it is a duplicate of the album's image {image}", input.label));
                }
            }
            for old in input.proven_originals() {
                descriptions.insert(old, format!("the previous version of {}", source.name));
            }
            if let Some(lost) = input.lost_copy {
                descriptions.insert(lost, format!("the previous copy of {}", source.name));
            }
            inputs.push(input);
        }

        self.plan_inputs(&inputs, &names, changes).await;
        for image in changes.superseded_images() {
            if let Some(selector) = descriptions.remove(&image) {
                removals.push(AlbumRemoval::Image { selector, image });
            }
        }
        Ok(added)
    }

    /// Adds the inputs to `changes`, and announces each previous version that stays.
    async fn plan_inputs(&self, inputs: &[Input], names: &NamesByImage, changes: &mut Changes) {
        let mut files: BTreeMap<_, _> =
            inputs.iter().map(|input| (input.image, OtherFile::unedited(&input.label))).collect();
        for old in inputs.iter().flat_map(Input::proven_originals) {
            files.extend(self.find_other_version(old, inputs).await.map(|file| (old, file)));
        }
        changes.add_inputs(inputs, names, |image| files.contains_key(&image));
        let images = &(&self.record.album.pictures | &changes.add_images) - &changes.superseded_images();
        let renamed: BTreeSet<_> =
            inputs.iter().filter(|input| input.has_new_name()).map(|input| input.image).collect();
        let revoked: BTreeSet<_> = find_revocations(&self.record, &self.current).into_values().flatten().collect();
        let is_revoked =
            &|image| changes.old_versions_of(image).chain([image]).any(|version| revoked.contains(&version));

        // Old contents can also stay as another image, such as the replacement of a lost encrypted file.
        let kept_as = |old| images.iter().filter(move |image| self.original_hash(**image) == self.original_hash(old));
        for input in inputs {
            let edit =
                EditedFile { album: &self.record.album.name, path: &input.label, image: input.image, is_revoked };
            for &kept in input.proven_originals().into_iter().flat_map(kept_as) {
                // After a renumbering, each photo is at another photo's path, although none was edited.
                if input.is_new || !renamed.contains(&kept) {
                    self.announce(&edit.kept_version_warning(kept, files.get(&kept)));
                }
            }
            for old in input.guessed_originals() {
                let has_expiry = self.current.expiries.contains_key(&old);
                self.announce(&edit.guess_warning(&self.image_path(old), kept_as(old).next(), has_expiry));
            }
        }
    }

    fn known_images(&self, names: &NamesByImage, removed: &BTreeSet<ImageId>) -> KnownImages<'_> {
        let in_album = SealedImageIndex::new(self.album_catalog_entries().into_iter().cloned());
        let in_catalog = SealedImageIndex::new(self.catalog.values().cloned());
        let mut by_name: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for entry in self.album_catalog_entries() {
            for name in names.get(&entry.image).into_iter().flatten() {
                by_name.entry(normalize_name(&name.file_name)).or_default().push((entry, name.clone()));
            }
        }
        let removed = removed.iter().filter_map(|image| self.original_hash(*image)).collect();
        KnownImages { in_album, in_catalog, by_name, removed }
    }

    /// Seals one input, unless the album or an earlier input has the same contents.
    async fn seal_image<'s>(
        &self,
        source: &'s ImageSource,
        sharer_without_expiry: &Sharer<'_>,
        known: &KnownImages<'_>,
        new_images: &Mutex<NewImages>,
    ) -> Result<SealOutcome<'s>, ShareError> {
        // Inputs with the same output name take turns, so that their files are numbered in order.
        let _output_path_guard = sharer_without_expiry.lock_output_path(source).await;
        // Inputs also take turns to read, so that the first of several equal ones names the image.
        let mut new_images = new_images.lock().await;
        let contents = source.read(&self.sharer.request.limits).await?;
        let hash = OriginalImageHash::from_bytes(&contents);
        let slot = Arc::clone(new_images.entry(hash.clone()).or_default());
        let mut new_image = slot.lock().await;
        drop(new_images);
        let is_original = !image_cloud_image::has_sealed_prefix(&contents);

        let path = source.path().filter(|_| is_original);
        let mut namesakes = Vec::new();
        if let Some(path) = path {
            for (entry, name) in known.by_name.get(&normalize_name(&source.name)).into_iter().flatten() {
                let is_edited = entry.original.as_ref().is_some_and(|original| *original != hash);
                namesakes.push(self.compare(entry, name, path, is_edited).await);
            }
        }
        if known.removed.contains(&hash) {
            namesakes.retain(|namesake| namesake.location == Location::RecordedPath);
        }

        // Reuse an album image with the same contents. Prefer one from the same file, and then one with the same name.
        let mut same_contents = known.in_album.get(&hash).to_vec();
        same_contents.sort_by_key(|entry| {
            let is_nearby = |other: &Namesake| other.image == entry.image && other.location != Location::Elsewhere;
            (!namesakes.iter().any(is_nearby), entry.name != source.name)
        });
        let name = path.map(|path| name_next_to(path, &source.name));
        let is_new = same_contents.is_empty();
        let input = |image, lost_copy| Input { label: source.label(), image, name, namesakes, lost_copy, is_new };
        for entry in &same_contents {
            if self.has_sealed_file(entry).await {
                return Ok(SealOutcome { input: input(entry.image, None), added: None });
            }
        }

        // An album that already has duplicates keeps them, so each of those needs its own file again.
        let has_duplicates = same_contents.len() > 1;
        if !has_duplicates && let Some(image) = *new_image {
            return Ok(SealOutcome { input: input(image, None), added: None });
        }

        let no_quotas = BTreeMap::new();
        let sealed = sharer_without_expiry.seal_or_reuse(source, contents, &no_quotas, &known.in_catalog).await?;
        let image = sealed.file.image;
        let album = &self.record.album;
        // Cache the preview, so that recipients who are added later get the same one.
        if sealed.metadata.preview.is_some() {
            let metadata = PreviewMetadata { album: Some(album.name.clone()), ..sealed.metadata };
            self.sharer.session.identity.save_preview_metadata(image, &metadata)?;
        }

        // `seal_or_reuse` can return an image that the album already has, e.g. if the input is a sealed file.
        let is_new_to_album = !album.pictures.contains(&image);
        // A new image replaces an album image with the same contents. That one has lost its sealed file, or it would
        // have been reused above.
        let lost_copy = same_contents.first().filter(|_| is_new_to_album).map(|entry| entry.image);
        *new_image = Some(image);
        let added = AddedImage { report: sealed.report, original: is_original.then_some(source) };
        Ok(SealOutcome { input: input(image, lost_copy), added: Some(added) })
    }
}
