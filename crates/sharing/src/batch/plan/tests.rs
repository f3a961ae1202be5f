//! Checks the plan on generated folder trees.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const FOLDERS: [&str; 3] = ["trip", "trip/day", "other"];
const STEMS: [&str; 4] = ["beach", "beach-2", "beach-party", "hill"];
/// The photos below this number have been sealed twice, and the others never.
const SEALED_PHOTOS: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum File {
    /// Equal values are links. Another `copy` is a separate file with the same contents.
    Photo {
        photo: u8,
        copy: u8,
    },
    Sealed {
        photo: u8,
        copy: u8,
    },
    Damaged,
    Text,
}

#[derive(Clone, Debug)]
struct Case {
    files: BTreeMap<PathBuf, File>,
    arguments: Vec<PathBuf>,
    wanted: Wanted,
    is_recursive: bool,
    is_owner: bool,
}

fn image(photo: u8, copy: u8) -> ImageId {
    ImageId([photo * 2 + copy; 32])
}

fn cases() -> impl Iterator<Item = Case> {
    (0..400).map(|seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut files = BTreeMap::new();
        for _ in 0..rng.random_range(0..16) {
            let stem = STEMS.choose(&mut rng).unwrap();
            let copy = rng.random_range(0..2);
            let (name, file) = match rng.random_range(0..10) {
                0..4 => (format!("{stem}.jpg"), File::Photo { photo: rng.random_range(0..5), copy }),
                4..8 => {
                    (format!("locked_{stem}.png"), File::Sealed { photo: rng.random_range(0..SEALED_PHOTOS), copy })
                }
                8 => (format!("locked_{stem}.png"), File::Damaged),
                _ => (format!("{stem}.txt"), File::Text),
            };
            files.insert(Path::new(FOLDERS.choose(&mut rng).unwrap()).join(name), file);
        }
        let mut arguments: Vec<PathBuf> = FOLDERS.iter().filter(|_| rng.random_bool(0.6)).map(PathBuf::from).collect();
        arguments.extend(files.keys().filter(|_| rng.random_bool(0.2)).cloned());
        let wanted = *[Wanted::Originals, Wanted::Sealed].choose(&mut rng).unwrap();
        Case { files, arguments, wanted, is_recursive: rng.random(), is_owner: rng.random() }
    })
}

impl Case {
    fn hash(&self, photo: u8) -> Option<OriginalImageHash> {
        self.is_owner.then(|| OriginalImageHash::from_bytes(&[photo]))
    }

    fn images_of(&self, file: File) -> Vec<ImageId> {
        match file {
            File::Photo { photo, .. } if self.is_owner && photo < SEALED_PHOTOS => {
                vec![image(photo, 0), image(photo, 1)]
            }
            File::Sealed { photo, copy } => vec![image(photo, copy)],
            _ => Vec::new(),
        }
    }

    fn kind(&self, path: &Path) -> EntryKind {
        match self.files.get(path).copied() {
            Some(file @ File::Photo { photo, copy }) => EntryKind::Original {
                file_number: usize::from(photo * 2 + copy),
                hash: self.hash(photo),
                copies: self.images_of(file),
            },
            Some(File::Sealed { photo, copy }) => {
                EntryKind::Sealed { image: image(photo, copy), original: self.hash(photo) }
            }
            Some(File::Damaged) => EntryKind::Damaged(ImageError::Tampered { part: "header" }.into()),
            Some(File::Text) => EntryKind::Skipped(SkipReason::Unsupported),
            None if path.extension().is_none() => EntryKind::Folder,
            None => EntryKind::Failed(ImageError::Empty.into()),
        }
    }

    fn scan(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for argument in &self.arguments {
            let folder = Some(entries.len());
            entries.push(Entry { path: argument.clone(), folder: None, kind: self.kind(argument) });
            if argument == Path::new("trip") && !self.is_recursive {
                entries.push(Entry {
                    path: "trip/day".into(),
                    folder,
                    kind: EntryKind::Skipped(SkipReason::Subfolder),
                });
            }
            for path in self.files.keys() {
                let parent = path.parent().unwrap();
                if parent == argument || (self.is_recursive && parent.starts_with(argument)) {
                    entries.push(Entry { path: path.clone(), folder, kind: self.kind(path) });
                }
            }
        }
        entries
    }

    fn plan(&self) -> Plan {
        plan(self.scan(), self.wanted)
    }

    fn reached_files(&self) -> Vec<PathBuf> {
        self.scan().into_iter().map(|entry| entry.path).filter(|path| self.files.contains_key(path)).collect()
    }

    fn is_pair(&self, original: &Path, sealed: &Path) -> bool {
        let (File::Photo { photo, .. }, File::Sealed { photo: source, .. }) =
            (self.files[original], self.files[sealed])
        else {
            return false;
        };
        let stem = original.file_stem().unwrap().display();
        let names = [format!("locked_{stem}.png"), format!("locked_{stem}-2.png")];
        names.iter().any(|name| original.with_file_name(name) == sealed) && (!self.is_owner || photo == source)
    }
}

