//! Decides what a command does with each scanned entry. This is a pure function.
//!
//! | Entry | Found in a folder | Named as an argument |
//! |---|---|---|
//! | What the command wants | Selected | Selected |
//! | An original that leads to sealed images | Selects them | Selects them |
//! | The unwanted half of a pair of original and sealed file | Ignored | Ignored |
//! | Another path to a selected image | Skipped, and kept as a fallback | The same |
//! | Anything else | Skipped | Fails; a command that wants originals tries it |
//!
//! A folder without originals selects its sealed images, so that `share` can offer them. A folder that selects nothing
//! fails.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use image_cloud_base::id::ImageId;
use image_cloud_image::ImageError;

use super::error::BatchError;
use crate::keystore::OriginalImageHash;
use crate::sharing::output_file::default_sealed_name;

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
        /// Equal for all links to one file.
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
    /// An argument that is an ID prefix.
    Id(ImageId),
    /// A sealed file whose header is unreadable.
    Damaged(BatchError),
    /// A file for which another entry stands: a further original with the same contents, or a sealed file whose original
    /// leads to the copy that the command concerns.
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
    /// A file or an ID prefix. As an argument, it selects this image alone.
    pub path: PathBuf,
    /// `None` for an original.
    pub id: Option<ImageId>,
    /// The inputs that hold the image, in the order in which to try them.
    pub files: Vec<PathBuf>,
    /// The original that led to the image, if nothing else did.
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
    Duplicate,
    /// No recipient can ever open a copy of this original again.
    Closed,
    /// The command concerns a user who has no permission for any copy of this original.
    NotShared,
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
    let mut empty_folders = BTreeMap::new();
    for (index, Entry { path, folder, kind }) in entries.into_iter().enumerate() {
        let place = Place {
            is_named: folder.is_none(),
            is_paired: paired.contains(&index),
            is_among_originals: folder.is_some_and(|folder| folders_with_originals.contains(&folder)),
        };
        if matches!(kind, EntryKind::Folder) {
            empty_folders.insert(index, path.clone());
        }
        let decision = decide(kind, wanted, place);
        if let Some(folder) = folder
            && !matches!(decision, Decision::Skip(_) | Decision::Ignore)
        {
            empty_folders.remove(&folder);
        }
        builder.add(path, decision, place);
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
struct Place {
    is_named: bool,
    is_paired: bool,
    is_among_originals: bool,
}

/// Equal for all paths to one image.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Original(usize),
    Sealed(ImageId),
}

enum Decision {
    SelectFile(Identity),
    SelectId(ImageId),
    SelectCopies(Vec<ImageId>),
    Ignore,
    Skip(SkipReason),
    Fail(BatchError),
}

fn decide(kind: EntryKind, wanted: Wanted, place: Place) -> Decision {
    use EntryKind::{Damaged, Failed, Folder, Id, Original, Represented, Sealed, Skipped};
    match (wanted, kind) {
        (Wanted::Originals, Original { file_number, .. }) => Decision::SelectFile(Identity::Original(file_number)),
        (Wanted::Originals, Sealed { .. }) if place.is_paired => Decision::Ignore,
        (Wanted::Originals, Sealed { .. } | Damaged(_)) if place.is_among_originals => {
            Decision::Skip(SkipReason::Sealed)
        }

        (Wanted::Sealed, Original { copies, .. }) if !copies.is_empty() => Decision::SelectCopies(copies),
        (Wanted::Sealed, Original { .. }) if place.is_paired => Decision::Ignore,
        (Wanted::Sealed, Original { .. }) if place.is_named => Decision::Fail(ImageError::NotSealed.into()),
        (Wanted::Sealed, Original { .. }) => Decision::Skip(SkipReason::NotSealed),

        (_, Sealed { image, .. }) => Decision::SelectFile(Identity::Sealed(image)),
        (_, Id(image)) => Decision::SelectId(image),
        (_, Folder | Represented) => Decision::Ignore,
        (_, Skipped(reason)) => Decision::Skip(reason),
        (_, Damaged(error) | Failed(error)) => Decision::Fail(error),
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
        let EntryKind::Sealed { original, .. } = &entry.kind else { continue };
        let by_exact_name = originals_by_sealed_path.get(&entry.path);
        let by_numbered_name = without_number(&entry.path).and_then(|path| originals_by_sealed_path.get(&path));
        for &(partner, hash) in by_exact_name.into_iter().chain(by_numbered_name).flatten() {
            // A recipient's catalog lacks the sealed file. For `share`, such a file is another image.
            let is_received = original.is_none() && wanted == Wanted::Sealed;
            if original == hash || is_received {
                paired.insert(index);
                paired.insert(partner);
            }
        }
    }
    paired
}

