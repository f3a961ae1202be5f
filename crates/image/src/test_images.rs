//! Generates the test images that a command such as `client 1 5` sends (client 1, five requests). Images are seeded by
//! client and request number, so every run sends the same ones.

use std::io::Cursor;

use image::codecs::jpeg::JpegEncoder;
use image::codecs::png::PngEncoder;
use image::{ImageError, Rgb, RgbImage};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const WIDTH: u32 = 640;
const HEIGHT: u32 = 480;

/// The horizon is a sine wave. Its mean position and its amplitude are fractions of the image height.
const MEAN_HORIZON: f32 = 0.55;
const HILL_HEIGHT: f32 = 0.15;
/// About one period of the sine, in radians.
const FULL_WAVE: f32 = 6.0;

/// A generated file.
#[derive(Debug)]
#[non_exhaustive]
pub struct TestImage {
    pub name: String,
    pub file: Vec<u8>,
}

/// Draws hills under a sky, with photo-like noise. Even-numbered requests get a JPEG, odd-numbered ones a PNG.
pub fn generate(client: u32, request: u32) -> Result<TestImage, ImageError> {
    let seed = (u64::from(client) << 32) | u64::from(request);
    let mut rng = StdRng::seed_from_u64(seed);
    let sky: [u8; 3] = rng.random();
    let ground: [u8; 3] = rng.random();
    let waves = rng.random_range(1.0..4.0_f32);
    let phase = rng.random_range(0.0..FULL_WAVE);

    let pixels = RgbImage::from_fn(WIDTH, HEIGHT, |x, y| {
        let x_fraction = x as f32 / WIDTH as f32;
        let angle = waves * FULL_WAVE * x_fraction + phase;
        let horizon = HEIGHT as f32 * (MEAN_HORIZON + HILL_HEIGHT * angle.sin());
        let color = if (y as f32) < horizon { sky } else { ground };
        // The brightness rises from 60% at the top to 100% at the bottom.
        let shade = 0.6 + 0.4 * (y as f32 / HEIGHT as f32);
        let grain: u8 = rng.random_range(0..12);
        Rgb(color.map(|channel| ((f32::from(channel) * shade) as u8).saturating_add(grain)))
    });

    let mut file = Cursor::new(Vec::new());
    let extension = if request.is_multiple_of(2) {
        pixels.write_with_encoder(JpegEncoder::new(&mut file))?;
        "jpg"
    } else {
        pixels.write_with_encoder(PngEncoder::new(&mut file))?;
        "png"
    };
    Ok(TestImage { name: format!("picture-{client}-{request}.{extension}"), file: file.into_inner() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_depends_only_on_client_and_request_number() {
        let image_bytes = |client, request| generate(client, request).unwrap().file;
        assert_eq!(image_bytes(1, 1), image_bytes(1, 1));
        assert_ne!(image_bytes(1, 1), image_bytes(2, 1));
        assert_ne!(image_bytes(1, 1), image_bytes(1, 3));
        for request in [1, 2] {
            let decoded = image::load_from_memory(&image_bytes(1, request)).unwrap();
            assert_eq!((decoded.width(), decoded.height()), (WIDTH, HEIGHT));
        }
    }
}
