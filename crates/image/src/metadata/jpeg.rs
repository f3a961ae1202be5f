//! Extracts the segments of a JPEG (ITU-T T.81) that are needed to display it.

use super::orientation_only;
use crate::jpeg::{
    APP0, APP1, APP2, APP14, ARITHMETIC_TABLES, BASELINE_FRAME, COMMENT, END_MARKER, EXTENDED_SEQUENTIAL_FRAME,
    HUFFMAN_TABLES, LENGTH_BYTES, NUMBER_OF_LINES, PROGRESSIVE_FRAME, QUANTIZATION_TABLES, RESTART_INTERVAL, SIGNATURE,
    START_OF_SCAN, Segment, next_marker_offset, skip_stray_bytes,
};

const EXIF_PREFIX: &[u8] = b"Exif\0\0";
/// The offset of the number of color components in the body of a frame segment.
const FRAME_COMPONENTS_OFFSET: usize = 5;

/// Each block of 8 × 8 samples is stored as this many *coefficients*.
const BLOCK_COEFFICIENTS: usize = 64;

/// A JPEG without metadata, stray bytes or trailing data.
#[derive(Debug)]
pub(crate) struct JpegStream {
    /// The file up to the end of its last scan, so without an end marker.
    pub bytes: Vec<u8>,
    /// Whether the original file had its end marker. Without it, only decoding can tell whether the image is complete,
    /// and the last scan may include trailing data.
    pub had_end_marker: bool,
    /// Whether the last scan runs to the end of the file, without any marker after it.
    pub has_open_scan: bool,
    /// Whether the image is progressive, and its scans do not deliver every bit of every coefficient.
    pub lacks_scans: bool,
}

impl JpegStream {
    /// Returns `None` if the file has no scan.
    pub fn extract(file: &[u8]) -> Option<JpegStream> {
        let mut bytes = Vec::with_capacity(file.len());
        bytes.extend_from_slice(SIGNATURE);
        let mut rest = skip_stray_bytes(file.get(SIGNATURE.len()..)?);
        let mut last_scan_end = None;
        let mut has_open_scan = false;
        let mut has_exif = false;
        // This stays `None` for a progressive image.
        let mut sequential_component_count = None;
        // This stays 0 for a sequential image.
        let mut unfinished_coefficients = 0;

        while let Some(Segment { marker, body, encoded }) = Segment::parse(rest) {
            let has_image_ended = last_scan_end.is_some() && !may_follow_scan(marker);
            if has_image_ended {
                break;
            }
            rest = &rest[encoded.len()..];

            let is_first_exif = !has_exif && marker == APP1 && body.starts_with(EXIF_PREFIX);
            if is_first_exif {
                has_exif = true;
                push_orientation_segment(&mut bytes, body);
            } else if marker == APP0 && body.starts_with(b"JFIF\0") {
                push_jfif_segment(&mut bytes, body);
            } else if is_needed_for_display(marker, body) {
                bytes.extend_from_slice(encoded);
            }

            match marker {
                BASELINE_FRAME | EXTENDED_SEQUENTIAL_FRAME => {
                    sequential_component_count = body.get(FRAME_COMPONENTS_OFFSET);
                }
                PROGRESSIVE_FRAME => {
                    let component_count = usize::from(*body.get(FRAME_COMPONENTS_OFFSET)?);
                    unfinished_coefficients = component_count * BLOCK_COEFFICIENTS;
                }
                START_OF_SCAN => {
                    let (entropy_coded, after) = rest.split_at(next_marker_offset(rest));
                    bytes.extend_from_slice(entropy_coded);
                    rest = after;
                    has_open_scan = after.is_empty();
                    last_scan_end = Some(bytes.len());
                    unfinished_coefficients = unfinished_coefficients.saturating_sub(finished_coefficients(body));
                    // A sequential image is complete after a scan that has all of its components. The first byte of a
                    // scan's body is its number of components.
                    let scan_component_count = body.first();
                    if scan_component_count == sequential_component_count {
                        break;
                    }
                }
                _ => {}
            }
            rest = skip_stray_bytes(rest);
        }
        bytes.truncate(last_scan_end?);
        Some(JpegStream {
            bytes,
            had_end_marker: rest.starts_with(END_MARKER),
            has_open_scan,
            lacks_scans: unfinished_coefficients > 0,
        })
    }
}

/// Returns how many coefficients get their lowest bit from a progressive scan. The scan's body starts with its number
/// of components. It ends with its first and last coefficient, and a byte whose low nibble is its lowest bit's position.
fn finished_coefficients(scan_body: &[u8]) -> usize {
    let &[component_count, .., first, last, bit_positions] = scan_body else { return 0 };
    let has_lowest_bit = bit_positions & 0x0f == 0;
    if has_lowest_bit { usize::from(component_count) * (first..=last).len() } else { 0 }
}

/// Returns the file without metadata, or `None` if it has no scan or no end marker. Without that marker,
/// trailing metadata cannot be told apart from the last scan.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let mut stream = JpegStream::extract(file)?;
    if !stream.had_end_marker {
        return None;
    }
    stream.bytes.extend_from_slice(END_MARKER);
    Some(stream.bytes)
}

/// Appends an EXIF segment with only the orientation of `exif`, unless the image is upright.
fn push_orientation_segment(output: &mut Vec<u8>, exif: &[u8]) {
    let Some(orientation) = orientation_only(exif) else { return };
    push_segment(output, APP1, &[EXIF_PREFIX, &orientation].concat());
}

/// Appends a JFIF segment, which determines the color space, without its thumbnail.
fn push_jfif_segment(output: &mut Vec<u8>, body: &[u8]) {
    // The name, version and pixel density. The thumbnail's width, height and pixels follow.
    const HEADER_BYTES: usize = 12;

    match body.split_at_checked(HEADER_BYTES) {
        Some((header, [_width, _height, ..])) => push_segment(output, APP0, &[header, &[0, 0]].concat()),
        _ => push_segment(output, APP0, body),
    }
}

fn push_segment(output: &mut Vec<u8>, marker: u8, body: &[u8]) {
    let length = (LENGTH_BYTES + body.len()) as u16;
    output.extend_from_slice(&[0xff, marker]);
    output.extend_from_slice(&length.to_be_bytes());
    output.extend_from_slice(body);
}

fn is_metadata(marker: u8) -> bool {
    matches!(marker, APP0..=COMMENT)
}

/// Whether a segment after a scan can still belong to the same image.
fn may_follow_scan(marker: u8) -> bool {
    let is_table = matches!(marker, HUFFMAN_TABLES | ARITHMETIC_TABLES | QUANTIZATION_TABLES);
    is_table || is_metadata(marker) || matches!(marker, START_OF_SCAN | NUMBER_OF_LINES | RESTART_INTERVAL)
}

/// Whether to copy a segment. Metadata is needed only if it determines the color space or the default Huffman tables.
fn is_needed_for_display(marker: u8, body: &[u8]) -> bool {
    match marker {
        APP0 => body.starts_with(b"AVI1"),
        APP2 => body.starts_with(b"ICC_PROFILE\0"),
        APP14 => body.starts_with(b"Adobe"),
        _ => !is_metadata(marker),
    }
}
