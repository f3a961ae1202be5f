//! Relates the names of an album's images (`plan/names.rs`) to the files on disk.

use std::collections::BTreeSet;
use std::path::Path;

use image_cloud_base::id::ImageId;

use super::observe::AlbumContext;
use super::plan::names::{Input, Location, Namesake};
use super::record::OriginalName;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::ImageSource;
use crate::sharing::batch::{canonical, directory_of, is_same_directory};
use crate::sharing::names::{fold_name, normalize_name};
use crate::sharing::share::OtherFile;

impl AlbumContext<'_> {
    /// Returns an image's names. If none is recorded, assumes that its original is next to its encrypted file.
    pub fn names_of(&self, image: ImageId) -> BTreeSet<OriginalName> {
        let mut names = self.record.state.names.get(&image).cloned().unwrap_or_default();
        if names.is_empty()
            && let Some(entry) = self.catalog.get(&image)
            && let Some(sealed_path) = &entry.file
        {
            names.insert(name_next_to(sealed_path, &entry.name));
        }
        names
    }

    /// Returns the paths of an image's duplicates, except the one that `selector` names.
    pub fn other_duplicates(&self, image: ImageId, selector: &str) -> Vec<String> {
        let mut names = Vec::from_iter(self.names_of(image));
        if names.len() == 1 {
            return Vec::new();
        }
        names.retain(|name| name.path().exists());
        let selected_file = canonical(Path::new(selector));
        let is_selected =
            |name: &&OriginalName| name.path() == selected_file || fold_name(&name.file_name) == fold_name(selector);
        let selected: Vec<OriginalName> = names.iter().filter(is_selected).cloned().collect();
        if let [only] = selected.as_slice() {
            names.retain(|name| name != only);
        }
        names.iter().map(|name| name.path().display().to_string()).collect()
    }

    /// Compares `name`, a name of `entry`, with an input `file` that has the same file name.
    pub async fn compare(&self, entry: &CatalogEntry, name: &OriginalName, file: &Path, is_edited: bool) -> Namesake {
        let is_sealed_elsewhere = entry.file.as_ref().is_some_and(|path| !is_same_directory(path, &name.path()));
        Namesake {
            image: entry.image,
            name: name.clone(),
            is_edited,
            location: self.locate(entry, &name.path(), file).await,
            is_main_file_name: normalize_name(&self.image_name(entry.image)) == normalize_name(&name.file_name),
            has_duplicates: self.names_of(entry.image).len() > 1 || is_sealed_elsewhere,
            has_missing_file: !name.path().exists() || !self.has_sealed_file(entry).await,
        }
    }

    /// Whether the image's encrypted file is where the catalog says. Another image's file may have taken its place.
    pub async fn has_sealed_file(&self, entry: &CatalogEntry) -> bool {
        let Some(path) = &entry.file else { return false };
        self.sharer.file_holds_image(path, entry.image).await
    }

    async fn locate(&self, entry: &CatalogEntry, recorded: &Path, input: &Path) -> Location {
        if is_same_directory(recorded, input) {
            return Location::RecordedPath;
        }
        let Some(sealed_path) = &entry.file else { return Location::Elsewhere };
        let may_have_moved = !directory_of(recorded).exists() || !self.has_sealed_file(entry).await;
        let next_to_input = input.with_file_name(sealed_path.file_name().unwrap_or_default());
        let has_turned_up = may_have_moved && self.sharer.file_holds_image(&next_to_input, entry.image).await;
        if has_turned_up && !recorded.exists() {
            Location::MovedPath
        } else if has_turned_up || is_same_directory(sealed_path, input) {
            Location::BesideEncryptedFile
        } else {
            Location::Elsewhere
        }
    }

    /// Returns a name of `image` whose contents are not among `inputs`. An unreadable file counts as missing.
    pub async fn find_other_version(&self, image: ImageId, inputs: &[Input]) -> Option<OtherFile> {
        for path in self.names_of(image).iter().map(OriginalName::path).filter(|path| path.is_file()) {
            let Ok(contents) = ImageSource::file(&path).read(&self.sharer.request.limits).await else { continue };
            let hash = OriginalImageHash::from_bytes(&contents);
            let has_contents = |image| self.original_hash(image) == Some(&hash);
            if !inputs.iter().any(|input| has_contents(input.image)) {
                return Some(OtherFile { path: path.display().to_string(), is_edited: !has_contents(image) });
            }
        }
        None
    }
}

/// Keeps the first mention of each path. Links to one file are all kept, because the album must learn each name: an
/// editor that replaces one of them creates a new version, which has to inherit the revocations.
pub fn without_repeated_names(sources: &[ImageSource]) -> Vec<&ImageSource> {
    let mut seen = BTreeSet::new();
    let mut kept = Vec::new();
    for source in sources {
        if source.path().is_none_or(|path| seen.insert(canonical(path))) {
            kept.push(source);
        }
    }
    kept
}

/// Returns the name of `file_name` in the directory that contains `path`.
pub fn name_next_to(path: &Path, file_name: &str) -> OriginalName {
    OriginalName { directory: directory_of(path).to_string_lossy().into_owned(), file_name: file_name.to_owned() }
}
