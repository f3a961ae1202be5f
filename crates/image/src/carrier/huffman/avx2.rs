//! Encodes and decodes the Huffman code with AVX2 arithmetic. Rows that this cannot handle fall back to `table.rs`.
//!
//! The code amounts to two steps: reverse the bits of each byte, and insert a zero bit (a *stuffed bit*) after each
//! nibble whose value is 15 (a *fifteen*).
//!
//! A vector has four 64-bit *lanes*. Each lane holds six data bytes, which leaves room for their stuffed bits. One
//! *round* inserts or removes the lowest remaining stuffed bit of every lane. For encoding, the lanes hold consecutive
//! bytes of one row. For decoding, each lane follows a row of a different *segment*, an independently encoded
//! part of the image.
//!
//! The instructions `pdep` and `pext` are not used, because they are very slow before AMD's Zen 3.

use std::arch::x86_64::{
    __m256i as Lanes, _mm256_add_epi64 as add, _mm256_and_si256 as and, _mm256_extract_epi64 as extract,
    _mm256_or_si256 as or, _mm256_set1_epi64x as splat, _mm256_setr_epi64x as lanes, _mm256_shuffle_epi8 as shuffle,
    _mm256_slli_epi64 as shift_left, _mm256_srli_epi64 as shift_right, _mm256_srlv_epi64 as shift_right_by,
    _mm256_sub_epi64 as subtract, _mm256_testz_si256 as test_zero, _mm256_xor_si256 as xor,
};

use super::{BitWriter, EncodedRow};

const LANES_PER_VECTOR: usize = 4;
/// The six data bytes of a lane, in bits.
const DATA_BITS: i64 = 48;
/// Rows are processed in blocks of four six-byte groups, which is also three 64-bit words.
const BLOCK_BYTES: usize = 24;
const GROUPS_PER_BLOCK: usize = 4;
const BLOCKS_PER_BATCH: usize = 16;
/// The top bit of each nibble in a lane's data.
const TOP_BITS: i64 = 0x8888_8888_8888;
/// This many rounds always run, which is harmless because a round does not change a finished lane. They suffice for
/// 99.5% of random lanes, so the processor can predict when the loop ends.
const MIN_ROUNDS: usize = 3;
/// A lane's 64 bits must hold its 48 data bits, its stuffed bits, and up to 7 bits of the preceding incomplete byte.
/// One in 400 million random lanes needs more rounds than this, and its row falls back to `table.rs`.
const MAX_ROUNDS: usize = 8;

/// The codes of one block: the bits of each lane, and how many there are.
#[derive(Clone, Copy, Default)]
struct EncodedBlock {
    bits: [u64; LANES_PER_VECTOR],
    lengths: [u64; LANES_PER_VECTOR],
}

/// Encodes a row and returns the advanced writer, or `None` if a lane needs more than [`MAX_ROUNDS`].
#[target_feature(enable = "avx2,bmi2")]
pub(super) fn encode_row(row: &[u8], mut writer: BitWriter, output: &mut [u8]) -> Option<BitWriter> {
    // Encoding a batch into memory and then writing it is faster than writing each lane from its register.
    let mut batch = [EncodedBlock::default(); BLOCKS_PER_BATCH];
    let (all_blocks, _) = row.as_chunks::<BLOCK_BYTES>();
    for blocks in all_blocks.chunks(BLOCKS_PER_BATCH) {
        for (block, encoded) in blocks.iter().zip(&mut batch) {
            *encoded = encode_block(block)?;
        }

        for encoded in &batch[..blocks.len()] {
            for lane in 0..LANES_PER_VECTOR {
                writer.put(output, encoded.bits[lane], encoded.lengths[lane] as usize);
            }
        }
    }
    Some(writer)
}

/// Reverses the bits of a block's bytes, and inserts the stuffed bits.
#[inline]
#[target_feature(enable = "avx2,bmi2")]
fn encode_block(block: &[u8; BLOCK_BYTES]) -> Option<EncodedBlock> {
    let mut bits = reverse_bits(load_block(block));
    let mut fifteens = find_fifteens(bits, splat(TOP_BITS));
    let mut lengths = splat(DATA_BITS);
    repeat_until_done(|| {
        let above_fifteen = above_lowest_bit(fifteens);
        // Adding the bits above the fifteen to themselves doubles them. That is a left shift of only those bits, which
        // leaves a zero after the fifteen.
        bits = add(bits, and(bits, above_fifteen));
        lengths = add(lengths, one_if_found(above_fifteen));
        // The remaining fifteens have moved with those bits.
        fifteens = shift_left::<1>(and(fifteens, above_fifteen));
        is_zero(fifteens)
    })?;
    Some(EncodedBlock { bits: to_array(bits), lengths: to_array(lengths) })
}

