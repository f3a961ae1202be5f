//! Remembers the sealed files that arrived through pipes, because a pipe can be read only once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use image_cloud_client::SealedImageFile;
use image_cloud_image::{ImageError, ImageSizeLimits};
use image_cloud_protocol::id::ImageId;
use parking_lot::Mutex;

use super::error::BatchError;
use super::other_kind::read_sealed_argument;

#[derive(Default)]
pub struct SealedPipes {
    contents: Mutex<BTreeMap<PathBuf, Result<SealedImageFile, BatchError>>>,
}

impl SealedPipes {
    /// Waits for a pipe's contents, unless they have already arrived.
    pub fn load(&self, path: &Path, limits: &ImageSizeLimits) {
        self.contents.lock().entry(path.to_owned()).or_insert_with(|| read_sealed_argument(path, limits));
    }

    /// Loads a pipe, and returns its file. Errors cannot be cloned, so only the first call gets the exact one.
    pub fn read(&self, path: &Path, limits: &ImageSizeLimits) -> Result<SealedImageFile, BatchError> {
        self.load(path, limits);
        let general_error = BatchError::from(ImageError::NotSealed);
        match self.contents.lock().get_mut(path) {
            Some(Ok(file)) => Ok(file.clone()),
            Some(Err(error)) => Err(std::mem::replace(error, general_error)),
            None => Err(general_error),
        }
    }

    /// Returns the image in a pipe that has been loaded.
    pub fn image(&self, path: &Path) -> Option<ImageId> {
        match self.contents.lock().get(path)? {
            Ok(file) => Some(file.image),
            Err(_) => None,
        }
    }
}
