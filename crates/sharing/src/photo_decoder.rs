//! Decodes photos on this machine for share links and previews, with a process-wide bound on memory.

use image_cloud_image::{DownscaledImage, EncodedPhoto, HeifFile, ImageError, ImageFileFormat, ImageSizeLimits};
use parking_lot::{Condvar, Mutex};

use super::heif_converter::ConversionError;

/// The number of pixels that all threads together may decode at a time. A larger image is decoded alone.
const MAX_CONCURRENT_PIXELS: u64 = 100_000_000;

/// Converts a HEIC or AVIF file to a JPEG or PNG, like [`convert`](super::heif_converter::convert).
pub(super) type HeifConverter = fn(&HeifFile<'_>) -> Result<Vec<u8>, ConversionError>;

/// The outcome of decoding a valid image.
pub(super) enum DecodedPhoto {
    /// The whole image.
    Still(DownscaledImage),
    /// One frame of an animation.
    Frame(DownscaledImage),
    /// A HEIC or AVIF file that could not be converted.
    Unconverted(ConversionError),
    /// A format or variant that has no decoder.
    Unsupported,
}

impl DecodedPhoto {
    pub fn image(&self) -> Option<&DownscaledImage> {
        match self {
            DecodedPhoto::Still(image) | DecodedPhoto::Frame(image) => Some(image),
            DecodedPhoto::Unconverted(_) | DecodedPhoto::Unsupported => None,
        }
    }
}

/// Decodes a photo. Blocks, possibly for seconds.
///
/// # Errors
/// Fails if the file is not an image, is corrupt, or exceeds [`ImageSizeLimits::for_photos`].
pub(super) fn decode_photo(
    file: &[u8],
    limits: &ImageSizeLimits,
    convert: HeifConverter,
) -> Result<DecodedPhoto, ImageError> {
    let limits = limits.for_photos();
    let photo = match EncodedPhoto::parse(file, &limits) {
        Ok(photo) => photo,
        Err(ImageError::NotDecoded { format }) => {
            return match format {
                ImageFileFormat::Heic | ImageFileFormat::Avif => decode_heif(file, format, &limits, convert),
                _ => Ok(DecodedPhoto::Unsupported),
            };
        }
        Err(ImageError::UnusualJpeg) => return Ok(DecodedPhoto::Unsupported),
        Err(error) => return Err(error),
    };
    let info = *photo.info();
    let _reservation = PixelReservation::acquire(info.width, info.height);
    let image = photo.decode()?;
    if info.animated { Ok(DecodedPhoto::Frame(image)) } else { Ok(DecodedPhoto::Still(image)) }
}

fn decode_heif(
    file: &[u8],
    format: ImageFileFormat,
    limits: &ImageSizeLimits,
    convert: HeifConverter,
) -> Result<DecodedPhoto, ImageError> {
    let Some(heif) = HeifFile::parse(file) else { return Ok(DecodedPhoto::Unsupported) };
    let (width, height) = heif.max_dimensions();
    limits.check_pixels(width, height)?;
    let _reservation = PixelReservation::acquire(width, height);

    let converted = match convert(&heif) {
        Ok(converted) => converted,
        Err(error) => return Ok(DecodedPhoto::Unconverted(error)),
    };
    let Ok(image) = EncodedPhoto::parse(&converted, limits).and_then(EncodedPhoto::decode) else {
        let error = ConversionError::Failed("the converter's output is not a valid image".to_owned());
        return Ok(DecodedPhoto::Unconverted(error));
    };
    // Browsers play an AVIF sequence, so it counts as an animation. A HEIC sequence is usually a burst of photos, so
    // its primary image counts as a still.
    let is_animation = format == ImageFileFormat::Avif && heif.has_sequence();
    if is_animation { Ok(DecodedPhoto::Frame(image)) } else { Ok(DecodedPhoto::Still(image)) }
}

static RESERVED_PIXELS: Mutex<u64> = Mutex::new(0);
static PIXELS_RELEASED: Condvar = Condvar::new();

/// A share of [`MAX_CONCURRENT_PIXELS`], released on drop.
struct PixelReservation {
    pixels: u64,
}

impl PixelReservation {
    /// Blocks until an image of this size fits within the limit.
    fn acquire(width: u32, height: u32) -> PixelReservation {
        let image_pixels = u64::from(width) * u64::from(height);
        // An image above the limit would wait forever, so it reserves exactly the limit.
        let pixels = image_pixels.min(MAX_CONCURRENT_PIXELS);
        let mut reserved = RESERVED_PIXELS.lock();
        PIXELS_RELEASED.wait_while(&mut reserved, |reserved| *reserved + pixels > MAX_CONCURRENT_PIXELS);
        *reserved += pixels;
        PixelReservation { pixels }
    }
}

impl Drop for PixelReservation {
    fn drop(&mut self) {
        *RESERVED_PIXELS.lock() -= self.pixels;
        PIXELS_RELEASED.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// Other tests share the counter, so this one reads it only while it holds the whole limit.
    #[test]
    fn released_pixels_go_to_a_waiting_image() {
        let large = PixelReservation::acquire(10_000, 6_000);
        let small = PixelReservation::acquire(8_000, 5_000);
        assert_eq!((large.pixels, small.pixels), (60_000_000, 40_000_000));
        let waiter = thread::spawn(|| PixelReservation::acquire(4_000, 10_000));
        while !PIXELS_RELEASED.notify_one() {
            assert!(!waiter.is_finished(), "the third image should wait");
            thread::yield_now();
        }
        drop(small);
        let admitted = waiter.join().unwrap();
        assert_eq!(*RESERVED_PIXELS.lock(), MAX_CONCURRENT_PIXELS);

        drop((large, admitted));
        let _oversized = PixelReservation::acquire(20_000, 30_000);
        assert_eq!(*RESERVED_PIXELS.lock(), MAX_CONCURRENT_PIXELS);
    }
}
