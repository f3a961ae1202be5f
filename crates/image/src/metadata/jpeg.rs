//! Extracts the segments of a JPEG (ITU-T T.81) that are needed to display it.

use super::orientation_only;

const START_OF_SCAN: u8 = 0xda;
const END_OF_IMAGE: u8 = 0xd9;

/// A well-formed JPEG without metadata, stray bytes or trailing data.
#[derive(Debug)]
pub(crate) struct JpegStream {
    pub bytes: Vec<u8>,
    /// If false, only decoding can tell whether the image is complete, and the last scan may include trailing data.
    pub had_end_marker: bool,
}

impl JpegStream {
    /// Returns `None` if the file has no scan.
    pub fn extract(file: &[u8]) -> Option<JpegStream> {
        let mut bytes = Vec::with_capacity(file.len());
        bytes.extend_from_slice(b"\xff\xd8");
        let mut rest = file.get(2..)?;
        let (mut has_scan, mut has_exif, mut sequential_components) = (false, false, None);
        loop {
            rest = &rest[next_marker(rest)..];
            let &[_, marker, high, low, ..] = rest else { break };
            let is_metadata = matches!(marker, 0xe0..=0xfe);
            if has_scan && !is_metadata && !matches!(marker, 0xc4 | 0xcc | 0xda..=0xdd) {
                break;
            }
            let length = 2 + usize::from(u16::from_be_bytes([high, low]));
            let Some(body) = rest.get(4..length) else { break };
            let (segment, after) = rest.split_at(length);
            rest = after;
            if !is_metadata || affects_display(marker, body) {
                bytes.extend_from_slice(segment);
            }
            match marker {
                0xe1 if !has_exif && body.starts_with(b"Exif\0\0") => {
                    has_exif = true;
                    if let Some(exif) = orientation_only(body) {
                        bytes.extend([&[0xff, 0xe1, 0, 8 + exif.len() as u8], &body[..6], &exif].concat());
                    }
                }
                0xc0 | 0xc1 => sequential_components = body.get(5),
                START_OF_SCAN => {
                    has_scan = true;
                    let (entropy_coded, after) = rest.split_at(next_marker(rest));
                    bytes.extend_from_slice(entropy_coded);
                    rest = after;
                    if sequential_components == body.first() {
                        break;
                    }
                }
                _ => {}
            }
        }
        let had_end_marker = rest.starts_with(&[0xff, END_OF_IMAGE]);
        if !had_end_marker {
            // All ones is never a valid Huffman code, so a decoder fails if it still needs data here.
            bytes.extend([0xff, 0].repeat(32));
        }
        bytes.extend([0xff, END_OF_IMAGE]);
        has_scan.then_some(JpegStream { bytes, had_end_marker })
    }
}

pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    JpegStream::extract(file).filter(|stream| stream.had_end_marker).map(|stream| stream.bytes)
}

/// Returns the offset of the next marker other than a restart marker, or the length of `data` if there is none.
fn next_marker(data: &[u8]) -> usize {
    data.windows(2).position(|pair| matches!(pair, [0xff, 0xc0..=0xcf | 0xd8..=0xfe])).unwrap_or(data.len())
}

/// Whether an application segment determines the color space or the default Huffman tables.
fn affects_display(marker: u8, body: &[u8]) -> bool {
    match marker {
        0xe0 => body.starts_with(b"JFIF\0") || body.starts_with(b"AVI1"),
        0xe2 => body.starts_with(b"ICC_PROFILE\0"),
        0xee => body.starts_with(b"Adobe"),
        _ => false,
    }
}
