//! Relates the names of an album's images (`plan/names.rs`) to the files on disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use image_cloud_base::id::ImageId;

use super::observe::AlbumContext;
use super::record::OriginalName;
use crate::keystore::CatalogEntry;
use crate::sharing::ImageSource;
use crate::sharing::names::fold_name;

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
        // Only the directory is resolved, because a symbolic link is a name of its own.
        let path = Path::new(selector);
        let selected_file = path.file_name().map(|file_name| directory_of(path).join(file_name));
        let is_selected = |name: &&OriginalName| {
            Some(name.path()) == selected_file || fold_name(&name.file_name) == fold_name(selector)
        };
        let selected: Vec<OriginalName> = names.iter().filter(is_selected).cloned().collect();
        if let [only] = selected.as_slice() {
            names.retain(|name| name != only);
        }
        names.iter().map(|name| name.path().display().to_string()).collect()
    }

    /// Whether `input` is in the folder of `known`, which is a name of `entry`. The folder may have been moved.
    pub async fn is_same_folder(&self, entry: &CatalogEntry, known: &OriginalName, input: &Path) -> bool {
        let input_directory = directory_of(input);
        let known_directory = directory_of(&known.path());
        if input_directory.to_string_lossy() == known_directory.to_string_lossy() {
            return true;
        }
        let Some(sealed_path) = &entry.file else { return false };
        let Some(sealed_name) = sealed_path.file_name() else { return false };
        if sealed_path.exists() && known_directory.exists() {
            return false;
        }

        // A folder of skipped duplicates has no encrypted file. Once it is gone, the file name alone must do.
        if sealed_path.exists() && self.names_of(entry.image).len() > 1 {
            return true;
        }

        // A moved folder is recognized by the encrypted file. For a duplicate, that can be in a neighboring folder.
        let next_to_input = input_directory.join(sealed_name);
        let to_neighbor = relative_path(&known_directory, &directory_of(sealed_path));
        let in_neighbor = input_directory.join(to_neighbor).join(sealed_name);
        self.file_holds_image(&next_to_input, entry.image).await
            || (!sealed_path.exists() && self.file_holds_image(&in_neighbor, entry.image).await)
    }

    pub async fn file_holds_image(&self, path: &Path, image: ImageId) -> bool {
        self.sharer.read_sealed(path).await.is_some_and(|file| file.image == image)
    }
}

/// Keeps the first mention of each path. Links to one file are all kept, because the album must learn each name: an
/// editor that replaces one of them creates a new version, which has to inherit the revocations.
pub fn without_repeated_names(sources: &[ImageSource]) -> Vec<&ImageSource> {
    let mut seen = BTreeSet::new();
    let mut kept = Vec::new();
    for source in sources {
        let is_new = match source.path() {
            Some(path) => seen.insert((directory_of(path), path.file_name())),
            None => true,
        };
        if is_new {
            kept.push(source);
        }
    }
    kept
}

/// Returns the name of `file_name` in the directory that contains `path`.
pub fn name_next_to(path: &Path, file_name: &str) -> OriginalName {
    OriginalName { directory: directory_of(path).to_string_lossy().into_owned(), file_name: file_name.to_owned() }
}

/// Returns the directory that contains `path`, in canonical form as far as it exists. A folder that was moved
/// away thus keeps the path under which it was recorded, even behind a symbolic link.
fn directory_of(path: &Path) -> PathBuf {
    let mut directory = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    directory.pop();
    for ancestor in directory.ancestors() {
        if let Ok(mut canonical) = ancestor.canonicalize() {
            let missing_part = directory.components().skip(ancestor.components().count());
            canonical.extend(missing_part);
            return canonical;
        }
    }
    directory
}

fn relative_path(from: &Path, to: &Path) -> PathBuf {
    let mut upward = PathBuf::new();
    for ancestor in from.ancestors() {
        if let Ok(downward) = to.strip_prefix(ancestor) {
            return upward.join(downward);
        }
        upward.push("..");
    }
    to.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_leads_through_the_common_folder() {
        let from = PathBuf::from_iter(["trip", "day", "morning"]);
        let to = PathBuf::from_iter(["trip", "best"]);
        assert_eq!(relative_path(&from, &to), PathBuf::from_iter(["..", "..", "best"]));
    }
}
