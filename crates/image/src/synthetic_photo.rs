//! Generates photo-like test images for the demo. The output is deterministic for a given seed.
//!
//! Each image combines smooth gradients, soft-edged shapes and slight noise. Without the noise, a PNG would compress to
//! about 1% of its size, and the demo's measurements would be meaningless.

use std::io::Cursor;
use std::ops::Range;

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

const JPEG_QUALITY: u8 = 94;
const DISC_COUNT: usize = 12;
const DISC_OPACITY: f32 = 0.85;
const WAVE_COUNT: usize = 4;

/// Generates eight images from a seed.
pub fn generate_photos(seed: u64) -> Result<Vec<SyntheticPhoto>, EncodingError> {
    generate_in_formats(seed, &FORMATS_AND_SIZES)
}

fn generate_in_formats(
    seed: u64,
    formats_and_sizes: &[(ImageFileFormat, u32, u32)],
) -> Result<Vec<SyntheticPhoto>, EncodingError> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut photos = Vec::new();
    for &(format, width, height) in formats_and_sizes {
        let canvas = render(width, height, &mut rng);
        let mut file = Cursor::new(Vec::new());
        match format {
            ImageFileFormat::Jpeg => {
                canvas.write_with_encoder(JpegEncoder::new_with_quality(&mut file, JPEG_QUALITY))?;
            }
            _ => canvas.write_with_encoder(PngEncoder::new(&mut file))?,
        }
        photos.push(SyntheticPhoto { format, size: (width, height), bytes: file.into_inner() });
    }
    Ok(photos)
}

fn render(width: u32, height: u32, rng: &mut Xoshiro256PlusPlus) -> RgbImage {
    let scene = Scene::random(width as f32, height as f32, rng);
    let mut noise = vec![0u8; width as usize * height as usize];
    rng.fill_bytes(&mut noise);

    let mut samples = Vec::with_capacity(noise.len() * 3);
    for (index, random_byte) in noise.iter().enumerate() {
        let x = (index % width as usize) as f32;
        let y = (index / width as usize) as f32;
        let color = scene.color_at(x, y);
        // The sum of two random nibbles is between 0 and 30, and mostly near the middle. Map it to the range −5 to 5.
        let nibble_sum = f32::from(random_byte & 0x0f) + f32::from(random_byte >> 4);
        let sensor_noise = nibble_sum / 3.0 - 5.0;
        samples.extend(color.map(|value| (value + sensor_noise).round().clamp(0.0, 255.0) as u8));
    }
    RgbImage::from_raw(width, height, samples).expect("buffer has three samples per pixel")
}

/// Red, green and blue, on a scale of 0 to 255.
type Color = [f32; 3];

/// The content of an image: a gradient between four corner colors, discs in front of it, and a texture of waves.
struct Scene {
    width: f32,
    height: f32,
    top_left: Color,
    top_right: Color,
    bottom_left: Color,
    bottom_right: Color,
    discs: Vec<Disc>,
    waves: Vec<Wave>,
}

impl Scene {
    fn random(width: f32, height: f32, rng: &mut Xoshiro256PlusPlus) -> Scene {
        let top_left = random_color(90.0..240.0, rng);
        let top_right = random_color(90.0..240.0, rng);
        let bottom_left = random_color(20.0..160.0, rng);
        let bottom_right = random_color(20.0..160.0, rng);

        let disc_colors: Vec<Color> = (0..DISC_COUNT).map(|_| random_color(10.0..245.0, rng)).collect();
        let mut discs = Vec::new();
        for color in disc_colors {
            discs.push(Disc {
                x: rng.random_range(0.0..width),
                y: rng.random_range(0.0..height),
                radius: rng.random_range(0.05..0.3) * height,
                color,
            });
        }

        let waves = (0..WAVE_COUNT).map(|_| Wave::random(rng)).collect();
        Scene { width, height, top_left, top_right, bottom_left, bottom_right, discs, waves }
    }

    fn color_at(&self, x: f32, y: f32) -> Color {
        let x_fraction = x / self.width;
        let y_fraction = y / self.height;
        let texture: f32 = self.waves.iter().map(|wave| wave.brightness_at(x, y)).sum();

        let mut color = [0.0; 3];
        for (channel, value) in color.iter_mut().enumerate() {
            let top = interpolate(self.top_left[channel], self.top_right[channel], x_fraction);
            let bottom = interpolate(self.bottom_left[channel], self.bottom_right[channel], x_fraction);
            *value = interpolate(top, bottom, y_fraction) + texture;
        }

        // The edge of a disc fades over 2% of the image height.
        let edge_width = self.height / 50.0;
        for disc in &self.discs {
            let is_outside_bounding_box = (y - disc.y).abs() > disc.radius || (x - disc.x).abs() > disc.radius;
            if is_outside_bounding_box {
                continue;
            }
            let distance = ((x - disc.x).powi(2) + (y - disc.y).powi(2)).sqrt();
            let depth_inside_disc = disc.radius - distance;
            let opacity = (depth_inside_disc / edge_width).clamp(0.0, 1.0) * DISC_OPACITY;
            if opacity > 0.0 {
                for (value, disc_value) in color.iter_mut().zip(disc.color) {
                    *value = interpolate(*value, disc_value + texture, opacity);
                }
            }
        }
        color
    }
}

/// A soft-edged disc, standing in for a hill, a sun or a face.
struct Disc {
    x: f32,
    y: f32,
    radius: f32,
    color: Color,
}

/// A sine wave of brightness across the whole image.
struct Wave {
    frequency_x: f32,
    frequency_y: f32,
    amplitude: f32,
}

impl Wave {
    fn random(rng: &mut Xoshiro256PlusPlus) -> Wave {
        let direction = rng.random_range(0.0..std::f32::consts::TAU);
        let pixels_per_radian = rng.random_range(6.0..60.0);
        let amplitude = rng.random_range(1.0..5.0);
        Wave {
            frequency_x: direction.cos() / pixels_per_radian,
            frequency_y: direction.sin() / pixels_per_radian,
            amplitude,
        }
    }

    fn brightness_at(&self, x: f32, y: f32) -> f32 {
        (x * self.frequency_x + y * self.frequency_y).sin() * self.amplitude
    }
}

fn random_color(range: Range<f32>, rng: &mut Xoshiro256PlusPlus) -> Color {
    std::array::from_fn(|_| rng.random_range(range.clone()))
}

fn interpolate(from: f32, to: f32, fraction: f32) -> f32 {
    from * (1.0 - fraction) + to * fraction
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
