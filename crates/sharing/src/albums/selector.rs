//! Finds what the user means by each *selector*, the text after `--remove`.

use std::collections::BTreeSet;
use std::path::Path;

use image_cloud_client::SealedImageFile;
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_protocol::id::ImageId;

use super::AlbumEdit;
use super::context::AlbumContext;
use crate::batch::{MIN_ID_DIGITS, directory_of, id_prefix};
use crate::names::{fold_name, normalize_name};
use crate::photos::entry::{Contents, Place};
use crate::photos::plan::AlbumChanges;
use crate::photos::record::Record;
use crate::photos::world::{Input, World};
use crate::{AlbumRemoval, ImageSource, ShareError};

/// The removals of an edit.
pub struct Removals {
    pub changes: AlbumChanges,
    /// What to report once the removals are complete.
    pub reports: Vec<AlbumRemoval>,
}

impl Removals {
    /// Returns one image for each photo that a selector names, even if an earlier edit has removed it.
    pub fn images(&self) -> impl Iterator<Item = ImageId> {
        self.reports.iter().filter_map(|removal| match removal {
            AlbumRemoval::Image { image, .. } => Some(*image),
            AlbumRemoval::Recipient(_) | AlbumRemoval::Album => None,
        })
    }

    /// Whether every selector names something that was removed earlier.
    pub fn are_repeated(&self) -> bool {
        let AlbumChanges { remove_images, remove_recipients, remove_links, .. } = &self.changes;
        remove_images.is_empty() && remove_recipients.is_empty() && remove_links.is_empty()
    }
}

impl AlbumContext<'_> {
    /// Tries users and links first, then images, and then the items that earlier edits have removed.
    pub async fn resolve_removals(&self, edit: &AlbumEdit) -> Result<Removals, ShareError> {
        let photos = self.execution.photos;
        let mut changes = AlbumChanges { only_removes: true, starts_over: edit.delete, ..self.no_changes() };
        let record = self.record();
        let mut reports = Vec::new();
        if edit.delete {
            changes.remove_images.extend(&record.album.images);
            changes.remove_recipients.extend(record.album.readers.keys().cloned());
            changes.remove_links.extend(record.state.links.keys());
        }
        for selector in &edit.remove {
            let name = fold_name(selector);
            let recipients = record.album.readers.keys().chain(record.state.waiting_links.keys());
            let users: Vec<&String> = recipients.filter(|user| fold_name(user) == name).collect();
            let links: Vec<_> = photos.read(|_, world| {
                let active = record.state.links.keys().filter_map(|id| Some((*id, world.links.get(id)?)));
                let named = active.filter(|(_, link)| fold_name(&link.name) == name || link.number.to_string() == name);
                named.map(|(id, _)| id).collect()
            });
            if !users.is_empty() || !links.is_empty() {
                changes.remove_recipients.extend(users.into_iter().cloned());
                changes.remove_links.extend(links);
                reports.push(AlbumRemoval::Recipient(selector.clone()));
                continue;
            }

            let contents = self.identify(selector, edit).await?;
            let select =
                |images| photos.read(|record, world| select_images(selector, contents.as_ref(), images, record, world));
            let is_former_recipient = record.state.former_link_names.contains(&name)
                || record.state.former_recipients.iter().any(|user| fold_name(user) == name);
            let selected = select(&record.album.images);
            if let Some(&image) = selected.first() {
                self.check_one_photo(selector, &selected)?;
                changes.remove_images.extend(selected);
                reports.push(AlbumRemoval::Image { selector: selector.clone(), image });
            } else if is_former_recipient {
                reports.push(AlbumRemoval::Recipient(selector.clone()));
            } else if let Some(&image) = select(&record.state.former_images).first() {
                reports.push(AlbumRemoval::Image { selector: selector.clone(), image });
            } else {
                return Err(ShareError::NotInAlbum { selector: selector.clone(), album: record.album.name });
            }
        }
        Ok(Removals { changes, reports })
    }

    /// Returns the contents of the file that a selector names, and records an original.
    async fn identify(&self, selector: &str, edit: &AlbumEdit) -> Result<Option<Contents>, ShareError> {
        let photos = self.execution.photos;
        let path = Path::new(selector);
        if !path.is_file() {
            return Ok(None);
        }
        let Ok(bytes) = ImageSource::file(path).read(&edit.limits).await else { return Ok(None) };
        if let Ok(file) = SealedImageFile::parse(bytes.clone(), edit.limits.clone()) {
            return Ok(photos.read(|_, world| world.catalog.get(file.image).map(CatalogEntry::contents)));
        }
        let mut inputs = [Input::of_file(path, &bytes)];
        photos.see(&mut inputs)?;
        let [input] = inputs;
        Ok(Some(input.contents))
    }

    fn check_one_photo(&self, selector: &str, images: &[ImageId]) -> Result<(), ShareError> {
        self.execution.photos.read(|record, world| {
            let photos: BTreeSet<_> =
                images.iter().map(|image| record.photo(&world.catalog.contents(*image))).collect();
            if photos.len() == 1 {
                return Ok(());
            }
            let candidates =
                images.iter().map(|image| format!("{} ({})", id_prefix(*image), world.catalog.label(*image))).collect();
            Err(ShareError::AmbiguousImage { selector: selector.to_owned(), candidates })
        })
    }
}

/// Returns those of `images` that the most specific rule selects. A file that shows a known photo means that photo.
/// Otherwise, the selector is a recorded path, a name or an ID prefix.
fn select_images(
    selector: &str,
    contents: Option<&Contents>,
    images: &BTreeSet<ImageId>,
    record: &Record,
    world: &World,
) -> Vec<ImageId> {
    // The gallery passes thousands of whole IDs, and every other rule reads all images.
    if let Some(image) = selector.parse().ok().filter(|image| images.contains(image)) {
        return vec![image];
    }
    let matching = |rule: &dyn Fn(ImageId) -> bool| Vec::from_iter(images.iter().copied().filter(|image| rule(*image)));
    let photo_of = |image: ImageId| record.photo(&world.catalog.contents(image));
    let photos = record.photos_of(contents);
    if !world.copies_of(record, &photos).is_empty() {
        return matching(&|image| photo_of(image).is_some_and(|photo| photos.contains(&photo)));
    }

    let path = Path::new(selector);
    let path = normalize_name(&directory_of(path).join(path.file_name().unwrap_or_default()).to_string_lossy());
    let name = fold_name(selector);
    let places = |image: ImageId| {
        let versions = photo_of(image).into_iter().flat_map(|photo| record.versions(photo));
        versions.filter_map(|contents| record.version(contents)).flat_map(|version| &version.places)
    };
    let encrypted_name = |image| world.catalog.get(image)?.file.as_deref()?.file_name();
    let rules: [&dyn Fn(ImageId) -> bool; 5] = [
        &|image| {
            let is_path = |place: &str| normalize_name(place) == path;
            is_path(&world.catalog.label(image)) || places(image).filter_map(Place::path).any(is_path)
        },
        &|image| fold_name(&world.catalog.name(image)) == name,
        &|image| places(image).any(|place| fold_name(&place.file_name()) == name),
        &|image| encrypted_name(image).is_some_and(|file_name| fold_name(&file_name.to_string_lossy()) == name),
        &|image| name.len() >= MIN_ID_DIGITS && image.to_string().starts_with(&name),
    ];
    rules.into_iter().map(matching).find(|selected| !selected.is_empty()).unwrap_or_default()
}
