//! Finds the location in EXIF data, and in TIFF and raw files, which have the same layout (`crate::tiff`).
//!
//! An entry is removed by zeroing its values, and moving the later entries of its directory up.

use std::collections::BTreeSet;
use std::ops::Range;

use super::findings::Findings;
use super::{credentials, iptc};
use crate::tiff::{Entry, Tiff};

// The tags that point to further directories.
const SUB_DIRECTORIES: usize = 330;
const EXIF_DIRECTORY: usize = 34_665;
const GPS_DIRECTORY: usize = 34_853;

/// The offsets and lengths of strips, and of tiles.
const PIXELS: [(usize, usize); 2] = [(273, 279), (324, 325)];

const IPTC: usize = 33_723;
const PHOTOSHOP_RESOURCES: usize = 34_377;
const MAKER_NOTES: usize = 37_500;
const CONTENT_CREDENTIALS: usize = 52_545;
/// A DNG file's compressed copy of the file that it was converted from.
const ORIGINAL_RAW_FILE: usize = 50_828;
/// GeoTIFF's tie points and transformation place the image on a map, whose projection the keys name.
const MAP_POSITION: [usize; 2] = [33_922, 34_264];
const MAP_KEYS: [usize; 3] = [34_735, 34_736, 34_737];

/// In the GPS directory: the latitude and longitude of the camera and of the subject.
const COORDINATES: [usize; 4] = [2, 4, 20, 22];
const AREA_NAME: usize = 28;
/// A text in EXIF starts with the name of its encoding.
const ENCODING_BYTES: usize = 8;

/// Scans EXIF data that may start with `Exif\0\0`, which some programs copy from JPEG files to other formats.
pub fn scan_with_prefix(data: &[u8], findings: &mut Findings) {
    let start = if data.starts_with(b"Exif\0") { 6 } else { 0 };
    findings.scan_range(data, start..data.len(), scan);
}

pub fn scan(data: &[u8], findings: &mut Findings) {
    let Some(tiff) = Tiff::new(data) else { return };
    let directories = scan_directories(&tiff, tiff.first_directory_offset(), findings);
    // If the header is damaged, the first directory is usually still right after it.
    if directories.iter().all(Vec::is_empty) {
        scan_directories(&tiff, Some(2 * tiff.word_bytes), findings);
        findings.zero(0..data.len());
    }
}

/// Scans a TIFF or raw file. A stale entry can point into its pixels, which must not be patched.
pub fn scan_image_file(file: &[u8], findings: &mut Findings) {
    let Some(tiff) = Tiff::new(file) else { return };
    let mut pixels = Vec::new();
    for entries in scan_directories(&tiff, tiff.first_directory_offset(), findings) {
        let values = |tag| tiff.integers(*entries.iter().find(|entry| entry.tag == tag)?);
        for (offsets_tag, lengths_tag) in PIXELS {
            let Some((offsets, lengths)) = values(offsets_tag).zip(values(lengths_tag)) else { continue };
            for (offset, length) in offsets.zip(lengths) {
                if findings.spend(size_of::<Range<usize>>()).is_none() {
                    return;
                }
                pixels.extend(tiff.checked_range(offset, length));
            }
        }
    }
    findings.drop_patches_in(pixels);
}

/// Returns the entries of each directory.
fn scan_directories(tiff: &Tiff<'_>, first: Option<usize>, findings: &mut Findings) -> Vec<Vec<Entry>> {
    let mut directories = Vec::new();
    let mut unvisited = Vec::from_iter(first);
    // An offset of 0 ends a chain of directories.
    let mut visited = BTreeSet::from([0]);
    while let Some(offset) = unvisited.pop() {
        if visited.insert(offset) {
            directories.extend(scan_directory(tiff, offset, &mut unvisited, findings));
        }
    }
    directories
}

/// Scans a file whose first directory is the GPS directory, as CR3 files have one.
pub fn scan_gps_file(data: &[u8], findings: &mut Findings) {
    if let Some(tiff) = Tiff::new(data)
        && let Some(offset) = tiff.first_directory_offset()
    {
        scan_gps_directory(&tiff, offset, findings);
    }
}

