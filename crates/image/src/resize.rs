//! Downscaled copies and previews of photos, for viewing only. All metadata except the color profile is stripped,
//! including the GPS location.

use image::codecs::jpeg::JpegEncoder;
use image::imageops::FilterType;
use image::{DynamicImage, GrayImage, ImageEncoder, RgbImage, RgbaImage};
use serde::{Deserialize, Serialize};

use crate::buffer_pool::Scratch;
use crate::decode::{Decoded, damaged, decode};
use crate::error::ImageError;
use crate::limits::Limits;
use crate::probe::probe;

/// Maximum width or height of a downscaled copy, in pixels. Larger than most screens.
pub const SIDE: u32 = 2560;

/// JPEG quality of a downscaled copy, out of 100.
const QUALITY: u8 = 85;
const PREVIEW_QUALITY: u8 = 70;

/// The level of detail in a preview.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preview {
    /// Shows only brightness and colors.
    Blurred,
    /// Shows recognizable content.
    Sharp,
}

impl Preview {
    /// Returns the maximum width or height, in pixels.
    const fn side(self) -> u32 {
        match self {
            Preview::Blurred => 16,
            Preview::Sharp => 480,
        }
    }
}

/// Creates a downscaled JPEG copy. Returns `None` for animations and for formats that cannot be decoded, such as HEIC.
///
/// # Errors
/// Fails if the image is corrupt or exceeds the limits.
pub fn smaller(file: &[u8], limits: &Limits) -> Result<Option<Vec<u8>>, ImageError> {
    copy(file, SIDE, QUALITY, limits)
}

/// Creates a JPEG preview. Returns `None` in the same cases as [`smaller`].
///
/// # Errors
/// Fails if the image is corrupt or exceeds the limits.
pub fn preview(file: &[u8], kind: Preview, limits: &Limits) -> Result<Option<Vec<u8>>, ImageError> {
    copy(file, kind.side(), PREVIEW_QUALITY, limits)
}

fn copy(file: &[u8], side: u32, quality: u8, limits: &Limits) -> Result<Option<Vec<u8>>, ImageError> {
    let probed = match probe(file, limits) {
        Err(ImageError::NotDecoded { .. }) => return Ok(None),
        probed => probed?,
    };
    if probed.animated {
        return Ok(None);
    }
    let Decoded { info, samples, .. } = match decode(file, &probed, limits, &mut Scratch::new(0)) {
        Err(ImageError::NotDecoded { .. }) => return Ok(None),
        decoded => decoded?.with_8_bits(),
    };
    let (width, height) = (info.width, info.height);
    let picture = match info.color_type.samples() {
        1 => GrayImage::from_raw(width, height, samples).map(DynamicImage::ImageLuma8),
        2 => image::GrayAlphaImage::from_raw(width, height, samples).map(DynamicImage::ImageLumaA8),
        3 => RgbImage::from_raw(width, height, samples).map(DynamicImage::ImageRgb8),
        _ => RgbaImage::from_raw(width, height, samples).map(DynamicImage::ImageRgba8),
    };
    let picture = picture.ok_or_else(|| damaged(probed.format, &"it is not as large as its header says"))?;
    let picture = if width.max(height) > side { picture.resize(side, side, FilterType::Triangle) } else { picture };
    let picture = if picture.color().has_alpha() { on_white(&picture.to_rgba8()) } else { picture };
    let mut copy = Vec::new();
    let mut encoder = JpegEncoder::new_with_quality(&mut copy, quality);
    if let Some(profile) = info.icc_profile.filter(|_| side == SIDE) {
        // Omitting the profile only reduces color accuracy, so previews do without it.
        let _ = encoder.set_icc_profile(profile.into_owned());
    }
    picture.write_with_encoder(encoder).map_err(|error| damaged(probed.format, &error))?;
    Ok(Some(copy))
}

/// Composites the image onto a white background, because JPEG has no transparency.
fn on_white(picture: &RgbaImage) -> DynamicImage {
    let mix = |sample: u8, alpha: u8| {
        let (sample, alpha) = (u16::from(sample), u16::from(alpha));
        ((sample * alpha + 255 * (255 - alpha)) / 255) as u8
    };
    let opaque = RgbImage::from_fn(picture.width(), picture.height(), |x, y| {
        let [red, green, blue, alpha] = picture.get_pixel(x, y).0;
        image::Rgb([red, green, blue].map(|sample| mix(sample, alpha)))
    });
    DynamicImage::ImageRgb8(opaque)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_is_scaled_down_and_has_no_exif_data() {
        let mut jpeg = Vec::new();
        JpegEncoder::new(&mut jpeg).encode_image(&RgbImage::new(3000, 10)).unwrap();
        let exif = b"\xff\xe1\0\x1eExif\0\0MM\0*\0\0\0\x08\0\0\0\0\0\0location";
        let original = [&jpeg[..2], exif, &jpeg[2..]].concat();
        let copy = smaller(&original, &Limits::default()).unwrap().unwrap();
        assert_eq!(probe(&copy, &Limits::default()).unwrap().width, SIDE);
        let text = String::from_utf8_lossy(&copy);
        assert!(!text.contains("Exif") && !text.contains("location"));
    }
}