/// Turns `a-2.png` into `a.png`.
fn without_number(path: &Path) -> Option<PathBuf> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".png")?;
    let (name, number) = stem.rsplit_once('-')?;
    number.parse::<u32>().ok()?;
    Some(path.with_file_name(format!("{name}.png")))
}

/// How a path leads to an image, best first. The best path names the image.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    /// Of several links to an original, `share` must take the one that has been sealed before.
    PairedFile,
    File,
    Id,
    Original,
}

#[derive(Default)]
struct PlanBuilder {
    order: Vec<Identity>,
    routes: BTreeMap<Identity, Vec<(Route, PathBuf)>>,
    skipped: Vec<SkippedFile>,
    failed: Vec<FailedInput>,
    failed_paths: BTreeSet<PathBuf>,
    /// The paths that at least one argument does not skip, such as `trip/day` in `trip trip/day`.
    handled_paths: BTreeSet<PathBuf>,
}

impl PlanBuilder {
    fn add(&mut self, path: PathBuf, decision: Decision, place: Place) {
        if !matches!(decision, Decision::Skip(_)) {
            self.handled_paths.insert(path.clone());
        }
        match decision {
            Decision::SelectFile(identity) if place.is_paired => self.select(identity, Route::PairedFile, path),
            Decision::SelectFile(identity) => self.select(identity, Route::File, path),
            Decision::SelectId(image) => self.select(Identity::Sealed(image), Route::Id, path),
            Decision::SelectCopies(copies) => {
                for image in copies {
                    self.select(Identity::Sealed(image), Route::Original, path.clone());
                }
            }
            Decision::Ignore => {}
            Decision::Skip(reason) => self.skipped.push(SkippedFile { path, reason, image: None }),
            Decision::Fail(error) => self.fail(path, error),
        }
    }

    fn select(&mut self, identity: Identity, route: Route, path: PathBuf) {
        if !self.routes.contains_key(&identity) {
            self.order.push(identity);
        }
        self.routes.entry(identity).or_default().push((route, path));
    }

    fn fail(&mut self, path: PathBuf, error: BatchError) {
        if self.failed_paths.insert(path.clone()) {
            self.failed.push(FailedInput { path, error });
        }
    }

    fn finish(mut self) -> Plan {
        let mut plan = Plan { failed: self.failed, ..Plan::default() };
        for skipped in self.skipped {
            if self.handled_paths.insert(skipped.path.clone()) {
                plan.skipped.push(skipped);
            }
        }
        for identity in self.order {
            let mut routes = self.routes.remove(&identity).unwrap_or_default();
            routes.sort_by_key(|(route, _)| *route);
            let image = planned_image(identity, &routes);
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

/// `routes` is sorted, and not empty.
fn planned_image(identity: Identity, routes: &[(Route, PathBuf)]) -> PlannedImage {
    let id = match identity {
        Identity::Original(_) => None,
        Identity::Sealed(image) => Some(image),
    };
    let file_routes = routes.iter().filter(|(route, _)| matches!(route, Route::PairedFile | Route::File));
    let files = file_routes.map(|(_, path)| path.clone()).collect();
    match (routes[0].clone(), id) {
        ((Route::Original, original), Some(image)) => {
            let path = image.to_string()[..ID_PREFIX_DIGITS].into();
            PlannedImage { path, id, files, original: Some(original) }
        }
        ((_, path), _) => PlannedImage { path, id, files, original: None },
    }
}

#[cfg(test)]
mod tests;
