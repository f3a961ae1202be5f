//! Opaque 8-bit pixels, with the scaling and rotation that photos need. The `image` crate's filters buffer 16 bytes per
//! pixel, which is too much for a 200-megapixel photo.

use std::ops::Range;

use image::metadata::Orientation;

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
        if channels % 2 == 1 {
            return Raster { width, height, channels, samples };
        }
        let colors = channels - 1;
        for pixel in 0..width * height {
            let alpha = u16::from(samples[pixel * channels + colors]);
            for color in 0..colors {
                let sample = u16::from(samples[pixel * channels + color]);
                samples[pixel * colors + color] = ((sample * alpha + 255 * (255 - alpha)) / 255) as u8;
            }
        }
        samples.truncate(width * height * colors);
        Raster { width, height, channels: colors, samples }
    }

    pub fn size(&self) -> (usize, usize) {
        (self.width, self.height)
    }

    /// Scales the centered region of size `crop` down to `size` by area averaging. Buffers only one row.
    pub fn crop_and_shrink(&self, crop: (usize, usize), size: (usize, usize)) -> Raster {
        let (channels, (width, height)) = (self.channels, size);
        let (left, top) = ((self.width - crop.0) / 2, (self.height - crop.1) / 2);
        let columns: Vec<_> = (0..width).map(|x| coverage(x, crop.0, width)).collect();
        let mut row = vec![0.0_f32; crop.0 * channels];
        let mut samples = Vec::with_capacity(width * height * channels);
        for y in 0..height {
            row.fill(0.0);
            let (source_rows, weights) = coverage(y, crop.1, height);
            for (source_y, weight) in source_rows.zip(weights) {
                let source = &self.samples[((top + source_y) * self.width + left) * channels..];
                row.iter_mut().zip(source).for_each(|(sum, &sample)| *sum += f32::from(sample) * weight);
            }
            for (source_columns, weights) in &columns {
                for channel in 0..channels {
                    let terms =
                        source_columns.clone().zip(weights).map(|(x, weight)| row[x * channels + channel] * weight);
                    samples.push((terms.sum::<f32>() + 0.5) as u8);
                }
            }
        }
        Raster { width, height, channels, samples }
    }

    /// Applies an EXIF orientation.
    pub fn orient(self, orientation: Orientation) -> Raster {
        if orientation == Orientation::NoTransforms {
            return self;
        }
        let code = orientation.to_exif();
        let (transposes, flips_x, flips_y) = (code >= 5, matches!(code, 2 | 3 | 7 | 8), matches!(code, 3 | 4 | 6 | 7));
        let (width, height) = if transposes { (self.height, self.width) } else { self.size() };
        let mut samples = Vec::with_capacity(self.samples.len());
        for y in 0..height {
            for x in 0..width {
                let (x, y) = if transposes { (y, x) } else { (x, y) };
                let x = if flips_x { self.width - 1 - x } else { x };
                let y = if flips_y { self.height - 1 - y } else { y };
                samples.extend_from_slice(&self.samples[(y * self.width + x) * self.channels..][..self.channels]);
            }
        }
        Raster { width, height, channels: self.channels, samples }
    }
}

/// Returns the source pixels that target pixel `index` covers along one axis, and their weights, which sum to 1.
fn coverage(index: usize, source_len: usize, target_len: usize) -> (Range<usize>, Vec<f32>) {
    // In these units, a source pixel is `target_len` long and a target pixel is `source_len` long.
    let (start, end) = (index * source_len, (index + 1) * source_len);
    let pixels = start / target_len..end.div_ceil(target_len);
    let overlap = |pixel: usize| end.min((pixel + 1) * target_len) - start.max(pixel * target_len);
    (pixels.clone(), pixels.map(|pixel| overlap(pixel) as f32 / source_len as f32).collect())
}