/// Distributes a block over the lanes, six consecutive bytes to each.
#[inline]
#[target_feature(enable = "avx2")]
fn load_block(block: &[u8; BLOCK_BYTES]) -> Lanes {
    let (words, _) = block.as_chunks::<8>();
    let word = |index: usize| i64::from_le_bytes(words[index]);
    // A shuffle moves bytes only within each half of a vector, so both halves need the middle word.
    let halves = lanes(word(0), word(1), word(1), word(2));
    // The lanes take bytes 0-5 and 6-11 of the first half, and bytes 4-9 and 10-15 of the second half.
    let data_indexes = lanes(0x0504_0302_0100, 0x0b0a_0908_0706, 0x0908_0706_0504, 0x0f0e_0d0c_0b0a);
    // A negative index selects zero, which clears the top two bytes of each lane.
    let padding_indexes = splat(-1 << DATA_BITS);
    shuffle(halves, or(data_indexes, padding_indexes))
}

/// Decodes the rows and advances their readers. Returns `None`, with the readers unchanged, to fall back to `table.rs`.
#[target_feature(enable = "avx2,bmi2")]
pub(super) fn decode_rows(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    match rows.len() {
        // For so few rows, `table.rs` is just as fast.
        ..=2 => None,
        3..=4 => decode_vectors::<1>(file, rows),
        _ => decode_vectors::<2>(file, rows),
    }
}

/// Decodes the rows in `N` vectors, with one row in each lane.
#[target_feature(enable = "avx2,bmi2")]
fn decode_vectors<const N: usize>(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    // Each lane of `positions` holds its row's bit offset in the file.
    let mut positions = [splat(0); N];
    for (position, vector_rows) in positions.iter_mut().zip(rows.chunks(LANES_PER_VECTOR)) {
        // If there are fewer rows than lanes, the spare lanes repeat a row, and their output is ignored.
        let start = |lane: usize| vector_rows[lane % vector_rows.len()].reader.position as i64;
        *position = lanes(start(0), start(1), start(2), start(3));
    }

    for block_index in 0..rows[0].data.len() / BLOCK_BYTES {
        // Decode the next block of every row. `groups[g][v]` holds the block's group `g` for the rows of vector `v`.
        let mut groups = [[splat(0); N]; GROUPS_PER_BLOCK];
        for group in &mut groups {
            *group = read_six_bytes(file, &mut positions)?;
        }

        for (vector, vector_rows) in (0..N).zip(rows.chunks_mut(LANES_PER_VECTOR)) {
            // Concatenate the four 48-bit groups of each lane into three 64-bit words.
            let data_mask = splat((1 << DATA_BITS) - 1);
            let group = |index: usize| and(groups[index][vector], data_mask);
            let first = or(group(0), shift_left::<48>(group(1)));
            let second = or(shift_right::<16>(group(1)), shift_left::<32>(group(2)));
            let third = or(shift_right::<32>(group(2)), shift_left::<16>(group(3)));
            let words = [to_array(reverse_bits(first)), to_array(reverse_bits(second)), to_array(reverse_bits(third))];

            // Copy each lane's three words to its row.
            for (lane, row) in vector_rows.iter_mut().enumerate() {
                let (blocks, _) = row.data.as_chunks_mut::<BLOCK_BYTES>();
                let (output_words, _) = blocks.get_mut(block_index)?.as_chunks_mut::<8>();
                for (output_word, word_by_lane) in output_words.iter_mut().zip(&words) {
                    *output_word = word_by_lane[lane].to_le_bytes();
                }
            }
        }
    }

    // Advance the readers only now, so that an early return leaves them unchanged.
    for (index, row) in rows.iter_mut().enumerate() {
        let lane_positions = to_array(positions[index / LANES_PER_VECTOR]);
        row.reader.position = lane_positions[index % LANES_PER_VECTOR] as usize;
    }
    Some(())
}

