//! Removes metadata, including the GPS location, from an image file without decoding or changing its pixels.
//!
//! Each format keeps only what a viewer needs: pixels, animation, color profile and orientation. Everything else is
//! dropped, including EXIF, XMP, IPTC, comments, EXIF thumbnails, trailing data and the video of a motion photo.

pub(crate) mod bmp;
mod gif;
mod heif;
pub(crate) mod jpeg;
mod png;
mod tiff;
pub(crate) mod webp;

use std::ops::Range;

use image::metadata::Orientation;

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
        ImageFileFormat::Bmp => bmp::strip(file),
        ImageFileFormat::Cr3 | ImageFileFormat::Raf | ImageFileFormat::JpegXl => None,
    }
}

/// Parses the orientation from EXIF data. The `Exif\0\0` prefix belongs only in JPEG files, but some programs also
/// write it in other formats.
pub(crate) fn parse_orientation(exif: &[u8]) -> Orientation {
    let exif = exif.strip_prefix(b"Exif\0\0").unwrap_or(exif);
    tiff::orientation(exif).and_then(Orientation::from_exif).unwrap_or(Orientation::NoTransforms)
}

/// Returns EXIF data with only the orientation of `exif`, or `None` if the image is upright.
fn orientation_only(exif: &[u8]) -> Option<Vec<u8>> {
    // The TIFF header, and a directory with one entry (tag 0x112, orientation), up to the low byte of its value.
    const PREFIX: &[u8] = b"MM\0*\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0";
    // Two bytes that pad the value, and a zero offset, which means that no other directory follows.
    const SUFFIX: &[u8] = &[0; 6];

    let orientation = parse_orientation(exif);
    if orientation == Orientation::NoTransforms {
        return None;
    }
    Some([PREFIX, &[orientation.to_exif()], SUFFIX].concat())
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
    const APP1: u8 = 0xe1;
    const APP13: u8 = 0xed;
    // A segment starts with its marker, two length bytes and a name. XMP's name is a URL, and IPTC's is "Photoshop".
    file.windows(8).any(|window| match window {
        [0xff, APP1 | APP13, _, _, name @ ..] => matches!(name, b"Exif" | b"http" | b"Phot"),
        _ => false,
    })
}
