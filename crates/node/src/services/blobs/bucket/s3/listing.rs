//! Removes foreign keys from listings before `object_store` parses them.
//!
//! A foreign key is one that another program wrote and that `object_store` may misread: it would fail the whole page
//! for a key such as `a//b`, and report `HASH/` as `HASH`.

use object_store::path::Path;

/// Removes the `<Contents>` element of each foreign key, and leaves malformed entries for the parser to reject.
/// Splitting at tags is safe: XML escapes `<` in a key, so a key cannot imitate a tag.
pub(super) fn remove_foreign_keys(page: &str) -> String {
    let mut entries = page.split("<Contents>");
    let header = entries.next().unwrap_or_default();
    let mut filtered = header.to_owned();
    for entry in entries {
        if entry_key(entry).is_some_and(is_foreign)
            && let Some((_, after_entry)) = entry.split_once("</Contents>")
        {
            filtered.push_str(after_entry);
        } else {
            filtered.push_str("<Contents>");
            filtered.push_str(entry);
        }
    }
    filtered
}

fn entry_key(entry: &str) -> Option<&str> {
    let (_, rest) = entry.split_once("<Key>")?;
    let (key, _) = rest.split_once("</Key>")?;
    Some(key)
}

fn is_foreign(key: &str) -> bool {
    // The key is still XML-escaped, and an escape could hide an invalid character. Blob names need no escapes.
    let has_xml_escape = key.contains('&');
    let parses_unchanged = Path::parse(key).is_ok_and(|path| path.as_ref() == key);
    has_xml_escape || !parses_unchanged
}