#[test]
fn every_file_is_selected_or_named_unless_it_is_a_by_product_of_sharing() {
    for case in cases() {
        let plan = case.plan();
        let selected: Vec<&PathBuf> = plan.images.iter().flat_map(|image| &image.files).collect();
        let mut named: Vec<&PathBuf> = plan.skipped.iter().map(|skipped| &skipped.path).collect();
        let failed = plan.failed.iter().filter(|input| !matches!(input.error, BatchError::NoImages { .. }));
        named.extend(failed.map(|input| &input.path));
        for (path, file) in &case.files {
            let is_requested = case.arguments.iter().any(|argument| path.starts_with(argument));
            let is_selected = plan.images.iter().any(|image| image.path == *path);
            let is_followed = case.wanted == Wanted::Sealed
                && matches!(file, File::Photo { .. })
                && !case.images_of(*file).is_empty();
            let is_named = named.iter().any(|named| path.starts_with(named));
            let is_half = selected.iter().any(|other| case.is_pair(path, other) || case.is_pair(other, path));
            let is_own_left_over = case.is_owner
                && case.wanted == Wanted::Originals
                && matches!(file, File::Sealed { .. })
                && path.to_string_lossy().contains("locked_")
                && !case.arguments.contains(path);
            let is_explained = is_selected || is_followed || is_named || is_half || is_own_left_over;
            assert!(!is_requested || is_explained, "{path:?} in {case:#?}");
        }
    }
}

#[test]
fn every_reached_image_counts_once_and_keeps_all_its_files() {
    for case in cases() {
        let plan = case.plan();
        let reached = case.reached_files();
        if case.wanted == Wanted::Sealed {
            let expected: BTreeSet<ImageId> =
                reached.iter().flat_map(|path| case.images_of(case.files[path])).collect();
            let mut planned: Vec<ImageId> = plan.images.iter().map(|image| image.id.unwrap()).collect();
            planned.sort();
            assert_eq!(planned, Vec::from_iter(expected), "{case:#?}");
        }
        for path in &reached {
            let file = case.files[path];
            if let (Wanted::Originals, File::Photo { .. }) | (Wanted::Sealed, File::Sealed { .. }) = (case.wanted, file)
            {
                let images: Vec<_> =
                    plan.images.iter().filter(|image| case.files.get(&image.path) == Some(&file)).collect();
                assert!(images.len() == 1 && images[0].files.contains(path), "{path:?} in {case:#?}");
            }
        }
    }
}

#[test]
fn folder_selects_the_sealed_images_that_its_files_would() {
    for case in cases().filter(|case| case.wanted == Wanted::Sealed) {
        let by_name = Case { arguments: case.reached_files(), ..case.clone() };
        assert_eq!(case.plan().images, by_name.plan().images, "{case:#?}");
    }
}

#[test]
fn bad_input_fails_alone_and_a_photo_in_a_folder_never_fails() {
    for mut case in cases() {
        let before = case.plan();
        for input in before.failed.iter().filter(|input| !case.arguments.contains(&input.path)) {
            assert_eq!(case.files[&input.path], File::Damaged, "{case:#?}");
        }
        case.arguments.splice(0..0, ["missing.png".into(), "empty".into()]);
        let after = case.plan();
        assert_eq!(after.images, before.images, "{case:#?}");
        assert_eq!(after.failed.len(), before.failed.len() + 2, "{case:#?}");
    }
}

#[test]
fn link_that_was_sealed_before_stands_for_the_photo() {
    let photo = File::Photo { photo: 0, copy: 0 };
    let sealed = File::Sealed { photo: 0, copy: 0 };
    let files = [("other/best.jpg", photo), ("other/hill.jpg", photo), ("other/locked_hill.png", sealed)];
    let files = files.map(|(path, file)| (PathBuf::from(path), file)).into();
    let arguments = vec!["other".into()];
    let case = Case { files, arguments, wanted: Wanted::Originals, is_recursive: false, is_owner: true };
    assert_eq!(case.plan().images[0].path, Path::new("other/hill.jpg"));
}

#[test]
fn images_keep_the_input_order_and_are_labeled_by_their_best_path() {
    let entry = |path: &str, kind| Entry { path: path.into(), folder: None, kind };
    let sealed = || EntryKind::Sealed { image: image(2, 0), original: None };
    let entries = vec![
        entry("0404", EntryKind::Id(image(2, 0))),
        entry("a.jpg", EntryKind::Original { file_number: 1, hash: None, copies: vec![image(1, 0), image(2, 0)] }),
        entry("z.png", sealed()),
        entry("y.png", sealed()),
    ];
    let plan = plan(entries, Wanted::Sealed);
    let labels: Vec<String> = plan.images.iter().map(PlannedImage::label).collect();
    assert_eq!(labels, ["z.png", "a.jpg (020202020202)"]);
    let duplicate =
        |path: &str| SkippedFile { path: path.into(), reason: SkipReason::Duplicate, image: Some(image(2, 0)) };
    assert_eq!(plan.skipped, ["y.png", "0404"].map(duplicate));
}

#[test]
fn sealed_file_that_the_catalog_lacks_is_a_separate_image_to_share() {
    let hash = OriginalImageHash::from_bytes(b"a");
    assert!(!hashes_allow_pair(None, Some(&hash), Wanted::Originals));
    assert!(hashes_allow_pair(None, Some(&hash), Wanted::Sealed));
}
