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

use crate::png::writer::Code;

/// Maximum combined code length of two samples, in bits.
pub(crate) const PAIR_BITS: u32 = 10;
/// The code of the filter byte, LSB first.
pub(crate) const FILTER: Code = Code { bits: 0b01_1111, length: 6 };
/// The code of the end-of-block symbol.
pub(crate) const END: Code = Code { bits: 0b11_1111, length: 6 };

/// The header of every block: the code lengths in DEFLATE encoding (RFC 1951, 3.2.7). Identical in all sealed files.
pub(crate) const HEAD: [u8; 13] = *b"\x04\x00\x07\x0d\xc0\x30\x68\x52\xf8\x7c\xea\xdf\xdd";
/// The bits of the block header that follow its last full byte.
pub(crate) const HEAD_BITS: Code = Code { bits: 0b0010, length: 4 };

pub(crate) struct Tables {
    /// Maps a data byte to the combined code of its two samples.
    pub codes: [Code; 256],
    /// The inverse of `codes`, indexed by the next ten input bits. An entry's low byte is the number of bits consumed,
    /// and its high byte is the decoded value. Invalid input consumes ten bits and decodes to zero, which later fails
    /// authentication.
    pub pairs: [u16; 1 << PAIR_BITS],
}

pub(crate) fn tables() -> &'static Tables {
    static TABLES: OnceLock<Tables> = OnceLock::new();
    TABLES.get_or_init(Tables::new)
}

/// Returns the code of the sample that carries this nibble.
const fn sample(half: u16) -> Code {
    match half {
        15 => Code { bits: 0b0_1111, length: 5 },
        _ => Code { bits: half.reverse_bits() >> 12, length: 4 },
    }
}

impl Tables {
    fn new() -> Self {
        let mut codes = [Code::default(); 256];
        let mut pairs = [PAIR_BITS as u16; 1 << PAIR_BITS];
        for byte in 0..256u16 {
            let (first, second) = (sample(byte >> 4), sample(byte & 15));
            let code = Code { bits: first.bits | second.bits << first.length, length: first.length + second.length };
            codes[usize::from(byte)] = code;
            for above in 0..1usize << (PAIR_BITS as u16 - code.length) {
                pairs[usize::from(code.bits) | above << code.length] = byte << 8 | code.length;
            }
        }
        Tables { codes, pairs }
    }
}