/// Reads a directory as far as it looks like one. An editor may leave a pointer whose directory is gone, and whatever is
/// there now has hardly any known types. Returns `None` if the scan must give up.
fn read_entries(tiff: &Tiff<'_>, offset: usize, findings: &mut Findings) -> Option<Vec<Entry>> {
    /// The most entries of unknown types at the start of a directory, and anywhere in it.
    const MAX_LEADING_UNKNOWN: usize = 2;
    const MAX_UNKNOWN: usize = 32;

    let mut entries = Vec::new();
    let mut unknown = 0;
    for entry in tiff.entries(offset) {
        findings.spend_item()?;
        entries.push(entry);
        if tiff.bytes_per_value(entry).is_none() {
            unknown += 1;
        }
        if unknown == entries.len() && unknown > MAX_LEADING_UNKNOWN {
            return Some(Vec::new());
        }
        if unknown > MAX_UNKNOWN {
            break;
        }
    }
    Some(entries)
}

/// Adds the directories that this one points to to `unvisited`. Returns its entries, or `None` if the scan must give up.
fn scan_directory(
    tiff: &Tiff<'_>,
    offset: usize,
    unvisited: &mut Vec<usize>,
    findings: &mut Findings,
) -> Option<Vec<Entry>> {
    let entries = read_entries(tiff, offset, findings)?;
    if !entries.is_empty() {
        unvisited.extend(tiff.next_directory_offset(offset));
    }

    let mut kept = Vec::new();
    for &entry in &entries {
        let values = tiff.locate_values(entry).map(|values| values.range).unwrap_or_default();
        let is_removed = match entry.tag {
            SUB_DIRECTORIES | EXIF_DIRECTORY => {
                for directory in tiff.integers(entry).into_iter().flatten() {
                    findings.spend_item()?;
                    unvisited.push(directory);
                }
                false
            }
            GPS_DIRECTORY => {
                if let Some(directory) = tiff.pointer(entry).filter(|directory| *directory != 0) {
                    scan_gps_directory(tiff, directory, findings)?;
                }
                true
            }
            IPTC => {
                findings.scan_range(tiff.file, values, iptc::scan);
                false
            }
            PHOTOSHOP_RESOURCES => {
                findings.scan_range(tiff.file, values, iptc::scan_photoshop_resources);
                false
            }
            MAKER_NOTES => {
                scan_maker_notes(tiff, values.start, findings)?;
                // Apple's maker notes say how to apply the HDR gain map.
                let is_needed = findings.needs_maker_notes || tiff.file[values].starts_with(b"Apple iOS");
                !is_needed
            }
            CONTENT_CREDENTIALS => {
                findings.scan_range(tiff.file, values, credentials::scan);
                true
            }
            tag if MAP_POSITION.contains(&tag) && !values.is_empty() => {
                findings.note_location();
                true
            }
            tag => tag == ORIGINAL_RAW_FILE || MAP_KEYS.contains(&tag),
        };
        if is_removed {
            zero_values(tiff, entry, findings);
        } else {
            kept.push(entry);
        }
    }
    if kept.len() < entries.len() {
        rewrite_directory(tiff, offset, entries.len(), &kept, findings);
    }
    Some(entries)
}

/// Replaces a directory of `old_count` entries with a shorter one.
fn rewrite_directory(tiff: &Tiff<'_>, offset: usize, old_count: usize, kept: &[Entry], findings: &mut Findings) {
    let next_offset = tiff.next_directory_offset(offset).unwrap_or(0);
    let mut bytes = tiff.encode_directory(kept, next_offset);
    // Some programs omit the offset of the next directory, so the bytes after the old entries stay.
    let end = tiff.entry_offset(offset, old_count);
    bytes.resize(end - offset, 0);
    findings.replace(offset..end, bytes);
}

fn zero_values(tiff: &Tiff<'_>, entry: Entry, findings: &mut Findings) {
    if let Some(values) = tiff.locate_values(entry) {
        findings.zero(values.range);
    }
}

