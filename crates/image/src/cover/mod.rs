//! The visible part of a sealed image: a banner above the data area.
//!
//! A sealed (encrypted) image is a PNG with one of a few fixed `WIDTHS`. The *cover* is the artwork to show, and a
//! *banner* is that cover rendered at one of those widths.

pub(crate) mod detect_banner;
mod draw_banner;

use std::io::Write;
use std::sync::{Arc, OnceLock};

use flate2::Compression;
use flate2::write::ZlibEncoder;
use image::imageops::{FilterType, resize};
use image::{DynamicImage, ImageBuffer, RgbImage};
use simd_adler32::Adler32;

use crate::buffer_pool::BufferPool;
use crate::carrier_layout::{WIDTHS, encode_locator};
use crate::cover::draw_banner::{BACKGROUND, BannerRenderer};
use crate::decode::decode;
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;
use crate::lsb::write_nibbles;
use crate::png::writer::PngWriter;
use crate::probe_header::probe;

/// A cover: either the Access Denied banner or a custom image. The compressed banner is cached per size, and clones
/// share the cache.
#[derive(Clone, Debug)]
pub struct CoverImage(Arc<CoverImageCache>);

#[derive(Debug)]
struct CoverImageCache {
    artwork: Artwork,
    banners: [OnceLock<CompressedBanner>; WIDTHS.len()],
}

#[derive(Debug)]
enum Artwork {
    BuiltIn,
    Custom(RgbImage),
}

/// A compressed banner, ready to be written to a file.
#[derive(Debug)]
pub(crate) struct CompressedBanner {
    pub rows: u32,
    /// The banner's `IDAT` chunk, which starts the zlib stream and ends on a byte boundary.
    pub chunk: Vec<u8>,
    /// Adler-32 checksum of the scanlines.
    pub checksum: u32,
}

/// A custom image is scaled down to at most this width and height. Wider banners repeat its pixels, which adds almost
/// nothing to the file size.
const MAX_COVER_SIDE: u32 = 2048;
const MIN_BANNER_ROWS: u64 = 8;

const INFALLIBLE_WRITE: &str = "writing to a Vec cannot fail";

impl CoverImage {
    /// Returns the built-in cover: a padlock and the words ACCESS DENIED.
    pub fn access_denied() -> CoverImage {
        static DEFAULT_COVER: OnceLock<CoverImage> = OnceLock::new();
        DEFAULT_COVER.get_or_init(|| CoverImage::new(Artwork::BuiltIn)).clone()
    }

    /// Creates a cover from a custom image, scaled to fit a 2:1 area and composited over the background color.
    ///
    /// # Errors
    /// Same as [`probe`]. Also fails if the decoder detects corruption.
    pub fn from_file(file: &[u8], limits: &ImageSizeLimits) -> Result<CoverImage, ImageError> {
        limits.check_original(file.len())?;
        let header_info = probe(file, limits)?;
        let mut no_pooling = BufferPool::new(0);
        let decoded = decode(file, &header_info, limits, &mut no_pooling)?.into_8_bit();
        let rgb = decoded.samples.chunks_exact(decoded.channels()).flat_map(blend_with_background);
        let custom_image: RgbImage = ImageBuffer::from_raw(decoded.info.width, decoded.info.height, rgb.collect())
            .expect("buffer has three samples per pixel");
        let longest_side = custom_image.width().max(custom_image.height());
        if longest_side <= MAX_COVER_SIDE {
            return Ok(CoverImage::new(Artwork::Custom(custom_image)));
        }
        let resized = DynamicImage::from(custom_image).resize(MAX_COVER_SIDE, MAX_COVER_SIDE, FilterType::Triangle);
        Ok(CoverImage::new(Artwork::Custom(resized.into_rgb8())))
    }

    fn new(artwork: Artwork) -> CoverImage {
        CoverImage(Arc::new(CoverImageCache { artwork, banners: std::array::from_fn(|_| OnceLock::new()) }))
    }

    /// Returns the banner for the width at this index in [`WIDTHS`].
    pub(crate) fn banner(&self, width_index: usize) -> &CompressedBanner {
        let CoverImage(cache) = self;
        let width = WIDTHS[width_index];
        cache.banners[width_index].get_or_init(|| match &cache.artwork {
            Artwork::BuiltIn => built_in_banner(width),
            Artwork::Custom(custom_image) => custom_banner(custom_image, width),
        })
    }
}

/// Converts a gray or RGB pixel, with or without alpha, to opaque RGB.
fn blend_with_background(pixel: &[u8]) -> [u8; 3] {
    let channels = pixel.len();
    // Gray has one channel and RGB has three. Alpha adds one more, which comes last.
    let has_alpha = channels.is_multiple_of(2);
    let is_gray = channels < 3;
    let alpha = if has_alpha { u32::from(pixel[channels - 1]) } else { 255 };
    let mut color = if is_gray { [pixel[0]; 3] } else { [pixel[0], pixel[1], pixel[2]] };
    for (sample, background) in color.iter_mut().zip(BACKGROUND) {
        let weighted_sum = u32::from(*sample) * alpha + u32::from(background) * (255 - alpha);
        *sample = (weighted_sum / 255) as u8;
    }
    color
}

