//! Looks at a command's arguments, and describes each file, folder and ID as an [`Entry`]. The plan decides what to do
//! with them.
//!
//! A file is either an *original* (unencrypted) or *sealed* (encrypted). The *catalog* is the owner's local record of
//! the images that they sealed. It has the hash of each image's original, so the scan can find an original's *copies*:
//! the images that were sealed from it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::platform::fs::{FileId, file_id};
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_client::keystore::{CatalogEntry, KeyStore, OriginalImageHash, UserIdentity};
use image_cloud_image::{ImageFileFormat, ImageSizeLimits, has_sealed_prefix, may_be_reencoded};
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::inbox::InboxItemKind;

use super::error::BatchError;
use super::files::{is_pipe, list_folder, read_any_image, read_prefix, read_sealed, unreadable};
use super::pipes::SealedPipes;
use super::plan::{Entry, EntryKind, PlannedImage, SkipReason, Wanted};
use crate::UserSession;

/// Minimum length of an ID prefix. A shorter argument is treated as a mistyped file name.
pub const MIN_ID_DIGITS: usize = 4;

pub struct ScanOptions {
    pub wanted: Wanted,
    pub is_recursive: bool,
    pub limits: ImageSizeLimits,
    /// Resolves ID prefixes. Without it, every argument is a path.
    pub store: Option<KeyStore>,
}

pub struct Scan {
    pub(super) options: ScanOptions,
    pub(super) entries: Vec<Entry>,
    /// The sealed files without their contents, so that memory use does not depend on their size.
    pub(super) headers: BTreeMap<ImageId, SealedImageFile>,
    pub(super) pipes: SealedPipes,
    pub(super) catalog: BTreeMap<ImageId, CatalogEntry>,
    catalog_error: Option<SecretsError>,
    /// The images of a command that has selected them itself.
    pub(super) planned_images: Option<Vec<PlannedImage>>,
    /// The number given to each original file, so that several paths to one file count as one image.
    file_numbers: BTreeMap<FileId, usize>,
}

impl Scan {
    pub fn new(arguments: &[PathBuf], options: ScanOptions) -> Scan {
        let mut scan = Scan {
            options,
            entries: Vec::new(),
            headers: BTreeMap::new(),
            pipes: SealedPipes::default(),
            catalog: BTreeMap::new(),
            catalog_error: None,
            planned_images: None,
            file_numbers: BTreeMap::new(),
        };
        for path in arguments {
            let index = scan.entries.len();
            let kind = scan.scan_argument(path).unwrap_or_else(EntryKind::Failed);
            let is_folder = matches!(kind, EntryKind::Folder);
            scan.entries.push(Entry { path: path.clone(), folder: None, kind });
            if is_folder {
                scan.scan_folder(path, index);
            }
        }
        scan
    }

    /// Whether anything could be an image. Otherwise, the command can fail without contacting the cluster.
    pub fn has_candidates(&self) -> bool {
        self.entries.iter().any(|entry| match entry.kind {
            EntryKind::Original { .. } | EntryKind::Sealed { .. } | EntryKind::Id(_) => true,
            _ => self.unresolved_id(entry).is_some(),
        })
    }

    /// Waits for all pipes. For commands that must know all images first, such as changes of permissions, where each
    /// input affects which copies are selected.
    pub fn read_pipes(&mut self) {
        for index in 0..self.entries.len() {
            if matches!(self.entries[index].kind, EntryKind::UnreadPipe { .. }) {
                let path = self.entries[index].path.clone();
                self.entries[index].kind = self.read_pipe(&path).unwrap_or_else(EntryKind::Failed);
            }
        }
    }

    /// Finds out which images `owner` has sealed from each original on this machine.
    pub fn match_catalog(&mut self, owner: &UserIdentity) {
        let has_originals = self.entries.iter().any(|entry| matches!(entry.kind, EntryKind::Original { .. }));
        if !has_originals {
            return;
        }
        let has_sealed_files = !self.headers.is_empty();
        if self.options.wanted == Wanted::Originals && !has_sealed_files {
            // Such a command uses the catalog only to pair originals with sealed inputs, and there are none.
            return;
        }

        let records = owner.readable_catalog_entries();
        self.catalog.extend(records.readable.into_iter().map(|record| (record.image, record)));
        self.add_hashes();
        if self.options.wanted == Wanted::Sealed {
            self.add_copies();
            self.catalog_error = records.error;
        }
    }

    /// Takes the error of an unreadable catalog entry. After such an error, the scan may have missed a copy.
    pub fn take_catalog_error(&mut self) -> Option<SecretsError> {
        self.catalog_error.take()
    }

    /// Hashes each original, and looks up the hash of each sealed file's original in the catalog.
    fn add_hashes(&mut self) {
        for entry in &mut self.entries {
            match &mut entry.kind {
                EntryKind::Sealed { image, original } => {
                    *original = self.catalog.get(image).and_then(|record| record.original.clone());
                }
                EntryKind::Original { hash, .. } => match read_any_image(&entry.path, &self.options.limits) {
                    Ok(contents) => *hash = Some(OriginalImageHash::from_bytes(&contents)),
                    // A file that is too large was never sealed, so it has no copies to find and needs no hash.
                    Err(BatchError::TooLarge { .. }) => {}
                    Err(error) => entry.kind = EntryKind::Failed(error),
                },
                _ => {}
            }
        }
    }

