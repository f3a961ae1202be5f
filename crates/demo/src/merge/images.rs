//! Combines the input images of several runs.

use std::collections::{BTreeMap, BTreeSet};

use crate::record::condition_list::{ConditionList, NONE};
use crate::record::manifest::RunManifest;
use crate::record::settings::InputImageStats;

#[derive(Default)]
pub(super) struct MergedImages {
    pub images: Vec<InputImageStats>,
    pub checksums: BTreeMap<String, String>,
    /// For each run, the index in `images` of each of its own images.
    pub indices_by_run: Vec<Vec<usize>>,
}

/// Joins images that have the same name and contents. `requests.csv` identifies an image by its name, so a different
/// image of the same name is renamed, e.g. to `a.png (2)`.
pub(super) fn merge_images(manifests: &[&RunManifest]) -> MergedImages {
    // If an older run has no checksums, only the sizes can be compared.
    let has_checksums = manifests.iter().all(|manifest| !manifest.image_checksums.is_empty());
    let mut merged = MergedImages::default();
    let mut index_by_identity = BTreeMap::new();
    let mut used_names = BTreeSet::new();
    for manifest in manifests {
        // Generated images have no checksum. They count as equal, because the seed changes only their pixels.
        let are_generated = ConditionList::of(manifest).text("image checksum") == NONE;
        let mut indices = Vec::new();
        for image in &manifest.images {
            let checksum = if has_checksums { manifest.image_checksums.get(&image.name) } else { None };
            let contents = if are_generated { None } else { Some((image.bytes, checksum)) };
            let identity = (&image.name, image.width, image.height, contents);
            let next_index = merged.images.len();
            let index = *index_by_identity.entry(identity).or_insert(next_index);
            indices.push(index);
            if index == next_index {
                let name = unused_name(&image.name, &used_names);
                used_names.insert(name.clone());
                if let Some(checksum) = checksum {
                    merged.checksums.insert(name.clone(), checksum.clone());
                }
                merged.images.push(InputImageStats { name, ..image.clone() });
            }
        }
        merged.indices_by_run.push(indices);
    }
    merged
}

fn unused_name(name: &str, used_names: &BTreeSet<String>) -> String {
    let mut candidate = name.to_owned();
    let mut number = 1;
    while used_names.contains(&candidate) {
        number += 1;
        candidate = format!("{name} ({number})");
    }
    candidate
}
