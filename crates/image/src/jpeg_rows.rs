//! Passes a [`Raster`] to the JPEG encoder. The encoder's own conversion of RGB loads each sample separately, which takes
//! a quarter of its time. The loop here vectorizes, and yields the same bytes.

use jpeg_encoder::{ImageBuffer, JpegColorType, rgb_to_ycbcr};
use multiversion::multiversion;

use crate::raster::Raster;

impl ImageBuffer for &Raster {
    fn get_jpeg_color_type(&self) -> JpegColorType {
        if self.channels == 1 { JpegColorType::Luma } else { JpegColorType::Ycbcr }
    }

    fn width(&self) -> u16 {
        self.width as u16
    }

    fn height(&self) -> u16 {
        self.height as u16
    }

    fn fill_buffers(&self, y: u16, [luma, blue, red, _]: &mut [Vec<u8>; 4]) {
        let row_length = self.width * self.channels;
        let row = &self.samples[usize::from(y) * row_length..][..row_length];
        if self.channels == 1 {
            luma.extend_from_slice(row);
            return;
        }
        let luma = grow(luma, self.width);
        let blue = grow(blue, self.width);
        let red = grow(red, self.width);
        convert_row(row, luma, blue, red);
    }
}

/// Appends `count` samples, and returns them.
fn grow(plane: &mut Vec<u8>, count: usize) -> &mut [u8] {
    let start = plane.len();
    plane.resize(start + count, 0);
    &mut plane[start..]
}

#[multiversion(targets("x86_64+avx2"))]
fn convert_row(rgb: &[u8], luma: &mut [u8], blue: &mut [u8], red: &mut [u8]) {
    let (pixels, _) = rgb.as_chunks::<3>();
    for (((&[r, g, b], luma), blue), red) in pixels.iter().zip(luma).zip(blue).zip(red) {
        (*luma, *blue, *red) = rgb_to_ycbcr(r, g, b);
    }
}

#[cfg(test)]
mod tests {
    use jpeg_encoder::{ColorType, Encoder};

    use super::*;

    #[test]
    fn rows_of_any_width_encode_like_the_library() {
        for (channels, color_type) in [(1, ColorType::Luma), (3, ColorType::Rgb)] {
            for width in 1..=70 {
                let samples = (0..width * 19 * channels).map(|index| (index * index % 256) as u8).collect();
                let raster = Raster { width, height: 19, channels, samples };
                let mut expected = Vec::new();
                Encoder::new(&mut expected, 100).encode(&raster.samples, width as u16, 19, color_type).unwrap();
                let mut actual = Vec::new();
                Encoder::new(&mut actual, 100).encode_image(&raster).unwrap();
                assert!(actual == expected, "width {width}, {channels} channels");
            }
        }
    }
}
