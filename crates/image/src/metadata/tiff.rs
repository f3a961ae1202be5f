//! Removes metadata from a TIFF or BigTIFF file. Rewrites each page's directory in place and zeroes all other data.
//!
//! Each page has a *directory*, whose entries describe the page and point to its pixels. An entry's *tag* tells what
//! its values mean. A *word* is 4 bytes, or 8 in BigTIFF.
//!
//! ```text
//! header     signature (word), offset of the first directory (word)
//! directory  number of entries, the entries, offset of the next directory or 0 (word)
//! entry      tag (2 bytes), type (2 bytes), number of values (word), the values or their offset (word)
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use super::{embeds_jpeg_metadata, zero_outside};

/// Limits on the work for a malformed file, e.g. one whose pages form a cycle.
const MAX_PAGES: usize = 1024;
const MAX_ENTRIES_PER_PAGE: usize = 1024;
const MAX_RANGES: usize = 1 << 20;

const TAG_BYTES: usize = 2;
const TYPE_BYTES: usize = 2;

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

/// Returns the file without metadata, or `None` if it is malformed, is a camera raw file, or embeds a JPEG that
/// has metadata of its own.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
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
    let directory_offset = tiff.first_directory_offset()?;
    let entry_count = tiff.uint_at(directory_offset, tiff.directory_header_bytes())?;
    let mut entry_offset = directory_offset + tiff.directory_header_bytes();
    for _ in 0..entry_count {
        if tiff.uint_at(entry_offset, TAG_BYTES)? == ORIENTATION {
            let values = tiff.locate_values(entry_offset)?;
            let value = tiff.uint_at(values.range.start, values.bytes_per_value)?;
            return u8::try_from(value).ok();
        }
        entry_offset += tiff.entry_bytes();
    }
    None
}

