//! Benchmarks the image code against a naive implementation: `cargo bench --bench image -- --help`.
//!
//! The *naive* baseline uses the `image` crate's defaults, `resize`, `get_pixel` and `put_pixel`, and stores four data
//! bits per channel. The two sides of each row are interleaved in one run, in memory, on a single thread. Results are
//! `median [min–max]` in milliseconds, and each ratio is shown with the output sizes. Our code reuses its buffers
//! between calls, as a node's worker does.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod support;

use std::hint::black_box;
use std::io::Cursor;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use image::imageops::{FilterType, resize};
use image::{DynamicImage, ImageFormat, Rgb, RgbImage};
use image_cloud_base::time::now;
use image_cloud_image::lsb::extract_bits;
use image_cloud_image::*;
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};

use support::{print_help_if_requested, quantile};

const HELP: &str = "Benchmark the image code against a naive implementation, on one thread.\n\ncargo bench --bench image [-- \
     WORDS]\n  WORDS   run only rows whose names contain all of these words, e.g. `label`, `unseal`, `rights` \
     (default: all rows)";

fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    let images = BenchImages::generate();
    println!(
        "inputs: photo-like noise, 512 x 512 PNG {} KB; 4000 x 3000 JPEG {} KB, PNG {} KB",
        images.small_png.len() / 1000,
        images.large_jpeg.len() / 1000,
        images.large_png.len() / 1000
    );
    println!(
        "{:<44} {:>26} {:>26} {:>8}  {:<18} output MB: ours / baseline",
        "", "ours, ms", "baseline, ms", "ratio", "target"
    );
    bench_lsb();
    bench_seal(&images);
    bench_rights(&images);
    bench_labels(&images);
}

// Measurement

struct TimingSamples(Vec<f64>);

impl TimingSamples {
    fn median(&self) -> f64 {
        quantile(&self.0, 0.5)
    }
}

impl std::fmt::Display for TimingSamples {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (min, max) = (quantile(&self.0, 0.0), quantile(&self.0, 1.0));
        formatter.pad(&format!("{:.3} [{min:.3}–{max:.3}]", self.median()))
    }
}

/// Runs both implementations alternately and prints a table row. Each closure returns its output size.
fn compare(name: &str, target: f64, mut ours: impl FnMut() -> usize, mut baseline: impl FnMut() -> usize) {
    // Positional arguments filter rows by name, e.g. `cargo bench --bench image -- unseal`.
    if std::env::args().skip(1).any(|arg| !arg.starts_with("--") && !name.contains(&arg)) {
        return;
    }
    let measure = |work: &mut dyn FnMut() -> usize| {
        let start = now();
        let size = work();
        (now().since(start).as_secs_f64() * 1000.0, size)
    };
    // The first run of each is a warm-up. A second baseline run determines how many rounds fit in the time budget.
    let (sizes, baseline_ms) = ((ours(), baseline()), measure(&mut baseline).0);
    let rounds = ((3000.0 / baseline_ms) as usize).clamp(7, 101) | 1;
    let (mut our_times, mut baseline_times) = (TimingSamples(Vec::new()), TimingSamples(Vec::new()));
    for _ in 0..rounds {
        our_times.0.push(measure(&mut ours).0);
        baseline_times.0.push(measure(&mut baseline).0);
    }
    let ratio = baseline_times.median() / our_times.median();
    let verdict = format!("≥ {target} {}", if ratio >= target { "ok" } else { "MISSED" });
    println!(
        "{name:<44} {:>26} {:>26} {ratio:>7.2}x  {verdict:<18} {:.2} / {:.2}",
        our_times.to_string(),
        baseline_times.to_string(),
        sizes.0 as f64 / 1e6,
        sizes.1 as f64 / 1e6,
    );
}

// Benchmarks

