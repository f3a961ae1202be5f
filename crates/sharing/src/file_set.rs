//! Recognizes files under any of their names, so that a command does not overwrite its own.
//!
//! File IDs reveal links, but are not enough. On an exFAT stick, `IMG.PNG` and `img.png` are one file, yet a FUSE driver
//! gives each spelling its own ID, and may change that ID later. So paths are compared too: two spellings name the same
//! file unless their directory lists both.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{self, Path, PathBuf};

use image_cloud_base::platform::fs::{FileId, file_id};

use super::names::fold_name;

/// A set of existing files. In doubt, a file counts as a member.
#[derive(Default)]
pub(super) struct FileSet {
    ids: BTreeSet<FileId>,
    /// The resolved paths, grouped by [`fold_path`].
    spellings: BTreeMap<String, BTreeSet<PathBuf>>,
}

impl FileSet {
    /// Adds the file at `path`, if there is one.
    pub fn insert(&mut self, path: &Path) {
        let Ok(id) = file_id(path) else { return };
        self.ids.insert(id);
        let path = resolve(path);
        self.spellings.entry(fold_path(&path)).or_default().insert(path);
    }

    /// Whether the file at `path`, which must exist, may be a member.
    pub fn may_contain(&self, path: &Path) -> bool {
        let Ok(id) = file_id(path) else { return true };
        if self.ids.contains(&id) {
            return true;
        }
        let path = resolve(path);
        let Some(spellings) = self.spellings.get(&fold_path(&path)) else { return false };
        spellings.iter().any(|spelling| !are_listed_separately(spelling, &path))
    }
}

/// Whether two existing paths may name the same file.
pub(super) fn may_be_same_file(first: &Path, second: &Path) -> bool {
    let mut files = FileSet::default();
    files.insert(first);
    files.may_contain(second)
}

fn resolve(path: &Path) -> PathBuf {
    // Some virtual drives on Windows have no canonical paths.
    let resolved = path.canonicalize().or_else(|_| path::absolute(path));
    resolved.unwrap_or_else(|_| path.to_owned())
}

/// Returns a key that is equal for paths that differ only in case or Unicode normalization.
fn fold_path(path: &Path) -> String {
    // exFAT compares in upper case, which also merges letters such as σ and ς.
    fold_name(&path.to_string_lossy().to_uppercase())
}

/// Whether two spellings of a path part ways at a directory that has an entry for each.
fn are_listed_separately(first: &Path, second: &Path) -> bool {
    let mut directory = PathBuf::new();
    for (first_name, second_name) in first.iter().zip(second) {
        if first_name != second_name && is_listed(&directory, first_name) && is_listed(&directory, second_name) {
            return true;
        }
        directory.push(first_name);
    }
    false
}

fn is_listed(directory: &Path, name: &OsStr) -> bool {
    let Ok(entries) = directory.read_dir() else { return false };
    entries.flatten().any(|entry| entry.file_name() == name)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The contents show which paths are one file, whether or not the temporary directory ignores case.
    #[test]
    fn file_is_recognized_under_each_spelling_even_if_its_id_changes() {
        let root = tempfile::tempdir().unwrap();
        let mut paths = Vec::new();
        for folder in ["trip", "TRIP", "other"] {
            fs::create_dir_all(root.path().join(folder)).unwrap();
            for name in ["a.png", "A.PNG", "b.png"] {
                let path = root.path().join(folder).join(name);
                fs::write(&path, format!("{folder}/{name}")).unwrap();
                paths.push(path);
            }
        }
        for member in &paths {
            let mut files = FileSet::default();
            files.insert(member);
            files.ids.clear();
            for path in &paths {
                let is_same = fs::read(member).unwrap() == fs::read(path).unwrap();
                assert_eq!(files.may_contain(path), is_same, "{member:?}, {path:?}");
            }
        }
    }

    /// After the rename, any disk looks like one that ignores case: it lists only one of the two spellings.
    #[test]
    fn spellings_with_one_directory_entry_are_one_file() {
        for (first, second) in [("img.png", "IMG.PNG"), ("\u{e9}.png", "E\u{301}.png"), ("σ.png", "ς.png")] {
            let root = tempfile::tempdir().unwrap();
            let [first, second] = [first, second].map(|name| root.path().join(name));
            fs::write(&first, "").unwrap();
            let mut files = FileSet::default();
            files.insert(&first);
            files.ids.clear();
            fs::rename(&first, &second).unwrap();
            assert!(files.may_contain(&second), "{second:?}");
        }
    }
}
