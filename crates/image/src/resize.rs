//! Downscaled copies and previews of photos, for viewing only. All metadata except the color profile is stripped,
//! including the GPS location.

use jpeg_encoder::{Encoder, SamplingFactor};
use serde::{Deserialize, Serialize};

use crate::ImageFileFormat;
use crate::buffer_pool::BufferPool;
use crate::decode::{decode_unoriented, swaps_axes};
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;
use crate::probe_header::{ImageInfo, probe};
use crate::raster::Raster;

/// The long side to which an ordinary photo is scaled down, in pixels. Larger than most screens. Images more elongated
/// than 16:9, such as panoramas and long screenshots, may stay longer.
pub(crate) const MAX_SIDE: u32 = 2560;

/// The short side does not shrink below this, so that an elongated image stays readable. [`BROWSER_MAX_PIXELS`] and
/// [`BROWSER_MAX_SIDE`] take precedence.
const READABLE_SHORT_SIDE: f64 = 1440.0;
/// Limits of what phone browsers display reliably.
const BROWSER_MAX_PIXELS: f64 = 16_000_000.0;
const BROWSER_MAX_SIDE: f64 = 32_000.0;

/// JPEG quality of a downscaled copy, out of 100.
const JPEG_QUALITY: u8 = 85;
const PREVIEW_QUALITY: u8 = 70;

/// The long side of each kind of preview, in pixels.
const BLURRED_PREVIEW_SIDE: f64 = 16.0;
const SHARP_PREVIEW_SIDE: f64 = 480.0;

struct ThumbnailStep {
    short_side: f64,
    quality: u8,
}

/// The settings to try for a grid thumbnail. The first step whose JPEG fits [`MAX_THUMBNAIL_BYTES`] is used,
/// or the last step if none fits.
const THUMBNAIL_STEPS: [ThumbnailStep; 5] = [
    ThumbnailStep { short_side: 400.0, quality: 72 },
    ThumbnailStep { short_side: 400.0, quality: 55 },
    ThumbnailStep { short_side: 400.0, quality: 40 },
    ThumbnailStep { short_side: 320.0, quality: 40 },
    ThumbnailStep { short_side: 220.0, quality: 40 },
];
const MAX_THUMBNAIL_BYTES: usize = 30 << 10;

/// Previews omit larger color profiles. A phone's Display P3 profile is about 600 bytes.
const MAX_PREVIEW_PROFILE_BYTES: usize = 2 << 10;
/// The screen-sized copy omits larger color profiles.
const MAX_PROFILE_BYTES: usize = 1 << 20;
/// A limit that omits every color profile.
const NO_PROFILE: usize = 0;

/// The level of detail in a preview.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PreviewKind {
    /// Shows only brightness and colors.
    Blurred,
    /// Shows recognizable content.
    Sharp,
}

/// Creates a JPEG preview. Returns `None` for animations and for formats that cannot be decoded, such as HEIC.
///
/// # Errors
/// Fails if the image is corrupt or exceeds the limits.
pub fn preview(file: &[u8], kind: PreviewKind, limits: &ImageSizeLimits) -> Result<Option<Vec<u8>>, ImageError> {
    Ok(decode_still(file, limits)?.map(|image| image.preview(kind)))
}