fn bench_lsb() {
    const CARRIER_BYTES: usize = 36_000_000;
    let source = generate_noise(CARRIER_BYTES, 1);
    let mut copy = vec![1; CARRIER_BYTES];
    let mut extracted = vec![1; CARRIER_BYTES / 8];
    // The target is a fraction of memcpy throughput, so memcpy is the baseline.
    compare(
        "lsb extract, 36 MB carrier, vs memcpy",
        0.9,
        || {
            extract_bits(black_box(&source), black_box(&mut extracted));
            CARRIER_BYTES / 8
        },
        || {
            copy.copy_from_slice(black_box(&source));
            black_box(&mut copy).len()
        },
    );
}

fn test_keys() -> SealKeys {
    SealKeys {
        cluster_key: ClusterKey::new([1; 32]),
        cluster_id: ClusterId([2; 32]),
        image_nonce: ImageNonce([3; 32]),
        data_key: DataKey([4; 32]),
    }
}

fn bench_seal(images: &BenchImages) {
    let limits = ImageSizeLimits::default();
    let keys = test_keys();
    let mut scratch = BufferPool::default();
    let cover = encode(
        &image::load_from_memory(
            &seal(&images.small_png, "a", &keys, &SealOptions::default(), &limits, &mut scratch).unwrap(),
        )
        .unwrap()
        .crop_imm(0, 0, 720, 360),
        ImageFormat::Png,
    );
    for (size, original) in
        [("0.43 MB", &images.small_png), ("1.8 MB", &images.large_jpeg), ("11.5 MB", &images.large_png)]
    {
        let naive = naive_seal(original, &cover);
        for (form, target, unseal_target) in
            [(SealedImageEncoding::Compact, 20.0, 4.0), (SealedImageEncoding::Stored, 60.0, 10.0)]
        {
            let options = SealOptions { form, ..SealOptions::default() };
            let name = format!("{form:?}").to_lowercase();
            compare(
                &format!("seal {name} {size}"),
                target,
                || {
                    let file = seal(original, "a", &keys, &options, &limits, &mut scratch).unwrap();
                    let length = file.len();
                    scratch.recycle(file);
                    length
                },
                || naive_seal(original, &cover).len(),
            );
            let file = seal(original, "a", &keys, &options, &limits, &mut scratch).unwrap();
            assert!(unseal(&file, &keys.cluster_key, &limits).unwrap().original == **original);
            let unseal_target = if size == "0.43 MB" { 1.0 } else { unseal_target };
            compare(
                &format!("unseal {name} {size}"),
                unseal_target,
                || unseal(&file, &keys.cluster_key, &limits).unwrap().original.len(),
                || naive_unseal(&naive).len(),
            );
        }
    }
}

/// Measures the overhead of a header with the maximum of 64 recipients. The baseline is the same seal without rights.
fn bench_rights(images: &BenchImages) {
    let (limits, keys) = (&ImageSizeLimits::default(), &test_keys());
    let rights = (0..64).map(|user| (UserId([user; 32]), 3)).collect();
    let terms = ImageAccessTerms {
        owner: Some(UserId([99; 32])),
        rights,
        expires_at_ms: Some(1_900_000_000_000),
        ..ImageAccessTerms::default()
    };
    let with_rights = SealOptions { terms, ..SealOptions::default() };
    let without_rights = SealOptions::default();
    for (size, original) in
        [("0.43 MB", &images.small_png), ("1.8 MB", &images.large_jpeg), ("11.5 MB", &images.large_png)]
    {
        let sealer = |options: &SealOptions| {
            let (options, mut scratch) = (options.clone(), BufferPool::default());
            move || {
                let file = seal(original, "a", keys, &options, limits, &mut scratch).unwrap();
                let length = file.len();
                scratch.recycle(file);
                length
            }
        };
        compare(&format!("seal {size}, 64 rights vs none"), 0.95, sealer(&with_rights), sealer(&without_rights));
        let unsealer = |options: &SealOptions| {
            let file = seal(original, "a", keys, options, limits, &mut BufferPool::default()).unwrap();
            move || unseal(&file, &keys.cluster_key, limits).unwrap().original.len()
        };
        compare(&format!("unseal {size}, 64 rights vs none"), 0.95, unsealer(&with_rights), unsealer(&without_rights));
    }
}

