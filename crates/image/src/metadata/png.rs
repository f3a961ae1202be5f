//! Removes metadata from a PNG or an animated PNG.

use super::orientation_only;
use crate::png::{PngChunkIter, SIGNATURE, encode_chunk};

/// The chunks for pixels, animation and color.
const RETAINED_CHUNKS: [&[u8; 4]; 17] = [
    b"IHDR", b"PLTE", b"IDAT", b"IEND", b"tRNS", b"acTL", b"fcTL", b"fdAT", b"gAMA", b"cHRM", b"sRGB", b"iCCP",
    b"cICP", b"mDCV", b"cLLI", b"sBIT", b"pHYs",
];
const EXIF_CHUNK: &[u8; 4] = b"eXIf";

/// Returns the file without metadata, or `None` if it is truncated.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let mut output = SIGNATURE.to_vec();
    for chunk in PngChunkIter::new(file) {
        if RETAINED_CHUNKS.contains(&&chunk.kind) {
            output.extend_from_slice(&file[chunk.range()]);
        } else if chunk.kind == *EXIF_CHUNK
            && let Some(orientation) = orientation_only(chunk.data)
        {
            output.extend(encode_chunk(EXIF_CHUNK, &orientation));
        }
        if chunk.kind == *b"IEND" {
            return Some(output);
        }
    }
    None
}
