//! Opaque 8-bit pixels, with the scaling and rotation that photos need. The `image` crate's filters buffer 16 bytes per
//! pixel, which is too much for a 200-megapixel photo.

use std::ops::Range;

use image::metadata::Orientation;
use multiversion::multiversion;

/// A gray or RGB image.
#[derive(Clone, Debug)]
pub(crate) struct Raster {
    pub width: usize,
    pub height: usize,
    /// Samples per pixel: 1 or 3.
    pub channels: usize,
    /// Tightly packed rows, top to bottom.
    pub samples: Vec<u8>,
}

impl Raster {
    /// Takes samples with 1 to 4 channels. Transparent pixels are composited onto white, because JPEG has no alpha.
    pub fn flatten(width: usize, height: usize, channels: usize, mut samples: Vec<u8>) -> Raster {
        const WHITE: u16 = 255;
        const OPAQUE: u16 = 255;

        // Gray has one channel and RGB has three. Alpha adds one more.
        let has_alpha = channels.is_multiple_of(2);
        if !has_alpha {
            return Raster { width, height, channels, samples };
        }
        // Alpha is the last channel. The blended pixels are smaller, so they can overwrite the buffer from its start.
        let color_channels = channels - 1;
        for pixel in 0..width * height {
            let source_start = pixel * channels;
            let target_start = pixel * color_channels;
            let alpha = u16::from(samples[source_start + color_channels]);
            for channel in 0..color_channels {
                let sample = u16::from(samples[source_start + channel]);
                let blended = (sample * alpha + WHITE * (OPAQUE - alpha)) / OPAQUE;
                samples[target_start + channel] = blended as u8;
            }
        }
        samples.truncate(width * height * color_channels);
        Raster { width, height, channels: color_channels, samples }
    }

    pub fn size(&self) -> (usize, usize) {
        (self.width, self.height)
    }

    /// Scales the centered region of `crop_size` down to `target_size` by area averaging. Buffers only one row.
    pub fn crop_and_shrink(&self, crop_size: (usize, usize), target_size: (usize, usize)) -> Raster {
        if target_size == self.size() {
            return self.clone();
        }
        let channels = self.channels;
        let (crop_width, crop_height) = crop_size;
        let (width, height) = target_size;
        let left = (self.width - crop_width) / 2;
        let top = (self.height - crop_height) / 2;

        let column_coverages: Vec<Coverage> = (0..width).map(|x| coverage(x, crop_width, width)).collect();
        let mut merged_row = vec![0.0_f32; crop_width * channels];
        let mut samples = Vec::with_capacity(width * height * channels);
        for y in 0..height {
            // Average vertically: merge the source rows that this output row covers.
            merged_row.fill(0.0);
            let source_rows = coverage(y, crop_height, height);
            for (source_y, weight) in source_rows.pixels.zip(source_rows.weights) {
                let first_pixel = (top + source_y) * self.width + left;
                add_weighted(&mut merged_row, &self.samples[first_pixel * channels..], weight);
            }

            if channels == 1 {
                average_columns::<1>(&merged_row, &column_coverages, &mut samples);
            } else {
                average_columns::<3>(&merged_row, &column_coverages, &mut samples);
            }
        }
        Raster { width, height, channels, samples }
    }

