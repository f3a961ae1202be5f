//! Recognizes an image that was given to the wrong command. Both *labeled* and *sealed* (encrypted) images are PNGs with
//! hidden data, so users confuse them. These checks only improve messages, and never change what a command selects.

use std::path::Path;

use image_cloud_client::SealedImageFile;
use image_cloud_image::{
    ImageError, ImageSizeLimits, has_label_prefix, has_sealed_prefix, may_be_reencoded, read_header, read_label,
};

use super::error::BatchError;
use super::files::{file_name, is_pipe, read_first_bytes, read_sealed_bytes};
use super::plan::{PlannedImage, SkipReason, SkippedFile};

/// Enough to decode the first row of an uncompressed RGBA image that is 16,384 pixels wide (64 KiB). The other half is
/// for a color profile and the decoder's 32 KiB window.
const LABEL_PREFIX_BYTES: u64 = 128 << 10;

/// A check takes about 0.2 ms, so this limits the cost for a folder of ordinary PNGs to 10 ms.
const MAX_UNLABELED_CHECKS: usize = 50;

/// Reads a file or pipe that the user has named as a sealed image. If it is labeled instead, the error says so.
pub fn read_sealed_argument(path: &Path, limits: &ImageSizeLimits) -> Result<SealedImageFile, BatchError> {
    let bytes = read_sealed_bytes(path, limits)?;
    match SealedImageFile::parse(bytes.clone(), limits.clone()) {
        Err(ImageError::NotSealed) if read_label(&bytes, limits).is_ok() => {
            Err(BatchError::Labeled { path: path.to_owned() })
        }
        result => Ok(result?),
    }
}

/// Finds the labeled images among the files that were skipped as not sealed. A folder may hold thousands of photos, so
/// after [`MAX_UNLABELED_CHECKS`], this checks only files with the names that `client label` gives them.
pub fn mark_labeled_files(skipped: &mut [SkippedFile], limits: &ImageSizeLimits) {
    let mut unlabeled_count = 0;
    for file in skipped {
        let is_png = file.path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("png"));
        if file.reason != SkipReason::NotSealed || !is_png {
            continue;
        }
        let has_default_name = file_name(&file.path).starts_with("labelled_");
        if unlabeled_count >= MAX_UNLABELED_CHECKS && !has_default_name {
            continue;
        }
        let prefix = read_first_bytes(&file.path, LABEL_PREFIX_BYTES).unwrap_or_default();
        if has_label_prefix(&prefix, limits) {
            file.reason = SkipReason::Labeled;
        } else {
            unlabeled_count += 1;
        }
    }
}

/// Whether an input of a command that wants originals is sealed. The scan has classified the files, but not the pipes.
pub fn is_sealed_input(image: &PlannedImage, contents: &[u8], limits: &ImageSizeLimits) -> bool {
    if !is_pipe(&image.path) {
        return image.id.is_some();
    }
    if has_sealed_prefix(contents) {
        return true;
    }
    may_be_reencoded(contents) && read_header(contents, limits).is_ok()
}
