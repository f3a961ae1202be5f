//! The fixed Huffman code that compresses the data area of a sealed (encrypted) PNG.
//!
//! Each nibble of data becomes one *sample* (color value) of the image, and each row starts with PNG's *filter byte*.
//! The rows are grouped into *segments*, which are separate DEFLATE blocks that all use this code.
//!
//! The nibble `n` becomes the sample `0x20 + n`, and all 16 samples are equally frequent. Ideally, each would have its
//! nibble as a 4-bit code. But the filter byte (0) and the end-of-block symbol need codes too, so they share the prefix
//! 1111 with the last sample:
//!
//! ```text
//! 0x20 … 0x2e   0000 … 1110
//! 0x2f          11110
//! filter byte   111110
//! end of block  111111
//! ```
//! A nibble takes 4 1/16 bits on average, so the data expands by a factor of 1.016.
//!
//! `table.rs` handles every row on every processor. `avx2.rs` is faster, and leaves the rows that it cannot handle to the table.

#[cfg(target_arch = "x86_64")]
mod avx2;
mod table;
#[cfg(test)]
mod tests;

use multiversion::multiversion;
use multiversion::target::match_target;

/// Number of segments that are decoded together. Within a segment, each code's position depends on the previous code,
/// so the processor can work in parallel only across segments.
pub(crate) const MAX_PARALLEL_SEGMENTS: usize = 8;

/// A code, with its bits reversed from the table above, because DEFLATE fills each byte from its lowest bit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HuffmanCode {
    /// The code bits, LSB first.
    bits: u16,
    length: u16,
}

/// The header of a stored (uncompressed) block that is not the last one.
pub(crate) const STORED_BLOCK_START_BITS: HuffmanCode = HuffmanCode { bits: 0, length: 3 };
/// The code of the filter byte, LSB first.
pub(crate) const FILTER_BYTE_CODE: HuffmanCode = HuffmanCode { bits: 0b01_1111, length: 6 };
/// The code of the end-of-block symbol.
pub(crate) const END_OF_BLOCK_CODE: HuffmanCode = HuffmanCode { bits: 0b11_1111, length: 6 };

/// The header of every Huffman block: the code lengths in DEFLATE encoding (RFC 1951, 3.2.7). It never varies.
pub(crate) const HUFFMAN_HEADER: [u8; 13] = *b"\x04\x00\x07\x0d\xc0\x30\x68\x52\xf8\x7c\xea\xdf\xdd";
/// The bits of the block header that follow its last full byte.
pub(crate) const HUFFMAN_HEADER_TAIL: HuffmanCode = HuffmanCode { bits: 0b0010, length: 4 };

/// An LSB-first bit reader. It stores only its position, so that many readers fit in registers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BitReader {
    /// Bit offset in the file.
    pub position: usize,
}

impl BitReader {
    /// Returns at least the next 57 bits: eight bytes, without the up to 7 bits that were already consumed.
    #[inline(always)]
    fn peek(self, file: &[u8]) -> Option<u64> {
        let next = file.get(self.position / 8..)?.first_chunk::<8>()?;
        Some(u64::from_le_bytes(*next) >> (self.position % 8))
    }

    /// Consumes `code`, or returns `None` if other bits follow.
    pub fn consume(&mut self, file: &[u8], code: HuffmanCode) -> Option<()> {
        let mask = (1 << code.length) - 1;
        let next_bits = self.peek(file)? & mask;
        if next_bits != u64::from(code.bits) {
            return None;
        }
        self.position += usize::from(code.length);
        Some(())
    }
}

/// An LSB-first bit writer. It always stores a whole 64-bit word, so its output needs eight spare bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BitWriter {
    /// Bit offset in the output.
    pub position: usize,
    /// The bits of the incomplete byte.
    pending: u64,
}

impl BitWriter {
    pub fn put_code(&mut self, output: &mut [u8], code: HuffmanCode) {
        self.put(output, code.bits.into(), code.length.into());
    }

    /// Writes `length` ≤ 56 bits.
    #[inline(always)]
    fn put(&mut self, output: &mut [u8], bits: u64, length: usize) {
        let offset = self.position / 8;
        let pending_length = self.position % 8;
        let word = self.pending | (bits << pending_length);
        output[offset..offset + 8].copy_from_slice(&word.to_le_bytes());

        // The sums below never overflow. `wrapping_add` only avoids the overflow checks, which slow down debug builds.
        let word_length = pending_length.wrapping_add(length);
        // The length is below 64, so the mask rounds it down to a multiple of 8.
        let bits_in_complete_bytes = word_length & 0b11_1000;
        self.pending = word >> bits_in_complete_bytes;
        self.position = self.position.wrapping_add(length);
    }
}

/// A row to decode: `reader` is at its first code, and `data` receives the decoded bytes.
#[derive(Debug)]
pub(crate) struct EncodedRow<'a> {
    pub reader: &'a mut BitReader,
    pub data: &'a mut [u8],
}

/// Encodes a row. The length of every row is a multiple of 24 bytes.
#[multiversion(targets("x86_64+avx2+bmi2"))]
pub(crate) fn encode_row(row: &[u8], writer: &mut BitWriter, output: &mut [u8]) {
    // This is the advanced writer, or `None` if AVX2 is unavailable or cannot handle the row.
    let avx2_result: Option<BitWriter> = match_target! {
        "x86_64+avx2+bmi2" => avx2::encode_row(row, *writer, output),
        _ => None,
    };
    *writer = avx2_result.unwrap_or_else(|| table::encode_row(row, *writer, output));
}

/// Decodes up to [`MAX_PARALLEL_SEGMENTS`] rows of equal length. Returns `None` at the end of the file. Invalid codes
/// yield wrong bytes, which later fail authentication.
#[multiversion(targets("x86_64+avx2+bmi2"))]
pub(crate) fn decode_rows(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    // This is `None` if AVX2 is unavailable or cannot handle the rows.
    let avx2_result: Option<()> = match_target! {
        "x86_64+avx2+bmi2" => avx2::decode_rows(file, rows),
        _ => None,
    };
    avx2_result.or_else(|| table::decode_rows(file, rows))
}
