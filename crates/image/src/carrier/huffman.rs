//! The fixed Huffman code shared by all data segments.
//!
//! Samples range from 0x20 to 0x2f and are equally frequent. Fifteen of them use 4 bits, so that each nibble is its own
//! code. 0x2f uses 5 bits, and the filter byte (0) and the end-of-block symbol use 6 each:
//!
//! ```text
//! 0x20 … 0x2e   0000 … 1110
//! 0x2f          11110
//! filter byte   111110
//! end of block  111111
//! ```
//! A nibble takes 4 1/16 bits on average, so the data expands by a factor of 1.016.

use std::sync::OnceLock;

use crate::png::writer::HuffmanCode;

/// Maximum combined code length of two samples, in bits.
pub(crate) const MAX_PAIR_BITS: u32 = 10;
/// The code of the filter byte, LSB first.
pub(crate) const FILTER_BYTE_CODE: HuffmanCode = HuffmanCode { bits: 0b01_1111, length: 6 };
/// The code of the end-of-block symbol.
pub(crate) const END_OF_BLOCK_CODE: HuffmanCode = HuffmanCode { bits: 0b11_1111, length: 6 };

/// The header of every block: the code lengths in DEFLATE encoding (RFC 1951, 3.2.7). Identical in all sealed files.
pub(crate) const BLOCK_HEADER: [u8; 13] = *b"\x04\x00\x07\x0d\xc0\x30\x68\x52\xf8\x7c\xea\xdf\xdd";
/// The bits of the block header that follow its last full byte.
pub(crate) const BLOCK_HEADER_BITS: HuffmanCode = HuffmanCode { bits: 0b0010, length: 4 };

pub(crate) struct HuffmanTables {
    /// Maps a data byte to the combined code of its two samples.
    pub encode_table: [HuffmanCode; 256],
    /// The inverse of `encode_table`, indexed by the next ten input bits. An entry's low byte is the number of bits
    /// consumed, and its high byte is the decoded value. Invalid input consumes ten bits and decodes to zero, which
    /// later fails authentication.
    pub decode_table: [u16; 1 << MAX_PAIR_BITS],
}

pub(crate) fn tables() -> &'static HuffmanTables {
    static TABLES: OnceLock<HuffmanTables> = OnceLock::new();
    TABLES.get_or_init(HuffmanTables::new)
}

/// Returns the code of the sample that carries this nibble.
const fn nibble_code(nibble: u16) -> HuffmanCode {
    match nibble {
        15 => HuffmanCode { bits: 0b0_1111, length: 5 },
        _ => HuffmanCode { bits: nibble.reverse_bits() >> 12, length: 4 },
    }
}

impl HuffmanTables {
    fn new() -> Self {
        let mut encode_table = [HuffmanCode::default(); 256];
        let mut decode_table = [MAX_PAIR_BITS as u16; 1 << MAX_PAIR_BITS];
        for byte in 0..256u16 {
            let (first, second) = (nibble_code(byte >> 4), nibble_code(byte & 15));
            let code =
                HuffmanCode { bits: first.bits | second.bits << first.length, length: first.length + second.length };
            encode_table[usize::from(byte)] = code;
            for high_bits in 0..1usize << (MAX_PAIR_BITS as u16 - code.length) {
                decode_table[usize::from(code.bits) | high_bits << code.length] = byte << 8 | code.length;
            }
        }
        HuffmanTables { encode_table, decode_table }
    }
}
