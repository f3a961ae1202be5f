//! Reads and writes the low bits of samples, which carry a label or sealed data.
//!
//! Each loop processes eight samples as one `u64` so that it auto-vectorizes. `multiversion` compiles AVX-512, AVX2 and
//! baseline variants and selects one at run time, so each loop runs at about `memcpy` speed.
//!
//! A *sample* is the value of one channel of one pixel. A label (watermark) uses one bit per sample, and sealed
//! (encrypted) data uses four.

use multiversion::multiversion;

/// The high nibble of every sample in a sealed image's data area, which makes that area nearly black.
pub(crate) const DATA_AREA_HIGH_NIBBLE: u8 = 0x20;

/// Selects the least significant bit of each byte.
const LSB_MASK: u64 = 0x0101_0101_0101_0101;
/// Has bits 0, 9, 18 … 63 set. Multiplying by it copies the low bit of byte `n` to bit `63 - n`, so the top byte of the
/// product collects the low bits of all eight bytes, MSB first.
const GATHER_MULTIPLIER: u64 = 0x8040_2010_0804_0201;

/// Fills `data` from the least significant bits of `samples`, one bit per sample, MSB first.
///
/// # Panics
/// If there are fewer than `8 × data.len()` samples.
pub fn extract_bits(samples: &[u8], data: &mut [u8]) {
    assert!(samples.len() / 8 >= data.len(), "not enough samples for the requested data");
    extract_bits_kernel(samples, data);
}

#[multiversion(targets("x86_64+avx512f+avx512bw+avx512vl+bmi2", "x86_64+avx2+bmi2"))]
fn extract_bits_kernel(samples: &[u8], data: &mut [u8]) {
    let (sample_groups, _) = samples.as_chunks::<8>();
    for (sample_group, byte) in sample_groups.iter().zip(data) {
        let low_bits = u64::from_le_bytes(*sample_group) & LSB_MASK;
        let gathered = low_bits.wrapping_mul(GATHER_MULTIPLIER);
        *byte = (gathered >> 56) as u8;
    }
}

/// Writes `data` as data area samples, four bits per sample, high nibble first.
///
/// # Panics
/// If there are not exactly `2 × data.len()` samples, or if `data.len()` is not a multiple of 4.
pub(crate) fn write_nibbles(samples: &mut [u8], data: &[u8]) {
    assert!(
        samples.len() == 2 * data.len() && data.len().is_multiple_of(4),
        "expected two samples per byte, in groups of eight"
    );
    write_nibbles_kernel(samples, data);
}

#[multiversion(targets("x86_64+avx512f+avx512bw+avx512vl+bmi2", "x86_64+avx2+bmi2"))]
fn write_nibbles_kernel(samples: &mut [u8], data: &[u8]) {
    let (sample_groups, _) = samples.as_chunks_mut::<8>();
    let (byte_groups, _) = data.as_chunks::<4>();
    for (sample_group, byte_group) in sample_groups.iter_mut().zip(byte_groups) {
        // The comments show the bytes in memory order after each step, with one letter per nibble.
        let mut spread = u64::from(u32::from_le_bytes(*byte_group)); // ab cd ef gh 00 00 00 00
        spread = (spread | (spread << 16)) & 0x0000_ffff_0000_ffff; // ab cd 00 00 ef gh 00 00
        spread = (spread | (spread << 8)) & 0x00ff_00ff_00ff_00ff; // ab 00 cd 00 ef 00 gh 00
        spread = ((spread >> 4) | (spread << 8)) & 0x0f0f_0f0f_0f0f_0f0f; // 0a 0b 0c 0d 0e 0f 0g 0h
        *sample_group = (spread | u64::from_ne_bytes([DATA_AREA_HIGH_NIBBLE; 8])).to_le_bytes();
    }
}

/// Reads the low nibble of each sample, ignoring the high nibble. The inverse of [`write_nibbles`].
///
/// # Panics
/// If there are not exactly `2 × data.len()` samples, or if `data.len()` is not a multiple of 4.
pub(crate) fn read_nibbles(samples: &[u8], data: &mut [u8]) {
    assert!(
        samples.len() == 2 * data.len() && data.len().is_multiple_of(4),
        "expected two samples per byte, in groups of eight"
    );
    read_nibbles_kernel(samples, data);
}

#[multiversion(targets("x86_64+avx512f+avx512bw+avx512vl+bmi2", "x86_64+avx2+bmi2"))]
fn read_nibbles_kernel(samples: &[u8], data: &mut [u8]) {
    let (sample_groups, _) = samples.as_chunks::<8>();
    let (byte_groups, _) = data.as_chunks_mut::<4>();
    for (sample_group, byte_group) in sample_groups.iter().zip(byte_groups) {
        // The comments show the bytes in memory order after each step, with one letter per nibble.
        let nibbles = u64::from_le_bytes(*sample_group) & 0x0f0f_0f0f_0f0f_0f0f; // 0a 0b 0c 0d 0e 0f 0g 0h
        let mut packed = ((nibbles << 4) | (nibbles >> 8)) & 0x00ff_00ff_00ff_00ff; // ab 00 cd 00 ef 00 gh 00
        packed = (packed | (packed >> 8)) & 0x0000_ffff_0000_ffff; // ab cd 00 00 ef gh 00 00
        packed |= packed >> 16; // ab cd ef gh, and four unused bytes
        *byte_group = (packed as u32).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns deterministic pseudorandom bytes.
    fn pseudorandom_bytes(length: usize) -> Vec<u8> {
        (0..length as u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
    }

    #[test]
    fn bits_are_extracted_msb_first() {
        let samples = pseudorandom_bytes(8 * 37 + 5);
        let mut data = vec![0; 37];
        extract_bits(&samples, &mut data);
        for (index, byte) in data.iter().enumerate() {
            let expected = samples[8 * index..][..8].iter().fold(0, |byte, sample| byte << 1 | sample & 1);
            assert_eq!(*byte, expected, "byte {index}");
        }
    }

    #[test]
    fn documented_8x8_example_decodes() {
        let rows = ["00000000", "00000000", "00000000", "00000011", "01111011", "01111101", "01111000", "00000000"];
        let samples: Vec<u8> = rows.concat().bytes().map(|bit| 0x80 | bit & 1).collect();
        let mut extracted = [0; 7];
        extract_bits(&samples, &mut extracted);
        assert_eq!(extracted, [0, 0, 0, 3, b'{', b'}', b'x']);
    }

    #[test]
    fn nibbles_round_trip_regardless_of_high_bits() {
        let data = pseudorandom_bytes(4 * 41);
        let mut samples = vec![0xff; 2 * data.len()];
        write_nibbles(&mut samples, &data);
        for (pair, byte) in samples.chunks(2).zip(&data) {
            assert_eq!(pair, [0x20 | byte >> 4, 0x20 | byte & 15]);
        }
        samples.iter_mut().enumerate().for_each(|(index, sample)| *sample ^= (index as u8) << 4);
        let mut decoded = vec![0; data.len()];
        read_nibbles(&samples, &mut decoded);
        assert_eq!(decoded, data);
    }
}
