//! Decides what a command does with each scanned entry. This is a pure function.
//!
//! A command wants either *originals* (unencrypted images) or *sealed* (encrypted) images. An original *leads to* the
//! images that were sealed from it, according to the owner's local catalog. An original and the sealed file next to it
//! form a *pair*. Skipped entries are reported to the user, and ignored ones are not.
//!
//! | Entry | Found in a folder | Named as an argument |
//! |---|---|---|
//! | What the command wants | Selected | Selected |
//! | An original that leads to sealed images | Selects them | Selects them |
//! | The unwanted half of a pair of original and sealed file | Ignored | Ignored |
//! | A `locked_*` file of the owner's, among originals that are wanted | Ignored | Selected |
//! | Another path to a selected image | Skipped, and kept as a fallback | The same |
//! | Any other image of the unwanted kind | Skipped | An original fails, and a sealed file is selected |
//!
//! If a command wants originals and a folder has none, the folder's sealed images are selected instead, so that
//! `client share` can offer them. A folder in which nothing is selected fails.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use image_cloud_client::keystore::OriginalImageHash;
use image_cloud_image::ImageError;
use image_cloud_protocol::id::ImageId;

use super::error::BatchError;
use crate::output_file::{default_sealed_name, with_portable_name};

/// The length of the ID prefix that stands for an image without a file, as in the tables of `client images`.
const ID_PREFIX_DIGITS: usize = 12;

/// The kind of image that a command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Originals,
    Sealed,
}

/// An argument, or something in a folder.
#[derive(Debug)]
pub struct Entry {
    pub path: PathBuf,
    /// The index of the [`EntryKind::Folder`] entry through which this one was found, or `None` for an argument.
    pub folder: Option<usize>,
    pub kind: EntryKind,
}

#[derive(Debug)]
pub enum EntryKind {
    /// A folder that is an argument.
    Folder,
    Original {
        /// Identifies the file. All hard and symbolic links to one file have the same number.
        file_number: usize,
        /// The hash of the contents, once the scan has been matched with a catalog.
        hash: Option<OriginalImageHash>,
        /// The sealed images that it leads to.
        copies: Vec<ImageId>,
    },
    Sealed {
        image: ImageId,
        /// The hash of its original, if the catalog has it.
        original: Option<OriginalImageHash>,
    },
    /// A pipe that should deliver a sealed file. All mentions of one pipe have the same number.
    UnreadPipe {
        number: usize,
    },
    /// An argument that is an ID prefix.
    Id(ImageId),
    /// A sealed file whose header is unreadable.
    Damaged(BatchError),
    /// An input that the command has dealt with itself.
    Handled,
    /// A duplicate of an earlier original, which stands for it.
    Represented,
    Skipped(SkipReason),
    Failed(BatchError),
}

#[derive(Debug, Default)]
pub struct Plan {
    pub images: Vec<PlannedImage>,
    pub skipped: Vec<SkippedFile>,
    pub failed: Vec<FailedInput>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedImage {
    /// A file or an ID prefix that the user could pass to a command to select only this image.
    pub path: PathBuf,
    /// `None` for an original, and for a pipe that the scan has left unread.
    pub id: Option<ImageId>,
    /// The inputs that hold the image, in the order in which to try them.
    pub files: Vec<PathBuf>,
    /// The path of the image's original, if the image was selected only through that original.
    pub original: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedFile {
    pub path: PathBuf,
    pub reason: SkipReason,
    /// The sealed image that a duplicate holds.
    pub image: Option<ImageId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipReason {
    Subfolder,
    LinkedFolder,
    Unsupported,
    Unreadable,
    Sealed,
    NotSealed,
    /// The image is not sealed, but has a label.
    Labeled,
    Duplicate,
    /// No recipient can ever open a copy of this original again.
    Closed,
    /// The command concerns a share link, and this file leads to none of its images.
    NotInLink,
}

#[derive(Debug)]
pub struct FailedInput {
    pub path: PathBuf,
    pub error: BatchError,
}

/// Turns scanned entries into a plan. Images keep the order of their entries.
pub fn plan(entries: Vec<Entry>, wanted: Wanted) -> Plan {
    let paired = find_pairs(&entries, wanted);
    let originals = entries.iter().filter(|entry| matches!(entry.kind, EntryKind::Original { .. }));
    let folders_with_originals: BTreeSet<usize> = originals.filter_map(|entry| entry.folder).collect();

    let mut builder = PlanBuilder::default();
    // A folder counts as empty until one of its entries is selected or fails.
    let mut empty_folders = BTreeMap::new();
    for (index, Entry { path, folder, kind }) in entries.into_iter().enumerate() {
        let context = EntryContext {
            is_argument: folder.is_none(),
            is_paired: paired.contains(&index),
            has_default_name: path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"locked_")),
            is_among_originals: folder.is_some_and(|folder| folders_with_originals.contains(&folder)),
        };
        if matches!(kind, EntryKind::Folder) {
            empty_folders.insert(index, path.clone());
        }
        let decision = decide(kind, wanted, context);
        let is_selected_or_failed = !matches!(decision, Decision::Skip(_) | Decision::Ignore);
        if let Some(folder) = folder
            && is_selected_or_failed
        {
            empty_folders.remove(&folder);
        }
        builder.add(path, decision, context);
    }

    let noun = match wanted {
        Wanted::Originals => "images",
        Wanted::Sealed => "encrypted images",
    };
    for path in empty_folders.into_values() {
        builder.fail(path.clone(), BatchError::NoImages { path, wanted: noun });
    }
    builder.finish()
}

impl PlannedImage {
    /// Names the image in messages.
    pub fn label(&self) -> String {
        match &self.original {
            Some(original) => format!("{} ({})", original.display(), self.path.display()),
            None => self.path.display().to_string(),
        }
    }
}

/// What matters about an entry besides its kind.
#[derive(Clone, Copy)]
struct EntryContext {
    /// Whether the entry is an argument, rather than something found in a folder.
    is_argument: bool,
    /// Whether the entry is half of a pair. See [`find_pairs`].
    is_paired: bool,
    /// Whether the entry is named like the files that `share` writes.
    has_default_name: bool,
    /// Whether the entry was found in a folder that has originals.
    is_among_originals: bool,
}

/// Identifies an image, whichever path leads to it: an original by its file number, and a sealed image by its ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ImageKey {
    Original(usize),
    Sealed(ImageId),
    Pipe(usize),
}

