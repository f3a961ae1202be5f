//! Removes metadata from a WebP image or animation (RFC 9649).
//!
//! A chunk consists of a four-character type, a 32-bit length, and data that is padded to an even length. The file is
//! one `RIFF` chunk, whose body is the signature `WEBP` followed by more chunks.

use std::iter;
use std::ops::Range;

use super::orientation_only;

const SIGNATURE: &[u8] = b"WEBP";

/// Flags in the first byte of the `VP8X` chunk, which is the first chunk if present.
const ALPHA_FLAG: u8 = 0x10;
const EXIF_FLAG: u8 = 0x08;
const XMP_FLAG: u8 = 0x04;
/// The offset of those flags in the body: after the signature, and the chunk's type and length.
const FLAGS_OFFSET: usize = 12;

/// The position, size and duration that precede the chunks of an animation frame.
const FRAME_HEADER_BYTES: usize = 16;

/// Returns the file without metadata, or `None` if it is malformed.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let mut unread_file = file;
    let (_, riff_body) = take_chunk(&mut unread_file)?;
    let mut rest = riff_body.get(SIGNATURE.len()..)?;
    let mut body = SIGNATURE.to_vec();
    let mut first_exif = None;
    let mut may_have_alpha = false;
    while !rest.is_empty() {
        let (kind, data) = take_chunk(&mut rest)?;
        match kind {
            // The extended header, color profile, animation settings, alpha, and lossy or lossless pixels.
            b"VP8X" | b"ICCP" | b"ANIM" | b"ALPH" | b"VP8 " | b"VP8L" => push_chunk(&mut body, kind, data),
            b"ANMF" => push_chunk(&mut body, kind, &strip_frame(data)?),
            b"EXIF" if first_exif.is_none() => first_exif = Some(data),
            _ => {}
        }
        if matches!(kind, b"ALPH" | b"VP8L" | b"ANMF") {
            may_have_alpha = true;
        }
    }

    // Only a file with the extended header can have metadata, and its flags must match the chunks that remain.
    let has_extended_header = body.starts_with(b"WEBPVP8X");
    if has_extended_header {
        let flags = body.get_mut(FLAGS_OFFSET)?;
        *flags &= !(EXIF_FLAG | XMP_FLAG);
        if !may_have_alpha {
            *flags &= !ALPHA_FLAG;
        }
        if let Some(exif) = first_exif.and_then(orientation_only) {
            *flags |= EXIF_FLAG;
            push_chunk(&mut body, b"EXIF", &exif);
        }
    }
    let mut output = Vec::new();
    push_chunk(&mut output, b"RIFF", &body);
    Some(output)
}

/// Returns the type of each chunk, and the position of its data. Ignores the length of the `RIFF` chunk, which some editors
/// leave stale.
pub(crate) fn chunks(file: &[u8]) -> impl Iterator<Item = (&[u8; 4], Range<usize>)> {
    const CHUNK_HEADER_BYTES: usize = 8;

    let mut rest = file.get(CHUNK_HEADER_BYTES + SIGNATURE.len()..).unwrap_or_default();
    iter::from_fn(move || {
        let start = file.len() - rest.len() + CHUNK_HEADER_BYTES;
        let (kind, data) = take_chunk(&mut rest)?;
        Some((kind, start..start + data.len()))
    })
}

/// Reduces an animation frame to its header, alpha and pixels.
fn strip_frame(frame: &[u8]) -> Option<Vec<u8>> {
    let (header, mut rest) = frame.split_at_checked(FRAME_HEADER_BYTES)?;
    let mut output = header.to_vec();
    while !rest.is_empty() {
        let (kind, data) = take_chunk(&mut rest)?;
        if matches!(kind, b"ALPH" | b"VP8 " | b"VP8L") {
            push_chunk(&mut output, kind, data);
        }
    }
    Some(output)
}

/// Consumes a chunk and its padding. Returns its type and data.
fn take_chunk<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8; 4], &'a [u8])> {
    let (kind, after) = rest.split_first_chunk()?;
    let (length, after) = after.split_first_chunk()?;
    let (data, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let padding = data.len() % 2;
    *rest = after.get(padding..).unwrap_or_default();
    Some((kind, data))
}

fn push_chunk(output: &mut Vec<u8>, kind: &[u8; 4], data: &[u8]) {
    output.extend_from_slice(kind);
    output.extend((data.len() as u32).to_le_bytes());
    output.extend_from_slice(data);
    let padding = data.len() % 2;
    output.resize(output.len() + padding, 0);
}
