//! Finds the location in the segments of a JPEG (`crate::jpeg`), and in the JPEGs that any file embeds.

use std::ops::Range;

use memchr::memmem;

use super::findings::Findings;
use super::{credentials, exif, iptc, xmp};
use crate::jpeg::{APP0, APP1, APP15, SIGNATURE, START_OF_SCAN, Segment, next_marker_offset};
use crate::tiff::Tiff;

/// The marker and length that precede a segment's body.
const SEGMENT_HEADER_BYTES: usize = 4;

/// One byte of padding follows this name, usually a zero.
const EXIF: &[u8] = b"Exif\0";
const EXIF_PREFIX_BYTES: usize = 6;
const PHOTOSHOP: &[u8] = b"Photoshop 3.0\0";
const XMP: &[u8] = b"http://ns.adobe.com/xap/";
/// XMP that exceeds one segment continues in these. A hash, the total length and an offset follow the name.
const EXTENDED_XMP: &[u8] = b"http://ns.adobe.com/xmp/extension/\0";
const EXTENDED_XMP_PREFIX_BYTES: usize = EXTENDED_XMP.len() + 40;
/// The measurements of FLIR's thermal cameras. The segment's number and the number of segments follow the name.
const THERMAL: &[u8] = b"FLIR\0";
const THERMAL_PREFIX_BYTES: usize = 8;

/// The segments that stay, because they are scanned or affect the display. The last four belong to HDR gain maps.
const KNOWN_SEGMENTS: [&[u8]; 11] =
    [EXIF, PHOTOSHOP, XMP, b"JFIF", b"AVI1", b"ICC_PROFILE", b"Adobe", b"MPF", b"urn:iso:", b"AROT", b"HDR_RI"];

/// Scans the segments before the pixels, except for EXIF and ordinary XMP, which have signatures.
pub fn scan_header(file: &[u8], findings: &mut Findings) {
    let mut photoshop = Vec::new();
    let mut extended_xmp = Vec::new();
    let mut thermal = Vec::new();
    let mut position = SIGNATURE.len();
    while findings.spend_item().is_some() {
        position += next_marker_offset(&file[position..]);
        let Some(Segment { marker, body, encoded }) = Segment::parse(&file[position..]) else { break };
        let body_range = position + SEGMENT_HEADER_BYTES..position + encoded.len();
        position = body_range.end;
        if marker == START_OF_SCAN {
            break;
        }

        if body.starts_with(PHOTOSHOP) {
            photoshop.push(body_range.start + PHOTOSHOP.len()..body_range.end);
        } else if body.starts_with(EXTENDED_XMP) && body.len() > EXTENDED_XMP_PREFIX_BYTES {
            extended_xmp.push(body_range.start + EXTENDED_XMP_PREFIX_BYTES..body_range.end);
        } else if body.starts_with(THERMAL) && body.len() > THERMAL_PREFIX_BYTES {
            thermal.push(body_range.start + THERMAL_PREFIX_BYTES..body_range.end);
        }
        let is_utf16_xmp = body.starts_with(XMP) && memmem::find(body, b"r\0d\0f\0:").is_some();
        if is_utf16_xmp {
            xmp::detect(body, findings);
        }
        // Such a segment can hold a manufacturer's own coordinates, or the unedited photo with all its metadata.
        let is_unknown = (APP0..=APP15).contains(&marker) && !KNOWN_SEGMENTS.iter().any(|name| body.starts_with(name));
        if is_unknown || is_utf16_xmp {
            // It may also be a part of the content credentials. Either way, this erases it.
            findings.scan_range(file, body_range, credentials::scan);
        }
    }
    findings.scan_pieces(file, &photoshop, iptc::scan_photoshop_resources);
    findings.scan_pieces(file, &extended_xmp, xmp::detect);
    findings.scan_pieces(file, &thermal, detect_thermal_location);
    erase_mobile_network(file, findings);
}

/// The measurements have an index of records. One type of record has coordinates, and starts with whether they are valid.
fn detect_thermal_location(data: &[u8], findings: &mut Findings) {
    const INDEX_OFFSET_FIELD: usize = 24;
    const RECORD_COUNT_FIELD: usize = 28;
    const ENTRY_BYTES: usize = 32;
    const RECORD_OFFSET_FIELD: usize = 12;
    const COORDINATES_TYPE: &[u8] = &[0, 0x2b];

    let number = |data: &[u8], field: usize| Some(u32::from_be_bytes(*data.get(field..)?.first_chunk()?) as usize);
    let index = number(data, INDEX_OFFSET_FIELD).and_then(|offset| data.get(offset..)).unwrap_or_default();
    for entry in index.chunks(ENTRY_BYTES).take(number(data, RECORD_COUNT_FIELD).unwrap_or(0)) {
        let validity = number(entry, RECORD_OFFSET_FIELD).and_then(|record| number(data, record));
        if entry.starts_with(COORDINATES_TYPE) && validity.is_some_and(|validity| validity != 0) {
            findings.note_location();
        }
    }
}

/// Samsung's phones append a list of fields, of which one is the country code of the mobile network.
fn erase_mobile_network(file: &[u8], findings: &mut Findings) {
    const FIELD_NAME: &[u8] = b"MCC_Data";
    const CODE_BYTES: usize = 3;

    if file.ends_with(b"SEFT")
        && let Some(position) = memmem::rfind(file, FIELD_NAME)
    {
        let start = position + FIELD_NAME.len();
        findings.zero(start..start + CODE_BYTES);
    }
}

/// Scans the EXIF segments anywhere in a file.
pub fn search_exif_segments(file: &[u8], findings: &mut Findings) {
    for name_offset in memmem::find_iter(file, EXIF) {
        let mut pieces = Vec::new();
        let mut next = name_offset.checked_sub(SEGMENT_HEADER_BYTES).and_then(|start| exif_segment(file, start));
        // EXIF data that exceeds one segment continues in the next ones, which have no TIFF header.
        while let Some(piece) = next {
            if findings.spend_item().is_none() {
                return;
            }
            let is_start = Tiff::new(&file[piece.clone()]).is_some();
            if is_start != pieces.is_empty() {
                break;
            }
            next = exif_segment(file, piece.end);
            pieces.push(piece);
        }
        match &pieces[..] {
            [] => {}
            [whole] => findings.scan_range(file, whole.clone(), exif::scan),
            _ => _ = findings.scan_pieces(file, &pieces, exif::scan),
        }
    }
}

/// Returns the range of the EXIF data, if an EXIF segment starts at `start`. A truncated file may lack its end.
fn exif_segment(file: &[u8], start: usize) -> Option<Range<usize>> {
    let (&[0xff, APP1, length_high, length_low], body) = file.get(start..)?.split_first_chunk()? else { return None };
    let length = usize::from(u16::from_be_bytes([length_high, length_low]));
    let data = start + SEGMENT_HEADER_BYTES + EXIF_PREFIX_BYTES..file.len().min(start + 2 + length);
    (body.starts_with(EXIF) && !data.is_empty()).then_some(data)
}