pub(crate) fn decode_still(file: &[u8], limits: &ImageSizeLimits) -> Result<Option<DownscaledImage>, ImageError> {
    match EncodedPhoto::parse(file, limits) {
        Ok(photo) if photo.info.animated => Ok(None),
        Ok(photo) => Ok(Some(photo.decode()?)),
        Err(ImageError::NotDecoded { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// A PNG, JPEG or WebP file whose header is within the limits.
#[derive(Debug)]
pub struct EncodedPhoto<'a> {
    file: &'a [u8],
    limits: &'a ImageSizeLimits,
    info: ImageInfo,
}

impl<'a> EncodedPhoto<'a> {
    /// Parses the header without decoding any pixels.
    ///
    /// # Errors
    /// See [`probe`].
    pub fn parse(file: &'a [u8], limits: &'a ImageSizeLimits) -> Result<EncodedPhoto<'a>, ImageError> {
        let info = probe(file, limits)?;
        Ok(EncodedPhoto { file, limits, info })
    }

    /// The properties in the header.
    pub fn info(&self) -> &ImageInfo {
        &self.info
    }

    /// Decodes the image, or the first frame of an animation, and scales it down to screen size.
    ///
    /// # Errors
    /// Fails if the image is corrupt or truncated.
    pub fn decode(self) -> Result<DownscaledImage, ImageError> {
        let EncodedPhoto { file, limits, info } = self;
        let mut no_pooling = BufferPool::new(0);
        let (decoded, orientation) = decode_unoriented(file, &info, limits, &mut no_pooling)?;

        let mut decoded = decoded.into_8_bit();
        let icc_profile = decoded.info.icc_profile.take().map(|profile| profile.into_owned());
        let full = Raster::flatten(info.width as usize, info.height as usize, decoded.channels(), decoded.samples);
        let full_size = full.size();
        let target_size = screen_size(full_size);
        let raster = if target_size == full_size { full } else { full.crop_and_shrink(full_size, target_size) };

        let is_transposed = swaps_axes(orientation);
        Ok(DownscaledImage {
            raster: raster.orient(orientation),
            icc_profile,
            is_photo: info.format == ImageFileFormat::Jpeg,
            original_dimensions: if is_transposed { (info.height, info.width) } else { (info.width, info.height) },
        })
    }
}

/// An upright image of at most screen size, from which the JPEG copy and all previews are encoded.
#[derive(Debug)]
pub struct DownscaledImage {
    raster: Raster,
    icc_profile: Option<Vec<u8>>,
    /// Whether the file was a JPEG. Any other may be a screenshot, whose text subsampled color would blur.
    is_photo: bool,
    original_dimensions: (u32, u32),
}

impl DownscaledImage {
    /// The width and height of [`to_jpeg`](Self::to_jpeg).
    pub fn dimensions(&self) -> (u32, u32) {
        (self.raster.width as u32, self.raster.height as u32)
    }

    /// The displayed width and height of the decoded file.
    pub fn original_dimensions(&self) -> (u32, u32) {
        self.original_dimensions
    }

    /// Encodes the screen-sized copy.
    pub fn to_jpeg(&self) -> Vec<u8> {
        self.encode(&self.raster, JPEG_QUALITY, MAX_PROFILE_BYTES)
    }

    /// Encodes a JPEG preview of the whole image.
    pub fn preview(&self, kind: PreviewKind) -> Vec<u8> {
        let (max_side, max_profile_bytes) = match kind {
            PreviewKind::Blurred => (BLURRED_PREVIEW_SIDE, NO_PROFILE),
            PreviewKind::Sharp => (SHARP_PREVIEW_SIDE, MAX_PREVIEW_PROFILE_BYTES),
        };
        let (width, height) = self.raster.size();
        let long_side = width.max(height) as f64;
        let size = scaled_size((width, height), max_side / long_side);
        let raster = self.raster.crop_and_shrink((width, height), size);
        self.encode(&raster, PREVIEW_QUALITY, max_profile_bytes)
    }

    /// Encodes a sharp JPEG thumbnail for a square grid cell, cropped to at most 3:2 around the center.
    pub fn grid_thumbnail(&self) -> Vec<u8> {
        let (width, height) = self.raster.size();
        let short_side = width.min(height);
        let max_long_side = short_side * 3 / 2;
        let crop_size = (width.min(max_long_side), height.min(max_long_side));

        // Scale the full image only once. Every step starts from this smaller copy.
        let largest_size = scaled_size(crop_size, THUMBNAIL_STEPS[0].short_side / short_side as f64);
        let largest = self.raster.crop_and_shrink(crop_size, largest_size);

        let mut jpeg = Vec::new();
        for step in THUMBNAIL_STEPS {
            let size = scaled_size(crop_size, step.short_side / short_side as f64);
            let raster = largest.crop_and_shrink(largest.size(), size);
            jpeg = self.encode(&raster, step.quality, MAX_PREVIEW_PROFILE_BYTES);
            if jpeg.len() <= MAX_THUMBNAIL_BYTES {
                break;
            }
        }
        jpeg
    }

    fn encode(&self, raster: &Raster, quality: u8, max_profile_bytes: usize) -> Vec<u8> {
        let mut jpeg = Vec::new();
        let mut encoder = Encoder::new(&mut jpeg, quality);
        encoder.set_sampling_factor(if self.is_photo { SamplingFactor::R_4_2_0 } else { SamplingFactor::R_4_4_4 });
        if let Some(profile) = &self.icc_profile
            && profile.len() <= max_profile_bytes
        {
            // A failure is ignored, because omitting the profile only reduces color accuracy.
            let _ = encoder.add_icc_profile(profile);
        }
        encoder.encode_image(raster).expect("a screen-sized image should fit in a JPEG");
        jpeg
    }
}

/// Returns the size of the downscaled copy of an image.
fn screen_size((width, height): (usize, usize)) -> (usize, usize) {
    let short_side = width.min(height) as f64;
    let long_side = width.max(height) as f64;

    // Shrink the long side to fit a screen, but stop early if the short side would become unreadable.
    let screen_scale = f64::from(MAX_SIDE) / long_side;
    let readable_scale = READABLE_SHORT_SIDE / short_side;
    let preferred_scale = screen_scale.max(readable_scale);

    // Shrink further if a browser could not display the result.
    let max_scale_by_area = (BROWSER_MAX_PIXELS / (short_side * long_side)).sqrt();
    let max_scale_by_side = BROWSER_MAX_SIDE / long_side;
    let max_scale = max_scale_by_area.min(max_scale_by_side);
    scaled_size((width, height), preferred_scale.min(max_scale))
}

/// Multiplies a size by `factor`, but never enlarges it.
fn scaled_size((width, height): (usize, usize), factor: f64) -> (usize, usize) {
    let scale = |side: usize| ((side as f64 * factor).round() as usize).clamp(1, side);
    (scale(width), scale(height))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn screenshot_keeps_the_color_of_thin_lines() {
        let color = |x: u32| if x.is_multiple_of(2) { [255, 0, 0] } else { [0, 0, 255] };
        let mut png = std::io::Cursor::new(Vec::new());
        image::RgbImage::from_fn(32, 32, |x, _| color(x).into()).write_to(&mut png, image::ImageFormat::Png).unwrap();
        let jpeg = decode_still(png.get_ref(), &ImageSizeLimits::default()).unwrap().unwrap().to_jpeg();
        for (x, _, pixel) in image::load_from_memory(&jpeg).unwrap().to_rgb8().enumerate_pixels() {
            assert!(pixel.0.iter().zip(color(x)).all(|(actual, expected)| actual.abs_diff(expected) < 40), "{pixel:?}");
        }
    }

    #[test]
    fn elongated_images_keep_a_readable_short_side() {
        for (original, expected) in [
            ((640, 480), (640, 480)),
            ((4032, 3024), (2560, 1920)),
            ((16_320, 12_240), (2560, 1920)),
            ((1080, 12_000), (1080, 12_000)),
            ((1080, 30_000), (759, 21_082)),
            ((24_000, 3600), (9600, 1440)),
            ((64_000, 1), (32_000, 1)),
        ] {
            assert_eq!(screen_size(original), expected, "{original:?}");
        }
    }
}
