//! Decodes images into samples using third-party decoders. See the [`crate`] documentation for the conversion rules.
//! Labels, links, previews and covers all get their pixels from [`decode_unoriented`].
//!
//! A *sample* is the value of one channel of one pixel. `probed` is what [`crate::probe`] read from the file's header.
//! Each decoder parses that header again, and must agree on the size before the samples are allocated.

mod cmyk;
mod jpeg;

use std::borrow::Cow;
use std::io::Cursor;
use std::panic::{AssertUnwindSafe, catch_unwind};

use image::codecs::webp::WebPDecoder;
use image::metadata::Orientation;
use image::{DynamicImage, ImageBuffer, ImageDecoder, Pixel};
use png::{BitDepth, ColorType, Info, Transformations};

use self::jpeg::decode_jpeg;
use crate::buffer_pool::BufferPool;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::metadata::{parse_orientation, strip_metadata};
use crate::png::PngChunkIter;
use crate::probe_header::ImageInfo;

/// The memory that the PNG decoder may allocate for its own use.
const MAX_PNG_DECODER_BYTES: usize = 64 << 20;
/// The part of a memory estimate that does not depend on the image size.
const FIXED_OVERHEAD_BYTES: u64 = 1 << 20;

/// A decoded image.
#[derive(Debug)]
pub(crate) struct DecodedImage {
    /// The dimensions, color type, bit depth and color space of the samples. The `png` crate's type is used for every
    /// input format.
    pub info: Info<'static>,
    /// Tightly packed rows, top to bottom. 16-bit samples are big-endian.
    pub samples: Vec<u8>,
    /// Whether an EXIF orientation was applied.
    pub is_reoriented: bool,
}

impl DecodedImage {
    /// Returns the samples per pixel: 1 (gray), 2 (gray and alpha), 3 (RGB) or 4 (RGBA).
    pub fn channels(&self) -> usize {
        self.info.color_type.samples()
    }

    /// Reduces the image to 8 bits per sample, by keeping the high byte of 16-bit samples.
    pub fn into_8_bit(mut self) -> DecodedImage {
        if self.info.bit_depth == BitDepth::Sixteen {
            let count = self.samples.len() / 2;
            for index in 0..count {
                self.samples[index] = self.samples[2 * index];
            }
            self.samples.truncate(count);
            self.info.bit_depth = BitDepth::Eight;
        }
        self
    }
}

/// Returns an upper bound on the memory needed to decode, orient and encode an image, in bytes. Uses only the header.
pub(crate) fn estimate_memory(probed: &ImageInfo, file_bytes: usize) -> u64 {
    let pixels = u64::from(probed.width) * u64::from(probed.height);
    // Encoding needs three buffers: the samples, the compressed data and the output file. Rotating needs only two.
    let buffer_bytes = probed.decoded_bytes() * 3;
    let decoder_bytes = match probed.format {
        // The decoder buffers at most two rows, at up to 8 bytes per pixel.
        ImageFileFormat::Png => u64::from(probed.width) * 16,
        // Progressive decoding buffers a copy of the file, and all coefficients at 16 bits each.
        ImageFileFormat::Jpeg if probed.interlaced => file_bytes as u64 + pixels * 2 * u64::from(probed.channels),
        // Sequential decoding buffers a copy of the file, and a strip of rows.
        ImageFileFormat::Jpeg => file_bytes as u64 + u64::from(probed.width) * 256,
        // For WebP, allow for an RGBA frame and three copies of the file.
        _ => pixels * 4 + 3 * file_bytes as u64,
    };
    buffer_bytes + decoder_bytes + FIXED_OVERHEAD_BYTES
}

