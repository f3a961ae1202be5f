//! The one Huffman code of all data segments.
//!
//! Samples are 0x20 to 0x2f, all equally frequent. Fifteen of them get 4 bits, so that a half byte is its own code; 0x2f gets 5,
//! the filter byte (0) and the end of block 6 each:
//!
//! ```text
//! 0x20 … 0x2e   0000 … 1110
//! 0x2f          11110
//! filter byte   111110
//! end of block  111111
//! ```
//! A half byte takes 4 1/16 bits on average, so the data grows by a factor of 1.016.

use std::sync::OnceLock;

use crate::png::writer::Code;

/// How many bits the codes of two samples have at most.
pub(crate) const PAIR_BITS: u32 = 10;
/// The filter byte, as it is read from the least significant bit up.
pub(crate) const FILTER: Code = Code { bits: 0b01_1111, length: 6 };
/// The end of a block.
pub(crate) const END: Code = Code { bits: 0b11_1111, length: 6 };

/// How each block begins: this code's lengths, as DEFLATE writes them (RFC 1951, 3.2.7). Every sealed file has these very bytes …
pub(crate) const HEAD: [u8; 13] = *b"\x04\x00\x07\x0d\xc0\x30\x68\x52\xf8\x7c\xea\xdf\xdd";
/// … and these bits after them.
pub(crate) const HEAD_BITS: Code = Code { bits: 0b0010, length: 4 };

pub(crate) struct Tables {
    /// The two samples of a byte.
    pub codes: [Code; 256],
    /// The reverse of `codes`, by the next ten bits. The lower eight bits of an entry say how many of these ten bits make a byte, and the
    /// upper eight bits are that byte. If the bits are no pair of samples, the entry says ten bits and the byte zero, and the seal does not
    /// authenticate.
    pub pairs: [u16; 1 << PAIR_BITS],
}

pub(crate) fn tables() -> &'static Tables {
    static TABLES: OnceLock<Tables> = OnceLock::new();
    TABLES.get_or_init(Tables::new)
}

/// The code of the sample that carries this half byte.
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
