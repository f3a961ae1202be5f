//! Encodes and decodes without a table, with six bytes in each 64-bit lane.
//!
//! The code amounts to "reverse the bits of each byte, and stuff a zero bit after each nibble 15". Each round inserts or
//! removes the lowest remaining stuffed bit of every lane. Lanes hold consecutive bytes for encoding, and different
//! segments for decoding. `pdep` and `pext` are not used, because they are very slow before AMD's Zen 3.

use std::arch::x86_64::{
    __m256i as Lanes, _mm256_add_epi64 as add, _mm256_and_si256 as and, _mm256_extract_epi64 as extract,
    _mm256_or_si256 as or, _mm256_set1_epi64x as splat, _mm256_setr_epi64x as lanes, _mm256_shuffle_epi8 as shuffle,
    _mm256_slli_epi64 as shift_left, _mm256_srli_epi64 as shift_right, _mm256_srlv_epi64 as shift_right_by,
    _mm256_sub_epi64 as subtract, _mm256_testz_si256 as test_zero, _mm256_xor_si256 as xor,
};

use super::{BitWriter, EncodedRow};

const DATA_BITS: i64 = 48;
/// The top bit of each nibble in a lane's data.
const TOP_BITS: i64 = 0x8888_8888_8888;
/// These rounds always run. They suffice for 99.5% of random lanes, so the branch after them is predictable.
const MIN_ROUNDS: usize = 3;
/// More stuffed bits do not fit in a lane beside a partial byte. One in 400 million random lanes has more.
const MAX_ROUNDS: usize = 8;

#[target_feature(enable = "avx2,bmi2")]
pub(super) fn encode_row(row: &[u8], mut writer: BitWriter, output: &mut [u8]) -> Option<BitWriter> {
    // Moves four groups of six bytes from two overlapping halves into the lanes. A negative index selects zero.
    let groups =
        or(lanes(0x0504_0302_0100, 0x0b0a_0908_0706, 0x0908_0706_0504, 0x0f0e_0d0c_0b0a), splat(-1 << DATA_BITS));
    // Separate passes over a batch are faster than extracting each lane from its register.
    let mut batch = [([0; 4], [0; 4]); 16];
    for blocks in row.as_chunks::<24>().0.chunks(batch.len()) {
        for (block, encoded) in blocks.iter().zip(&mut batch) {
            let word = |index: usize| i64::from_le_bytes(block.as_chunks().0[index]);
            let mut bits = reverse_bits(shuffle(lanes(word(0), word(1), word(1), word(2)), groups));
            let (mut fifteens, mut length) = (find_fifteens(bits, splat(TOP_BITS)), splat(DATA_BITS));
            repeat_rounds(|| {
                let above = above_lowest_bit(fifteens);
                bits = add(bits, and(bits, above));
                length = add(length, shift_right::<63>(above));
                fifteens = shift_left::<1>(and(fifteens, above));
                test_zero(fifteens, fifteens) != 0
            })?;
            *encoded = (to_array(bits), to_array(length));
        }
        for (bits, lengths) in &batch[..blocks.len()] {
            (0..4).for_each(|lane| writer.put(output, bits[lane], lengths[lane] as usize));
        }
    }
    Some(writer)
}

/// Advances the readers only if it succeeds.
#[target_feature(enable = "avx2,bmi2")]
pub(super) fn decode_rows(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    match rows.len() {
        // The table is as fast for these.
        ..=2 => None,
        3..=4 => decode_vectors::<1>(file, rows),
        _ => decode_vectors::<2>(file, rows),
    }
}

