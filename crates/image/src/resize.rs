//! Downscaled copies and previews of photos, for viewing only. All metadata except the color profile is stripped,
//! including the GPS location.

use image::codecs::jpeg::JpegEncoder;
use image::imageops::FilterType;
use image::{DynamicImage, GrayImage, ImageEncoder, RgbImage, RgbaImage};
use serde::{Deserialize, Serialize};

use crate::buffer_pool::BufferPool;
use crate::decode::{DecodedImage, corruption_error, decode};
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;
use crate::probe_header::probe;

/// Maximum width or height of a downscaled copy, in pixels. Larger than most screens.
pub const MAX_SIDE: u32 = 2560;

/// JPEG quality of a downscaled copy, out of 100.
const JPEG_QUALITY: u8 = 85;
const PREVIEW_QUALITY: u8 = 70;

/// The level of detail in a preview.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PreviewKind {
    /// Shows only brightness and colors.
    Blurred,
    /// Shows recognizable content.
    Sharp,
}

impl PreviewKind {
    /// Returns the maximum width or height, in pixels.
    const fn max_side(self) -> u32 {
        match self {
            PreviewKind::Blurred => 16,
            PreviewKind::Sharp => 480,
        }
    }
}

/// Creates a downscaled JPEG copy. Returns `None` for animations and for formats that cannot be decoded, such as HEIC.
///
/// # Errors
/// Fails if the image is corrupt or exceeds the limits.
pub fn downscale(file: &[u8], limits: &ImageSizeLimits) -> Result<Option<Vec<u8>>, ImageError> {
    resize_to_jpeg(file, MAX_SIDE, JPEG_QUALITY, limits)
}

/// Creates a JPEG preview. Returns `None` in the same cases as [`downscale`].
///
/// # Errors
/// Fails if the image is corrupt or exceeds the limits.
pub fn preview(file: &[u8], kind: PreviewKind, limits: &ImageSizeLimits) -> Result<Option<Vec<u8>>, ImageError> {
    resize_to_jpeg(file, kind.max_side(), PREVIEW_QUALITY, limits)
}

fn resize_to_jpeg(
    file: &[u8],
    max_side: u32,
    quality: u8,
    limits: &ImageSizeLimits,
) -> Result<Option<Vec<u8>>, ImageError> {
    let image_info = match probe(file, limits) {
        Err(ImageError::NotDecoded { .. }) => return Ok(None),
        image_info => image_info?,
    };
    if image_info.animated {
        return Ok(None);
    }
    let DecodedImage { info, samples, .. } = match decode(file, &image_info, limits, &mut BufferPool::new(0)) {
        Err(ImageError::NotDecoded { .. }) => return Ok(None),
        decoded => decoded?.into_8_bit(),
    };
    let (width, height) = (info.width, info.height);
    let pixels = match info.color_type.samples() {
        1 => GrayImage::from_raw(width, height, samples).map(DynamicImage::ImageLuma8),
        2 => image::GrayAlphaImage::from_raw(width, height, samples).map(DynamicImage::ImageLumaA8),
        3 => RgbImage::from_raw(width, height, samples).map(DynamicImage::ImageRgb8),
        _ => RgbaImage::from_raw(width, height, samples).map(DynamicImage::ImageRgba8),
    };
    let pixels = pixels
        .ok_or_else(|| corruption_error(image_info.format, &"pixel data is smaller than the header specifies"))?;
    let pixels =
        if width.max(height) > max_side { pixels.resize(max_side, max_side, FilterType::Triangle) } else { pixels };
    let pixels = if pixels.color().has_alpha() { flatten_on_white(&pixels.to_rgba8()) } else { pixels };
    let mut output = Vec::new();
    let mut encoder = JpegEncoder::new_with_quality(&mut output, quality);
    if let Some(profile) = info.icc_profile.filter(|_| max_side == MAX_SIDE) {
        // Omitting the profile only reduces color accuracy, so previews do without it.
        let _ = encoder.set_icc_profile(profile.into_owned());
    }
    pixels.write_with_encoder(encoder).map_err(|error| corruption_error(image_info.format, &error))?;
    Ok(Some(output))
}

/// Composites the image onto a white background, because JPEG has no transparency.
fn flatten_on_white(pixels: &RgbaImage) -> DynamicImage {
    let blend = |sample: u8, alpha: u8| {
        let (sample, alpha) = (u16::from(sample), u16::from(alpha));
        ((sample * alpha + 255 * (255 - alpha)) / 255) as u8
    };
    let opaque = RgbImage::from_fn(pixels.width(), pixels.height(), |x, y| {
        let [red, green, blue, alpha] = pixels.get_pixel(x, y).0;
        image::Rgb([red, green, blue].map(|sample| blend(sample, alpha)))
    });
    DynamicImage::ImageRgb8(opaque)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downscaled_copy_has_no_exif() {
        let mut jpeg = Vec::new();
        JpegEncoder::new(&mut jpeg).encode_image(&RgbImage::new(3000, 10)).unwrap();
        let exif = b"\xff\xe1\0\x1eExif\0\0MM\0*\0\0\0\x08\0\0\0\0\0\0location";
        let original = [&jpeg[..2], exif, &jpeg[2..]].concat();
        let downscaled = downscale(&original, &ImageSizeLimits::default()).unwrap().unwrap();
        assert_eq!(probe(&downscaled, &ImageSizeLimits::default()).unwrap().width, MAX_SIDE);
        let text = String::from_utf8_lossy(&downscaled);
        assert!(!text.contains("Exif") && !text.contains("location"));
    }
}