fn built_in_banner(width: u32) -> CompressedBanner {
    let renderer = BannerRenderer::new(width);
    compress_banner(width, width / 2, |y, row| renderer.render_row(y, row))
}

fn custom_banner(custom_image: &RgbImage, width: u32) -> CompressedBanner {
    // A banner wider than `MAX_COVER_SIDE` is drawn at a fraction of its size, and then enlarged: each pixel becomes a
    // square of `scale` × `scale` pixels.
    let mut scale = 1;
    while width / scale > MAX_COVER_SIDE {
        scale *= 2;
    }
    let fitted = fit_to_banner(custom_image, width / scale);
    let stride = fitted.width() as usize * 3;

    compress_banner(width, fitted.height() * scale, |y, row| {
        let source_start = (y / scale) as usize * stride;
        let source_row = &fitted.as_raw()[source_start..source_start + stride];
        let (source_pixels, _) = source_row.as_chunks::<3>();
        let (pixels, _) = row.as_chunks_mut::<3>();
        for (copies, source_pixel) in pixels.chunks_exact_mut(scale as usize).zip(source_pixels) {
            copies.fill(*source_pixel);
        }
    })
}

/// Scales an image to fit `width` columns and at most half as many rows. A narrower image is centered on the
/// background.
fn fit_to_banner(source: &RgbImage, width: u32) -> RgbImage {
    let (source_width, source_height) = (u64::from(source.width()), u64::from(source.height()));
    let height_at_full_width = source_height * u64::from(width) / source_width;
    let height = height_at_full_width.clamp(MIN_BANNER_ROWS, u64::from(width) / 2);
    let proportional_width = source_width * height / source_height;
    let scaled_width = proportional_width.clamp(1, u64::from(width));
    let scaled = resize(source, scaled_width as u32, height as u32, FilterType::Triangle);
    let mut fitted = RgbImage::from_pixel(width, height as u32, image::Rgb(BACKGROUND));
    let left_margin = (i64::from(width) - scaled_width as i64) / 2;
    image::imageops::replace(&mut fitted, &scaled, left_margin, 0);
    fitted
}

/// Compresses a banner whose rows are produced by `draw`.
fn compress_banner(width: u32, rows: u32, draw: impl Fn(u32, &mut [u8])) -> CompressedBanner {
    // The PNG filter that stores each sample as its difference from the sample above.
    const FILTER_UP: u8 = 2;
    // A chunk's length, type and CRC.
    const CHUNK_OVERHEAD_BYTES: usize = 12;

    let stride = width as usize * 3;
    let mut checksum = Adler32::new();
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    let mut previous_row = vec![0; stride];
    let mut row = vec![0; stride];
    // The first byte names the filter. The others are overwritten for each row.
    let mut scanline = vec![FILTER_UP; stride + 1];
    for y in 0..rows {
        draw(y, &mut row);
        if y == 0 {
            embed_locator(&mut row, rows);
        }
        let deltas = row.iter().zip(&previous_row).map(|(current, previous)| current.wrapping_sub(*previous));
        for (filtered, delta) in scanline[1..].iter_mut().zip(deltas) {
            *filtered = delta;
        }
        checksum.write(&scanline);
        encoder.write_all(&scanline).expect(INFALLIBLE_WRITE);
        std::mem::swap(&mut previous_row, &mut row);
    }

    // Flushing aligns the stream to a byte boundary, so that the rows of the data area can be appended to it.
    encoder.flush().expect(INFALLIBLE_WRITE);
    let data = encoder.get_ref();
    let mut writer = PngWriter::new(vec![0; data.len() + CHUNK_OVERHEAD_BYTES]);
    writer.write_chunk(b"IDAT", data);
    CompressedBanner { rows, chunk: writer.finish(), checksum: checksum.finish() }
}

/// Writes the locator, which tells a reader where the data area starts, into the low nibbles of the first 16 samples.
fn embed_locator(first_row: &mut [u8], banner_rows: u32) {
    let mut locator_samples = [0; 16];
    write_nibbles(&mut locator_samples, &encode_locator(banner_rows));
    for (sample, locator_sample) in first_row.iter_mut().zip(locator_samples) {
        *sample = (*sample & 0xf0) | (locator_sample & 0x0f);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tall_cover_is_centered_and_keeps_its_proportions() {
        let banner = fit_to_banner(&RgbImage::from_pixel(8, 32, image::Rgb([0, 255, 0])), 32);
        assert_eq!(banner.dimensions(), (32, 16));
        let columns: Vec<u32> = (0..32).filter(|x| banner.get_pixel(*x, 0).0 != BACKGROUND).collect();
        assert_eq!(columns, [14, 15, 16, 17]);
    }

    #[test]
    fn only_transparent_pixels_show_the_background() {
        assert_eq!(blend_with_background(&[10, 20, 30, 255]), [10, 20, 30]);
        assert_eq!(blend_with_background(&[10, 20, 30, 0]), BACKGROUND);
        assert_eq!(blend_with_background(&[40, 255]), [40; 3]);
    }
}
