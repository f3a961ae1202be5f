//! Removes metadata from a PNG or an animated PNG.

use super::orientation_only;
use crate::png::{PngChunkIter, SIGNATURE, compute_crc};

/// The chunks for pixels, animation and color.
const RETAINED_CHUNKS: [&[u8; 4]; 17] = [
    b"IHDR", b"PLTE", b"IDAT", b"IEND", b"tRNS", b"acTL", b"fcTL", b"fdAT", b"gAMA", b"cHRM", b"sRGB", b"iCCP",
    b"cICP", b"mDCV", b"cLLI", b"sBIT", b"pHYs",
];

/// A chunk's data is preceded by its length and type, and followed by its CRC.
const CHUNK_HEADER_BYTES: usize = 8;
const CRC_BYTES: usize = 4;

/// Returns the file without metadata, or `None` if it is truncated.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let mut output = SIGNATURE.to_vec();
    for chunk in PngChunkIter::new(file) {
        if RETAINED_CHUNKS.contains(&&chunk.kind) {
            let start = chunk.start - CHUNK_HEADER_BYTES;
            let end = chunk.start + chunk.data.len() + CRC_BYTES;
            output.extend_from_slice(&file[start..end]);
        } else if chunk.kind == *b"eXIf"
            && let Some(exif) = orientation_only(chunk.data)
        {
            let length = (exif.len() as u32).to_be_bytes();
            output.extend_from_slice(&length);
            output.extend_from_slice(&chunk.kind);
            output.extend_from_slice(&exif);
            output.extend_from_slice(&compute_crc(&chunk.kind, &exif));
        }
        if chunk.kind == *b"IEND" {
            return Some(output);
        }
    }
    None
}