enum Decision {
    SelectFile(ImageKey),
    SelectId(ImageId),
    SelectCopies(Vec<ImageId>),
    Ignore,
    Skip(SkipReason),
    Fail(BatchError),
}

fn decide(kind: EntryKind, wanted: Wanted, context: EntryContext) -> Decision {
    let wants_originals = wanted == Wanted::Originals;
    let skips_sealed_files = wants_originals && context.is_among_originals;
    match kind {
        EntryKind::Original { file_number, copies, .. } => match wanted {
            Wanted::Originals => Decision::SelectFile(ImageKey::Original(file_number)),
            Wanted::Sealed => decide_original_when_sealed_wanted(copies, context),
        },
        EntryKind::Sealed { image, original } => {
            // The owner's file of a photo that was edited, renamed or deleted since.
            let is_left_over = skips_sealed_files && context.has_default_name && original.is_some();
            if is_left_over || (wants_originals && context.is_paired) {
                Decision::Ignore
            } else if skips_sealed_files {
                Decision::Skip(SkipReason::Sealed)
            } else {
                Decision::SelectFile(ImageKey::Sealed(image))
            }
        }
        EntryKind::UnreadPipe { number } => Decision::SelectFile(ImageKey::Pipe(number)),
        EntryKind::Damaged(_) if skips_sealed_files => Decision::Skip(SkipReason::Sealed),
        EntryKind::Damaged(error) | EntryKind::Failed(error) => Decision::Fail(error),
        EntryKind::Id(image) => Decision::SelectId(image),
        EntryKind::Handled => Decision::SelectCopies(Vec::new()),
        EntryKind::Folder | EntryKind::Represented => Decision::Ignore,
        EntryKind::Skipped(reason) => Decision::Skip(reason),
    }
}

/// `copies` are the images that were sealed from the original.
fn decide_original_when_sealed_wanted(copies: Vec<ImageId>, context: EntryContext) -> Decision {
    if !copies.is_empty() {
        Decision::SelectCopies(copies)
    } else if context.is_paired {
        Decision::Ignore
    } else if context.is_argument {
        Decision::Fail(ImageError::NotSealed.into())
    } else {
        Decision::Skip(SkipReason::NotSealed)
    }
}

/// Returns the indexes of both halves of every pair. A pair is `NAME.EXT` beside `locked_NAME.png` or
/// `locked_NAME-2.png`, unless the catalog says that the sealed file has another original.
fn find_pairs(entries: &[Entry], wanted: Wanted) -> BTreeSet<usize> {
    let mut originals_by_sealed_path: BTreeMap<PathBuf, Vec<_>> = BTreeMap::new();
    for (index, entry) in entries.iter().enumerate() {
        if let EntryKind::Original { hash, .. } = &entry.kind {
            let sealed_path = entry.path.with_file_name(default_sealed_name(&entry.path));
            originals_by_sealed_path.entry(sealed_path).or_default().push((index, hash));
        }
    }

    let mut paired = BTreeSet::new();
    for (index, entry) in entries.iter().enumerate() {
        let EntryKind::Sealed { original: catalog_hash, .. } = &entry.kind else { continue };
        let sealed_path = with_portable_name(&entry.path);
        let by_exact_name = originals_by_sealed_path.get(&sealed_path);
        let by_numbered_name = without_number(&sealed_path).and_then(|path| originals_by_sealed_path.get(&path));
        let candidates = by_exact_name.into_iter().chain(by_numbered_name).flatten();
        for &(original_index, original_hash) in candidates {
            if hashes_allow_pair(catalog_hash.as_ref(), original_hash.as_ref(), wanted) {
                paired.insert(index);
                paired.insert(original_index);
            }
        }
    }
    paired
}

