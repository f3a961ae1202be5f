//! The carrier is the PNG that holds a sealed (encrypted) image. It shows a banner, followed by rows of data at four
//! bits per sample (color value). Its chunks are:
//!
//! ```text
//! signature  IHDR (8-bit RGB)  icLS (banner height in rows)
//! IDAT       the banner, compressed once per size
//! IDAT …     one data segment each: complete rows, at most 64 KiB of samples, as either one stored block
//!            or one Huffman block plus an empty stored block, so that every segment is byte-aligned
//! IDAT       an empty final block and the checksum
//! IEND
//! ```
//! The blocks are those of DEFLATE, in which *stored* means uncompressed.
//!
//! Segments are independent, so the reader decodes several at a time. To any PNG decoder, the file is an ordinary
//! image. If other software re-encodes it losslessly, the chunk structure changes. The data is then found through the
//! *locator*, which repeats the banner height in the low nibbles of the first 16 samples.

mod huffman;
pub(crate) mod read;
pub(crate) mod write;

use crate::carrier_layout::WIDTHS;
use crate::cover::{CompressedBanner, CoverImage};
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;

/// The PNG chunk that stores the banner height for the fast-path reader. The case of its letters tells other software
/// to ignore the chunk, and to drop it when re-encoding the image.
pub(crate) const LAYOUT_CHUNK: [u8; 4] = *b"icLS";

/// The end of an empty stored block: its 16-bit length, 0, followed by the same length inverted.
pub(crate) const EMPTY_BLOCK_LENGTH_FIELDS: [u8; 4] = [0, 0, 0xff, 0xff];
/// Maximum length of a stored deflate block.
const MAX_STORED_BLOCK_BYTES: usize = 65_535;

/// The dimensions of the banner and data areas in a sealed image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SealedImageLayout {
    pub width: u32,
    pub banner_rows: u32,
    pub data_rows: u32,
}

impl SealedImageLayout {
    /// Returns the number of data bytes per row. A pixel has three samples, and two samples carry one byte.
    pub const fn row_bytes(&self) -> usize {
        self.width as usize * 3 / 2
    }

    /// Returns the size of a PNG scanline: one filter byte plus the samples.
    pub const fn scanline_bytes(&self) -> usize {
        self.width as usize * 3 + 1
    }

    /// Returns the number of rows per segment. The last segment may have fewer.
    pub const fn rows_per_segment(&self) -> usize {
        MAX_STORED_BLOCK_BYTES / self.scanline_bytes()
    }

    /// Returns the number of data bytes per segment. The last segment may have fewer.
    pub const fn segment_bytes(&self) -> usize {
        self.rows_per_segment() * self.row_bytes()
    }

    /// Returns the capacity of the data area, in bytes.
    pub const fn data_bytes(&self) -> usize {
        self.data_rows as usize * self.row_bytes()
    }

    pub const fn height(&self) -> u32 {
        self.banner_rows + self.data_rows
    }
}

/// Chooses the image dimensions for `data_bytes`: the smallest width at which the banner takes up at least a third of
/// the height, so that it is legible in a thumbnail.
pub(crate) fn plan_layout<'a>(
    data_bytes: usize,
    cover: &'a CoverImage,
    limits: &ImageSizeLimits,
) -> Result<(SealedImageLayout, &'a CompressedBanner), ImageError> {
    let data_samples = data_bytes as u64 * 2;
    let data_pixels = data_samples.div_ceil(3);
    // The built-in banner is half as high as it is wide. Above a square data area, it therefore takes up exactly a third
    // of the height. So choose the first width at which the data fits in a square.
    let fits_in_square = |&width: &u32| u64::from(width).pow(2) >= data_pixels;
    let width_index = WIDTHS.iter().position(fits_in_square).unwrap_or(WIDTHS.len() - 1);
    let width = WIDTHS[width_index];
    let needed_rows = data_pixels.div_ceil(u64::from(width));
    let data_rows = u32::try_from(needed_rows).unwrap_or(u32::MAX).max(1);

    // Check the limits before rendering the banner.
    let max_banner_rows = width / 2;
    limits.check_pixels(width, data_rows.saturating_add(max_banner_rows))?;
    let banner = cover.banner(width_index);
    Ok((SealedImageLayout { width, banner_rows: banner.rows, data_rows }, banner))
}
