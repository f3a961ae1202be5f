//! Removes what follows the image in a Windows bitmap, which has no metadata of its own.
//!
//! A file has a *file header*, an *info header* whose length tells its version, perhaps a palette, and the pixels. The
//! newest version can also have a color profile. In place of pixels, a bitmap may wrap a JPEG or PNG file.

use std::ops::Range;

// The fields of both headers, as file offsets.
const FILE_BYTES: Range<usize> = 2..6;
const PIXELS_OFFSET: Range<usize> = 10..14;
const INFO_BYTES: Range<usize> = 14..18;
const WIDTH: Range<usize> = 18..22;
const HEIGHT: Range<usize> = 22..26;
const BITS_PER_PIXEL: Range<usize> = 28..30;
const COMPRESSION: Range<usize> = 30..34;
const COMPRESSED_BYTES: Range<usize> = 34..38;
const COLOR_SPACE: Range<usize> = 70..74;
/// This offset is relative to the info header.
const PROFILE_OFFSET: Range<usize> = 126..130;
const PROFILE_BYTES: Range<usize> = 130..134;

/// The oldest info header has only these fields.
const OLDEST_INFO_BYTES: u64 = 12;
const OLDEST_WIDTH: Range<usize> = 18..20;
const OLDEST_HEIGHT: Range<usize> = 20..22;
const OLDEST_BITS_PER_PIXEL: Range<usize> = 24..26;

// Kinds of compression. Uncompressed pixels may have bit masks.
const UNCOMPRESSED: [u64; 3] = [0, 3, 6];
const JPEG: u64 = 4;
const PNG: u64 = 5;

/// Returns the file up to the end of the image, or `None` if it is malformed or wraps a file that may have metadata.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let pixels_end = read(file, PIXELS_OFFSET)?.checked_add(pixel_bytes(file)?)?;
    let end = pixels_end.max(profile_end(file).unwrap_or(0)).min(file.len() as u64);
    let mut output = file[..end as usize].to_vec();
    output.get_mut(FILE_BYTES)?.copy_from_slice(&(end as u32).to_le_bytes());
    Some(output)
}

pub(crate) fn wrapped_png(file: &[u8]) -> Option<&[u8]> {
    if read_info(file, COMPRESSION)? == PNG { file.get(read(file, PIXELS_OFFSET)? as usize..) } else { None }
}

fn pixel_bytes(file: &[u8]) -> Option<u64> {
    if read(file, INFO_BYTES)? == OLDEST_INFO_BYTES {
        let row = row_bytes(read(file, OLDEST_WIDTH)?, read(file, OLDEST_BITS_PER_PIXEL)?);
        return row.checked_mul(read(file, OLDEST_HEIGHT)?);
    }
    match read_info(file, COMPRESSION).unwrap_or(0) {
        compression if UNCOMPRESSED.contains(&compression) => {
            // A negative height means that the top row comes first.
            let rows = (read(file, HEIGHT)? as i32).unsigned_abs();
            row_bytes(read(file, WIDTH)?, read(file, BITS_PER_PIXEL)?).checked_mul(rows.into())
        }
        JPEG | PNG => None,
        _ => read_info(file, COMPRESSED_BYTES).filter(|bytes| *bytes > 0),
    }
}

/// Each row is padded to a multiple of four bytes.
fn row_bytes(width: u64, bits_per_pixel: u64) -> u64 {
    (width * bits_per_pixel).div_ceil(32) * 4
}

fn profile_end(file: &[u8]) -> Option<u64> {
    let is_embedded = read_info(file, COLOR_SPACE)? == u64::from(u32::from_be_bytes(*b"MBED"));
    let start = INFO_BYTES.start as u64 + read_info(file, PROFILE_OFFSET)?;
    is_embedded.then_some(start + read_info(file, PROFILE_BYTES)?)
}

/// Reads a field of the info header, if its version has that field.
fn read_info(file: &[u8], field: Range<usize>) -> Option<u64> {
    let info_end = INFO_BYTES.start as u64 + read(file, INFO_BYTES)?;
    if field.end as u64 <= info_end { read(file, field) } else { None }
}

fn read(file: &[u8], field: Range<usize>) -> Option<u64> {
    Some(file.get(field)?.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}
