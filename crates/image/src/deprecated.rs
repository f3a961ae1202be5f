//! Forwarders that keep the released names of renamed methods working. New code must not call them.

use crate::buffer_pool::BufferPool;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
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
}

impl ImageSizeLimits {
    forward! {
        fn configured(original_mib: u64, sealed_mib: u64, megapixels: u64, side: u32) -> Self => from_config;
        fn file_bytes(self: &Self) -> u64 => max_file_bytes;
    }
}