fn bench_labels(images: &BenchImages) {
    let limits = ImageSizeLimits::default();
    let payload = ImageLabel { usernames: (0..60).map(|user| format!("user-number-{user}")).collect(), quota: 5 };
    let json = serde_json::to_vec(&payload).unwrap();
    let mut scratch = BufferPool::default();
    for (name, file) in
        [("512 x 512 PNG", &images.small_png), ("12 MP PNG", &images.large_png), ("12 MP JPEG", &images.large_jpeg)]
    {
        for form in [SealedImageEncoding::Compact, SealedImageEncoding::Stored] {
            let ours = label(file, &payload, &limits, form, &mut scratch).unwrap();
            assert_eq!(read_label(&ours, &limits).unwrap(), payload);
            compare(
                &format!("label {name}, {}", format!("{form:?}").to_lowercase()),
                1.3,
                || {
                    let output = label(file, &payload, &limits, form, &mut scratch).unwrap();
                    let length = output.len();
                    scratch.recycle(output);
                    length
                },
                || naive_label(file, &json).len(),
            );
        }
        let ours = label(file, &payload, &limits, SealedImageEncoding::Compact, &mut scratch).unwrap();
        let naive = naive_label(file, &json);
        compare(
            &format!("read label {name}"),
            1.0,
            || read_label(&ours, &limits).unwrap().usernames.len(),
            || naive_read_label(&naive).len(),
        );
    }
}

// Naive baseline

fn cipher() -> (LessSafeKey, Nonce) {
    let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &[5; 32]).unwrap());
    (key, Nonce::assume_unique_for_key([6; 12]))
}

fn naive_seal(original: &[u8], cover: &[u8]) -> Vec<u8> {
    let (key, nonce) = cipher();
    let mut data = original.to_vec();
    key.seal_in_place_append_tag(nonce, Aad::empty(), &mut data).unwrap();
    data.splice(0..0, (data.len() as u32).to_be_bytes());
    let cover = image::load_from_memory(cover).unwrap().into_rgb8();
    let pixels = data.len() as f64 * 2.0 / 3.0;
    let width = (pixels * f64::from(cover.width()) / f64::from(cover.height())).sqrt().ceil() as u32;
    let height = (pixels / f64::from(width)).ceil() as u32;
    let mut canvas = resize(&cover, width, height, FilterType::Triangle);
    let nibble = |index: usize| data.get(index / 2).map_or(0, |byte| byte >> (4 * (1 - index % 2)) & 15);
    for y in 0..height {
        for x in 0..width {
            let mut pixel = *canvas.get_pixel(x, y);
            for channel in 0..3 {
                pixel[channel] = pixel[channel] & 0xf0 | nibble((y * width + x) as usize * 3 + channel);
            }
            canvas.put_pixel(x, y, pixel);
        }
    }
    encode(&DynamicImage::from(canvas), ImageFormat::Png)
}

fn naive_unseal(file: &[u8]) -> Vec<u8> {
    let canvas = image::load_from_memory(file).unwrap().into_rgb8();
    let mut data = Vec::new();
    let mut high_nibble = None;
    for y in 0..canvas.height() {
        for x in 0..canvas.width() {
            for sample in canvas.get_pixel(x, y).0 {
                match high_nibble.take() {
                    None => high_nibble = Some(sample << 4),
                    Some(upper) => data.push(upper | sample & 15),
                }
            }
        }
    }
    let length = u32::from_be_bytes(data[..4].try_into().unwrap()) as usize;
    let (key, nonce) = cipher();
    let mut data = data[4..4 + length].to_vec();
    key.open_in_place(nonce, Aad::empty(), &mut data).unwrap().to_vec()
}

