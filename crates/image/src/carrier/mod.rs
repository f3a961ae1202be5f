//! The picture that carries a seal: a banner, and below it the data, four bits a sample.
//!
//! ```text
//! signature  IHDR (8-bit RGB)  icLS (rows of the banner)
//! IDAT       the banner, compressed once for each size
//! IDAT …     a segment of the data each: whole rows, at most 64 KiB of samples, either one stored block
//!            or one block of Huffman codes and an empty stored block, so that each begins at a whole byte
//! IDAT       an empty last block and the check sum
//! IEND
//! ```
//! Since segments are independent of one another, the reader decodes four at a time. Any PNG reader sees an ordinary picture. If other
//! software has rewritten the file without loss, its chunks are different. The data is then found through the *locator*, which stands in
//! the lower halves of the first sixteen samples.

mod huffman;
pub(crate) mod read;
pub(crate) mod write;

use crate::cover::{Banner, Cover};
use crate::error::ImageError;
use crate::layout::WIDTHS;
use crate::limits::Limits;

/// The chunk that tells our own reader the rows of the banner: ancillary, private, not to be copied by editors.
pub(crate) const LAYOUT_CHUNK: [u8; 4] = *b"icLS";

/// The last bytes of an empty stored block. After it the stream is at a byte boundary.
pub(crate) const EMPTY_STORED: [u8; 4] = [0, 0, 0xff, 0xff];
/// The longest stored block.
const LONGEST_STORED: usize = 65_535;

/// Where the banner and the data are in a sealed picture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub width: u32,
    pub banner_rows: u32,
    pub data_rows: u32,
}

impl Layout {
    /// Bytes of data in a row.
    pub const fn row_bytes(&self) -> usize {
        self.width as usize * 3 / 2
    }

    /// Bytes of a row as PNG has it: the samples, and a filter byte before them.
    pub const fn raw_row_bytes(&self) -> usize {
        self.width as usize * 3 + 1
    }

    /// Rows of every segment but the last, which has what is left.
    pub const fn rows_per_segment(&self) -> usize {
        LONGEST_STORED / self.raw_row_bytes()
    }

    /// Bytes of data in every segment but the last.
    pub const fn segment_bytes(&self) -> usize {
        self.rows_per_segment() * self.row_bytes()
    }

    /// Bytes of data in the whole area.
    pub const fn data_bytes(&self) -> usize {
        self.data_rows as usize * self.row_bytes()
    }

    pub const fn height(&self) -> u32 {
        self.banner_rows + self.data_rows
    }
}

/// Chooses the size of the picture for this many bytes. It is the smallest width at which the banner still has a good third of the height,
/// so that people can read it in a thumbnail.
pub(crate) fn plan<'a>(
    data_bytes: usize,
    cover: &'a Cover,
    limits: &Limits,
) -> Result<(Layout, &'a Banner), ImageError> {
    let pixels = (data_bytes as u64 * 2).div_ceil(3);
    let number = WIDTHS.iter().position(|&width| u64::from(width).pow(2) >= pixels).unwrap_or(WIDTHS.len() - 1);
    let width = WIDTHS[number];
    // The limits are checked before the banner is drawn. A banner has at most half as many rows as the picture has columns.
    let data_rows = u32::try_from(pixels.div_ceil(u64::from(width))).unwrap_or(u32::MAX).max(1);
    limits.check_pixels(width, data_rows.saturating_add(width / 2))?;
    let banner = cover.banner(number);
    Ok((Layout { width, banner_rows: banner.rows, data_rows }, banner))
}
