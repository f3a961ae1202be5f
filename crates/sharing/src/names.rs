//! Compares the names of albums, share links and images.

use unicode_normalization::UnicodeNormalization;

/// Composes accented letters. Keyboards produce them as one code point, and macOS file names as two.
pub(crate) fn normalize_name(name: &str) -> String {
    name.nfc().collect()
}

/// Returns a key that is equal for names that differ only in case or Unicode normalization.
pub fn fold_name(name: &str) -> String {
    normalize_name(&name.to_lowercase())
}