#[target_feature(enable = "avx2,bmi2")]
fn decode_vectors<const N: usize>(file: &[u8], rows: &mut [EncodedRow<'_>]) -> Option<()> {
    let mut positions = [splat(0); N];
    for (position, rows) in positions.iter_mut().zip(rows.chunks(4)) {
        // Spare lanes repeat a row.
        let start = |lane: usize| rows[lane % rows.len()].reader.position as i64;
        *position = lanes(start(0), start(1), start(2), start(3));
    }
    for block in 0..rows[0].data.len() / 24 {
        let mut steps = [[splat(0); N]; 4];
        for step in &mut steps {
            *step = read_six_bytes(file, &mut positions)?;
        }
        for (vector, rows) in (0..N).zip(rows.chunks_mut(4)) {
            let step = |index: usize| and(steps[index][vector], splat((1 << DATA_BITS) - 1));
            let words = [
                to_array(reverse_bits(or(step(0), shift_left::<48>(step(1))))),
                to_array(reverse_bits(or(shift_right::<16>(step(1)), shift_left::<32>(step(2))))),
                to_array(reverse_bits(or(shift_right::<32>(step(2)), shift_left::<16>(step(3))))),
            ];
            for (lane, row) in rows.iter_mut().enumerate() {
                let data = row.data.as_chunks_mut::<24>().0.get_mut(block)?.as_chunks_mut().0;
                data.iter_mut().zip(&words).for_each(|(bytes, word)| *bytes = word[lane].to_le_bytes());
            }
        }
    }
    for (index, row) in rows.iter_mut().enumerate() {
        row.reader.position = to_array(positions[index / 4])[index % 4] as usize;
    }
    Some(())
}

/// Returns the next six bytes of each lane, with their bits still reversed.
#[inline]
#[target_feature(enable = "avx2,bmi2")]
fn read_six_bytes<const N: usize>(file: &[u8], positions: &mut [Lanes; N]) -> Option<[Lanes; N]> {
    let word = |offset: u64| Some(i64::from_le_bytes(file.get(offset as usize..offset as usize + 8)?.try_into().ok()?));
    let (mut bits, mut unread) = ([splat(0); N], [splat(TOP_BITS); N]);
    for (bits, position) in bits.iter_mut().zip(&mut *positions) {
        let [a, b, c, d] = to_array(shift_right::<3>(*position));
        *bits = shift_right_by(lanes(word(a)?, word(b)?, word(c)?, word(d)?), and(*position, splat(7)));
        *position = add(*position, splat(DATA_BITS));
    }
    repeat_rounds(|| {
        let mut remaining = splat(0);
        for index in 0..N {
            let above = above_lowest_bit(find_fifteens(bits[index], unread[index]));
            // A stuffed bit that is not zero changes the nibble before it.
            bits[index] = subtract(bits[index], shift_right::<1>(and(bits[index], above)));
            positions[index] = add(positions[index], shift_right::<63>(above));
            unread[index] = and(unread[index], above);
            remaining = or(remaining, find_fifteens(bits[index], unread[index]));
        }
        test_zero(remaining, remaining) != 0
    })?;
    Some(bits)
}

/// Repeats `round` until it returns that all lanes are done.
#[inline(always)]
fn repeat_rounds(mut round: impl FnMut() -> bool) -> Option<()> {
    for count in 1..MAX_ROUNDS + 1 {
        if round() && count >= MIN_ROUNDS {
            return Some(());
        }
    }
    None
}

/// Returns those of the nibbles' `top_bits` whose nibble is 15.
#[inline]
#[target_feature(enable = "avx2")]
fn find_fifteens(bits: Lanes, top_bits: Lanes) -> Lanes {
    and(add(and(bits, splat(!TOP_BITS)), splat(TOP_BITS >> 3)), and(bits, top_bits))
}

/// Sets all bits above each lane's lowest set bit, if it has one.
#[inline]
#[target_feature(enable = "avx2")]
fn above_lowest_bit(bits: Lanes) -> Lanes {
    xor(bits, subtract(splat(0), bits))
}

/// Reverses the bits of each byte.
#[inline]
#[target_feature(enable = "avx2")]
fn reverse_bits(bytes: Lanes) -> Lanes {
    let (first, second) = (0x0e06_0a02_0c04_0800, 0x0f07_0b03_0d05_0901);
    let (reversed, low) = (lanes(first, second, first, second), splat(0x0f0f_0f0f_0f0f_0f0f));
    or(shuffle(shift_left::<4>(reversed), and(bytes, low)), shuffle(reversed, and(shift_right::<4>(bytes), low)))
}

#[inline]
#[target_feature(enable = "avx2")]
fn to_array(vector: Lanes) -> [u64; 4] {
    [extract::<0>(vector) as u64, extract::<1>(vector) as u64, extract::<2>(vector) as u64, extract::<3>(vector) as u64]
}
