//! Narrows a scan to the encrypted images that a command applies to.
//!
//! A command that only reads takes every usable *copy* of an original: each image that was encrypted from it. A command
//! that changes permissions leaves the choice to its plan (`photos/plan`).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;

use futures::{StreamExt, stream};
use image_cloud_client::SealedImageFile;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::ImageId;

use super::error::{BatchError, is_temporary};
use super::plan::{Entry, EntryKind, PlannedImage, SkipReason};
use super::scan::Scan;
use crate::UserSession;
use crate::permissions::MAX_CONCURRENT_QUERIES;

/// What an entry of a scan means to a command that changes permissions.
pub enum ScannedInput {
    Original,
    Encrypted(ImageId),
    /// A folder, or a path that no longer exists.
    Place,
    SkippedFolder,
}

impl Scan {
    /// Drops the copies that no recipient can ever open again. Otherwise, each expired share link would make all later
    /// commands on a folder fail. Checks only the copies of originals in folders, and no copy that is an input itself.
    pub async fn drop_closed_copies(&mut self, owner: &UserSession) {
        let mut copies = Vec::new();
        for entry in self.entries.iter().filter(|entry| entry.folder.is_some()) {
            if let EntryKind::Original { copies: of_entry, .. } = &entry.kind {
                copies.extend(of_entry.iter().filter(|image| !self.headers.contains_key(image)));
            }
        }
        let query = async |image: ImageId| {
            let file = SealedImageFile::from_catalog_entry(self.catalog.get(&image)?, self.limits().clone())?;
            Some((image, owner.current_rights(&file).await.err()?))
        };
        let mut closed = BTreeSet::new();
        let mut failures = stream::iter(copies).map(query).buffer_unordered(MAX_CONCURRENT_QUERIES);
        while let Some(failure) = failures.next().await {
            match failure {
                // The command reports that the cluster is unavailable.
                Some((_, error)) if error.problem_code().is_none_or(is_temporary) => break,
                _ => closed.extend(failure.map(|(image, _)| image)),
            }
        }
        drop(failures);
        for entry in &mut self.entries {
            if let EntryKind::Original { copies, .. } = &mut entry.kind
                && !copies.is_empty()
            {
                copies.retain(|image| !closed.contains(image));
                if copies.is_empty() {
                    entry.kind = EntryKind::Skipped(SkipReason::Closed);
                }
            }
        }
    }

    /// Returns the header of an encrypted input, unless it was named by its ID.
    pub(crate) fn header(&self, image: ImageId) -> Option<&SealedImageFile> {
        self.headers.get(&image)
    }

    pub(crate) fn limits(&self) -> &ImageSizeLimits {
        &self.options.limits
    }

    /// Returns the index and path of each usable entry, whether it was found in a folder, and what it is.
    pub(crate) fn inputs(&self) -> Vec<(usize, PathBuf, bool, ScannedInput)> {
        let mut inputs = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let input = match &entry.kind {
                EntryKind::Original { .. } => ScannedInput::Original,
                EntryKind::Sealed { image, .. } | EntryKind::Id(image) => ScannedInput::Encrypted(*image),
                EntryKind::Skipped(SkipReason::Subfolder | SkipReason::LinkedFolder) => ScannedInput::SkippedFolder,
                _ if is_place(entry) => ScannedInput::Place,
                _ => continue,
            };
            inputs.push((index, entry.path.clone(), entry.folder.is_some(), input));
        }
        inputs
    }

    /// Whether an argument is a folder or a missing path, below which photos may be recorded.
    pub fn has_places(&self) -> bool {
        self.entries.iter().any(is_place)
    }

    /// Whether the only argument is a file or an ID.
    pub(crate) fn is_single_argument(&self) -> bool {
        matches!(
            self.entries[..],
            [Entry {
                kind: EntryKind::Original { .. } | EntryKind::Handled | EntryKind::Sealed { .. } | EntryKind::Id(_),
                ..
            }]
        )
    }

    /// Notes that the command has dealt with an entry, so that it is not reported as unusable.
    pub(crate) fn mark_handled(&mut self, index: usize) {
        let entry = &mut self.entries[index];
        match entry.kind {
            EntryKind::Sealed { .. } | EntryKind::Id(_) => {}
            EntryKind::Folder => {
                let path = entry.path.clone();
                self.entries.push(Entry { path, folder: Some(index), kind: EntryKind::Handled });
            }
            _ => entry.kind = EntryKind::Handled,
        }
    }

    pub(crate) fn skip(&mut self, index: usize, reason: SkipReason) {
        self.entries[index].kind = EntryKind::Skipped(reason);
    }

    pub(crate) fn fail(&mut self, index: usize, error: BatchError) {
        self.entries[index].kind = EntryKind::Failed(error);
    }

    /// Makes the batch work on these images, instead of those that its entries select.
    pub(crate) fn replace_images(&mut self, images: Vec<PlannedImage>) {
        self.planned_images = Some(images);
        // Their recorded paths must not be touched, because a drive may not respond.
        self.catalog.clear();
    }
}

fn is_place(entry: &Entry) -> bool {
    match &entry.kind {
        EntryKind::Folder => true,
        EntryKind::Failed(BatchError::Unreadable { source, .. }) => source.kind() == ErrorKind::NotFound,
        _ => false,
    }
}