/// Removes the metadata entries from each directory in `output`. Returns the byte ranges that the pages still need.
fn rewrite_directories(tiff: &Tiff<'_>, output: &mut [u8]) -> Option<Vec<Range<usize>>> {
    let header = tiff.checked_range(0, 2 * tiff.word_bytes)?;
    let mut retained_ranges = vec![header];
    let mut offset = tiff.first_directory_offset()?;
    for _ in 0..MAX_PAGES {
        let mut directory = tiff.read_directory(offset)?;
        if tiff.is_raw(&directory) {
            return None;
        }
        directory.entry_offsets.retain(|&tag, _| describes_pixels(tag));

        // The directory has only lost entries, so it fits in its old place.
        let rewritten = tiff.encode_directory(&directory);
        let directory_range = offset..offset + rewritten.len();
        output[directory_range.clone()].copy_from_slice(&rewritten);

        retained_ranges.extend(tiff.external_value_ranges(&directory)?);
        retained_ranges.push(directory_range);
        retained_ranges.extend(tiff.pixel_data_ranges(&directory)?);
        if retained_ranges.len() > MAX_RANGES {
            return None;
        }

        let is_last_page = directory.next_offset == 0;
        if is_last_page {
            return Some(retained_ranges);
        }
        offset = directory.next_offset;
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

struct Tiff<'a> {
    file: &'a [u8],
    is_big_endian: bool,
    word_bytes: usize,
}

struct Directory {
    /// The file offset of each entry, by tag.
    entry_offsets: BTreeMap<usize, usize>,
    /// The offset of the next page's directory, or 0 on the last page.
    next_offset: usize,
}

/// The location of an entry's values in the file.
struct ValueLocation {
    range: Range<usize>,
    bytes_per_value: usize,
}

impl<'a> Tiff<'a> {
    /// Returns `None` for raw formats that have their own signature.
    fn new(file: &'a [u8]) -> Option<Tiff<'a>> {
        let is_canon_raw = file.get(8..11) == Some(b"CR\x02");
        if is_canon_raw {
            return None;
        }
        let word_bytes = match file.get(..4)? {
            b"II*\0" | b"MM\0*" => 4,
            b"II+\0" | b"MM\0+" => 8,
            _ => return None,
        };
        Some(Tiff { file, is_big_endian: file[0] == b'M', word_bytes })
    }

    /// Reads the second word of the header.
    fn first_directory_offset(&self) -> Option<usize> {
        self.word_at(self.word_bytes)
    }

    fn read_directory(&self, offset: usize) -> Option<Directory> {
        let count = self.uint_at(offset, self.directory_header_bytes())?;
        if count > MAX_ENTRIES_PER_PAGE {
            return None;
        }
        let mut entry_offsets = BTreeMap::new();
        let mut position = offset + self.directory_header_bytes();
        for _ in 0..count {
            let tag = self.uint_at(position, TAG_BYTES)?;
            entry_offsets.insert(tag, position);
            position += self.entry_bytes();
        }
        Some(Directory { entry_offsets, next_offset: self.word_at(position)? })
    }

    fn encode_directory(&self, directory: &Directory) -> Vec<u8> {
        let mut bytes = self.encode_uint(directory.entry_offsets.len(), self.directory_header_bytes());
        for &entry_offset in directory.entry_offsets.values() {
            bytes.extend_from_slice(&self.file[entry_offset..entry_offset + self.entry_bytes()]);
        }
        bytes.extend(self.encode_uint(directory.next_offset, self.word_bytes));
        bytes
    }

    /// Whether a page belongs to a raw file, which is unusable without the camera's metadata.
    fn is_raw(&self, directory: &Directory) -> bool {
        const OBSOLETE_JPEG: usize = 6;
        const COLOR_FILTER_ARRAY: usize = 32_803;
        const LINEAR_RAW: usize = 34_892;

        if directory.entry_offsets.contains_key(&DNG_VERSION) || directory.entry_offsets.contains_key(&SUB_DIRECTORIES)
        {
            return true;
        }
        // The first page of a raw file may be only a preview, which cameras store with the obsolete JPEG compression.
        let is_raw_preview = self.first_integer(directory, COMPRESSION) == Some(OBSOLETE_JPEG);
        let color_model = self.first_integer(directory, PHOTOMETRIC_INTERPRETATION);
        let is_sensor_data = matches!(color_model, Some(COLOR_FILTER_ARRAY | LINEAR_RAW));
        is_raw_preview || is_sensor_data
    }

    /// Returns the locations of the values that are too large to be stored in their directory entries.
    fn external_value_ranges(&self, directory: &Directory) -> Option<Vec<Range<usize>>> {
        let mut ranges = Vec::new();
        for &entry_offset in directory.entry_offsets.values() {
            let values = self.locate_values(entry_offset)?;
            if values.range.len() > self.word_bytes {
                ranges.push(values.range);
            }
        }
        Some(ranges)
    }

    /// Returns the locations of a page's pixels, which are stored either in strips of whole rows or in tiles.
    fn pixel_data_ranges(&self, directory: &Directory) -> Option<Vec<Range<usize>>> {
        let has_strips = directory.entry_offsets.contains_key(&STRIP_OFFSETS)
            && directory.entry_offsets.contains_key(&STRIP_LENGTHS);
        let offsets_tag = if has_strips { STRIP_OFFSETS } else { TILE_OFFSETS };
        let lengths_tag = if has_strips { STRIP_LENGTHS } else { TILE_LENGTHS };
        let offsets = self.integers(directory, offsets_tag)?;
        let lengths = self.integers(directory, lengths_tag)?;
        let pieces = offsets.zip(lengths).take(MAX_RANGES);
        pieces.map(|(offset, length)| self.checked_range(offset, length)).collect()
    }

    /// Locates the values of the entry at this offset.
    fn locate_values(&self, entry_offset: usize) -> Option<ValueLocation> {
        let type_field = entry_offset + TAG_BYTES;
        let count_field = type_field + TYPE_BYTES;
        let value_field = count_field + self.word_bytes;
        let bytes_per_value = match self.uint_at(type_field, TYPE_BYTES)? {
            1 | 2 | 6 | 7 => 1,         // BYTE, ASCII, SBYTE, UNDEFINED
            3 | 8 => 2,                 // SHORT, SSHORT
            4 | 9 | 11 => 4,            // LONG, SLONG, FLOAT
            5 | 10 | 12 | 16 | 17 => 8, // RATIONAL, SRATIONAL, DOUBLE, LONG8, SLONG8
            _ => return None,
        };
        let length = self.word_at(count_field)?.checked_mul(bytes_per_value)?;
        // Values that fit in a word are stored in the entry itself.
        let offset = if length <= self.word_bytes { value_field } else { self.word_at(value_field)? };
        Some(ValueLocation { range: self.checked_range(offset, length)?, bytes_per_value })
    }

    /// Reads the values of the entry with this tag as integers.
    fn integers(&self, directory: &Directory, tag: usize) -> Option<impl Iterator<Item = usize>> {
        let entry_offset = *directory.entry_offsets.get(&tag)?;
        let ValueLocation { range, bytes_per_value } = self.locate_values(entry_offset)?;
        let offsets = range.step_by(bytes_per_value);
        Some(offsets.map_while(move |offset| self.uint_at(offset, bytes_per_value)))
    }

    fn first_integer(&self, directory: &Directory, tag: usize) -> Option<usize> {
        self.integers(directory, tag)?.next()
    }

    /// Returns the size of a directory's first field, the number of entries.
    fn directory_header_bytes(&self) -> usize {
        let is_big_tiff = self.word_bytes == 8;
        if is_big_tiff { 8 } else { 2 }
    }

    fn entry_bytes(&self) -> usize {
        TAG_BYTES + TYPE_BYTES + 2 * self.word_bytes
    }

    /// Returns the range of `length` bytes at `offset`, if it lies within the file.
    fn checked_range(&self, offset: usize, length: usize) -> Option<Range<usize>> {
        let end = offset.checked_add(length)?;
        if end <= self.file.len() { Some(offset..end) } else { None }
    }

    fn word_at(&self, offset: usize) -> Option<usize> {
        self.uint_at(offset, self.word_bytes)
    }

    /// Reads an unsigned integer of `length` bytes in the file's byte order.
    fn uint_at(&self, offset: usize, length: usize) -> Option<usize> {
        let bytes = &self.file[self.checked_range(offset, length)?];
        let mut value: usize = 0;
        for index in 0..length {
            let byte = if self.is_big_endian { bytes[index] } else { bytes[length - 1 - index] };
            value = value.checked_mul(256)? | usize::from(byte);
        }
        Some(value)
    }

    fn encode_uint(&self, value: usize, length: usize) -> Vec<u8> {
        let mut bytes = (value as u64).to_le_bytes()[..length].to_vec();
        if self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }
}
