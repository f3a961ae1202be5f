//! Removes metadata from a WebP image or animation (RFC 9649).

use super::orientation_only;

/// Flags in the first byte of the `VP8X` chunk, which is the first chunk if present.
const EXIF_FLAG: u8 = 0x08;
const XMP_FLAG: u8 = 0x04;

/// The position, size and duration that precede the chunks of an animation frame.
const FRAME_HEADER_BYTES: usize = 16;

pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let (_, riff_body) = next_chunk(&mut &*file)?;
    let mut rest = riff_body.get(4..)?;
    let mut body = b"WEBP".to_vec();
    let mut exif = None;
    while !rest.is_empty() {
        match next_chunk(&mut rest)? {
            (kind @ (b"VP8X" | b"ICCP" | b"ANIM" | b"ALPH" | b"VP8 " | b"VP8L"), data) => {
                push_chunk(&mut body, kind, data);
            }
            (kind @ b"ANMF", data) => push_chunk(&mut body, kind, &strip_frame(data)?),
            (b"EXIF", data) => exif = orientation_only(data),
            _ => {}
        }
    }
    if body.starts_with(b"WEBPVP8X") {
        let flags = body.get_mut(12)?;
        *flags &= !(EXIF_FLAG | XMP_FLAG);
        if let Some(exif) = exif {
            *flags |= EXIF_FLAG;
            push_chunk(&mut body, b"EXIF", &exif);
        }
    }
    let mut output = Vec::new();
    push_chunk(&mut output, b"RIFF", &body);
    Some(output)
}

fn strip_frame(frame: &[u8]) -> Option<Vec<u8>> {
    let (header, mut rest) = frame.split_at_checked(FRAME_HEADER_BYTES)?;
    let mut output = header.to_vec();
    while !rest.is_empty() {
        if let (kind @ (b"ALPH" | b"VP8 " | b"VP8L"), data) = next_chunk(&mut rest)? {
            push_chunk(&mut output, kind, data);
        }
    }
    Some(output)
}

/// Consumes a chunk and its padding. Returns its type and data.
fn next_chunk<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8; 4], &'a [u8])> {
    let (kind, after) = rest.split_first_chunk()?;
    let (length, after) = after.split_first_chunk()?;
    let (data, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *rest = after.get(data.len() % 2..).unwrap_or_default();
    Some((kind, data))
}

fn push_chunk(output: &mut Vec<u8>, kind: &[u8; 4], data: &[u8]) {
    output.extend_from_slice(kind);
    output.extend((data.len() as u32).to_le_bytes());
    output.extend_from_slice(data);
    output.resize(output.len() + data.len() % 2, 0);
}
