//! Encrypts the images that an edit adds, and finds the album's images that they replace.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use image_cloud_base::id::ImageId;

use super::observe::AlbumContext;
use super::plan::Changes;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::names::normalize_name;
use crate::sharing::share::{SealedImageIndex, Sharer};
use crate::sharing::{AlbumRemoval, ImageSource, PreviewMetadata, ShareError, ShareRequest, SharedImage};

/// An image that this edit sealed or found.
pub struct AddedImage<'a> {
    pub shared: SharedImage,
    /// The input, if it is the original. Reading it is cheaper than unsealing the image.
    pub original: Option<&'a ImageSource>,
}

impl AlbumContext<'_> {
    /// Seals the images without granting views, so that an interruption leaves no access outside the album. Adds them
    /// to `changes`, and the images that they replace also to `removals`.
    pub async fn seal_images<'s>(
        &mut self,
        sources: &'s [ImageSource],
        changes: &mut Changes,
        removals: &mut Vec<AlbumRemoval>,
    ) -> Result<BTreeMap<ImageId, AddedImage<'s>>, ShareError> {
        let (sharer, identity) = (self.sharer, &self.sharer.session.identity);
        // The album's expiry applies to links only.
        let request = ShareRequest { expires_in: None, ..sharer.request.clone() };
        let sealer = Sharer::new(sharer.session, &request, &|_| ());
        let in_album = SealedImageIndex::new(self.entries().into_iter().cloned());
        let in_catalog = SealedImageIndex::new(self.catalog.values().cloned());
        let mut by_name: BTreeMap<String, Vec<&CatalogEntry>> = BTreeMap::new();
        for entry in self.entries() {
            by_name.entry(normalize_name(&entry.name)).or_default().push(entry);
        }
        let sources = ImageSource::distinct(sources);
        let album = &self.record.album;
        let seal = async |source: &&'s ImageSource| {
            let _namesakes = sealer.wait_for_namesakes(source).await;
            let contents = source.read(&request.limits).await?;
            let hash = OriginalImageHash::from_bytes(&contents);
            let is_original = !image_cloud_image::has_sealed_prefix(&contents);
            let mut replaced = Vec::new();
            for entry in by_name.get(&normalize_name(&source.name)).into_iter().flatten() {
                let is_edited = is_original && entry.original.as_ref().is_some_and(|original| *original != hash);
                if is_edited && was_sealed_from(sharer, entry, source).await {
                    replaced.push((entry.image, "version"));
                }
            }
            let mut known = in_album.get(&hash).to_vec();
            known.sort_by_key(|entry| entry.name != source.name);
            for entry in &known {
                if is_sealed_at(sharer, entry, entry.file.as_deref()).await {
                    return Ok((entry.image, None, replaced));
                }
            }
            let sealed = sealer.seal_or_reuse(source, contents, &BTreeMap::new(), &in_catalog).await?;
            let image = sealed.file.image;
            // Recipients who are added later get the same preview.
            if sealed.metadata.preview.is_some() {
                let metadata = PreviewMetadata { album: Some(album.name.clone()), ..sealed.metadata };
                identity.save_preview_metadata(image, &metadata)?;
            }
            // A new file replaces the album's image if that image's file was deleted or overwritten.
            replaced
                .extend(known.first().filter(|_| !album.pictures.contains(&image)).map(|entry| (entry.image, "copy")));
            let original = is_original.then_some(*source);
            Ok::<_, ShareError>((image, Some(AddedImage { shared: sealed.shared, original }), replaced))
        };
        let results = sharer.for_each(&sources, seal).await?;
        changes.add_images.extend(results.iter().flatten().map(|(image, ..)| *image));
        let mut added = BTreeMap::new();
        for (source, result) in sources.iter().zip(results) {
            match result {
                Ok((image, details, replaced)) => {
                    // An image that is also added under another name was renamed, not edited.
                    for (old, kind) in replaced.into_iter().filter(|(old, _)| !changes.add_images.contains(old)) {
                        if let Entry::Vacant(entry) = changes.replace_images.entry(old) {
                            entry.insert(image);
                            let selector = format!("the previous {kind} of {}", source.name);
                            removals.push(AlbumRemoval::Image { selector, image: old });
                        }
                    }
                    added.extend(details.map(|details| (image, details)));
                    self.catalog.extend(identity.catalog_entry(image)?.map(|entry| (image, entry)));
                }
                Err(error) => sharer.fail(Some(source.label()), error),
            }
        }
        Ok(added)
    }
}

/// Whether an image with the name of `source` was sealed from that path. A sealed file is saved next to its original,
/// and moves with the folder.
async fn was_sealed_from(sharer: &Sharer<'_>, entry: &CatalogEntry, source: &ImageSource) -> bool {
    let directory = |path: &Path| std::path::absolute(path).ok()?.parent()?.canonicalize().ok();
    let Some((path, file)) = source.path().zip(entry.file.as_deref()) else { return false };
    if directory(path).is_some_and(|source| Some(source) == directory(file)) {
        return true;
    }
    let moved = file.file_name().map(|name| path.with_file_name(name));
    !file.exists() && is_sealed_at(sharer, entry, moved.as_deref()).await
}

async fn is_sealed_at(sharer: &Sharer<'_>, entry: &CatalogEntry, path: Option<&Path>) -> bool {
    let Some(path) = path else { return false };
    sharer.read_sealed(path).await.is_some_and(|file| file.image == entry.image)
}
