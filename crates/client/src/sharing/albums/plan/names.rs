//! Decides which images an edit's inputs replace, from the names under which the album knows its images.
//!
//! An album has one image for all files with equal contents, and remembers each of their names:
//!
//! | Input | Album afterwards | Effect |
//! |---|---|---|
//! | `a.png` and its duplicate `b.png` | X: a, b | `b.png` is skipped |
//! | An edited `b.png` | X: a; Y: b | Y inherits the restrictions of X, which stays |
//! | An edited `a.png` | Y: b; Z: a | Z inherits the restrictions of X, which leaves |
//! | `new/b.png`, once `b.png` of the first row is gone | X: a, b; W: new/b | W inherits on a guess, so X stays |

use std::collections::BTreeSet;

use image_cloud_base::id::ImageId;

use super::Changes;
use crate::sharing::albums::record::{NamesByImage, OriginalName};

/// An input of an edit, after it was encrypted or found in the album.
pub struct Input {
    pub(crate) label: String,
    /// The image that has the input's contents.
    pub(crate) image: ImageId,
    /// `None` unless the input is an original in a file.
    pub(crate) name: Option<OriginalName>,
    pub(crate) namesakes: Vec<Namesake>,
    /// An album image with the same contents, whose encrypted file is lost.
    pub(crate) lost_copy: Option<ImageId>,
    /// Whether no image of the album has these contents.
    pub(crate) is_new: bool,
}

/// A name of an album image that has the same file name as an input, and what the disk says about the two.
pub struct Namesake {
    pub image: ImageId,
    pub name: OriginalName,
    /// Whether the input's contents differ from the image's.
    pub is_edited: bool,
    pub location: Location,
    /// Whether the album shows the image under this file name.
    pub is_main_file_name: bool,
    /// Whether the image has several names, or one outside the folder of its encrypted file.
    pub has_duplicates: bool,
    /// Whether the file with this name or the encrypted file is gone.
    pub has_missing_file: bool,
}

/// Where the input is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Location {
    RecordedPath,
    /// The recorded path is gone, and the encrypted file has turned up beside the input.
    MovedPath,
    BesideEncryptedFile,
    Elsewhere,
}

impl Input {
    /// Returns the images whose recorded name or encrypted file is where the input is.
    pub fn nearby_images(&self) -> BTreeSet<ImageId> {
        self.images_where(|namesake| namesake.location != Location::Elsewhere)
    }

    /// Returns the images that the input is an edit of. A folder proves nothing if it points to several images.
    pub fn proven_originals(&self) -> BTreeSet<ImageId> {
        self.images_where(|namesake| match namesake.location {
            Location::RecordedPath => namesake.is_edited,
            Location::Elsewhere => false,
            _ => namesake.is_edited && namesake.is_main_file_name && self.nearby_images().len() == 1,
        })
    }

    /// Returns the other images that the input may be an edit of.
    pub fn guessed_originals(&self) -> BTreeSet<ImageId> {
        let possible = self.images_where(|namesake| {
            let may_be_here = namesake.has_duplicates || namesake.location != Location::Elsewhere;
            self.is_new && namesake.is_edited && namesake.has_missing_file && may_be_here
        });
        &possible - &self.proven_originals()
    }

    /// Whether the album has no record of these contents at this path.
    pub fn has_new_name(&self) -> bool {
        let is_recorded = |namesake: &Namesake| namesake.location == Location::RecordedPath && !namesake.is_edited;
        self.name.is_some() && !self.namesakes.iter().any(is_recorded)
    }

    fn images_where(&self, is_match: impl Fn(&Namesake) -> bool) -> BTreeSet<ImageId> {
        self.namesakes.iter().filter(|namesake| is_match(namesake)).map(|namesake| namesake.image).collect()
    }
}

impl Changes {
    /// Adds the inputs, their names and what they replace. `known` has an entry for each of the album's images.
    /// `is_needed` says whether another name of an edited image has its contents, or an edit that has yet to inherit.
    pub fn add_inputs(&mut self, inputs: &[Input], known: &NamesByImage, is_needed: impl Fn(ImageId) -> bool) {
        self.add_images.extend(inputs.iter().map(|input| input.image));
        self.assign_names(inputs, known);

        // Each step decides only about the images that the earlier steps have not replaced.
        for input in inputs {
            if let Some(lost) = input.lost_copy {
                self.replace(lost, input.image, known);
            }
        }
        for input in inputs {
            for old in input.proven_originals() {
                if is_needed(old) && !self.replaces(old) {
                    self.add_images.insert(old);
                }
                self.replace(old, input.image, known);
            }
        }
        for input in inputs {
            for old in input.guessed_originals() {
                if !self.replaces(old) {
                    self.add_images.insert(old);
                }
                self.replace_images.insert((old, input.image));
            }
        }
    }

    /// Moves each input's name to the image that has its contents now.
    fn assign_names(&mut self, inputs: &[Input], known: &NamesByImage) {
        for input in inputs {
            for namesake in &input.namesakes {
                let candidates = input.namesakes.iter().filter(|other| other.image == namesake.image).count();
                let has_moved = namesake.location == Location::MovedPath && candidates == 1;
                let is_version = namesake.image == input.image || input.proven_originals().contains(&namesake.image);
                if is_version && (namesake.location == Location::RecordedPath || has_moved) {
                    self.names_mut(namesake.image, known).remove(&namesake.name);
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
            // The other names carry over, because they are links to the edit, or can come back with their disk.
            let remaining = std::mem::take(self.names_mut(old, known));
            self.names_mut(new, known).extend(remaining);
        }
    }

    fn names_mut(&mut self, image: ImageId, known: &NamesByImage) -> &mut BTreeSet<OriginalName> {
        self.names.entry(image).or_insert_with(|| known.get(&image).cloned().unwrap_or_default())
    }
}
