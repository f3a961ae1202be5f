//! Integration tests for the public API of the image crate.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

use std::io::{Cursor, Write};

use image::{DynamicImage, ExtendedColorType, ImageEncoder, ImageFormat};
use image_cloud_image::*;
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use image_cloud_protocol::problem_details::ProblemCode;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

mod bad_input;
mod label_copies;
mod location;
mod lsb_labels;
mod metadata;
mod photos;
mod reading;
mod seals;

const FORMS: [SealedImageEncoding; 2] = [SealedImageEncoding::Compact, SealedImageEncoding::Stored];

/// Returns deterministic pseudorandom bytes.
fn noise(length: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    let mut bytes: Vec<u8> = (0..length.div_ceil(8)).flat_map(|_| next().to_le_bytes()).collect();
    bytes.truncate(length);
    bytes
}

/// Builds a PNG of the given color type and bit depth with random samples.
fn random_png(width: u32, height: u32, color: png::ColorType, depth: png::BitDepth, seed: u64) -> Vec<u8> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, width, height);
    encoder.set_color(color);
    encoder.set_depth(depth);
    if color == png::ColorType::Indexed {
        encoder.set_palette(noise(3 << depth as u8, 3));
    }
    let stride = (width as usize * color.samples() * depth as usize).div_ceil(8);
    let mut writer = encoder.write_header().unwrap();
    writer.write_image_data(&noise(stride * height as usize, seed)).unwrap();
    drop(writer);
    file
}

fn rgb_png(width: u32, height: u32, seed: u64) -> Vec<u8> {
    random_png(width, height, png::ColorType::Rgb, png::BitDepth::Eight, seed)
}

fn encode(image: &DynamicImage, format: ImageFormat) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    image.write_to(&mut file, format).unwrap();
    file.into_inner()
}

fn decode(file: &[u8]) -> DynamicImage {
    image::load_from_memory(file).unwrap()
}

/// Inserts a chunk after `IHDR`.
fn insert_chunk(png: &[u8], kind: &[u8; 4], data: &[u8]) -> Vec<u8> {
    let mut chunk = (data.len() as u32).to_be_bytes().to_vec();
    chunk.extend_from_slice(kind);
    chunk.extend_from_slice(data);
    let crc = crc32fast::hash(&chunk[4..]);
    chunk.extend_from_slice(&crc.to_be_bytes());
    [&png[..33], &chunk, &png[33..]].concat()
}

fn sample_label(quota: u64) -> ImageLabel {
    ImageLabel { usernames: vec!["alice".into(), "bob".into()], quota }
}

fn add_label(file: &[u8]) -> Result<Vec<u8>, ImageError> {
    label(file, &sample_label(5), &ImageSizeLimits::default(), SealedImageEncoding::Compact, &mut BufferPool::default())
}

fn test_key() -> ClusterKey {
    ClusterKey::new([7; 32])
}

fn seal_keys(seed: u8) -> SealKeys {
    SealKeys {
        cluster_key: test_key(),
        cluster_id: ClusterId([9; 32]),
        image_nonce: ImageNonce([seed; 32]),
        data_key: DataKey([seed ^ 0x55; 32]),
    }
}

fn seal_image(original: &[u8], form: SealedImageEncoding) -> Vec<u8> {
    let options = SealOptions { form, ..SealOptions::default() };
    seal(original, "cat.png", &seal_keys(1), &options, &ImageSizeLimits::default(), &mut BufferPool::default()).unwrap()
}

fn unseal_image(file: &[u8]) -> Result<UnsealedImage, ImageError> {
    unseal(file, &test_key(), &ImageSizeLimits::default())
}
