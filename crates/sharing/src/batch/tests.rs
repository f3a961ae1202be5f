//! Checks the steps around the pure plan and names, on generated folders of real files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_image::ImageSizeLimits;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{BatchInputs, BatchOutputs, FailedInput, Scan, ScanOptions, Wanted};
use crate::output_file::OverwritePolicy;

/// Each subfolder sorts between the files of its parent.
const FOLDERS: [&str; 3] = ["", "b", "b/b"];
const NAMES: [&str; 5] = [".hidden.png", "a.png", "a-2.png", "a-3.png", "c.png"];

const PHOTO: &[u8] = b"\xff\xd8\xff";
/// Only the two chunks by which a sealed file is recognized.
const DAMAGED: &[u8] = b"\x89PNG\r\n\x1a\n\0\0\0\0IHDR\0\0\0\0\0\0\0\0icLS\0\0\0\0";
const TEXT: &[u8] = b"text";

/// Returns the contents of the files that are not hidden. Files with equal contents are hard links.
fn fill_folder(root: &Path, rng: &mut StdRng) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files: BTreeMap<PathBuf, Vec<u8>> = BTreeMap::new();
    for folder in FOLDERS {
        fs::create_dir_all(root.join(folder)).unwrap();
        for name in NAMES {
            if rng.random_bool(0.3) {
                continue;
            }
            let path = root.join(folder).join(name);
            let mut contents = [PHOTO, DAMAGED, TEXT].choose(rng).unwrap().to_vec();
            contents.push(rng.random_range(0..3));
            match files.iter().find(|(_, other)| **other == contents) {
                Some((original, _)) => fs::hard_link(original, &path).unwrap(),
                None => fs::write(&path, &contents).unwrap(),
            }
            if !name.starts_with('.') {
                files.insert(path, contents);
            }
        }
    }
    files
}

fn plan_folder(root: &Path, wanted: Wanted, is_recursive: bool) -> (BatchInputs, Vec<FailedInput>) {
    let options = ScanOptions { wanted, is_recursive, limits: ImageSizeLimits::default(), store: None };
    BatchInputs::plan(Scan::new(&[root.to_owned()], options))
}

#[test]
fn each_visible_file_is_selected_or_reported_once() {
    for seed in 0..16 {
        let mut rng = StdRng::seed_from_u64(seed);
        let root = tempfile::tempdir().unwrap();
        let files = fill_folder(root.path(), &mut rng);
        let is_recursive = rng.random_bool(0.5);
        let mut expected: Vec<PathBuf> = files.keys().cloned().collect();
        if !is_recursive {
            expected.retain(|path| path.parent() == Some(root.path()));
            expected.push(root.path().join("b"));
            expected.sort();
        }
        for wanted in [Wanted::Originals, Wanted::Sealed] {
            let (inputs, failed) = plan_folder(root.path(), wanted, is_recursive);
            let mut found: Vec<PathBuf> = inputs.images.iter().map(|image| image.path.clone()).collect();
            for path in &found {
                let selections = found.iter().filter(|other| files[*other] == files[path]).count();
                assert_eq!(selections, 1, "seed {seed}: {path:?}");
            }
            found.extend(inputs.skipped.into_iter().map(|skipped| skipped.path));
            found.extend(failed.into_iter().map(|input| input.path).filter(|path| path != root.path()));
            found.sort();
            assert_eq!(found, expected, "seed {seed}, {wanted:?}");
        }
    }
}

#[test]
fn forced_results_replace_no_input_and_no_other_result() {
    for seed in 0..16 {
        let mut rng = StdRng::seed_from_u64(seed);
        let root = tempfile::tempdir().unwrap();
        let mut kept = Vec::from_iter(fill_folder(root.path(), &mut rng));
        // A damaged file fails, but it is still an input.
        let (wanted, input_prefix) = if rng.random() { (Wanted::Originals, PHOTO) } else { (Wanted::Sealed, DAMAGED) };
        kept.retain(|(_, contents)| contents.starts_with(input_prefix));
        let (inputs, _) = plan_folder(root.path(), wanted, true);
        let outputs = BatchOutputs::new(root.path(), OverwritePolicy::Replace, inputs.files());
        for result in 0..6 {
            let name = Path::new(NAMES.choose(&mut rng).unwrap());
            let saved = outputs.save(name, &[result]).unwrap();
            kept.push((saved.file().unwrap().to_owned(), vec![result]));
        }
        for (path, contents) in kept {
            assert_eq!(fs::read(&path).unwrap(), contents, "seed {seed}: {path:?}");
        }
    }
}
