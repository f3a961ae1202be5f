//! Finds the location in the video of a motion photo. Image sequences and CR3 files have the same layout: a tree of
//! boxes (`crate::heif`), in which `moov` describes the tracks.
//!
//! A box is erased by turning it into padding. Coordinates that are recorded as a track cannot be erased, because they
//! lie between the frames.

use memchr::memmem;

use super::findings::Findings;
use super::{boxes as heif_items, exif};
use crate::heif::{IsoBox, boxes};

/// The offset of a box's type, which follows its length.
const TYPE_OFFSET: usize = 4;
/// `moov/trak/mdia/minf/stbl` is the deepest container that matters.
const MAX_DEPTH: usize = 5;
/// Canon's box in `moov` starts with this ID, which is 16 bytes long.
const CANON_ID: &[u8] = b"\x85\xc0\xb6\x87\x82\x0f\x11\xe0\x81\x11\xf4\xce\x46\x2b\x6a\x48";

/// QuickTime's box for coordinates, and the end of the key under which phones store them in a `meta` box.
const COORDINATES: &[u8; 4] = b"\xa9xyz";
const COORDINATES_KEY: &[u8] = b".location.ISO6709";
/// The formats of tracks with coordinates: GoPro's, Google's and DJI's.
const TRACK_FORMATS: [&[u8]; 3] = [b"gpmd", b"camm", b"djmd"];

/// Scans the `moov` boxes anywhere in a file.
pub fn search(file: &[u8], findings: &mut Findings) {
    for type_offset in memmem::find_iter(file, b"moov") {
        let Some(start) = type_offset.checked_sub(TYPE_OFFSET) else { continue };
        let body_start = type_offset + b"moov".len();
        // The box may be truncated.
        let end = boxes(file, start..file.len()).next().map_or(file.len(), |moov| moov.body.end);
        // Four letters also occur in pixel data by chance, but not before a complete box with a known type.
        let first = boxes(file, body_start..end).next();
        let is_movie =
            first.is_some_and(|child| matches!(&child.kind, b"mvhd" | b"uuid" | b"udta" | b"meta" | b"trak"));
        if is_movie {
            scan_children(file, &IsoBox { kind: *b"moov", start, body: body_start..end }, 0, findings);
        }
    }
}

/// Returns `None` if the scan must give up.
fn scan_children(file: &[u8], parent: &IsoBox, depth: usize, findings: &mut Findings) -> Option<()> {
    let mut parsed_end = parent.body.start;
    for child in boxes(file, parent.body.clone()) {
        findings.spend_item()?;
        parsed_end = child.body.end;
        let body = &file[child.body.clone()];
        match &child.kind {
            b"udta" | b"trak" | b"mdia" | b"minf" | b"stbl" if depth < MAX_DEPTH => {
                scan_children(file, &child, depth + 1, findings)?;
            }
            b"uuid" if depth == 0 && body.starts_with(CANON_ID) => {
                let after_id = child.body.start + CANON_ID.len()..child.body.end;
                scan_children(file, &IsoBox { body: after_id, ..child }, depth + 1, findings)?;
            }
            b"CMT1" | b"CMT2" => findings.scan_range(file, child.body, exif::scan),
            b"CMT4" => findings.scan_range(file, child.body, exif::scan_gps_file),
            COORDINATES if is_unknown_position(body) => {}
            COORDINATES | b"loci" => erase(&child, findings),
            b"meta" => {
                findings.spend(body.len())?;
                if mentions_coordinates(body) {
                    erase(&child, findings);
                } else {
                    heif_items::scan_items(file, &child, findings);
                }
            }
            // This box names the format of a track.
            b"stsd" => {
                findings.spend(body.len())?;
                let format = body.get(12..16).unwrap_or_default();
                if TRACK_FORMATS.contains(&format) || mentions_coordinates(body) {
                    findings.note_location();
                }
            }
            _ => {}
        }
    }

    // What follows a damaged box cannot be patched.
    let unparsed = &file[parsed_end..parent.body.end];
    findings.spend(unparsed.len())?;
    if mentions_coordinates(unparsed) {
        findings.note_location();
    }
    Some(())
}

/// Samsung's phones write `+00.0000+000.0000/` if they may not record the location. The text follows its length and
/// language.
fn is_unknown_position(body: &[u8]) -> bool {
    const MAX_BYTES: usize = 64;
    body.len() <= MAX_BYTES && body.iter().skip(4).all(|byte| !matches!(byte, b'1'..=b'9'))
}

fn mentions_coordinates(data: &[u8]) -> bool {
    memmem::find(data, COORDINATES).is_some() || memmem::find(data, COORDINATES_KEY).is_some()
}

fn erase(location: &IsoBox, findings: &mut Findings) {
    findings.note_location();
    findings.replace(location.kind_range(), b"free".to_vec());
    findings.zero(location.body.clone());
}
