//! Compares each path with a reference that handles one bit at a time.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn reference_encode(start: usize, row: &[u8]) -> Vec<u8> {
    let mut bits = vec![0; start];
    for nibble in row.iter().flat_map(|byte| [byte >> 4, byte & 15]) {
        bits.extend((0..4).rev().map(|bit| nibble >> bit & 1).chain((nibble == 15).then_some(0)));
    }
    bits
}

/// Returns the row and the position after it, or `None` if the bits are invalid or too few.
fn reference_decode(bits: &[u8], mut position: usize, length: usize) -> Option<(Vec<u8>, usize)> {
    let mut nibble = || {
        let nibble = bits.get(position..position + 4)?.iter().fold(0, |nibble, bit| nibble << 1 | bit);
        position += 4 + usize::from(nibble == 15);
        (nibble != 15 || *bits.get(position - 1)? == 0).then_some(nibble)
    };
    Some(((0..length).map(|_| Some(nibble()? << 4 | nibble()?)).collect::<Option<_>>()?, position))
}

fn pack(bits: &[u8]) -> Vec<u8> {
    bits.chunks(8).map(|bits| bits.iter().rev().fold(0, |byte, bit| byte << 1 | bit)).collect()
}

/// The share of the nibble 15 ranges from none to all.
fn random_rows(rng: &mut SmallRng) -> Vec<Vec<u8>> {
    let (count, length, share) =
        (rng.random_range(1..=MAX_PARALLEL_SEGMENTS), 24 * rng.random_range(1..20), rng.random::<f64>().powi(2));
    let mut nibble = || if rng.random_bool(share) { 15 } else { rng.random_range(0..15) };
    (0..count).map(|_| (0..length).map(|_| nibble() << 4 | nibble()).collect()).collect()
}

#[test]
fn encoders_match_the_reference() {
    let mut rng = SmallRng::seed_from_u64(1);
    for (index, row) in (0..500).flat_map(|_| random_rows(&mut rng)).enumerate() {
        let expected = reference_encode(index % 8, &row);
        for encode in [encode_row, |row: &[u8], writer: &mut BitWriter, output: &mut [u8]| {
            *writer = table::encode_row(row, *writer, output);
        }] {
            let (mut writer, mut output) = (BitWriter { position: index % 8, pending: 0 }, vec![0xff; 2 * row.len()]);
            encode(&row, &mut writer, &mut output);
            output.truncate(writer.position.div_ceil(8));
            assert_eq!((writer.position, output), (expected.len(), pack(&expected)), "row {index}");
        }
    }
}

#[test]
fn decoders_match_the_reference_on_valid_corrupted_and_truncated_input() {
    for seed in 0..2000 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (originals, mut bits, mut starts) = (random_rows(&mut rng), Vec::new(), Vec::new());
        for row in &originals {
            starts.push(BitReader { position: bits.len() });
            bits.extend(reference_encode(0, row));
        }
        let (length, fault_at) = (originals[0].len(), rng.random_range(0..bits.len()));
        bits.resize(bits.len() + 10 * length + 64, 0);
        let mut corrupted = bits.clone();
        corrupted[fault_at] ^= 1;
        for decode in [decode_rows, table::decode_rows] {
            let run = |file: &[u8]| {
                let mut rows: Vec<_> = starts.iter().map(|start| (vec![0xff; length], *start)).collect();
                decode(
                    file,
                    &mut rows.iter_mut().map(|(data, reader)| EncodedRow { reader, data }).collect::<Vec<_>>(),
                )?;
                Some(rows.into_iter().map(|(data, reader)| (data, reader.position)).collect::<Vec<_>>())
            };
            assert_eq!(run(&pack(&bits)[..fault_at / 8]), None, "seed {seed}");
            for bits in [&bits, &corrupted] {
                for ((row, start), original) in run(&pack(bits)).unwrap().into_iter().zip(&starts).zip(&originals) {
                    match reference_decode(bits, start.position, length) {
                        Some(expected) => assert_eq!(row, expected, "seed {seed}"),
                        None => assert_ne!(row.0, *original, "seed {seed}"),
                    }
                }
            }
        }
    }
}
