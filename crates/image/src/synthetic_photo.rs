//! Generates photo-like test images for the demo. The output is deterministic for a given seed.
//!
//! Each image combines smooth gradients, soft-edged shapes and slight noise. Without the noise, a PNG would compress to
//! about 1% of its size, and the demo's measurements would be meaningless.

use std::io::Cursor;

use image::codecs::jpeg::JpegEncoder;
use image::{ImageFormat, RgbImage};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt, SeedableRng};

use crate::Format;

/// An encoder failure, which indicates a bug.
pub use image::ImageError as EncodingError;

/// A generated image file.
#[derive(Clone, Debug)]
pub struct Photograph {
    /// JPEG or PNG.
    pub format: Format,
    /// Width and height in pixels.
    pub size: (u32, u32),
    /// The encoded file.
    pub bytes: Vec<u8>,
}

/// Typical formats and sizes from phones, screens and web pages.
const FORMATS_AND_SIZES: [(Format, u32, u32); 8] = [
    (Format::Jpeg, 640, 480),
    (Format::Png, 640, 480),
    (Format::Jpeg, 1024, 768),
    (Format::Png, 800, 600),
    (Format::Jpeg, 1280, 720),
    (Format::Png, 1024, 768),
    (Format::Jpeg, 1600, 1200),
    (Format::Jpeg, 1920, 1080),
];

/// Generates eight images from a seed.
pub fn photographs(seed: u64) -> Result<Vec<Photograph>, EncodingError> {
    let mut generator = Xoshiro256PlusPlus::seed_from_u64(seed);
    let make = |(format, width, height)| {
        let picture = paint(width, height, &mut generator);
        let mut file = Cursor::new(Vec::new());
        match format {
            Format::Jpeg => picture.write_with_encoder(JpegEncoder::new_with_quality(&mut file, 94))?,
            _ => picture.write_to(&mut file, ImageFormat::Png)?,
        }
        Ok(Photograph { format, size: (width, height), bytes: file.into_inner() })
    };
    FORMATS_AND_SIZES.into_iter().map(make).collect()
}

/// A soft-edged disc, standing in for a hill, a sun or a face.
struct Disc {
    x: f32,
    y: f32,
    radius: f32,
    colour: [f32; 3],
}

fn paint(width: u32, height: u32, generator: &mut Xoshiro256PlusPlus) -> RgbImage {
    let mut colour = |darkest: f32, lightest: f32| [(); 3].map(|()| generator.random_range(darkest..lightest));
    let corners = [colour(90.0, 240.0), colour(90.0, 240.0), colour(20.0, 160.0), colour(20.0, 160.0)];
    let colours: Vec<[f32; 3]> = (0..12).map(|_| colour(10.0, 245.0)).collect();
    let (width_f, height_f) = (width as f32, height as f32);
    let discs: Vec<Disc> = colours
        .into_iter()
        .map(|colour| Disc {
            x: generator.random_range(0.0..width_f),
            y: generator.random_range(0.0..height_f),
            radius: generator.random_range(0.05..0.3) * height_f,
            colour,
        })
        .collect();
    let waves: Vec<(f32, f32, f32)> = (0..4)
        .map(|_| {
            let direction = generator.random_range(0.0..std::f32::consts::TAU);
            let length = generator.random_range(6.0..60.0);
            (direction.cos() / length, direction.sin() / length, generator.random_range(1.0..5.0))
        })
        .collect();
    let mut noise = vec![0u8; width as usize * height as usize];
    generator.fill_bytes(&mut noise);

    let mut pixels = Vec::with_capacity(noise.len() * 3);
    for (position, grain) in noise.iter().enumerate() {
        let x = (position % width as usize) as f32;
        let y = (position / width as usize) as f32;
        let (across, down) = (x / width_f, y / height_f);
        let texture: f32 =
            waves.iter().map(|(along_x, along_y, height)| (x * along_x + y * along_y).sin() * height).sum();
        let mut pixel = [0.0; 3];
        for (channel, value) in pixel.iter_mut().enumerate() {
            let top = corners[0][channel] * (1.0 - across) + corners[1][channel] * across;
            let bottom = corners[2][channel] * (1.0 - across) + corners[3][channel] * across;
            *value = top * (1.0 - down) + bottom * down + texture;
        }
        for disc in &discs {
            let distance = ((x - disc.x).powi(2) + (y - disc.y).powi(2)).sqrt();
            // A disc is solid inside, and its edge fades over 2% of the image height.
            let cover = ((disc.radius - distance) / (height_f / 50.0)).clamp(0.0, 1.0) * 0.85;
            if cover > 0.0 {
                for (value, colour) in pixel.iter_mut().zip(disc.colour) {
                    *value = *value * (1.0 - cover) + (colour + texture) * cover;
                }
            }
        }
        // Sensor noise in the range −5 to 5. Summing two uniform values concentrates it near 0.
        let brightness = (f32::from(grain & 15) + f32::from(grain >> 4)) / 3.0 - 5.0;
        pixels.extend(pixel.map(|value| (value + brightness).round().clamp(0.0, 255.0) as u8));
    }
    RgbImage::from_raw(width, height, pixels).expect("three samples were pushed for every pixel")
}