/// Returns the next six bytes of each lane, with their bits still reversed, and advances the bit offsets in `positions`.
#[inline]
#[target_feature(enable = "avx2,bmi2")]
fn read_six_bytes<const N: usize>(file: &[u8], positions: &mut [Lanes; N]) -> Option<[Lanes; N]> {
    // Load the bits at each lane's position, and advance past the data bits. The rounds below add the stuffed bits.
    let mut bits = [splat(0); N];
    for (vector_bits, position) in bits.iter_mut().zip(&mut *positions) {
        let byte_offsets = to_array(shift_right::<3>(*position));
        let word = |lane: usize| read_word(file, byte_offsets[lane] as usize);
        let words = lanes(word(0)?, word(1)?, word(2)?, word(3)?);
        let bit_offsets = and(*position, splat(7));
        *vector_bits = shift_right_by(words, bit_offsets);
        *position = add(*position, splat(DATA_BITS));
    }

    // The top bits of the nibbles that may still be followed by a stuffed bit.
    let mut candidates = [splat(TOP_BITS); N];
    repeat_until_done(|| {
        let mut remaining_fifteens = splat(0);
        for vector in 0..N {
            let above_fifteen = above_lowest_bit(find_fifteens(bits[vector], candidates[vector]));
            // Subtracting half the value of the bits above the fifteen shifts them right by one, over the stuffed bit.
            // The stuffed bit is not validated. If a corrupt file has a 1 there, the subtraction also changes the
            // fifteen, and decryption later rejects the wrong data.
            let upper_bits = and(bits[vector], above_fifteen);
            bits[vector] = subtract(bits[vector], shift_right::<1>(upper_bits));
            positions[vector] = add(positions[vector], one_if_found(above_fifteen));
            candidates[vector] = and(candidates[vector], above_fifteen);
            remaining_fifteens = or(remaining_fifteens, find_fifteens(bits[vector], candidates[vector]));
        }
        is_zero(remaining_fifteens)
    })?;
    Some(bits)
}

#[inline(always)]
fn read_word(file: &[u8], offset: usize) -> Option<i64> {
    let bytes = file.get(offset..offset + 8)?;
    Some(i64::from_le_bytes(bytes.try_into().ok()?))
}

/// Repeats `round` until it returns true, meaning that all lanes are done. Gives up after [`MAX_ROUNDS`].
#[inline(always)]
fn repeat_until_done(mut round: impl FnMut() -> bool) -> Option<()> {
    for count in 1..MAX_ROUNDS + 1 {
        let is_done = round();
        if is_done && count >= MIN_ROUNDS {
            return Some(());
        }
    }
    None
}

/// Returns the top bit of each fifteen in `bits`. Considers only the nibbles whose top bit is set in `candidates`.
#[inline]
#[target_feature(enable = "avx2")]
fn find_fifteens(bits: Lanes, candidates: Lanes) -> Lanes {
    const ONE_PER_NIBBLE: i64 = TOP_BITS >> 3;
    // Adding 1 to the three low bits of a nibble carries into its top bit only if all three are set.
    let low_bits = and(bits, splat(!TOP_BITS));
    let carries = add(low_bits, splat(ONE_PER_NIBBLE));
    let top_bits = and(bits, candidates);
    and(carries, top_bits)
}

/// Returns a mask of all bits above each lane's lowest set bit. The mask is empty for a lane that is zero.
#[inline]
#[target_feature(enable = "avx2")]
fn above_lowest_bit(bits: Lanes) -> Lanes {
    // Negation inverts exactly the bits above the lowest set bit.
    let negated = subtract(splat(0), bits);
    xor(bits, negated)
}

/// Returns 1 in each lane where a fifteen was found, and 0 in the others.
#[inline]
#[target_feature(enable = "avx2")]
fn one_if_found(above_fifteen: Lanes) -> Lanes {
    // The mask above a fifteen always includes the lane's highest bit.
    shift_right::<63>(above_fifteen)
}

#[inline]
#[target_feature(enable = "avx2")]
fn is_zero(bits: Lanes) -> bool {
    test_zero(bits, bits) != 0
}

/// Reverses the bits of each byte.
#[inline]
#[target_feature(enable = "avx2")]
fn reverse_bits(bytes: Lanes) -> Lanes {
    // A shuffle serves as a table lookup: byte `n` of each half of the table is the nibble `n` with its bits reversed.
    const REVERSED_0_TO_7: i64 = 0x0e06_0a02_0c04_0800;
    const REVERSED_8_TO_15: i64 = 0x0f07_0b03_0d05_0901;
    let table = lanes(REVERSED_0_TO_7, REVERSED_8_TO_15, REVERSED_0_TO_7, REVERSED_8_TO_15);

    let nibble_mask = splat(0x0f0f_0f0f_0f0f_0f0f);
    let low_nibbles = and(bytes, nibble_mask);
    let high_nibbles = and(shift_right::<4>(bytes), nibble_mask);

    // The two reversed nibbles of each byte swap places.
    let new_high_nibbles = shuffle(shift_left::<4>(table), low_nibbles);
    let new_low_nibbles = shuffle(table, high_nibbles);
    or(new_high_nibbles, new_low_nibbles)
}

#[inline]
#[target_feature(enable = "avx2")]
fn to_array(vector: Lanes) -> [u64; 4] {
    [extract::<0>(vector) as u64, extract::<1>(vector) as u64, extract::<2>(vector) as u64, extract::<3>(vector) as u64]
}
