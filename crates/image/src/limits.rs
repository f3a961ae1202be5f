//! Size limits for images, headers and labels.
//!
//! An *original* is the file that a user submits. A *sealed* file is its encrypted form, and a *labeled* file is a copy
//! with a watermark, the *label*.

use crate::error::ImageError;

/// Limits for image processing. Input is checked against them before memory is allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSizeLimits {
    /// Maximum size of an original, in bytes.
    pub original_bytes: u64,
    /// Maximum size of a sealed file, in bytes. Applies to both sealing and unsealing, so anything that can be sealed
    /// can be unsealed. An uncompressed sealed file is twice the size of the original.
    pub sealed_bytes: u64,
    /// Maximum number of pixels.
    pub pixels: u64,
    /// Maximum width or height, in pixels.
    pub side: u32,
    /// Maximum size of a sealed image's header, in bytes.
    pub header_bytes: u32,
    /// Maximum size of a label's JSON, in bytes.
    pub label_bytes: u32,
}

impl Default for ImageSizeLimits {
    fn default() -> Self {
        ImageSizeLimits {
            original_bytes: 64 << 20,
            sealed_bytes: 160 << 20,
            pixels: 100_000_000,
            side: 16_384,
            header_bytes: 16 << 10,
            label_bytes: 64 << 10,
        }
    }
}

impl ImageSizeLimits {
    /// Creates limits from configuration values, given in MiB and megapixels.
    pub fn from_config(original_mib: u64, sealed_mib: u64, megapixels: u64, side: u32) -> Self {
        ImageSizeLimits {
            original_bytes: original_mib << 20,
            sealed_bytes: sealed_mib << 20,
            pixels: megapixels * 1_000_000,
            side,
            ..ImageSizeLimits::default()
        }
    }

    /// Raises the pixel limits to cover any phone photo, for downscaling on the user's own machine. The largest
    /// "200 MP" sensors write 16,384 x 12,288 pixels, and 65,500 pixels is the longest side that JPEG libraries accept.
    #[must_use]
    pub fn for_photos(&self) -> ImageSizeLimits {
        ImageSizeLimits { pixels: self.pixels.max(202_000_000), side: self.side.max(65_500), ..self.clone() }
    }

    /// Returns the maximum size of any input or output file.
    pub fn max_file_bytes(&self) -> u64 {
        // A labeled photo can be nearly as large as its raw pixels, which take four bytes each in RGBA.
        let labeled_bytes = 4 * self.pixels;
        self.original_bytes.max(self.sealed_bytes).max(labeled_bytes)
    }

    /// Rejects an original that exceeds the size limit.
    pub fn check_original(&self, bytes: usize) -> Result<(), ImageError> {
        check_size("image", bytes as u64, self.original_bytes)
    }

    pub(crate) fn check_sealed(&self, bytes: u64) -> Result<(), ImageError> {
        check_size("encrypted file", bytes, self.sealed_bytes)
    }

    pub(crate) fn check_labeled(&self, bytes: u64) -> Result<(), ImageError> {
        check_size("labeled image", bytes, self.max_file_bytes())
    }

    /// Rejects dimensions that exceed the limits.
    pub fn check_pixels(&self, width: u32, height: u32) -> Result<(), ImageError> {
        let is_side_too_long = width > self.side || height > self.side;
        if is_side_too_long || u64::from(width) * u64::from(height) > self.pixels {
            return Err(ImageError::TooManyPixels { width, height, pixels: self.pixels, side: self.side });
        }
        Ok(())
    }
}

fn check_size(subject: &'static str, size: u64, limit: u64) -> Result<(), ImageError> {
    if size > limit { Err(ImageError::TooLarge { what: subject, have: size, limit }) } else { Ok(()) }
}
