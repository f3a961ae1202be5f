//! Removes metadata from a GIF.

const EXTENSION: u8 = 0x21;
const IMAGE: u8 = 0x2c;
const TRAILER: u8 = 0x3b;

/// The starts of the extensions for frame timing, looping and the color profile.
const RETAINED_EXTENSIONS: [&[u8]; 4] =
    [b"\x21\xf9", b"\x21\xff\x0bNETSCAPE2.0", b"\x21\xff\x0bANIMEXTS1.0", b"\x21\xff\x0bICCRGBG1012"];

pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let (header, mut rest) = file.split_at_checked(13 + palette_bytes(*file.get(10)?))?;
    let mut output = header.to_vec();
    loop {
        let mut length = match rest.first().copied() {
            // Browsers do not require the trailer.
            Some(TRAILER) | None => break,
            Some(EXTENSION) => 2,
            // The descriptor, the palette and the LZW code size.
            Some(IMAGE) => 10 + palette_bytes(*rest.get(9)?) + 1,
            Some(_) => return None,
        };
        // The data is a series of length-prefixed sub-blocks that ends with an empty one.
        while let sub_block @ 1.. = *rest.get(length)? {
            length += 1 + usize::from(sub_block);
        }
        let (block, after) = rest.split_at(length + 1);
        if block[0] == IMAGE || RETAINED_EXTENSIONS.iter().any(|start| block.starts_with(start)) {
            output.extend_from_slice(block);
        }
        rest = after;
    }
    output.push(TRAILER);
    Some(output)
}

/// Returns the size of the palette that follows a descriptor with these flags.
fn palette_bytes(flags: u8) -> usize {
    if flags & 0x80 == 0 { 0 } else { 6 << (flags & 7) }
}
