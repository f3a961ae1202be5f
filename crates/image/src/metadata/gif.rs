//! Removes metadata from a GIF. After its header, a GIF is a series of blocks, each an image or an extension. All
//! images are copied, but only the extensions that affect the display.

/// The sizes of the file header and of an image's descriptor. Each has a flags byte that may announce a palette.
const HEADER_BYTES: usize = 13;
const HEADER_FLAGS_OFFSET: usize = 10;
const DESCRIPTOR_BYTES: usize = 10;
const DESCRIPTOR_FLAGS_OFFSET: usize = 9;

/// The first byte of each kind of block.
const EXTENSION: u8 = 0x21;
const IMAGE: u8 = 0x2c;
const TRAILER: u8 = 0x3b;

/// The starts of the extensions for frame timing, looping and the color profile.
const RETAINED_EXTENSIONS: [&[u8]; 4] =
    [b"\x21\xf9", b"\x21\xff\x0bNETSCAPE2.0", b"\x21\xff\x0bANIMEXTS1.0", b"\x21\xff\x0bICCRGBG1012"];

/// Returns the file without metadata, or `None` if it is malformed.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let flags = *file.get(HEADER_FLAGS_OFFSET)?;
    let (header, mut rest) = file.split_at_checked(HEADER_BYTES + palette_bytes(flags))?;
    let mut output = header.to_vec();
    // Browsers do not require the trailer, so the file may also just end.
    while !rest.is_empty() && rest[0] != TRAILER {
        let (block, after) = rest.split_at(first_block_length(rest)?);
        if block[0] == IMAGE || RETAINED_EXTENSIONS.iter().any(|start| block.starts_with(start)) {
            output.extend_from_slice(block);
        }
        rest = after;
    }
    output.push(TRAILER);
    Some(output)
}

/// Returns the size of the first block, or `None` if it is truncated or of an unknown kind.
fn first_block_length(blocks: &[u8]) -> Option<usize> {
    let mut length = match *blocks.first()? {
        // The second byte is the type of the extension.
        EXTENSION => 2,
        IMAGE => {
            let flags = *blocks.get(DESCRIPTOR_FLAGS_OFFSET)?;
            // The byte after the palette is the LZW code size.
            DESCRIPTOR_BYTES + palette_bytes(flags) + 1
        }
        _ => return None,
    };
    // The data is a series of length-prefixed sub-blocks that ends with an empty one.
    loop {
        let sub_block_bytes = usize::from(*blocks.get(length)?);
        length += 1 + sub_block_bytes;
        if sub_block_bytes == 0 {
            return Some(length);
        }
    }
}

/// Returns the size of the RGB palette that follows a header or descriptor with these flags.
fn palette_bytes(flags: u8) -> usize {
    let has_palette = flags & 0x80 != 0;
    let bits_per_index = (flags & 0x07) + 1;
    let colors = 1 << bits_per_index;
    if has_palette { 3 * colors } else { 0 }
}