/// Empties the directory. A camera without a satellite fix writes one too, with zeros or only a version number.
fn scan_gps_directory(tiff: &Tiff<'_>, offset: usize, findings: &mut Findings) -> Option<()> {
    let entries = read_entries(tiff, offset, findings)?;
    for &entry in &entries {
        let Some(values) = tiff.locate_values(entry) else { continue };
        let bytes = &tiff.file[values.range];
        findings.spend(bytes.len())?;
        let is_location = match entry.tag {
            AREA_NAME => is_place_name(bytes.get(ENCODING_BYTES..).unwrap_or_default()),
            tag => COORDINATES.contains(&tag) && is_coordinate(bytes),
        };
        if is_location {
            findings.note_location();
        }
        zero_values(tiff, entry, findings);
    }
    if !entries.is_empty() {
        rewrite_directory(tiff, offset, entries.len(), &[], findings);
    }
    Some(())
}

/// Whether any fraction has a numerator other than 0 or -1, which both mean that the position is unknown.
fn is_coordinate(fractions: &[u8]) -> bool {
    let mut numerators = fractions.chunks(4).step_by(2);
    numerators.any(|numerator| !matches!(numerator, [0, 0, 0, 0] | [0xff, 0xff, 0xff, 0xff]))
}

/// Cameras fill an unknown name with zeros, spaces, dashes or a number.
fn is_place_name(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_alphabetic() || (0x80..0xff).contains(byte))
}

/// Erases the place names that Nikon's and Panasonic's cameras look up in a built-in map. `start` is the offset of the
/// maker notes, which begin with a header of the maker's own.
fn scan_maker_notes(tiff: &Tiff<'_>, start: usize, findings: &mut Findings) -> Option<()> {
    const NIKON_HEADER_BYTES: usize = 10;
    const PANASONIC_HEADER_BYTES: usize = 12;
    const LEICA_HEADER_BYTES: usize = 8;

    let notes = &tiff.file[start..];
    if notes.starts_with(b"Nikon\0\x02") {
        findings.scan_range(tiff.file, start + NIKON_HEADER_BYTES..tiff.file.len(), scan_nikon_notes);
    } else if notes.starts_with(b"Panasonic\0") {
        scan_panasonic_notes(tiff, start + PANASONIC_HEADER_BYTES, findings)?;
    } else if notes.starts_with(b"LEICA\0\0\0") {
        scan_panasonic_notes(tiff, start + LEICA_HEADER_BYTES, findings)?;
    }
    Some(())
}

/// Nikon's maker notes are a TIFF file of their own.
fn scan_nikon_notes(data: &[u8], findings: &mut Findings) {
    const PLACE: usize = 0x39;
    /// The value starts with a version and an encoding. A country code and a name follow.
    const PLACE_HEADER_BYTES: usize = 5;

    let Some(tiff) = Tiff::new(data) else { return };
    let Some(offset) = tiff.first_directory_offset() else { return };
    for entry in read_entries(&tiff, offset, findings).into_iter().flatten() {
        if entry.tag == PLACE {
            erase_place_name(&tiff, entry, PLACE_HEADER_BYTES, findings);
        }
    }
}

fn scan_panasonic_notes(tiff: &Tiff<'_>, offset: usize, findings: &mut Findings) -> Option<()> {
    /// The place, country, state, city, landmark and district.
    const PLACES: [usize; 6] = [0x67, 0x69, 0x6b, 0x6d, 0x6f, 0x80];

    for entry in read_entries(tiff, offset, findings)? {
        if PLACES.contains(&entry.tag) {
            erase_place_name(tiff, entry, 0, findings);
        }
    }
    Some(())
}

fn erase_place_name(tiff: &Tiff<'_>, entry: Entry, header_bytes: usize, findings: &mut Findings) -> Option<()> {
    let values = tiff.locate_values(entry)?.range;
    let name = values.start + header_bytes..values.end;
    findings.spend(name.len())?;
    if is_place_name(tiff.file.get(name.clone())?) {
        findings.note_location();
        findings.zero(name);
    }
    Some(())
}