    /// Lists each original's copies in its entry. If several originals have the same contents, the first claims all
    /// copies and represents the others, so that no copy is listed twice.
    fn add_copies(&mut self) {
        let mut by_original: BTreeMap<&OriginalImageHash, Vec<ImageId>> = BTreeMap::new();
        for record in self.catalog.values() {
            if let Some(original) = &record.original {
                by_original.entry(original).or_default().push(record.image);
            }
        }
        for entry in &mut self.entries {
            let EntryKind::Original { hash: Some(hash), copies, .. } = &mut entry.kind else { continue };
            let Some(unclaimed) = by_original.get_mut(&*hash) else { continue };
            // Every list starts with at least one copy, so an empty one has been taken.
            let is_claimed_by_earlier_original = unclaimed.is_empty();
            if is_claimed_by_earlier_original {
                entry.kind = EntryKind::Represented;
            } else {
                *copies = std::mem::take(unclaimed);
            }
        }
    }

    /// Resolves the ID prefixes that the catalog lacks, by asking the cluster for the owner's images. The ID is all
    /// that an owner needs to change an image's permissions.
    pub async fn match_cluster(&mut self, owner: &UserSession) -> Result<(), ClientError> {
        let prefixes: Vec<Option<String>> = self.entries.iter().map(|entry| self.unresolved_id(entry)).collect();
        if prefixes.iter().all(Option::is_none) {
            return Ok(());
        }
        let owned = owned_images(owner).await?;
        for (entry, prefix) in self.entries.iter_mut().zip(prefixes) {
            let Some(prefix) = prefix else { continue };
            let matches: Vec<&ImageId> = owned.iter().filter(|image| image.to_string().starts_with(&prefix)).collect();
            match matches[..] {
                [] => {}
                [image] => entry.kind = EntryKind::Id(*image),
                _ => {
                    let candidates = matches.iter().map(ToString::to_string).collect();
                    entry.kind = EntryKind::Failed(BatchError::AmbiguousId { prefix, candidates });
                }
            }
        }
        Ok(())
    }

    /// Returns the ID prefix of an entry that could not be found in the local catalog.
    fn unresolved_id(&self, entry: &Entry) -> Option<String> {
        let EntryKind::Failed(error) = &entry.kind else { return None };
        if matches!(error, BatchError::AmbiguousId { .. }) {
            // The catalog has this prefix, several times.
            return None;
        }
        let accepts_ids = self.options.store.is_some();
        if accepts_ids { as_id_prefix(&entry.path) } else { None }
    }

    fn scan_argument(&mut self, path: &Path) -> Result<EntryKind, BatchError> {
        if let Some(store) = &self.options.store
            && let Some(prefix) = as_id_prefix(path)
        {
            let record = find_record(store, prefix)?;
            let image = record.image;
            self.catalog.insert(image, record);
            return Ok(EntryKind::Id(image));
        }
        if is_pipe(path) {
            return self.scan_pipe(path);
        }
        if path.is_dir() {
            return Ok(EntryKind::Folder);
        }
        let first_bytes = read_prefix(path).map_err(|error| unreadable(path, error))?;
        Ok(self.scan_file(path, &first_bytes))
    }

    /// A pipe may deliver its image much later, so it is left unread if an earlier image would have to wait for it.
    fn scan_pipe(&mut self, path: &Path) -> Result<EntryKind, BatchError> {
        if self.options.wanted == Wanted::Originals {
            return Ok(self.register_original(path));
        }
        if !self.has_candidates() {
            return self.read_pipe(path);
        }
        let first_mention = self.entries.iter().position(|entry| entry.path == path);
        Ok(EntryKind::UnreadPipe { number: first_mention.unwrap_or(self.entries.len()) })
    }

    fn read_pipe(&mut self, path: &Path) -> Result<EntryKind, BatchError> {
        let file = self.pipes.read(path, &self.options.limits)?;
        Ok(self.register_sealed(file))
    }

    /// Adds an entry for everything in `directory`. `argument_index` locates the entry of the folder argument,
    /// which is `directory` itself or one of its ancestors.
    fn scan_folder(&mut self, directory: &Path, argument_index: usize) {
        let paths = match list_folder(directory) {
            Ok(paths) => paths,
            Err(source) => {
                let kind = EntryKind::Failed(BatchError::UnreadableFolder { path: directory.to_owned(), source });
                self.entries.push(Entry { path: directory.to_owned(), folder: Some(argument_index), kind });
                return;
            }
        };
        for path in paths {
            let kind = if !path.is_dir() {
                self.scan_file_in_folder(&path)
            } else if !self.options.is_recursive {
                EntryKind::Skipped(SkipReason::Subfolder)
            } else if path.is_symlink() {
                // Symbolic links to folders can form a cycle.
                EntryKind::Skipped(SkipReason::LinkedFolder)
            } else {
                self.scan_folder(&path, argument_index);
                continue;
            };
            self.entries.push(Entry { path, folder: Some(argument_index), kind });
        }
    }

