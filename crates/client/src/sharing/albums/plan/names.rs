//! Decides which images an edit's inputs replace, from the names under which the album knows its images.
//!
//! An album has one image for all files with equal contents, and remembers each of their names:
//!
//! | Input | Album afterwards | Effect |
//! |---|---|---|
//! | `a.png` and its duplicate `b.png` | X: a, b | `b.png` is skipped |
//! | An edited `b.png` | X: a; Y: b | Y inherits the restrictions of X, which stays |
//! | An edited `a.png` | Y: b; Z: a | Z inherits the restrictions of X, which leaves |

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::ImageId;

use super::{Changes, CurrentRights, Difference, Holder, plan};
use crate::sharing::albums::record::{AlbumRecord, NamesByImage, OriginalName};

/// An input of an edit, after it was encrypted or found in the album.
pub struct Input {
    /// The image that has the input's contents.
    pub image: ImageId,
    /// `None` unless the input is an original in a file.
    pub name: Option<OriginalName>,
    pub namesakes: Vec<Namesake>,
    /// An album image with the same contents, whose encrypted file is lost.
    pub lost_copy: Option<ImageId>,
}

/// An album image that has the name of an input.
pub struct Namesake {
    pub image: ImageId,
    /// The name as the album knows it. It has another directory than the input if the folder was moved.
    pub name: OriginalName,
    /// Whether the input's contents differ from the image's.
    pub is_edited: bool,
}

impl Changes {
    /// Adds the inputs, their names and what they replace. `known` has an entry for each of the album's images.
    pub fn add_inputs(&mut self, inputs: &[Input], known: &NamesByImage, file_exists: impl Fn(&OriginalName) -> bool) {
        self.add_images.extend(inputs.iter().map(|input| input.image));
        self.assign_names(inputs, known);

        // A lost copy passes on its names first, so that they do not keep it in the album below.
        for input in inputs {
            if let Some(lost) = input.lost_copy {
                self.replace(lost, input.image, known);
            }
        }
        for input in inputs {
            for old in input.namesakes.iter().filter(|namesake| namesake.is_edited) {
                let has_other_name = self.names[&old.image].iter().any(&file_exists);
                if has_other_name {
                    self.add_images.insert(old.image);
                }
                self.replace(old.image, input.image, known);
            }
        }
    }

    /// Moves each input's name to the image that has its contents now.
    fn assign_names(&mut self, inputs: &[Input], known: &NamesByImage) {
        for input in inputs {
            for namesake in &input.namesakes {
                let names = self.names_mut(namesake.image, known);
                if namesake.is_edited || namesake.image == input.image {
                    names.remove(&namesake.name);
                }
            }
        }
        for input in inputs {
            self.names_mut(input.image, known).extend(input.name.clone());
        }
    }

    fn replace(&mut self, old: ImageId, new: ImageId, known: &NamesByImage) {
        let old_stays = self.add_images.contains(&old);
        if old_stays && known.contains_key(&new) {
            // Both are in the album already, and keep their own restrictions.
            return;
        }
        self.replace_images.insert((old, new));
        if !old_stays {
            // Even the names of missing files carry over, because a file can come back, e.g. with its disk.
            let remaining = std::mem::take(self.names_mut(old, known));
            self.names_mut(new, known).extend(remaining);
        }
    }

    fn names_mut(&mut self, image: ImageId, known: &NamesByImage) -> &mut BTreeSet<OriginalName> {
        self.names.entry(image).or_insert_with(|| known.get(&image).cloned().unwrap_or_default())
    }

    /// Returns the images that are new to the album and inherit from no other.
    pub fn unrelated_images(&self, record: &AlbumRecord) -> BTreeSet<ImageId> {
        let new_images = self.add_images.difference(&record.album.pictures).copied();
        new_images.filter(|image| self.old_versions_of(*image).next().is_none()).collect()
    }
}

/// Returns each holder's revoked images whose names an older client dropped or never recorded. An edited duplicate of
/// such an image looks like an unrelated image.
pub fn revoked_without_names(record: &AlbumRecord, current: &CurrentRights) -> BTreeMap<Holder, BTreeSet<ImageId>> {
    let mut revoked: BTreeMap<Holder, BTreeSet<ImageId>> = BTreeMap::new();
    for ((difference, holder), images) in plan(record, current, &Changes::default()).differences {
        if difference != Difference::Revoked {
            continue;
        }
        for image in images {
            let image = record.original_of_copy(image).unwrap_or(image);
            if !record.state.fully_named.contains(&image) {
                revoked.entry(holder.clone()).or_default().insert(image);
            }
        }
    }
    revoked
}