    /// Applies an EXIF orientation.
    pub fn orient(self, orientation: Orientation) -> Raster {
        use Orientation::{
            FlipHorizontal, FlipVertical, Rotate90, Rotate90FlipH, Rotate180, Rotate270, Rotate270FlipH,
        };

        if orientation == Orientation::NoTransforms {
            return self;
        }
        // Every orientation amounts to mirroring the source along some of its axes, and possibly swapping the axes.
        let flips_x = matches!(orientation, FlipHorizontal | Rotate180 | Rotate270 | Rotate270FlipH);
        let flips_y = matches!(orientation, FlipVertical | Rotate180 | Rotate90 | Rotate270FlipH);
        let transposes = matches!(orientation, Rotate90 | Rotate270 | Rotate90FlipH | Rotate270FlipH);

        let (width, height) = if transposes { (self.height, self.width) } else { self.size() };
        let mut samples = Vec::with_capacity(self.samples.len());
        for y in 0..height {
            for x in 0..width {
                let (column, row) = if transposes { (y, x) } else { (x, y) };
                let source_x = if flips_x { self.width - 1 - column } else { column };
                let source_y = if flips_y { self.height - 1 - row } else { row };
                let start = (source_y * self.width + source_x) * self.channels;
                samples.extend_from_slice(&self.samples[start..start + self.channels]);
            }
        }
        Raster { width, height, channels: self.channels, samples }
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn add_weighted(sums: &mut [f32], samples: &[u8], weight: f32) {
    for (sum, &sample) in sums.iter_mut().zip(samples) {
        *sum += f32::from(sample) * weight;
    }
}

/// Shrinks a row horizontally, and appends it to `output`.
fn average_columns<const CHANNELS: usize>(row: &[f32], coverages: &[Coverage], output: &mut Vec<u8>) {
    let (pixels, _) = row.as_chunks::<CHANNELS>();
    for coverage in coverages {
        let mut averages = [0.0; CHANNELS];
        for (pixel, weight) in pixels[coverage.pixels.clone()].iter().zip(&coverage.weights) {
            for (average, sample) in averages.iter_mut().zip(pixel) {
                *average += sample * weight;
            }
        }
        let rounded = averages.map(|average| (average + 0.5) as u8);
        output.extend_from_slice(&rounded);
    }
}

/// The source pixels that one target pixel covers along one axis.
struct Coverage {
    pixels: Range<usize>,
    /// Each source pixel's share of the target pixel. The weights sum to 1.
    weights: Vec<f32>,
}

/// Returns what target pixel `index` covers when an axis shrinks from `source_len` to `target_len` pixels.
fn coverage(index: usize, source_len: usize, target_len: usize) -> Coverage {
    // Divide the axis into `source_len * target_len` units, so that every pixel boundary is an integer. For example,
    // shrinking 3 pixels to 2 gives 6 units: 2 for each source pixel, and 3 for each target pixel.
    let source_pixel_units = target_len;
    let target_pixel_units = source_len;
    let start = index * target_pixel_units;
    let end = (index + 1) * target_pixel_units;

    let pixels = (start / source_pixel_units)..end.div_ceil(source_pixel_units);
    let mut weights = Vec::with_capacity(pixels.len());
    for pixel in pixels.clone() {
        let overlap_start = start.max(pixel * source_pixel_units);
        let overlap_end = end.min((pixel + 1) * source_pixel_units);
        weights.push((overlap_end - overlap_start) as f32 / target_pixel_units as f32);
    }
    Coverage { pixels, weights }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_averages_the_centered_crop_by_area() {
        let samples = vec![255, 30, 60, 120, 255];
        let row = Raster { width: 5, height: 1, channels: 1, samples: samples.clone() };
        assert_eq!(row.crop_and_shrink((3, 1), (2, 1)).samples, [40, 100]);
        let column = Raster { width: 1, height: 5, channels: 1, samples };
        assert_eq!(column.crop_and_shrink((1, 3), (1, 2)).samples, [40, 100]);
    }

    #[test]
    fn every_size_shrinks_each_channel_like_a_gray_image() {
        let channel =
            |raster: &Raster, index: usize| Vec::from_iter(raster.samples.iter().copied().skip(index).step_by(3));
        let samples = (0..9 * 7 * 3_usize).map(|index| (index * index % 251) as u8).collect();
        let color = Raster { width: 9, height: 7, channels: 3, samples };
        for size in (1..=9).flat_map(|width| (1..=7).map(move |height| (width, height))) {
            let shrunk = color.crop_and_shrink((9, 7), size);
            for index in 0..3 {
                let gray = Raster { width: 9, height: 7, channels: 1, samples: channel(&color, index) };
                assert_eq!(channel(&shrunk, index), gray.crop_and_shrink((9, 7), size).samples, "{size:?}");
            }
        }
    }

    #[test]
    fn each_pixel_is_blended_with_white_by_its_own_alpha() {
        let raster = Raster::flatten(2, 1, 4, vec![10, 20, 30, 255, 50, 100, 150, 51]);
        assert_eq!(raster.samples, [10, 20, 30, 214, 224, 234]);
    }
}
