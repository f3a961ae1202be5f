//! Encrypts the images that an edit adds, and finds the album's images that they replace.
//!
//! To *seal* an original is to encrypt it into a file with its own image ID. The *catalog* is this machine's list of
//! sealed files. It has the hash of each original, so an unchanged original is not sealed twice.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_base::id::ImageId;
use tokio::sync::Mutex;

use super::observe::AlbumContext;
use super::plan::Changes;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::names::normalize_name;
use crate::sharing::share::{SealedImageIndex, Sharer};
use crate::sharing::{AlbumRemoval, ImageSource, PreviewMetadata, ShareError, ShareRequest, SharedImage};

/// An image that this edit sealed or found.
pub struct AddedImage<'a> {
    /// What the edit reports about the image.
    pub report: SharedImage,
    /// The input, if it is the original. Reading it is cheaper than unsealing the image.
    pub original: Option<&'a ImageSource>,
}

/// The result of sealing one input.
struct SealOutcome<'a> {
    image: ImageId,
    /// `None` if the album already has the image with an intact file, or an earlier input added it.
    added: Option<AddedImage<'a>>,
    replaced: Vec<ReplacedImage>,
}

struct ReplacedImage {
    image: ImageId,
    /// What the report calls the old image: "version" if the original was edited, or "copy" if it was sealed again.
    noun: &'static str,
}

/// Indexes of the images that were sealed before this edit.
struct KnownImages<'a> {
    in_album: SealedImageIndex,
    in_catalog: SealedImageIndex,
    /// The album's images by normalized name.
    by_name: BTreeMap<String, Vec<&'a CatalogEntry>>,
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
        changes: &mut Changes,
        removals: &mut Vec<AlbumRemoval>,
    ) -> Result<BTreeMap<ImageId, AddedImage<'s>>, ShareError> {
        // The edit's expiry applies to links only, so the images are sealed by a `Sharer` whose request has none.
        let request = ShareRequest { expires_in: None, ..self.sharer.request.clone() };
        let sharer_without_expiry = Sharer::new(self.sharer.session, &request, &|_event| ());
        let known = self.known_images();
        let sources = ImageSource::distinct(sources);
        let new_images = Mutex::default();
        let seal_source =
            async |source: &&'s ImageSource| self.seal_image(source, &sharer_without_expiry, &known, &new_images).await;
        let results = self.sharer.for_each(&sources, seal_source).await?;
        // Add all successful images first, because `record_replacements` needs the complete set.
        let successes = results.iter().flatten();
        changes.add_images.extend(successes.map(|outcome| outcome.image));

        let mut added = BTreeMap::new();
        for (source, result) in sources.iter().zip(results) {
            let outcome = match result {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.sharer.fail(Some(source.label()), error);
                    continue;
                }
            };
            record_replacements(source, &outcome, changes, removals);
            if let Some(details) = outcome.added {
                added.insert(outcome.image, details);
            }
            if let Some(entry) = self.sharer.session.identity.catalog_entry(outcome.image)? {
                self.catalog.insert(outcome.image, entry);
            }
        }
        Ok(added)
    }

    fn known_images(&self) -> KnownImages<'_> {
        let in_album = SealedImageIndex::new(self.album_catalog_entries().into_iter().cloned());
        let in_catalog = SealedImageIndex::new(self.catalog.values().cloned());
        let mut by_name: BTreeMap<String, Vec<&CatalogEntry>> = BTreeMap::new();
        for entry in self.album_catalog_entries() {
            by_name.entry(normalize_name(&entry.name)).or_default().push(entry);
        }
        KnownImages { in_album, in_catalog, by_name }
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

        // An edited original replaces the images that were sealed from its earlier versions.
        let mut replaced = Vec::new();
        if is_original && let Some(same_name) = known.by_name.get(&normalize_name(&source.name)) {
            for entry in same_name {
                let is_edited = entry.original.as_ref().is_some_and(|original| *original != hash);
                if is_edited && was_sealed_from(self.sharer, entry, source).await {
                    replaced.push(ReplacedImage { image: entry.image, noun: "version" });
                }
            }
        }

        // Reuse an album image with the same contents. Those that also have the same name sort first.
        let mut same_contents = known.in_album.get(&hash).to_vec();
        same_contents.sort_by_key(|entry| entry.name != source.name);
        for entry in &same_contents {
            if file_holds_image(self.sharer, entry, entry.file.as_deref()).await {
                return Ok(SealOutcome { image: entry.image, added: None, replaced });
            }
        }

        // An album that already has duplicates keeps them, so each of those needs its own file again.
        let has_duplicates = same_contents.len() > 1;
        if !has_duplicates && let Some(image) = *new_image {
            return Ok(SealOutcome { image, added: None, replaced });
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
        if is_new_to_album && let Some(entry) = same_contents.first() {
            replaced.push(ReplacedImage { image: entry.image, noun: "copy" });
        }
        *new_image = Some(image);
        let added = AddedImage { report: sealed.report, original: is_original.then_some(source) };
        Ok(SealOutcome { image, added: Some(added), replaced })
    }
}

/// Records the images that `source` replaces. If several inputs replace the same image, the first one wins.
fn record_replacements(
    source: &ImageSource,
    outcome: &SealOutcome<'_>,
    changes: &mut Changes,
    removals: &mut Vec<AlbumRemoval>,
) {
    for old in &outcome.replaced {
        // If this edit also adds the old image, its original still exists under another name. It stays in the album,
        // but a new version must still inherit its restrictions.
        let stays = changes.add_images.contains(&old.image);
        if stays && outcome.added.is_none() {
            continue;
        }
        let Entry::Vacant(entry) = changes.replace_images.entry(old.image) else { continue };
        entry.insert(outcome.image);
        if !stays {
            let selector = format!("the previous {} of {}", old.noun, source.name);
            removals.push(AlbumRemoval::Image { selector, image: old.image });
        }
    }
}

/// Whether `entry` was sealed from `source`, and not from a file with the same name in another folder. A sealed file
/// is saved next to its original, so this checks whether the two are in the same folder.
async fn was_sealed_from(sharer: &Sharer<'_>, entry: &CatalogEntry, source: &ImageSource) -> bool {
    let Some(source_path) = source.path() else { return false };
    let Some(sealed_path) = &entry.file else { return false };
    if let Some(directory) = canonical_parent(source_path)
        && canonical_parent(sealed_path) == Some(directory)
    {
        return true;
    }
    // If the folder was moved, the recorded path is gone, but the sealed file is still next to the original.
    let moved_path = sealed_path.file_name().map(|name| source_path.with_file_name(name));
    !sealed_path.exists() && file_holds_image(sharer, entry, moved_path.as_deref()).await
}

fn canonical_parent(path: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(path).ok()?;
    absolute.parent()?.canonicalize().ok()
}

/// Whether the file at `path` holds the sealed image of `entry`.
async fn file_holds_image(sharer: &Sharer<'_>, entry: &CatalogEntry, path: Option<&Path>) -> bool {
    let Some(path) = path else { return false };
    sharer.read_sealed(path).await.is_some_and(|file| file.image == entry.image)
}
