//! Extracts the segments of a JPEG (ITU-T T.81) that are needed to display it.
//!
//! A *segment* consists of the byte 0xff, a *marker* that gives its type, a 16-bit length and a body. The pixels are in
//! one or more *scans*, each a start-of-scan segment followed by entropy-coded data that runs up to the next marker.
//! A *frame* segment precedes the scans. It declares the number of color components, and whether the image is
//! *sequential* (each component is in one scan) or *progressive* (later scans refine earlier ones).

use super::orientation_only;

const BASELINE_FRAME: u8 = 0xc0;
const EXTENDED_SEQUENTIAL_FRAME: u8 = 0xc1;
const HUFFMAN_TABLES: u8 = 0xc4;
const ARITHMETIC_TABLES: u8 = 0xcc;
const END_OF_IMAGE: u8 = 0xd9;
const START_OF_SCAN: u8 = 0xda;
const QUANTIZATION_TABLES: u8 = 0xdb;
const NUMBER_OF_LINES: u8 = 0xdc;
const RESTART_INTERVAL: u8 = 0xdd;
const APP0: u8 = 0xe0;
const APP1: u8 = 0xe1;
const APP2: u8 = 0xe2;
const APP14: u8 = 0xee;
const COMMENT: u8 = 0xfe;

const SIGNATURE: &[u8] = b"\xff\xd8";
const EXIF_PREFIX: &[u8] = b"Exif\0\0";
const MARKER_BYTES: usize = 2;
const LENGTH_BYTES: usize = 2;
/// The offset of the number of color components in the body of a frame segment.
const FRAME_COMPONENTS_OFFSET: usize = 5;

/// A well-formed JPEG without metadata, stray bytes or trailing data.
#[derive(Debug)]
pub(crate) struct JpegStream {
    pub bytes: Vec<u8>,
    /// Whether the original file had its end marker. Without it, only decoding can tell whether the image is complete,
    /// and the last scan may include trailing data.
    pub had_end_marker: bool,
}

impl JpegStream {
    /// Returns `None` if the file has no scan.
    pub fn extract(file: &[u8]) -> Option<JpegStream> {
        let mut bytes = Vec::with_capacity(file.len());
        bytes.extend_from_slice(SIGNATURE);
        let mut rest = skip_stray_bytes(file.get(SIGNATURE.len()..)?);
        let mut has_scan = false;
        let mut has_exif = false;
        // This stays `None` for a progressive image.
        let mut sequential_component_count = None;

        while let Some(Segment { marker, body, encoded }) = Segment::parse(rest) {
            let has_image_ended = has_scan && !may_follow_scan(marker);
            if has_image_ended {
                break;
            }
            rest = &rest[encoded.len()..];

            let is_first_exif = !has_exif && marker == APP1 && body.starts_with(EXIF_PREFIX);
            if is_first_exif {
                has_exif = true;
                push_orientation_segment(&mut bytes, body);
            } else if is_needed_for_display(marker, body) {
                bytes.extend_from_slice(encoded);
            }

            if matches!(marker, BASELINE_FRAME | EXTENDED_SEQUENTIAL_FRAME) {
                sequential_component_count = body.get(FRAME_COMPONENTS_OFFSET);
            }
            if marker == START_OF_SCAN {
                has_scan = true;
                let (entropy_coded, after) = rest.split_at(next_marker_offset(rest));
                bytes.extend_from_slice(entropy_coded);
                rest = after;
                // A sequential image is complete after a scan that has all of its components. The first byte of a
                // scan's body is its number of components.
                let scan_component_count = body.first();
                if scan_component_count == sequential_component_count {
                    break;
                }
            }
            rest = skip_stray_bytes(rest);
        }
        if has_scan { Some(JpegStream::finish(bytes, rest)) } else { None }
    }

    /// Appends the end marker to the extracted `bytes`. `rest` is the unread part of the file.
    fn finish(mut bytes: Vec<u8>, rest: &[u8]) -> JpegStream {
        // Within a scan, a zero follows each 0xff byte to distinguish it from a marker.
        const ESCAPED_FF: [u8; 2] = [0xff, 0];
        const PADDING_BYTES: usize = 32;

        let had_end_marker = rest.starts_with(&[0xff, END_OF_IMAGE]);
        if !had_end_marker {
            // The scan may be truncated. Pad it with bits that are all 1. That is never a valid Huffman code, so a
            // decoder fails if it still needs data here.
            bytes.extend(ESCAPED_FF.repeat(PADDING_BYTES));
        }
        bytes.extend([0xff, END_OF_IMAGE]);
        JpegStream { bytes, had_end_marker }
    }
}

/// Returns the file without metadata, or `None` if it has no scan or no end marker. Without that marker,
/// trailing metadata cannot be told apart from the last scan.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    JpegStream::extract(file).filter(|stream| stream.had_end_marker).map(|stream| stream.bytes)
}

struct Segment<'a> {
    marker: u8,
    body: &'a [u8],
    /// The whole segment, including its marker and length.
    encoded: &'a [u8],
}

impl Segment<'_> {
    /// Parses the segment at the start of `data`. Returns `None` if there is no complete segment.
    fn parse(data: &[u8]) -> Option<Segment<'_>> {
        let &[_, marker, length_high, length_low, ..] = data else { return None };
        // The declared length covers the length field and the body.
        let declared_length = usize::from(u16::from_be_bytes([length_high, length_low]));
        let encoded = data.get(..MARKER_BYTES + declared_length)?;
        let body = encoded.get(MARKER_BYTES + LENGTH_BYTES..)?;
        Some(Segment { marker, body, encoded })
    }
}

fn skip_stray_bytes(data: &[u8]) -> &[u8] {
    &data[next_marker_offset(data)..]
}

/// Appends an EXIF segment with only the orientation of `exif`, unless the image is upright.
fn push_orientation_segment(output: &mut Vec<u8>, exif: &[u8]) {
    let Some(orientation) = orientation_only(exif) else { return };
    let length = (LENGTH_BYTES + EXIF_PREFIX.len() + orientation.len()) as u16;
    output.extend_from_slice(&[0xff, APP1]);
    output.extend_from_slice(&length.to_be_bytes());
    output.extend_from_slice(EXIF_PREFIX);
    output.extend_from_slice(&orientation);
}

fn is_metadata(marker: u8) -> bool {
    matches!(marker, APP0..=COMMENT)
}

/// Whether a segment after a scan can still belong to the same image.
fn may_follow_scan(marker: u8) -> bool {
    let is_table = matches!(marker, HUFFMAN_TABLES | ARITHMETIC_TABLES | QUANTIZATION_TABLES);
    is_table || is_metadata(marker) || matches!(marker, START_OF_SCAN | NUMBER_OF_LINES | RESTART_INTERVAL)
}

/// Returns the offset of the next marker, or the length of `data` if there is none. Skips the restart markers (0xd0 to
/// 0xd7), which are part of a scan.
fn next_marker_offset(data: &[u8]) -> usize {
    data.windows(2).position(|pair| matches!(pair, [0xff, 0xc0..=0xcf | 0xd8..=0xfe])).unwrap_or(data.len())
}

/// Whether to copy a segment. Metadata is needed only if it determines the color space or the default Huffman tables.
fn is_needed_for_display(marker: u8, body: &[u8]) -> bool {
    match marker {
        APP0 => body.starts_with(b"JFIF\0") || body.starts_with(b"AVI1"),
        APP2 => body.starts_with(b"ICC_PROFILE\0"),
        APP14 => body.starts_with(b"Adobe"),
        _ => !is_metadata(marker),
    }
}
