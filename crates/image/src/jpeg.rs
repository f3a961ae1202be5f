//! Splits a JPEG (ITU-T T.81) into segments. Pixel decoding is left to the `zune-jpeg` crate.
//!
//! A *segment* consists of the byte 0xff, a *marker* that gives its type, a 16-bit length and a body. The pixels are in
//! one or more *scans*, each a start-of-scan segment followed by entropy-coded data that runs up to the next marker.
//! A *frame* segment precedes the scans. It declares the number of color components, and whether the image is
//! *sequential* (each component is in one scan) or *progressive* (later scans refine earlier ones).

pub(crate) const BASELINE_FRAME: u8 = 0xc0;
pub(crate) const EXTENDED_SEQUENTIAL_FRAME: u8 = 0xc1;
pub(crate) const PROGRESSIVE_FRAME: u8 = 0xc2;
pub(crate) const HUFFMAN_TABLES: u8 = 0xc4;
pub(crate) const ARITHMETIC_TABLES: u8 = 0xcc;
pub(crate) const END_OF_IMAGE: u8 = 0xd9;
pub(crate) const START_OF_SCAN: u8 = 0xda;
pub(crate) const QUANTIZATION_TABLES: u8 = 0xdb;
pub(crate) const NUMBER_OF_LINES: u8 = 0xdc;
pub(crate) const RESTART_INTERVAL: u8 = 0xdd;
pub(crate) const APP0: u8 = 0xe0;
pub(crate) const APP1: u8 = 0xe1;
pub(crate) const APP2: u8 = 0xe2;
pub(crate) const APP14: u8 = 0xee;
pub(crate) const APP15: u8 = 0xef;
pub(crate) const COMMENT: u8 = 0xfe;

pub(crate) const SIGNATURE: &[u8] = b"\xff\xd8";
pub(crate) const END_MARKER: &[u8] = &[0xff, END_OF_IMAGE];
const MARKER_BYTES: usize = 2;
pub(crate) const LENGTH_BYTES: usize = 2;

pub(crate) struct Segment<'a> {
    pub marker: u8,
    pub body: &'a [u8],
    /// The whole segment, including its marker and length.
    pub encoded: &'a [u8],
}

impl Segment<'_> {
    /// Parses the segment at the start of `data`. Returns `None` if there is no complete segment.
    pub fn parse(data: &[u8]) -> Option<Segment<'_>> {
        let &[_, marker, length_high, length_low, ..] = data else { return None };
        // The declared length covers the length field and the body. Viewers take a smaller value for an empty body.
        let declared_length = usize::from(u16::from_be_bytes([length_high, length_low])).max(LENGTH_BYTES);
        let encoded = data.get(..MARKER_BYTES + declared_length)?;
        let body = &encoded[MARKER_BYTES + LENGTH_BYTES..];
        Some(Segment { marker, body, encoded })
    }
}

pub(crate) fn skip_stray_bytes(data: &[u8]) -> &[u8] {
    &data[next_marker_offset(data)..]
}

/// Returns the offset of the next marker, or the length of `data` if there is none. Skips the restart markers (0xd0 to
/// 0xd7), which are part of a scan.
pub(crate) fn next_marker_offset(data: &[u8]) -> usize {
    data.windows(2).position(|pair| matches!(pair, [0xff, 0xc0..=0xcf | 0xd8..=0xfe])).unwrap_or(data.len())
}