fn naive_label(file: &[u8], json: &[u8]) -> Vec<u8> {
    let mut canvas = image::load_from_memory(file).unwrap().into_rgb8();
    let message = [&(json.len() as u32).to_be_bytes()[..], json].concat();
    for y in 0..canvas.height() {
        for x in 0..canvas.width() {
            let mut pixel = *canvas.get_pixel(x, y);
            for channel in 0..3 {
                let index = (y * canvas.width() + x) as usize * 3 + channel;
                if let Some(byte) = message.get(index / 8) {
                    pixel[channel] = pixel[channel] & 0xfe | byte >> (7 - index % 8) & 1;
                }
            }
            canvas.put_pixel(x, y, pixel);
        }
    }
    encode(&DynamicImage::from(canvas), ImageFormat::Png)
}

fn naive_read_label(file: &[u8]) -> Vec<u8> {
    let canvas = image::load_from_memory(file).unwrap().into_rgb8();
    let mut bits = canvas.pixels().flat_map(|pixel| pixel.0).map(|sample| sample & 1);
    let mut byte = || (0..8).fold(0u8, |byte, _| byte << 1 | bits.next().unwrap());
    let length = u32::from_be_bytes([byte(), byte(), byte(), byte()]);
    (0..length).map(|_| byte()).collect()
}

// Inputs

struct BenchImages {
    small_png: Vec<u8>,
    large_png: Vec<u8>,
    large_jpeg: Vec<u8>,
}

impl BenchImages {
    fn generate() -> Self {
        let mut large_jpeg = Vec::new();
        image::codecs::jpeg::JpegEncoder::new_with_quality(&mut large_jpeg, 90)
            .encode_image(&generate_photo(4000, 3000, 4.8))
            .unwrap();
        let large = image::load_from_memory(&large_jpeg).unwrap().into_rgb8();
        BenchImages {
            small_png: encode_png_level_6(&generate_photo(512, 512, 5.0)),
            large_png: encode_png_level_6(&large),
            large_jpeg,
        }
    }
}

fn encode(source: &DynamicImage, format: ImageFormat) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    source.write_to(&mut file, format).unwrap();
    file.into_inner()
}

/// Encodes a PNG with typical settings: adaptive filters and zlib level 6.
fn encode_png_level_6(source: &RgbImage) -> Vec<u8> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, source.width(), source.height());
    encoder.set_color(png::ColorType::Rgb);
    encoder.set_compression(png::Compression::Balanced);
    encoder.write_header().unwrap().write_image_data(source.as_raw()).unwrap();
    file
}

fn generate_noise(length: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..length)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32) as u8
        })
        .collect()
}

/// Generates a synthetic photo with gradients, soft shapes, edges and sensor noise.
fn generate_photo(width: u32, height: u32, grain: f32) -> RgbImage {
    let noise_samples = generate_noise((width * height * 3) as usize, 7);
    RgbImage::from_fn(width, height, |x, y| {
        let (u, v) = (x as f32 / width as f32, y as f32 / height as f32);
        let soft = (u * 9.0 + (v * 7.0).sin()).sin() * 40.0 + (v * 23.0 + u * 5.0).cos() * 20.0;
        let edge = if ((u * 13.0).sin() + (v * 11.0).cos()) > 0.4 { 35.0 } else { 0.0 };
        let fine = ((x as f32 * 0.35).sin() * (y as f32 * 0.27).cos()) * 5.0;
        let base = [120.0 + soft + edge, 110.0 + soft * 0.8 + edge * 0.6, 95.0 + soft * 0.6 - edge];
        let offset = ((y * width + x) * 3) as usize;
        Rgb(std::array::from_fn(|channel| {
            let grain = (f32::from(noise_samples[offset + channel]) / 128.0 - 1.0) * grain;
            (base[channel] + fine + grain) as u8
        }))
    })
}
