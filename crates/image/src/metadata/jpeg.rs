//! Extracts the segments of a JPEG (ITU-T T.81) that are needed to display it.

use super::orientation_only;
use crate::jpeg::{
    APP0, APP1, APP2, APP14, ARITHMETIC_TABLES, BASELINE_FRAME, COMMENT, END_OF_IMAGE, EXTENDED_SEQUENTIAL_FRAME,
    HUFFMAN_TABLES, LENGTH_BYTES, NUMBER_OF_LINES, QUANTIZATION_TABLES, RESTART_INTERVAL, SIGNATURE, START_OF_SCAN,
    Segment, next_marker_offset, skip_stray_bytes,
};

const EXIF_PREFIX: &[u8] = b"Exif\0\0";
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

/// Whether to copy a segment. Metadata is needed only if it determines the color space or the default Huffman tables.
fn is_needed_for_display(marker: u8, body: &[u8]) -> bool {
    match marker {
        APP0 => body.starts_with(b"JFIF\0") || body.starts_with(b"AVI1"),
        APP2 => body.starts_with(b"ICC_PROFILE\0"),
        APP14 => body.starts_with(b"Adobe"),
        _ => !is_metadata(marker),
    }
}
