//! Code that only programs written against earlier releases call, such as the old names of renamed methods. New code
//! must not call it.

use crate::buffer_pool::BufferPool;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::resize::decode_still;
use image_cloud_base::forward;

impl BufferPool {
    forward! {
        fn held_bytes(self: &Self) -> usize => pooled_bytes;
        fn give_back(self: &mut Self, buffer: Vec<u8>) => recycle;
    }
}

impl ImageError {
    forward! {
        const fn no_picture(file: &[u8]) -> ImageError => unrecognized_format;
    }
}

impl ImageFileFormat {
    forward! {
        fn of(file: &[u8]) -> Option<ImageFileFormat> => detect;
        fn of_media_type(media_type: &str) -> Option<ImageFileFormat> => from_media_type;
        fn extension_of(media_type: &str, name: &str) -> &'static str => extension_for_media_type;
    }

    /// Returns the extension for an image sealed with this media type, or `bin` for an unknown media type.
    pub fn extension_for_media_type(media_type: &str, name: &str) -> &'static str {
        ImageFileFormat::from_media_type(media_type).map_or("bin", |format| format.extension(name))
    }
}

impl ImageSizeLimits {
    forward! {
        fn configured(original_mib: u64, sealed_mib: u64, megapixels: u64, side: u32) -> Self => from_config;
        fn file_bytes(self: &Self) -> u64 => max_file_bytes;
    }
}

/// Creates a downscaled JPEG copy. Returns `None` for animations and for formats that cannot be decoded, such as HEIC.
///
/// # Errors
/// Fails if the image is corrupt or exceeds the limits.
pub fn downscale(file: &[u8], limits: &ImageSizeLimits) -> Result<Option<Vec<u8>>, ImageError> {
    Ok(decode_still(file, limits)?.map(|image| image.to_jpeg()))
}
