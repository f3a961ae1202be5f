//! Finds the place names in IPTC data, which photo managers fill in from the coordinates.
//!
//! ```text
//! dataset   0x1c, record (1 byte), number (1 byte), length (2 bytes), value
//! resource  "8BIM", ID (2 bytes), length of the name (1 byte), name, length (4 bytes), data
//! ```
//!
//! IPTC data is a series of datasets, and usually one of Photoshop's *resources*. A resource's name and data are
//! each padded to an even length.

use std::ops::Range;

use memchr::memmem;

use super::findings::Findings;

const DATASET_MARKER: u8 = 0x1c;
const DATASET_HEADER_BYTES: usize = 5;
const APPLICATION_RECORD: u8 = 2;
/// The code and name of the place that is shown; then the city, district, state, country code and country.
const PLACES: [u8; 7] = [26, 27, 90, 92, 95, 100, 101];
/// Readers skip a dataset whose number the standard does not assign.
const UNASSIGNED: u8 = 254;

const IPTC_RESOURCE: u16 = 0x0404;
/// These repeat the file's EXIF data.
const EXIF_RESOURCES: [u16; 2] = [0x0422, 0x0423];

/// Scans the IPTC data anywhere in a file, such as in a trailer or in maker notes. It usually starts with its version.
pub fn search(file: &[u8], findings: &mut Findings) {
    const VERSION_DATASET: &[u8] = &[DATASET_MARKER, APPLICATION_RECORD, 0, 0, 2, 0];

    for start in memmem::find_iter(file, VERSION_DATASET) {
        findings.scan_range(file, start..file.len(), scan);
    }
}

pub fn scan(data: &[u8], findings: &mut Findings) {
    let mut position = 0;
    while let Some(&[DATASET_MARKER, record, number, length_high, length_low]) = data[position..].first_chunk() {
        let length = usize::from(u16::from_be_bytes([length_high, length_low]));
        let start = position + DATASET_HEADER_BYTES;
        let value = start..data.len().min(start + length);
        if findings.spend_item().is_none() || findings.spend(value.len()).is_none() {
            return;
        }
        if record == APPLICATION_RECORD && PLACES.contains(&number) {
            if data[value.clone()].iter().any(|byte| *byte > b' ') {
                findings.note_location();
            }
            findings.fill(position + 2..position + 3, UNASSIGNED);
            findings.zero(value.clone());
        }
        position = value.end;
    }
}

pub fn scan_photoshop_resources(data: &[u8], findings: &mut Findings) {
    let mut position = 0;
    while let Some((id, contents)) = parse_resource(data, position) {
        if findings.spend_item().is_none() {
            return;
        }
        position = contents.start + contents.len().next_multiple_of(2);
        if id == IPTC_RESOURCE {
            findings.scan_range(data, contents, scan);
        } else if EXIF_RESOURCES.contains(&id) {
            findings.zero(contents);
        }
    }
}

/// Returns the ID of the resource at `position`, and the range of its data.
fn parse_resource(data: &[u8], position: usize) -> Option<(u16, Range<usize>)> {
    const NAME_OFFSET: usize = 6;

    let &[_, _, _, _, id_high, id_low, name_bytes] = data.get(position..)?.first_chunk()?;
    let length_field = position + NAME_OFFSET + (1 + usize::from(name_bytes)).next_multiple_of(2);
    let (length, rest) = data.get(length_field..)?.split_first_chunk()?;
    let start = data.len() - rest.len();
    let length = rest.len().min(u32::from_be_bytes(*length) as usize);
    Some((u16::from_be_bytes([id_high, id_low]), start..start + length))
}
