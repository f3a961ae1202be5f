//! Removes metadata from a TIFF or BigTIFF file (`crate::tiff`). Rewrites each page's directory in place and zeroes all
//! other data.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{embeds_jpeg_metadata, zero_outside};
use crate::tiff::{Entry, Tiff};

/// Limits on the work for a malformed file, e.g. one whose pages form a cycle.
const MAX_PAGES: usize = 1024;
const MAX_ENTRIES_PER_PAGE: usize = 1024;
const MAX_RANGES: usize = 1 << 20;

// Tags.
const COMPRESSION: usize = 259;
const PHOTOMETRIC_INTERPRETATION: usize = 262;
const ORIENTATION: usize = 274;
const SUB_DIRECTORIES: usize = 330;
const DNG_VERSION: usize = 50_706;
const STRIP_OFFSETS: usize = 273;
const STRIP_LENGTHS: usize = 279;
const TILE_OFFSETS: usize = 324;
const TILE_LENGTHS: usize = 325;

/// The entries of a page's directory, by tag.
type Page = BTreeMap<usize, Entry>;

/// Returns the file without metadata, or `None` if it is malformed, is a camera raw file, or embeds a JPEG that
/// has metadata of its own.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    if has_raw_signature(file) {
        return None;
    }
    let tiff = Tiff::new(file)?;
    let mut output = file.to_vec();
    let retained_ranges = rewrite_directories(&tiff, &mut output)?;

    let retained_end = retained_ranges.iter().map(|range| range.end).max()?;
    output.truncate(retained_end);
    zero_outside(&mut output, retained_ranges);
    if embeds_jpeg_metadata(&output) { None } else { Some(output) }
}

/// Returns the orientation in EXIF data, which has the layout of a TIFF file. The value may have any integer type, and
/// the directory may be cut short after its entry.
pub(super) fn orientation(exif: &[u8]) -> Option<u8> {
    let tiff = Tiff::new(exif)?;
    let entry = tiff.entries(tiff.first_directory_offset()?).find(|entry| entry.tag == ORIENTATION)?;
    u8::try_from(tiff.first_integer(entry)?).ok()
}

/// Removes the metadata entries from each directory in `output`. Returns the byte ranges that the pages still need.
fn rewrite_directories(tiff: &Tiff<'_>, output: &mut [u8]) -> Option<Vec<Range<usize>>> {
    let header = tiff.checked_range(0, 2 * tiff.word_bytes)?;
    let mut retained_ranges = vec![header];
    let mut offset = tiff.first_directory_offset()?;
    for _ in 0..MAX_PAGES {
        let next_offset = tiff.next_directory_offset(offset)?;
        if tiff.entries(offset).nth(MAX_ENTRIES_PER_PAGE).is_some() {
            return None;
        }
        let mut page: Page = tiff.entries(offset).map(|entry| (entry.tag, entry)).collect();
        if is_raw(tiff, &page) {
            return None;
        }
        page.retain(|&tag, _| describes_pixels(tag));

        // The directory has only lost entries, so it fits in its old place.
        let entries: Vec<Entry> = page.values().copied().collect();
        let rewritten = tiff.encode_directory(&entries, next_offset);
        let directory_range = offset..offset + rewritten.len();
        output[directory_range.clone()].copy_from_slice(&rewritten);

        retained_ranges.extend(external_value_ranges(tiff, &page)?);
        retained_ranges.push(directory_range);
        retained_ranges.extend(pixel_data_ranges(tiff, &page)?);
        if retained_ranges.len() > MAX_RANGES {
            return None;
        }

        let is_last_page = next_offset == 0;
        if is_last_page {
            return Some(retained_ranges);
        }
        offset = next_offset;
    }
    // The file has too many pages.
    None
}

/// Whether a tag describes the pixels: their layout, compression, resolution, orientation or color.
fn describes_pixels(tag: usize) -> bool {
    matches!(
        tag,
        254..=259 // Kind of page, dimensions, bit depth and compression
            | 262..=266 // Color model, dithering and bit order
            | 273 | 274 | 277..=284 // Strips, orientation, samples and resolution
            | 290..=293 // Gray response curve and fax options
            | 296 | 297 | 301 // Resolution unit, page number and transfer function
            | 317..=325 // Predictor, chromaticities, palette, halftones and tiles
            | 332 | 334 | 336 // Inks
            | 338..=342 // Alpha, and the format and range of samples
            | 347 // JPEG tables
            | 529..=532 // YCbCr parameters
            | 34_675 // ICC profile
    )
}

/// Whether the header is that of Canon's, Panasonic's or Olympus's raw files.
fn has_raw_signature(file: &[u8]) -> bool {
    let is_plain_tiff = matches!(file.get(..4), Some(b"II*\0" | b"MM\0*" | b"II+\0" | b"MM\0+"));
    !is_plain_tiff || file.get(8..11) == Some(b"CR\x02")
}

/// Whether a page belongs to a raw file, which is unusable without the camera's metadata.
fn is_raw(tiff: &Tiff<'_>, page: &Page) -> bool {
    const OBSOLETE_JPEG: usize = 6;
    const COLOR_FILTER_ARRAY: usize = 32_803;
    const LINEAR_RAW: usize = 34_892;

    if page.contains_key(&DNG_VERSION) || page.contains_key(&SUB_DIRECTORIES) {
        return true;
    }
    let value = |tag| tiff.first_integer(*page.get(&tag)?);
    // The first page of a raw file may be only a preview, which cameras store with the obsolete JPEG compression.
    let is_raw_preview = value(COMPRESSION) == Some(OBSOLETE_JPEG);
    let is_sensor_data = matches!(value(PHOTOMETRIC_INTERPRETATION), Some(COLOR_FILTER_ARRAY | LINEAR_RAW));
    is_raw_preview || is_sensor_data
}

/// Returns the locations of the values that are too large to be stored in their directory entries.
fn external_value_ranges(tiff: &Tiff<'_>, page: &Page) -> Option<Vec<Range<usize>>> {
    let mut ranges = Vec::new();
    for &entry in page.values() {
        let values = tiff.locate_values(entry)?;
        if values.range.len() > tiff.word_bytes {
            ranges.push(values.range);
        }
    }
    Some(ranges)
}

/// Returns the locations of a page's pixels, which are stored either in strips of whole rows or in tiles.
fn pixel_data_ranges(tiff: &Tiff<'_>, page: &Page) -> Option<Vec<Range<usize>>> {
    let has_strips = page.contains_key(&STRIP_OFFSETS) && page.contains_key(&STRIP_LENGTHS);
    let offsets_tag = if has_strips { STRIP_OFFSETS } else { TILE_OFFSETS };
    let lengths_tag = if has_strips { STRIP_LENGTHS } else { TILE_LENGTHS };
    let offsets = tiff.integers(*page.get(&offsets_tag)?)?;
    let lengths = tiff.integers(*page.get(&lengths_tag)?)?;
    let pieces = offsets.zip(lengths).take(MAX_RANGES);
    pieces.map(|(offset, length)| tiff.checked_range(offset, length)).collect()
}
