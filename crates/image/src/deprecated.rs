//! Forwarders that keep the released names of renamed methods working. New code must not call them.

use crate::buffer_pool::BufferPool;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;

impl BufferPool {
    #[deprecated(note = "renamed to `pooled_bytes`")]
    pub fn held_bytes(&self) -> usize {
        self.pooled_bytes()
    }

    #[deprecated(note = "renamed to `recycle`")]
    pub fn give_back(&mut self, buffer: Vec<u8>) {
        self.recycle(buffer);
    }
}

impl ImageError {
    #[deprecated(note = "renamed to `unrecognized_format`")]
    pub const fn no_picture(file: &[u8]) -> ImageError {
        Self::unrecognized_format(file)
    }
}

impl ImageFileFormat {
    #[deprecated(note = "renamed to `detect`")]
    pub fn of(file: &[u8]) -> Option<ImageFileFormat> {
        Self::detect(file)
    }

    #[deprecated(note = "renamed to `from_media_type`")]
    pub fn of_media_type(media_type: &str) -> Option<ImageFileFormat> {
        Self::from_media_type(media_type)
    }

    #[deprecated(note = "renamed to `extension_for_media_type`")]
    pub fn extension_of(media_type: &str, name: &str) -> &'static str {
        Self::extension_for_media_type(media_type, name)
    }
}

impl ImageSizeLimits {
    #[deprecated(note = "renamed to `from_config`")]
    pub fn configured(original_mib: u64, sealed_mib: u64, megapixels: u64, side: u32) -> Self {
        Self::from_config(original_mib, sealed_mib, megapixels, side)
    }

    #[deprecated(note = "renamed to `max_file_bytes`")]
    pub fn file_bytes(&self) -> u64 {
        self.max_file_bytes()
    }
}
