//! Finds the image that a user means by a path, a name or an ID.

use std::path::{Path, PathBuf};

use image_cloud_base::id::ImageId;
use unicode_normalization::UnicodeNormalization;

use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::ShareError;
use crate::sharing::batch::id_prefix;
use crate::sharing::names::{fold_name, normalize_name};

/// The minimum length of an ID prefix.
const MIN_ID_DIGITS: usize = 4;

/// The ways in which a selector can match an image, most specific first.
const RULES: [fn(&Query<'_>, &CatalogEntry) -> bool; 7] = [
    |query, entry| query.matches_file(entry),
    |query, entry| query.matches_file_name(entry) && query.matches_directory(entry) && query.matches_contents(entry),
    |query, entry| query.matches_file_name(entry) && query.matches_contents(entry),
    |query, entry| query.matches_file_name(entry) && query.matches_directory(entry),
    |query, entry| query.matches_name_ignoring_case(entry),
    |query, entry| query.matches_contents(entry),
    |query, entry| query.matches_id_prefix(entry),
];

/// Returns the image that `selector` identifies. `content_hash` is the hash of the file at that path, if there is one.
///
/// # Errors
/// Returns [`ShareError::AmbiguousImage`] if the most specific rule that matches anything matches several images.
pub fn select_image(
    selector: &str,
    content_hash: Option<&OriginalImageHash>,
    images: &[&CatalogEntry],
) -> Result<Option<ImageId>, ShareError> {
    let path = Path::new(selector);
    let query = Query {
        text: selector,
        folded_text: fold_name(selector),
        file_name: path.file_name().map(|name| normalize_name(&name.to_string_lossy())),
        file: canonical(path),
        directory: path.parent().and_then(canonical),
        content_hash,
    };
    for rule in RULES {
        let mut matches: Vec<&CatalogEntry> = images.iter().copied().filter(|entry| rule(&query, entry)).collect();
        // An image with several names has consecutive entries.
        matches.dedup_by_key(|entry| entry.image);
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

/// A selector in each of the forms that the rules compare.
struct Query<'a> {
    text: &'a str,
    folded_text: String,
    file_name: Option<String>,
    /// The canonical path, if the file exists.
    file: Option<PathBuf>,
    /// The canonical path of the parent directory, if the selector names one that exists.
    directory: Option<PathBuf>,
    content_hash: Option<&'a OriginalImageHash>,
}

impl Query<'_> {
    /// Whether the selector is the path of the entry's file.
    fn matches_file(&self, entry: &CatalogEntry) -> bool {
        let Some(file) = &entry.file else { return false };
        self.file.is_some() && canonical(file) == self.file
    }

    /// Whether the selector is a path in the same directory as the image's encrypted file.
    fn matches_directory(&self, entry: &CatalogEntry) -> bool {
        let Some(directory) = entry.file.as_deref().and_then(Path::parent) else { return false };
        self.directory.is_some() && canonical(directory) == self.directory
    }

    fn matches_file_name(&self, entry: &CatalogEntry) -> bool {
        self.file_name == Some(normalize_name(&entry.name))
    }

    fn matches_name_ignoring_case(&self, entry: &CatalogEntry) -> bool {
        self.folded_text == fold_name(&entry.name)
    }

    fn matches_contents(&self, entry: &CatalogEntry) -> bool {
        self.content_hash.is_some() && entry.original.as_ref() == self.content_hash
    }

    fn matches_id_prefix(&self, entry: &CatalogEntry) -> bool {
        self.text.len() >= MIN_ID_DIGITS && entry.image.to_string().starts_with(&self.folded_text)
    }
}

/// Resolves a path, which may be spelled in another Unicode normalization than on disk.
fn canonical(path: &Path) -> Option<PathBuf> {
    let text = path.to_string_lossy();
    let composed = normalize_name(&text);
    let decomposed: String = text.nfd().collect();
    let spellings = [path, Path::new(&composed), Path::new(&decomposed)];
    spellings.iter().find_map(|spelling| spelling.canonicalize().ok())
}

fn describe(entry: &CatalogEntry) -> String {
    let location = entry.file.as_deref().unwrap_or(Path::new(&entry.name));
    format!("{} ({})", id_prefix(entry.image), location.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: u8, name: &str, contents: &[u8], file: Option<PathBuf>) -> CatalogEntry {
        let original = Some(OriginalImageHash::from_bytes(contents));
        CatalogEntry {
            image: ImageId([id; 32]),
            name: name.to_owned(),
            file,
            header: String::new(),
            original,
            link: None,
        }
    }

    #[test]
    fn most_specific_match_of_a_path_wins() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cat.png");
        std::fs::write(&path, b"cat").unwrap();
        let neighbor = || Some(directory.path().join("locked_cat.png"));
        let least_specific_first = [
            entry(1, "dog.png", b"cat", neighbor()),
            entry(2, "cat.png", b"dog", neighbor()),
            entry(3, "cat.png", b"cat", None),
            entry(4, "cat.png", b"cat", neighbor()),
            entry(5, "dog.png", b"dog", Some(path.clone())),
        ];
        let hash = OriginalImageHash::from_bytes(b"cat");
        let mut images = Vec::new();
        for best in &least_specific_first {
            images.push(best);
            assert_eq!(select_image(path.to_str().unwrap(), Some(&hash), &images).unwrap(), Some(best.image));
        }
    }

    #[test]
    fn ambiguous_name_lists_id_prefixes_that_select_one_image() {
        let first = entry(0xab, "cat.png", b"one", Some("locked_cat.png".into()));
        let second = entry(0xcd, "Cat.png", b"two", None);
        let select = |selector| select_image(selector, None, &[&first, &second]);
        let error = select("CAT.png").unwrap_err().to_string();
        assert!(error.contains("abababababab (locked_cat.png), cdcdcdcdcdcd (Cat.png);"), "{error}");
        assert_eq!(select("CDCD").unwrap(), Some(second.image));
        assert_eq!(select("cdc").unwrap(), None);
    }
}
