//! Encodes and decodes the Huffman code with one table lookup per data byte. Works on every processor.
//!
//! Each nibble of a byte has its own code of 4 or 5 bits; see the parent module.

use std::array;
use std::sync::LazyLock;

use super::{BitReader, BitWriter, EncodedRow, HuffmanCode};

/// Maximum combined code length of a byte's two nibbles, in bits.
const MAX_BYTE_CODE_BITS: u16 = 10;
/// Selects the code length in an entry of [`DECODE_TABLE`]. Six bits are also enough for the sum of four lengths.
const LENGTH_MASK: u16 = 0b11_1111;

/// Maps a data byte to the combined code of its two nibbles.
static ENCODE_TABLE: LazyLock<[HuffmanCode; 256]> = LazyLock::new(|| {
    array::from_fn(|byte| {
        let first = nibble_code(byte as u16 >> 4);
        let second = nibble_code(byte as u16 & 0x0f);
        HuffmanCode { bits: first.bits | (second.bits << first.length), length: first.length + second.length }
    })
});

/// The inverse of [`ENCODE_TABLE`], indexed by the next ten input bits. An entry's low byte is the number of bits
/// consumed, and its high byte is the decoded value.
static DECODE_TABLE: LazyLock<[u16; 1 << MAX_BYTE_CODE_BITS]> = LazyLock::new(|| {
    // The entry for invalid input has the value 0 in its high byte, and the maximum length in its low byte.
    let invalid_entry = MAX_BYTE_CODE_BITS;
    let mut table = [invalid_entry; 1 << MAX_BYTE_CODE_BITS];
    for (byte, code) in (0..).zip(*ENCODE_TABLE) {
        // Fill every entry whose index has this code in its low bits, whatever input follows in its high bits.
        for following_bits in 0..1 << (MAX_BYTE_CODE_BITS - code.length) {
            let index: u16 = (following_bits << code.length) | code.bits;
            table[usize::from(index)] = (byte << 8) | code.length;
        }
    }
    table
});

#[inline(always)]
pub(super) fn encode_row(row: &[u8], mut writer: BitWriter, output: &mut [u8]) -> BitWriter {
    let codes = &*ENCODE_TABLE;
    // Combine the codes of four bytes into one write.
    let (chunks, _) = row.as_chunks::<4>();
    for chunk in chunks {
        let mut bits = 0;
        let mut length = 0;
        for byte in chunk {
            let code = codes[usize::from(*byte)];
            bits |= u64::from(code.bits) << length;
            length += usize::from(code.length);
        }
        writer.put(output, bits, length);
    }
    writer
}

/// Decodes the rows in groups that are as large as possible, because the processor overlaps the work on a group's rows.
#[inline(always)]
pub(super) fn decode_rows(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    let remaining = decode_groups::<8>(file, rows)?;
    let remaining = decode_groups::<4>(file, remaining)?;
    let remaining = decode_groups::<2>(file, remaining)?;
    decode_groups::<1>(file, remaining)?;
    Some(())
}

/// Decodes `N` rows at a time, interleaved, and returns the remaining ones.
#[inline(always)]
fn decode_groups<'r, 'd, const N: usize>(
    file: &[u8],
    rows: &'r mut [EncodedRow<'d>],
) -> Option<&'r mut [EncodedRow<'d>]> {
    let table = &*DECODE_TABLE;
    let (groups, rest) = rows.as_chunks_mut::<N>();
    for group in groups {
        // Local copies of the readers can stay in registers.
        let mut readers = group.each_ref().map(|row| *row.reader);
        for index in 0..group[0].data.len() / 4 {
            for (reader, row) in readers.iter_mut().zip(&mut *group) {
                let bytes = read_four_bytes(reader, file, table)?;
                let (output_chunks, _) = row.data.as_chunks_mut::<4>();
                *output_chunks.get_mut(index)? = bytes;
            }
        }
        for (row, reader) in group.iter_mut().zip(readers) {
            *row.reader = reader;
        }
    }
    Some(rest)
}

#[inline(always)]
fn read_four_bytes(reader: &mut BitReader, file: &[u8], table: &[u16; 1 << MAX_BYTE_CODE_BITS]) -> Option<[u8; 4]> {
    let mut bits = reader.peek(file)?;
    let mut bytes = [0; 4];
    // The code length is in an entry's low bits, so the low bits of this sum are the total code length. Masking the
    // sum once saves masking each entry.
    let mut entry_sum = 0u32;
    for byte in &mut bytes {
        let next_ten_bits = bits as usize % table.len();
        let entry = table[next_ten_bits];
        *byte = (entry >> 8) as u8;
        bits >>= entry & LENGTH_MASK;
        entry_sum += u32::from(entry);
    }
    let consumed_bits = entry_sum & u32::from(LENGTH_MASK);
    reader.position += consumed_bits as usize;
    Some(bytes)
}

/// Returns a nibble's code: its four bits reversed into output order, followed by a zero bit if the nibble is 15.
fn nibble_code(nibble: u16) -> HuffmanCode {
    let bits = nibble.reverse_bits() >> (u16::BITS - 4);
    let length = if nibble == 15 { 5 } else { 4 };
    HuffmanCode { bits, length }
}
