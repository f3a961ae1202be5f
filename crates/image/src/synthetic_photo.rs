//! Generates photo-like test images for the demo. The output is deterministic for a given seed.
//!
//! Each image combines smooth gradients, soft-edged shapes and slight noise. Without the noise, a PNG would compress to
//! about 1% of its size, and the demo's measurements would be meaningless.

use std::io::Cursor;

use image::RgbImage;
use image::codecs::jpeg::JpegEncoder;
use image::codecs::png::PngEncoder;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt, SeedableRng};

use crate::ImageFileFormat;

/// An encoder failure, which indicates a bug.
pub use image::ImageError as EncodingError;

/// A generated image file.
#[derive(Clone, Debug)]
pub struct SyntheticPhoto {
    /// JPEG or PNG.
    pub format: ImageFileFormat,
    /// Width and height in pixels.
    pub size: (u32, u32),
    /// The encoded file.
    pub bytes: Vec<u8>,
}

/// Typical formats and sizes from phones, screens and web pages.
const FORMATS_AND_SIZES: [(ImageFileFormat, u32, u32); 8] = [
    (ImageFileFormat::Jpeg, 640, 480),
    (ImageFileFormat::Png, 640, 480),
    (ImageFileFormat::Jpeg, 1024, 768),
    (ImageFileFormat::Png, 800, 600),
    (ImageFileFormat::Jpeg, 1280, 720),
    (ImageFileFormat::Png, 1024, 768),
    (ImageFileFormat::Jpeg, 1600, 1200),
    (ImageFileFormat::Jpeg, 1920, 1080),
];

/// Generates eight images from a seed.
pub fn generate_photos(seed: u64) -> Result<Vec<SyntheticPhoto>, EncodingError> {
    generate_in_formats(seed, &FORMATS_AND_SIZES)
}

fn generate_in_formats(
    seed: u64,
    formats_and_sizes: &[(ImageFileFormat, u32, u32)],
) -> Result<Vec<SyntheticPhoto>, EncodingError> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let generate = |(format, width, height)| {
        let canvas = render(width, height, &mut rng);
        let mut file = Cursor::new(Vec::new());
        match format {
            ImageFileFormat::Jpeg => canvas.write_with_encoder(JpegEncoder::new_with_quality(&mut file, 94))?,
            _ => canvas.write_with_encoder(PngEncoder::new(&mut file))?,
        }
        Ok(SyntheticPhoto { format, size: (width, height), bytes: file.into_inner() })
    };
    formats_and_sizes.iter().copied().map(generate).collect()
}

/// A soft-edged disc, standing in for a hill, a sun or a face.
struct SyntheticPhotoCircle {
    x: f32,
    y: f32,
    radius: f32,
    color: [f32; 3],
}

fn render(width: u32, height: u32, rng: &mut Xoshiro256PlusPlus) -> RgbImage {
    let mut random_color = |min: f32, max: f32| [(); 3].map(|()| rng.random_range(min..max));
    let corners =
        [random_color(90.0, 240.0), random_color(90.0, 240.0), random_color(20.0, 160.0), random_color(20.0, 160.0)];
    let colors: Vec<[f32; 3]> = (0..12).map(|_| random_color(10.0, 245.0)).collect();
    let (width_f, height_f) = (width as f32, height as f32);
    let discs: Vec<SyntheticPhotoCircle> = colors
        .into_iter()
        .map(|color| SyntheticPhotoCircle {
            x: rng.random_range(0.0..width_f),
            y: rng.random_range(0.0..height_f),
            radius: rng.random_range(0.05..0.3) * height_f,
            color,
        })
        .collect();
    let waves: Vec<(f32, f32, f32)> = (0..4)
        .map(|_| {
            let direction = rng.random_range(0.0..std::f32::consts::TAU);
            let wavelength = rng.random_range(6.0..60.0);
            (direction.cos() / wavelength, direction.sin() / wavelength, rng.random_range(1.0..5.0))
        })
        .collect();
    let mut noise = vec![0u8; width as usize * height as usize];
    rng.fill_bytes(&mut noise);

    let mut pixels = Vec::with_capacity(noise.len() * 3);
    for (index, grain) in noise.iter().enumerate() {
        let x = (index % width as usize) as f32;
        let y = (index / width as usize) as f32;
        let (u, v) = (x / width_f, y / height_f);
        let texture: f32 = waves
            .iter()
            .map(|(frequency_x, frequency_y, amplitude)| (x * frequency_x + y * frequency_y).sin() * amplitude)
            .sum();
        let mut pixel = [0.0; 3];
        for (channel, value) in pixel.iter_mut().enumerate() {
            let top = corners[0][channel] * (1.0 - u) + corners[1][channel] * u;
            let bottom = corners[2][channel] * (1.0 - u) + corners[3][channel] * u;
            *value = top * (1.0 - v) + bottom * v + texture;
        }
        for disc in &discs {
            if (y - disc.y).abs() > disc.radius || (x - disc.x).abs() > disc.radius {
                continue;
            }
            let distance = ((x - disc.x).powi(2) + (y - disc.y).powi(2)).sqrt();
            // A disc is solid inside, and its edge fades over 2% of the image height.
            let opacity = ((disc.radius - distance) / (height_f / 50.0)).clamp(0.0, 1.0) * 0.85;
            if opacity > 0.0 {
                for (value, color) in pixel.iter_mut().zip(disc.color) {
                    *value = *value * (1.0 - opacity) + (color + texture) * opacity;
                }
            }
        }
        // Sensor noise in the range −5 to 5. Summing two uniform values concentrates it near 0.
        let sensor_noise = (f32::from(grain & 15) + f32::from(grain >> 4)) / 3.0 - 5.0;
        pixels.extend(pixel.map(|value| (value + sensor_noise).round().clamp(0.0, 255.0) as u8));
    }
    RgbImage::from_raw(width, height, pixels).expect("buffer has three samples per pixel")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn photos_depend_only_on_the_seed() {
        for format in [ImageFileFormat::Jpeg, ImageFileFormat::Png] {
            let file = |seed| generate_in_formats(seed, &[(format, 64, 48)]).unwrap().remove(0).bytes;
            assert!(file(42) == file(42), "{format:?}");
            assert!(file(42) != file(43), "{format:?}");
        }
    }
}