/// Whether a sealed file and an original with matching names are a pair. `catalog_hash` is the hash that the catalog
/// records for the sealed file's original.
fn hashes_allow_pair(
    catalog_hash: Option<&OriginalImageHash>,
    original_hash: Option<&OriginalImageHash>,
    wanted: Wanted,
) -> bool {
    match (catalog_hash, original_hash) {
        // The catalog lacks the sealed file, which may be another user's. `share` treats it as a separate image.
        (None, Some(_)) => wanted == Wanted::Sealed,
        // If neither hash is known, e.g. because the command uses no catalog, the names decide.
        _ => catalog_hash == original_hash,
    }
}

/// Turns `a-2.png` into `a.png`.
fn without_number(path: &Path) -> Option<PathBuf> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".png")?;
    let (name, number) = stem.rsplit_once('-')?;
    number.parse::<u32>().is_ok().then(|| path.with_file_name(format!("{name}.png")))
}

/// How a path leads to an image, best first. The best path names the image.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    /// A file that is half of a pair. If several paths lead to one original, this is the path that was sealed before.
    /// Preferring it lets `client share` reuse the sealed file next to it.
    PairedFile,
    /// Any other file that holds the image.
    File,
    /// An ID prefix.
    Id,
    /// The original from which the image was sealed.
    Original,
}

#[derive(Default)]
struct PlanBuilder {
    /// The selected images, in the order in which they were first selected.
    order: Vec<ImageKey>,
    /// All paths that lead to each selected image.
    routes: BTreeMap<ImageKey, Vec<(Route, PathBuf)>>,
    skipped: Vec<SkippedFile>,
    failed: Vec<FailedInput>,
    failed_paths: BTreeSet<PathBuf>,
    /// The paths that must not be reported as skipped. For example, with the arguments `trip trip/day`, the first skips
    /// the subfolder `trip/day`, but the second handles it.
    handled_paths: BTreeSet<PathBuf>,
}

impl PlanBuilder {
    fn add(&mut self, path: PathBuf, decision: Decision, context: EntryContext) {
        if !matches!(decision, Decision::Skip(_)) {
            self.handled_paths.insert(path.clone());
        }
        match decision {
            Decision::SelectFile(key) if context.is_paired => self.select(key, Route::PairedFile, path),
            Decision::SelectFile(key) => self.select(key, Route::File, path),
            Decision::SelectId(image) => self.select(ImageKey::Sealed(image), Route::Id, path),
            Decision::SelectCopies(copies) => {
                for image in copies {
                    self.select(ImageKey::Sealed(image), Route::Original, path.clone());
                }
            }
            Decision::Ignore => {}
            Decision::Skip(reason) => self.skipped.push(SkippedFile { path, reason, image: None }),
            Decision::Fail(error) => self.fail(path, error),
        }
    }

    fn select(&mut self, key: ImageKey, route: Route, path: PathBuf) {
        if !self.routes.contains_key(&key) {
            self.order.push(key);
        }
        self.routes.entry(key).or_default().push((route, path));
    }

    fn fail(&mut self, path: PathBuf, error: BatchError) {
        let is_first_failure = self.failed_paths.insert(path.clone());
        if is_first_failure {
            self.failed.push(FailedInput { path, error });
        }
    }

    fn finish(mut self) -> Plan {
        let mut plan = Plan { failed: self.failed, ..Plan::default() };
        for skipped in self.skipped {
            if !self.handled_paths.contains(&skipped.path) {
                // Report each skipped path only once.
                self.handled_paths.insert(skipped.path.clone());
                plan.skipped.push(skipped);
            }
        }
        for key in self.order {
            let mut routes = self.routes.remove(&key).unwrap_or_default();
            routes.sort_by_key(|(route, _)| *route);
            let image = planned_image(key, &routes);
            // The paths after the best one are duplicates. An original is not a duplicate of its sealed image.
            for (route, path) in routes.into_iter().skip(1) {
                if route != Route::Original {
                    plan.skipped.push(SkippedFile { path, reason: SkipReason::Duplicate, image: image.id });
                }
            }
            plan.images.push(image);
        }
        plan
    }
}

/// Describes a selected image. `routes` must be sorted best first, and must not be empty.
fn planned_image(key: ImageKey, routes: &[(Route, PathBuf)]) -> PlannedImage {
    let id = match key {
        ImageKey::Original(_) | ImageKey::Pipe(_) => None,
        ImageKey::Sealed(image) => Some(image),
    };
    let file_routes = routes.iter().filter(|(route, _)| matches!(route, Route::PairedFile | Route::File));
    let files = file_routes.map(|(_, path)| path.clone()).collect();
    let (best_route, best_path) = routes[0].clone();
    if best_route == Route::Original
        && let Some(image) = id
    {
        // The original may lead to several images, so only an ID prefix identifies this one.
        let path = id_prefix(image).into();
        return PlannedImage { path, id, files, original: Some(best_path) };
    }
    PlannedImage { path: best_path, id, files, original: None }
}

pub fn id_prefix(image: ImageId) -> String {
    image.to_string()[..ID_PREFIX_DIGITS].to_owned()
}

#[cfg(test)]
mod tests;