    fn scan_file_in_folder(&mut self, path: &Path) -> EntryKind {
        // Opening a pipe would block.
        if is_pipe(path) {
            return EntryKind::Skipped(SkipReason::Unsupported);
        }
        match read_prefix(path) {
            Ok(first_bytes) if ImageFileFormat::detect(&first_bytes).is_some() => self.scan_file(path, &first_bytes),
            Ok(_) => EntryKind::Skipped(SkipReason::Unsupported),
            Err(_) => EntryKind::Skipped(SkipReason::Unreadable),
        }
    }

    /// Classifies a file as sealed, damaged or original. A sealed file that other software has re-encoded lacks the
    /// usual first bytes, so only parsing it tells it apart from an original.
    fn scan_file(&mut self, path: &Path, first_bytes: &[u8]) -> EntryKind {
        let may_be_sealed = has_sealed_prefix(first_bytes) || may_be_reencoded(first_bytes);
        if !may_be_sealed {
            return self.register_original(path);
        }
        match read_sealed(path, &self.options.limits) {
            Ok(file) => self.register_sealed(file),
            Err(error) if has_sealed_prefix(first_bytes) => EntryKind::Damaged(error),
            Err(_) => self.register_original(path),
        }
    }

    fn register_sealed(&mut self, file: SealedImageFile) -> EntryKind {
        let image = file.image;
        self.headers.insert(image, SealedImageFile { bytes: Bytes::new(), ..file });
        EntryKind::Sealed { image, original: None }
    }

    fn register_original(&mut self, path: &Path) -> EntryKind {
        // A file's number is the index of its first entry. The caller adds the entry for `path` next.
        let next_index = self.entries.len();
        let file_number = if path.is_file()
            && let Ok(id) = file_id(path)
        {
            *self.file_numbers.entry(id).or_insert(next_index)
        } else {
            next_index
        };
        EntryKind::Original { file_number, hash: None, copies: Vec::new() }
    }
}

/// Returns the argument as a lowercase ID prefix, unless it is a file name.
pub fn as_id_prefix(argument: &Path) -> Option<String> {
    let text = argument.to_str()?;
    let is_id = text.len() >= MIN_ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id && !argument.exists() { Some(text.to_lowercase()) } else { None }
}

fn find_record(store: &KeyStore, prefix: String) -> Result<CatalogEntry, BatchError> {
    let mut records = store.catalog_entries(&prefix)?;
    // Several local users may have a record of the same image.
    records.sort_by_key(|record| record.image);
    records.dedup_by_key(|record| record.image);
    if records.len() > 1 {
        let candidates = records.iter().map(|record| format!("{} ({})", record.image, record.name)).collect();
        return Err(BatchError::AmbiguousId { prefix, candidates });
    }
    records.pop().ok_or(BatchError::UnknownId { prefix })
}

/// Returns the user's images that the cluster knows: those that have been opened, changed or offered.
async fn owned_images(owner: &UserSession) -> Result<BTreeSet<ImageId>, ClientError> {
    let signer = owner.signer();
    let recorded = owner.cluster.images(signer, new_request_id()).await?;
    let mut images: BTreeSet<ImageId> = recorded.iter().map(|owned| owned.image).collect();
    let inbox = owner.cluster.list_inbox(signer).await?;
    for item in inbox {
        if item.from.id == signer.user && matches!(item.kind, InboxItemKind::Offer { .. }) {
            images.insert(item.image);
        }
    }
    Ok(images)
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::ClusterId;

    use super::*;

    #[test]
    fn id_prefix_has_at_least_four_hexadecimal_digits() {
        let prefixes = ["abc", "AbC1", "abcg"].map(|text| as_id_prefix(Path::new(text)));
        assert_eq!(prefixes, [None, Some("abc1".to_owned()), None]);
    }

    #[test]
    fn ambiguous_prefix_lists_each_matching_image_once() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::open(&directory.path().join("keys")).unwrap();
        let [first, second, other] = [0xa1, 0xa2, 0xb1].map(|byte| ImageId([byte; 32]));
        for user in ["alice", "bob"] {
            let identity = store.prepare(ClusterId([1; 32]), user, None, &|_| unreachable!("no passphrase")).unwrap();
            for (image, name) in [(first, "x.png"), (second, "y.png"), (other, "z.png")] {
                let entry = CatalogEntry { name: name.to_owned(), ..CatalogEntry::unknown(image) };
                identity.save_catalog_entry(&entry).unwrap();
            }
        }
        assert_eq!(find_record(&store, "a2".to_owned()).unwrap().image, second);
        let error = find_record(&store, "a".to_owned()).unwrap_err().to_string();
        assert!(error.contains(&format!("a is ambiguous, matching {first} (x.png), {second} (y.png);")), "{error}");
    }
}
