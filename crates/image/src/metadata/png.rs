//! Removes metadata from a PNG or an animated PNG.

use super::orientation_only;
use crate::png::{PngChunkIter, SIGNATURE, compute_crc};

/// The chunks for pixels, animation and color.
const RETAINED_CHUNKS: [&[u8; 4]; 17] = [
    b"IHDR", b"PLTE", b"IDAT", b"IEND", b"tRNS", b"acTL", b"fcTL", b"fdAT", b"gAMA", b"cHRM", b"sRGB", b"iCCP",
    b"cICP", b"mDCV", b"cLLI", b"sBIT", b"pHYs",
];
const EXIF_CHUNK: &[u8; 4] = b"eXIf";

/// A chunk's data is preceded by its length and type, and followed by its CRC.
const CHUNK_HEADER_BYTES: usize = 8;
const CRC_BYTES: usize = 4;

/// Returns the file without metadata, or `None` if it is truncated.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let mut output = SIGNATURE.to_vec();
    for chunk in PngChunkIter::new(file) {
        if RETAINED_CHUNKS.contains(&&chunk.kind) {
            let data_end = chunk.data_start + chunk.data.len();
            output.extend_from_slice(&file[chunk.data_start - CHUNK_HEADER_BYTES..data_end + CRC_BYTES]);
        } else if chunk.kind == *EXIF_CHUNK {
            push_orientation_chunk(&mut output, chunk.data);
        }
        if chunk.kind == *b"IEND" {
            return Some(output);
        }
    }
    None
}

/// Appends an EXIF chunk with only the orientation of `exif`, unless the image is upright.
fn push_orientation_chunk(output: &mut Vec<u8>, exif: &[u8]) {
    let Some(orientation) = orientation_only(exif) else { return };
    let length = (orientation.len() as u32).to_be_bytes();
    output.extend_from_slice(&length);
    output.extend_from_slice(EXIF_CHUNK);
    output.extend_from_slice(&orientation);
    output.extend_from_slice(&compute_crc(EXIF_CHUNK, &orientation));
}
