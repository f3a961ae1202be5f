//! Removes metadata, and with it the location, from an image file without decoding or changing its pixels.
//!
//! Each format keeps only what a viewer needs: pixels, animation, color profile and orientation. Everything else is
//! dropped, including EXIF, XMP, IPTC, comments, EXIF thumbnails, trailing data and the video of a motion photo.

mod gif;
mod heif;
pub(crate) mod jpeg;
mod png;
mod tiff;
mod webp;

use std::ops::Range;

use image::metadata::Orientation;

use crate::decode::parse_orientation;
use crate::file_format::ImageFileFormat;

/// Returns a copy of `file` without metadata. Returns `None` if the copy could still contain a location: for raw
/// formats, JPEG XL, and malformed files. Time and memory are proportional to the file size.
pub fn strip_metadata(file: &[u8]) -> Option<Vec<u8>> {
    match ImageFileFormat::detect(file)? {
        ImageFileFormat::Png => png::strip(file),
        ImageFileFormat::Jpeg => jpeg::strip(file),
        ImageFileFormat::WebP => webp::strip(file),
        ImageFileFormat::Heic | ImageFileFormat::Avif => heif::strip(file),
        ImageFileFormat::Gif => gif::strip(file),
        ImageFileFormat::Tiff => tiff::strip(file),
        // A bitmap has no metadata, but may wrap a JPEG or PNG (compression 4 or 5).
        ImageFileFormat::Bmp => (!matches!(file.get(30..34), Some([4 | 5, 0, 0, 0]))).then(|| file.to_vec()),
        ImageFileFormat::Cr3 | ImageFileFormat::Raf | ImageFileFormat::JpegXl => None,
    }
}

/// Returns EXIF data with only the orientation of `exif`, or `None` if the image is upright.
fn orientation_only(exif: &[u8]) -> Option<Vec<u8>> {
    // The TIFF header, and a directory with one entry: tag 0x112, one 16-bit value.
    const PREFIX: &[u8] = b"MM\0*\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0";
    let orientation = parse_orientation(exif);
    (orientation != Orientation::NoTransforms).then(|| [PREFIX, &[orientation.to_exif()], &[0; 6]].concat())
}

/// Zeroes every byte outside `ranges`. Formats with absolute offsets use this, so that no data has to move.
fn zero_outside(file: &mut [u8], mut ranges: Vec<Range<usize>>) {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut position = 0;
    for range in ranges {
        if range.start > position {
            file[position..range.start].fill(0);
        }
        position = position.max(range.end);
    }
    file[position..].fill(0);
}

/// Whether the file embeds a JPEG that has its own EXIF, XMP or IPTC segment.
fn embeds_jpeg_metadata(file: &[u8]) -> bool {
    file.windows(8).any(
        |window| matches!(window, [0xff, 0xe1 | 0xed, _, _, name @ ..] if matches!(name, b"Exif" | b"http" | b"Phot")),
    )
}
