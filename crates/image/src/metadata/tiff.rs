//! Removes metadata from a TIFF or BigTIFF file. Rewrites each page's directory in place and zeroes all other data.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{embeds_jpeg_metadata, zero_outside};

/// Limits on the work for a malformed file, e.g. one whose pages form a cycle.
const MAX_PAGES: usize = 1024;
const MAX_ENTRIES_PER_PAGE: usize = 1024;
const MAX_RANGES: usize = 1 << 20;

const COMPRESSION: usize = 259;
const PHOTOMETRIC_INTERPRETATION: usize = 262;
const SUB_DIRECTORIES: usize = 330;
const DNG_VERSION: usize = 50_706;
/// The offset and byte count tags of strips, and of tiles.
const PIXEL_DATA_TAGS: [(usize, usize); 2] = [(273, 279), (324, 325)];

/// Whether a tag describes the pixels: their layout, compression, resolution, orientation or color.
fn is_retained(tag: usize) -> bool {
    matches!(
        tag,
        254..=259 | 262..=266 | 273 | 274 | 277..=284 | 290..=293 | 296 | 297 | 301 | 317..=325 | 332 | 334 | 336
            | 338..=342 | 347 | 529..=532 | 34_675
    )
}

pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let tiff = Tiff::new(file)?;
    let count_bytes = if tiff.word == 4 { 2 } else { 8 };
    let entry_bytes = 4 + 2 * tiff.word;
    let mut output = file.to_vec();
    let header = tiff.range(0, 2 * tiff.word)?;
    let mut retained = vec![header];
    let mut directory = tiff.uint(tiff.word, tiff.word)?;
    for _ in 0..MAX_PAGES {
        let count = tiff.uint(directory, count_bytes).filter(|&count| count <= MAX_ENTRIES_PER_PAGE)?;
        let entry_offset = |index: usize| directory + count_bytes + index * entry_bytes;
        let entries = (0..count).map(|index| Some((tiff.uint(entry_offset(index), 2)?, entry_offset(index))));
        let mut entries: BTreeMap<usize, usize> = entries.collect::<Option<_>>()?;
        let next_directory = tiff.uint(entry_offset(count), tiff.word)?;
        if tiff.is_raw(&entries) {
            return None;
        }
        entries.retain(|&tag, _| is_retained(tag));
        let mut rewritten = tiff.encode(entries.len(), count_bytes);
        for &entry in entries.values() {
            rewritten.extend_from_slice(&file[entry..entry + entry_bytes]);
            // Small values are stored in the entry itself.
            retained.extend(Some(tiff.values(entry)?.0).filter(|values| values.len() > tiff.word));
        }
        rewritten.extend(tiff.encode(next_directory, tiff.word));
        let range = directory..directory + rewritten.len();
        output[range.clone()].copy_from_slice(&rewritten);
        retained.push(range);
        retained.extend(tiff.pixel_data(&entries)?);
        if retained.len() > MAX_RANGES {
            return None;
        }
        if next_directory == 0 {
            output.truncate(retained.iter().map(|range| range.end).max()?);
            zero_outside(&mut output, retained);
            return (!embeds_jpeg_metadata(&output)).then_some(output);
        }
        directory = next_directory;
    }
    None
}

struct Tiff<'a> {
    file: &'a [u8],
    is_big_endian: bool,
    /// The size of an offset: 4 bytes, or 8 in BigTIFF.
    word: usize,
}

impl<'a> Tiff<'a> {
    /// Returns `None` for raw formats that have their own signature.
    fn new(file: &'a [u8]) -> Option<Tiff<'a>> {
        let word = match file.get(..4)? {
            _ if file.get(8..11) == Some(b"CR\x02") => return None,
            b"II*\0" | b"MM\0*" => 4,
            b"II+\0" | b"MM\0+" => 8,
            _ => return None,
        };
        Some(Tiff { file, is_big_endian: file[0] == b'M', word })
    }

    fn range(&self, offset: usize, length: usize) -> Option<Range<usize>> {
        Some(offset..offset.checked_add(length).filter(|&end| end <= self.file.len())?)
    }

    fn uint(&self, offset: usize, length: usize) -> Option<usize> {
        let mut bytes = self.file[self.range(offset, length)?].iter();
        let append = |value: usize, &byte: &u8| Some(value.checked_mul(256)? | usize::from(byte));
        if self.is_big_endian { bytes.try_fold(0, append) } else { bytes.try_rfold(0, append) }
    }

    fn encode(&self, value: usize, length: usize) -> Vec<u8> {
        let mut bytes = (value as u64).to_le_bytes()[..length].to_vec();
        if self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }

    /// Returns the location of an entry's values, and the size of one value.
    fn values(&self, entry: usize) -> Option<(Range<usize>, usize)> {
        let value_bytes = match self.uint(entry + 2, 2)? {
            1 | 2 | 6 | 7 => 1,
            3 | 8 => 2,
            4 | 9 | 11 => 4,
            5 | 10 | 12 | 16 | 17 => 8,
            _ => return None,
        };
        let length = self.uint(entry + 4, self.word)?.checked_mul(value_bytes)?;
        let field = entry + 4 + self.word;
        let offset = if length <= self.word { field } else { self.uint(field, self.word)? };
        Some((self.range(offset, length)?, value_bytes))
    }

    fn integers(&self, entry: usize) -> Option<impl Iterator<Item = usize>> {
        let (range, value_bytes) = self.values(entry)?;
        Some(range.step_by(value_bytes).map_while(move |offset| self.uint(offset, value_bytes)))
    }

    /// Whether a page belongs to a raw file, which is unusable without the camera's metadata.
    fn is_raw(&self, entries: &BTreeMap<usize, usize>) -> bool {
        let value = |tag: usize| self.integers(*entries.get(&tag)?)?.next();
        // Compression 6 is the obsolete JPEG scheme of raw previews. The interpretations are sensor data.
        entries.contains_key(&DNG_VERSION)
            || entries.contains_key(&SUB_DIRECTORIES)
            || value(COMPRESSION) == Some(6)
            || matches!(value(PHOTOMETRIC_INTERPRETATION), Some(32_803 | 34_892))
    }

    /// Returns the locations of a page's strips or tiles.
    fn pixel_data(&self, entries: &BTreeMap<usize, usize>) -> Option<Vec<Range<usize>>> {
        let (offsets, lengths) =
            PIXEL_DATA_TAGS.iter().find_map(|(offsets, lengths)| entries.get(offsets).zip(entries.get(lengths)))?;
        let pieces = self.integers(*offsets)?.zip(self.integers(*lengths)?).take(MAX_RANGES);
        pieces.map(|(offset, length)| self.range(offset, length)).collect()
    }
}
