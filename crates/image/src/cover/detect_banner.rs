//! Detects the Access Denied banner, which every sealed (encrypted) image shows by default. An image that has the banner
//! but no sealed data is a copy that was altered in transit.
//!
//! The top 2:1 region of the image and a reference banner are each averaged over a 64 × 32 grid. Recompression, scaling
//! and palette reduction barely affect the cell means. The image matches if its cells correlate with the reference and
//! have a similar brightness. Correlation alone ignores absolute brightness, and brightness alone would match night
//! photos, because the banner is mostly dark background.

use crate::buffer_pool::BufferPool;
use crate::cover::draw_banner::BannerRenderer;
use crate::decode::{DecodedImage, decode};
use crate::limits::ImageSizeLimits;
use crate::probe_header::probe;

const COLUMNS: usize = 64;
const ROWS: usize = 32;
/// Narrower images have too few pixels per cell.
const MIN_WIDTH: u32 = 96;
/// An image may be this many rows shorter than a banner of its width.
const MAX_MISSING_ROWS: u64 = 2;
/// Maximum width at which the reference banner is rendered. At this width, a pixel is already a small fraction of a
/// cell.
const MAX_REFERENCE_WIDTH: u32 = 1024;
/// This threshold lies halfway between the most degraded copies and the closest lookalikes in the tests below.
const MIN_CORRELATION: f64 = 0.8;
/// Maximum mean absolute difference between cells, on a scale of 0 to 255.
const MAX_DIFFERENCE: f64 = 30.0;

/// Returns whether the image shows the Access Denied banner. Returns false if it cannot be decoded within `limits`.
pub(crate) fn contains_banner(file: &[u8], limits: &ImageSizeLimits) -> bool {
    measure_similarity(file, limits)
        .is_some_and(|similarity| similarity.correlation >= MIN_CORRELATION && similarity.difference <= MAX_DIFFERENCE)
}

/// How closely an image resembles the banner.
#[derive(Clone, Copy, Debug)]
struct BannerSimilarity {
    /// Pearson correlation, from -1 to 1.
    correlation: f64,
    /// Mean absolute difference between cells, on a scale of 0 to 255.
    difference: f64,
}

fn measure_similarity(file: &[u8], limits: &ImageSizeLimits) -> Option<BannerSimilarity> {
    let header = probe(file, limits).ok()?;
    // The banner spans the full width and is half as high, so an image that shows it is at most twice as wide as high.
    let max_banner_rows = u64::from(header.height) + MAX_MISSING_ROWS;
    let max_width = 2 * max_banner_rows;
    let has_plausible_size = header.width >= MIN_WIDTH && u64::from(header.width) <= max_width;
    if header.animated || !has_plausible_size {
        return None;
    }
    let mut no_pooling = BufferPool::new(0);
    let decoded = decode(file, &header, limits, &mut no_pooling).ok()?.into_8_bit();
    // Check the width again, because decoding may have rotated the image.
    if decoded.info.width < MIN_WIDTH {
        return None;
    }

    let actual = image_grid(&decoded);
    let expected = reference_grid(decoded.info.width.min(MAX_REFERENCE_WIDTH));
    Some(compare(&actual.means(), &expected.means()))
}

/// Measures the top of an image, where the banner would be.
fn image_grid(image: &DecodedImage) -> LumaGrid {
    let width = image.info.width as usize;
    let height = (width / 2).min(image.info.height as usize);
    let channels = image.channels();
    let mut grid = LumaGrid::new(width, height);
    for (y, row) in image.samples.chunks_exact(width * channels).take(height).enumerate() {
        grid.add_row(y, row, channels);
    }
    grid
}

/// Renders a banner of this width and measures it.
fn reference_grid(width: u32) -> LumaGrid {
    const CHANNELS: usize = 3;
    let height = width / 2;
    let renderer = BannerRenderer::new(width);
    let mut grid = LumaGrid::new(width as usize, height as usize);
    let mut row = vec![0; width as usize * CHANNELS];
    for y in 0..height {
        renderer.render_row(y, &mut row);
        grid.add_row(y as usize, &row, CHANNELS);
    }
    grid
}

fn compare(actual_cells: &[f64], expected_cells: &[f64]) -> BannerSimilarity {
    let count = actual_cells.len() as f64;
    let actual_mean = actual_cells.iter().sum::<f64>() / count;
    let expected_mean = expected_cells.iter().sum::<f64>() / count;

    let mut covariance = 0.0;
    let mut actual_variance = 0.0;
    let mut expected_variance = 0.0;
    let mut total_difference = 0.0;
    for (actual, expected) in actual_cells.iter().zip(expected_cells) {
        let actual_deviation = actual - actual_mean;
        let expected_deviation = expected - expected_mean;
        covariance += actual_deviation * expected_deviation;
        actual_variance += actual_deviation * actual_deviation;
        expected_variance += expected_deviation * expected_deviation;
        total_difference += (actual - expected).abs();
    }
    // A solid-color image has zero variance, so the lower bound prevents a division by zero.
    let divisor = (actual_variance * expected_variance).sqrt().max(1.0);
    let correlation = covariance / divisor;
    BannerSimilarity { correlation, difference: total_difference / count }
}

/// Per-cell luma (brightness) sums of an image.
struct LumaGrid {
    width: usize,
    height: usize,
    sums: Vec<u64>,
    pixel_counts: Vec<u64>,
}

impl LumaGrid {
    fn new(width: usize, height: usize) -> LumaGrid {
        LumaGrid { width, height, sums: vec![0; COLUMNS * ROWS], pixel_counts: vec![0; COLUMNS * ROWS] }
    }

