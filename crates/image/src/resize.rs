//! A smaller copy of a photograph, for people who only want to look at it. It has no place where it was taken, nor anything else that a camera
//! writes beside the picture, but for the colour profile.

use image::codecs::jpeg::JpegEncoder;
use image::imageops::FilterType;
use image::{DynamicImage, GrayImage, ImageEncoder, RgbImage, RgbaImage};
use serde::{Deserialize, Serialize};

use crate::buffer_pool::Scratch;
use crate::decode::{Decoded, damaged, decode};
use crate::error::ImageError;
use crate::limits::Limits;
use crate::probe::probe;

/// The longer side of the copy, in pixels: more than most screens show.
pub const SIDE: u32 = 2560;

/// The quality of the copy, up to 100.
const QUALITY: u8 = 85;
const PREVIEW_QUALITY: u8 = 70;

/// How much a preview shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preview {
    /// Only light and colours.
    Blurred,
    /// What is in the picture.
    Sharp,
}

impl Preview {
    /// The longer side, in pixels.
    const fn side(self) -> u32 {
        match self {
            Preview::Blurred => 16,
            Preview::Sharp => 480,
        }
    }
}

/// Makes the copy, a JPEG. Returns none for a picture that moves, or that this program does not decode, such as HEIC.
///
/// # Errors
/// The picture is damaged, or over the limits.
pub fn smaller(file: &[u8], limits: &Limits) -> Result<Option<Vec<u8>>, ImageError> {
    copy(file, SIDE, QUALITY, limits)
}

/// Makes a preview, a JPEG. Returns none as [`smaller`] does.
///
/// # Errors
/// As there.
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
        // Without the profile the colours are only less exact, so previews have none.
        let _ = encoder.set_icc_profile(profile.into_owned());
    }
    picture.write_with_encoder(encoder).map_err(|error| damaged(probed.format, &error))?;
    Ok(Some(copy))
}

/// The picture on a white ground, because a JPEG has no transparent pixels.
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
