//! Finds the image that a user means by a path, a name or an ID.

use std::path::{Path, PathBuf};

use image_cloud_base::id::ImageId;
use unicode_normalization::UnicodeNormalization;

use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::ShareError;
use crate::sharing::names::{fold_name, normalize_name};

/// The minimum length of an ID prefix, and the length shown to users.
const MIN_ID_DIGITS: usize = 4;
const SHOWN_ID_DIGITS: usize = 12;

/// Returns the image that `selector` identifies. `contents` is the hash of the file at that path, if there is one.
///
/// # Errors
/// Returns [`ShareError::AmbiguousImage`] if the most specific rule that matches anything matches several images.
pub fn select_image(
    selector: &str,
    contents: Option<&OriginalImageHash>,
    images: &[&CatalogEntry],
) -> Result<Option<ImageId>, ShareError> {
    let (path, lowercase) = (Path::new(selector), fold_name(selector));
    let file_name = path.file_name().map(|name| normalize_name(&name.to_string_lossy()));
    let file = canonical(path);
    let directory = path.parent().and_then(canonical);
    let is_sealed_file = |entry: &CatalogEntry| file.is_some() && entry.file.as_deref().and_then(canonical) == file;
    let has_file_name = |entry: &CatalogEntry| file_name == Some(normalize_name(&entry.name));
    let has_contents = |entry: &CatalogEntry| contents.is_some() && entry.original.as_ref() == contents;
    let is_in_directory = |entry: &CatalogEntry| {
        directory.is_some() && entry.file.as_deref().and_then(Path::parent).and_then(canonical) == directory
    };
    let rules: [&dyn Fn(&CatalogEntry) -> bool; 7] = [
        &is_sealed_file,
        &|entry| has_file_name(entry) && is_in_directory(entry) && has_contents(entry),
        &|entry| has_file_name(entry) && has_contents(entry),
        &|entry| has_file_name(entry) && is_in_directory(entry),
        &|entry| fold_name(&entry.name) == lowercase,
        &has_contents,
        &|entry| selector.len() >= MIN_ID_DIGITS && entry.image.to_string().starts_with(&lowercase),
    ];
    for rule in rules {
        let matches: Vec<&CatalogEntry> = images.iter().copied().filter(|entry| rule(entry)).collect();
        match matches[..] {
            [] => {}
            [entry] => return Ok(Some(entry.image)),
            _ => {
                let candidates = matches.into_iter().map(describe).collect();
                return Err(ShareError::AmbiguousImage { selector: selector.to_owned(), candidates });
            }
        }
    }
    Ok(None)
}

/// Resolves a path, which may be spelled in another Unicode normalization than on disk.
fn canonical(path: &Path) -> Option<PathBuf> {
    let text = path.to_string_lossy();
    let spellings = [path.to_owned(), normalize_name(&text).into(), text.nfd().collect::<String>().into()];
    spellings.iter().find_map(|path: &PathBuf| path.canonicalize().ok())
}

fn describe(entry: &CatalogEntry) -> String {
    let location = entry.file.as_deref().unwrap_or(Path::new(&entry.name));
    format!("{} ({})", &entry.image.to_string()[..SHOWN_ID_DIGITS], location.display())
}