    fn add_row(&mut self, y: usize, row: &[u8], channels: usize) {
        let grid_row = y * ROWS / self.height;
        for column in 0..COLUMNS {
            let cell = grid_row * COLUMNS + column;
            let start = column * self.width / COLUMNS;
            let end = (column + 1) * self.width / COLUMNS;
            let pixels = row[start * channels..end * channels].chunks_exact(channels);
            self.pixel_counts[cell] += (end - start) as u64;
            self.sums[cell] += pixels.map(|pixel| u64::from(luma(pixel))).sum::<u64>();
        }
    }

    fn means(&self) -> Vec<f64> {
        let cells = self.sums.iter().zip(&self.pixel_counts);
        cells.map(|(&sum, &count)| sum as f64 / count.max(1) as f64).collect()
    }
}

/// Returns a pixel's perceptually weighted brightness, from 0 to 255. The weights are those of BT.601, in 256ths.
fn luma(pixel: &[u8]) -> u32 {
    match *pixel {
        [red, green, blue, ..] => (77 * u32::from(red) + 150 * u32::from(green) + 29 * u32::from(blue)) / 256,
        [gray, ..] => u32::from(gray),
        [] => 0,
    }
}

#[cfg(test)]
mod tests {
    use image::codecs::jpeg::JpegEncoder;
    use image::imageops::{self, FilterType};
    use image::{DynamicImage, Rgb, RgbImage};
    use image_cloud_base::test_effort::quick_or_thorough;

    use super::*;
    use crate::cover::draw_banner::BACKGROUND;

    /// Builds a mock sealed image: the banner above an equal number of data rows.
    fn sealed_image(width: u32) -> DynamicImage {
        let renderer = BannerRenderer::new(width);
        let mut samples = vec![0; (width * width * 3) as usize];
        for (y, row) in samples.chunks_exact_mut(width as usize * 3).enumerate() {
            match u32::try_from(y).unwrap() {
                y if y < width / 2 => renderer.render_row(y, row),
                y => row.iter_mut().zip(0u32..).for_each(|(sample, x)| *sample = 0x20 | (x * x + y * 7) as u8 & 15),
            }
        }
        RgbImage::from_raw(width, width, samples).unwrap().into()
    }

    fn similarity_as_jpeg(candidate: &DynamicImage, quality: u8) -> BannerSimilarity {
        let mut file = Vec::new();
        candidate.to_rgb8().write_with_encoder(JpegEncoder::new_with_quality(&mut file, quality)).unwrap();
        measure_similarity(&file, &ImageSizeLimits::default()).unwrap()
    }

    #[test]
    fn threshold_separates_degraded_copies_from_lookalikes() {
        let mut worst_match = 1f64;
        let max_side = quick_or_thorough(512, 1080);
        for width in [512, 720, 1440] {
            let sealed = sealed_image(width).into_rgb8();
            // Upscaling behaves the same at every width, so skip the slow large cases.
            for quarters in [1, 2, 3, 4, 6, 8].into_iter().filter(|quarters| width * quarters / 4 <= max_side) {
                let side = width * quarters / 4;
                // Unlike `resize_exact`, this function is generic, so it is optimized with this crate.
                let scaled = imageops::resize(&sealed, side, side, FilterType::Nearest);
                let similarity = similarity_as_jpeg(&scaled.into(), 30);
                println!("{width} x {quarters}/4: {similarity:?}");
                worst_match = worst_match.min(similarity.correlation);
                assert!(similarity.difference < MAX_DIFFERENCE / 2.0, "{similarity:?}");
            }
        }
        let draw = |draw: &dyn Fn(f32, f32) -> [u8; 3]| {
            similarity_as_jpeg(
                &RgbImage::from_fn(640, 480, |x, y| Rgb(draw(x as f32 / 320.0, y as f32 / 320.0))).into(),
                90,
            )
        };
        let is_inside = |x: f32, y: f32, (left, top): (f32, f32), (right, bottom): (f32, f32)| {
            (left..right).contains(&x) && (top..bottom).contains(&y)
        };
        let (red, white) = ([0xe5, 0x48, 0x4d], [0xf2, 0xf2, 0xf3]);
        let mut best_mismatch = 0f64;
        for (name, similarity) in [
            ("red rectangle", draw(&|x, y| if is_inside(x, y, (0.82, 0.33), (1.18, 0.58)) { red } else { BACKGROUND })),
            ("white bar", draw(&|x, y| if is_inside(x, y, (0.3, 0.69), (1.7, 0.84)) { white } else { BACKGROUND })),
            ("dim bar", draw(&|x, y| if is_inside(x, y, (0.3, 0.69), (1.7, 0.84)) { [110; 3] } else { BACKGROUND })),
            ("background only", draw(&|_, _| BACKGROUND)),
        ] {
            println!("{name}: {similarity:?}");
            best_mismatch = best_mismatch.max(similarity.correlation);
        }
        println!("worst copy: {worst_match:.3}, closest lookalike: {best_mismatch:.3}");
        assert!(
            worst_match > MIN_CORRELATION + 0.05 && best_mismatch < MIN_CORRELATION - 0.05,
            "{worst_match} {best_mismatch}"
        );
    }

    #[test]
    fn tiny_wide_and_non_image_files_do_not_match() {
        let limits = ImageSizeLimits::default();
        let tiny = sealed_image(512).resize_exact(64, 64, FilterType::Triangle);
        let wide = RgbImage::from_pixel(900, 100, Rgb(BACKGROUND)).into();
        for candidate in [tiny, wide] {
            let mut file = Vec::new();
            candidate.to_rgb8().write_with_encoder(JpegEncoder::new_with_quality(&mut file, 90)).unwrap();
            assert!(measure_similarity(&file, &limits).is_none());
        }
        assert!(!contains_banner(b"text", &limits));
    }
}
