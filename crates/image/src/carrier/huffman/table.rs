//! Encodes and decodes one byte per table lookup.

use std::array;
use std::sync::LazyLock;

use super::{BitReader, BitWriter, EncodedRow, HuffmanCode};

/// Maximum combined code length of two samples, in bits.
const MAX_PAIR_BITS: u16 = 10;

/// Maps a data byte to the combined code of its two samples.
static CODES: LazyLock<[HuffmanCode; 256]> = LazyLock::new(|| {
    array::from_fn(|byte| {
        let [first, second] = [byte as u16 >> 4, byte as u16 & 15]
            .map(|nibble| HuffmanCode { bits: nibble.reverse_bits() >> 12, length: 4 + u16::from(nibble == 15) });
        HuffmanCode { bits: first.bits | second.bits << first.length, length: first.length + second.length }
    })
});

/// The inverse of [`CODES`], indexed by the next ten input bits. An entry's low byte is the number of bits consumed, and
/// its high byte is the decoded value. Invalid input consumes ten bits and decodes to zero.
static BYTES: LazyLock<[u16; 1 << MAX_PAIR_BITS]> = LazyLock::new(|| {
    let mut table = [MAX_PAIR_BITS; 1 << MAX_PAIR_BITS];
    for (byte, code) in (0..).zip(*CODES) {
        let entries = table.iter_mut().skip(code.bits.into()).step_by(1 << code.length);
        entries.for_each(|entry| *entry = byte << 8 | code.length);
    }
    table
});

#[inline(always)]
pub(super) fn encode_row(row: &[u8], mut writer: BitWriter, output: &mut [u8]) -> BitWriter {
    let codes = &*CODES;
    for group in row.as_chunks::<4>().0 {
        let (mut bits, mut length) = (0, 0);
        for byte in group {
            let code = codes[usize::from(*byte)];
            bits |= u64::from(code.bits) << length;
            length += usize::from(code.length);
        }
        writer.put(output, bits, length);
    }
    writer
}

#[inline(always)]
pub(super) fn decode_rows(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    let rows = decode_groups::<8>(file, rows)?;
    let rows = decode_groups::<4>(file, rows)?;
    let rows = decode_groups::<2>(file, rows)?;
    decode_groups::<1>(file, rows).map(drop)
}

/// Decodes `N` rows at a time, interleaved, and returns the remaining ones.
#[inline(always)]
fn decode_groups<'r, 'd, const N: usize>(
    file: &[u8],
    rows: &'r mut [EncodedRow<'d>],
) -> Option<&'r mut [EncodedRow<'d>]> {
    let (table, (groups, rest)) = (&*BYTES, rows.as_chunks_mut::<N>());
    for group in groups {
        let mut readers = group.each_ref().map(|row| *row.reader);
        for index in 0..group[0].data.len() / 4 {
            for (reader, row) in readers.iter_mut().zip(&mut *group) {
                *row.data.as_chunks_mut().0.get_mut(index)? = read_four_bytes(reader, file, table)?;
            }
        }
        group.iter_mut().zip(readers).for_each(|(row, reader)| *row.reader = reader);
    }
    Some(rest)
}

#[inline(always)]
fn read_four_bytes(reader: &mut BitReader, file: &[u8], table: &[u16; 1 << MAX_PAIR_BITS]) -> Option<[u8; 4]> {
    let mut bits = reader.peek(file)?;
    let (mut bytes, mut consumed_bits) = ([0; 4], 0u32);
    for byte in &mut bytes {
        let entry = table[bits as usize % table.len()];
        *byte = (entry >> 8) as u8;
        bits >>= entry & 63;
        // The low six bits accumulate the code lengths. The upper bits accumulate garbage, which is masked off below.
        consumed_bits += u32::from(entry);
    }
    reader.position += (consumed_bits & 63) as usize;
    Some(bytes)
}