/// Decodes a probed image and applies its EXIF orientation.
///
/// # Errors
/// Returns [`ImageError::Damaged`] for corrupt input. This includes decoder panics, which malicious files have
/// triggered.
pub(crate) fn decode(
    file: &[u8],
    probed: &ImageInfo,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<DecodedImage, ImageError> {
    let (decoded, orientation) = decode_unoriented(file, probed, limits, pool)?;
    Ok(apply_orientation(decoded, orientation))
}

/// Like [`decode`], but returns the orientation instead of applying it.
pub(crate) fn decode_unoriented(
    file: &[u8],
    probed: &ImageInfo,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<(DecodedImage, Orientation), ImageError> {
    // `AssertUnwindSafe` is sound here: the only effect of a panic is that the pool loses a buffer.
    let result_or_panic = catch_unwind(AssertUnwindSafe(|| match probed.format {
        ImageFileFormat::Png => decode_png(file, probed, pool),
        ImageFileFormat::Jpeg => decode_jpeg(file, probed, limits, pool),
        ImageFileFormat::WebP => decode_webp(file, probed, limits, pool),
        format => Err(ImageError::NotDecoded { format }),
    }));
    match result_or_panic {
        Ok(result) => result,
        Err(_panic) => Err(corruption_error(probed.format, &"decoder panicked")),
    }
}

pub(crate) fn corruption_error(format: ImageFileFormat, reason: &dyn std::fmt::Display) -> ImageError {
    // Decoder messages may span lines, but errors must be a single line.
    let reason = reason.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    ImageError::Damaged { format, reason }
}

/// Creates a PNG decoder that expands palettes and low bit depths, and converts transparency to an alpha channel.
pub(crate) fn png_decoder(file: &[u8]) -> png::Decoder<Cursor<&[u8]>> {
    let mut decoder = png::Decoder::new_with_limits(Cursor::new(file), png::Limits { bytes: MAX_PNG_DECODER_BYTES });
    decoder.set_transformations(Transformations::EXPAND);
    decoder.set_ignore_text_chunk(true);
    decoder
}

fn decode_png(
    file: &[u8],
    probed: &ImageInfo,
    pool: &mut BufferPool,
) -> Result<(DecodedImage, Orientation), ImageError> {
    let to_error = |error: png::DecodingError| corruption_error(ImageFileFormat::Png, &error);
    let mut reader = png_decoder(file).read_info().map_err(to_error)?;
    let (color_type, bit_depth) = reader.output_color_type();

    let source_info = reader.info();
    let mut info = Info::with_size(probed.width, probed.height);
    info.color_type = color_type;
    info.bit_depth = bit_depth;
    info.pixel_dims = source_info.pixel_dims;
    info.source_gamma = source_info.gama_chunk;
    info.source_chromaticities = source_info.chrm_chunk;
    info.coding_independent_code_points = source_info.coding_independent_code_points;
    info.icc_profile = compatible_profile(source_info.icc_profile.clone(), color_type);
    // A PNG may have an ICC profile or `sRGB`, but not both. Prefer the more specific profile.
    info.srgb = if info.icc_profile.is_some() { None } else { source_info.srgb };

    let expected_len = probed.width as usize * probed.height as usize * info.bytes_per_pixel();
    if reader.output_buffer_size() != Some(expected_len) {
        return Err(corruption_error(ImageFileFormat::Png, &"inconsistent header"));
    }
    let mut samples = pool.take_zeroed(expected_len);
    reader.next_frame(&mut samples).map_err(to_error)?;

    let exif = PngChunkIter::new(file).find(|chunk| chunk.kind == *b"eXIf" && chunk.has_valid_crc());
    let orientation = exif.map_or(Orientation::NoTransforms, |chunk| parse_orientation(chunk.data));
    Ok((DecodedImage { info, samples, is_reoriented: false }, orientation))
}

fn decode_webp(
    file: &[u8],
    probed: &ImageInfo,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<(DecodedImage, Orientation), ImageError> {
    let to_error = |error: image::ImageError| corruption_error(ImageFileFormat::WebP, &error);
    // The decoder rejects a header flag whose chunk is absent, which viewers ignore. Stripping corrects the flags.
    let stripped = strip_metadata(file);
    let file = stripped.as_deref().unwrap_or(file);
    let mut decoder = WebPDecoder::new(Cursor::new(file)).map_err(to_error)?;
    let mut decoder_limits = image::Limits::no_limits();
    decoder_limits.max_image_width = Some(limits.side);
    decoder_limits.max_image_height = Some(limits.side);
    // The allocation limit depends only on the image's header, not on the size of the file.
    let counted_file_bytes = 0;
    decoder_limits.max_alloc = Some(estimate_memory(probed, counted_file_bytes));
    decoder.set_limits(decoder_limits).map_err(to_error)?;

    let color_type = if decoder.color_type().has_alpha() { ColorType::Rgba } else { ColorType::Rgb };
    let expected_len = u64::from(probed.width) * u64::from(probed.height) * color_type.samples() as u64;
    if decoder.dimensions() != (probed.width, probed.height) || decoder.total_bytes() != expected_len {
        return Err(corruption_error(ImageFileFormat::WebP, &"inconsistent header"));
    }

    let orientation = match decoder.exif_metadata().map_err(to_error)? {
        Some(exif) => parse_orientation(&exif),
        None => Orientation::NoTransforms,
    };
    let profile = decoder.icc_profile().ok().flatten();
    let mut samples = pool.take_zeroed(expected_len as usize);
    decoder.read_image(&mut samples).map_err(to_error)?;
    let mut info = Info::with_size(probed.width, probed.height);
    info.color_type = color_type;
    info.icc_profile = compatible_profile(profile.map(Cow::Owned), color_type);
    Ok((DecodedImage { info, samples, is_reoriented: false }, orientation))
}

/// Keeps an ICC profile only if its color space matches the samples. For example, a CMYK profile is dropped for RGB
/// samples.
fn compatible_profile(profile: Option<Cow<'_, [u8]>>, color_type: ColorType) -> Option<Cow<'static, [u8]>> {
    const COLOR_SPACE_FIELD: std::ops::Range<usize> = 16..20;
    let profile = profile?;
    let is_gray = color_type.samples() < 3;
    let color_space: &[u8] = if is_gray { b"GRAY" } else { b"RGB " };
    if profile.get(COLOR_SPACE_FIELD) != Some(color_space) {
        return None;
    }
    Some(Cow::Owned(profile.into_owned()))
}

/// The EXIF orientations 5 to 8 include a quarter turn, which swaps the width and the height.
pub(crate) fn swaps_axes(orientation: Orientation) -> bool {
    orientation.to_exif() >= 5
}

pub(crate) fn apply_orientation(decoded: DecodedImage, orientation: Orientation) -> DecodedImage {
    if orientation == Orientation::NoTransforms {
        return decoded;
    }
    let DecodedImage { mut info, samples, .. } = decoded;
    let is_16_bit = info.bit_depth == BitDepth::Sixteen;
    let mut dynamic_image = if is_16_bit {
        let (byte_pairs, _) = samples.as_chunks::<2>();
        let samples = byte_pairs.iter().map(|sample| u16::from_be_bytes(*sample)).collect();
        match info.color_type.samples() {
            1 => DynamicImage::ImageLuma16(to_image_buffer(&info, samples)),
            2 => DynamicImage::ImageLumaA16(to_image_buffer(&info, samples)),
            3 => DynamicImage::ImageRgb16(to_image_buffer(&info, samples)),
            _ => DynamicImage::ImageRgba16(to_image_buffer(&info, samples)),
        }
    } else {
        match info.color_type.samples() {
            1 => DynamicImage::ImageLuma8(to_image_buffer(&info, samples)),
            2 => DynamicImage::ImageLumaA8(to_image_buffer(&info, samples)),
            3 => DynamicImage::ImageRgb8(to_image_buffer(&info, samples)),
            _ => DynamicImage::ImageRgba8(to_image_buffer(&info, samples)),
        }
    };

    dynamic_image.apply_orientation(orientation);
    if swaps_axes(orientation)
        && let Some(density) = &mut info.pixel_dims
    {
        std::mem::swap(&mut density.xppu, &mut density.yppu);
    }
    info.width = dynamic_image.width();
    info.height = dynamic_image.height();

    let mut samples = dynamic_image.into_bytes();
    if is_16_bit {
        // The `image` crate returns samples in native byte order.
        let (byte_pairs, _) = samples.as_chunks_mut::<2>();
        for sample in byte_pairs {
            *sample = u16::from_ne_bytes(*sample).to_be_bytes();
        }
    }
    DecodedImage { info, samples, is_reoriented: true }
}

fn to_image_buffer<P: Pixel>(info: &Info<'_>, samples: Vec<P::Subpixel>) -> ImageBuffer<P, Vec<P::Subpixel>> {
    ImageBuffer::from_raw(info.width, info.height, samples).expect("sample count matches the image dimensions")
}
