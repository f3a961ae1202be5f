//! Labels: user names and a quota embedded in the least significant bits of an image. A label is a watermark rather
//! than a secret, and lossy compression removes it.
//!
//! A *sample* is the value of one channel of one pixel. The color samples of opaque pixels are *usable*: each carries
//! one bit.

use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use png::{Compression, Encoder, EncodingError, Filter, chunk};
use serde::Serialize;

use crate::buffer_pool::BufferPool;
use crate::carrier::read::SealedImageReader;
use crate::decode::{self, DecodedImage, apply_orientation, decode, decode_unoriented};
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::label_layout::{LENGTH_PREFIX_BYTES, OPAQUE, color_channels, has_alpha, sample_steps};
use crate::label_reader::LabelReader;
use crate::limits::ImageSizeLimits;
use crate::probe_header::{ImageInfo, probe};

/// Returns an upper bound on the memory that [`label()`] needs for this file, in bytes. Reads only the header, so a
/// node can reserve the memory before allocating it.
///
/// # Errors
/// Same as [`probe`], plus [`ImageError::TooLarge`].
pub fn estimate_label_memory(file: &[u8], limits: &ImageSizeLimits) -> Result<u64, ImageError> {
    limits.check_original(file.len())?;
    let header = probe(file, limits)?;
    Ok(decode::estimate_memory(&header, file.len()))
}

/// Embeds `label` in the least significant bits of an image, and returns the result as a PNG.
///
/// `encoding` selects whether the PNG is compressed (`Compact`) or not (`Stored`). A labeled image is never encrypted.
///
/// An earlier label is erased first, so that none of its names remains.
///
/// A 16-bit sample carries its bit in the high byte, which survives a reduction to 8 bits.
///
/// # Example
/// An 8 × 8 grayscale image has 64 samples, too few for a real label, so this example embeds the 3-byte text `{}x`. The
/// 32-bit length is followed by 24 data bits, row by row, one bit per sample, most significant bit first:
/// ```text
/// row 0   0 0 0 0 0 0 0 0   length, byte 0 = 0
/// row 1   0 0 0 0 0 0 0 0   length, byte 1 = 0
/// row 2   0 0 0 0 0 0 0 0   length, byte 2 = 0
/// row 3   0 0 0 0 0 0 1 1   length, byte 3 = 3
/// row 4   0 1 1 1 1 0 1 1   '{' = 0x7b
/// row 5   0 1 1 1 1 1 0 1   '}' = 0x7d
/// row 6   0 1 1 1 1 0 0 0   'x' = 0x78
/// row 7   – – – – – – – –   unchanged
/// ```
/// An 8 × 8 RGB image has 192 samples (R G B R G B … in each row), enough for 20 bytes.
///
/// # Errors
/// Same as [`probe`], plus [`ImageError::Locked`], [`ImageError::Animated`], [`ImageError::LabelTooLong`],
/// [`ImageError::CarrierTooSmall`], and [`ImageError::Damaged`] if the decoder detects corruption.
pub fn label(
    file: &[u8],
    label: &ImageLabel,
    limits: &ImageSizeLimits,
    encoding: SealedImageEncoding,
    pool: &mut BufferPool,
) -> Result<Vec<u8>, ImageError> {
    // An encrypted image keeps its data in the low bits too, so a label would destroy it.
    let is_encrypted = SealedImageReader::parse_native(file, limits).is_some();
    if is_encrypted {
        return Err(ImageError::Locked);
    }
    let json = serde_json::to_vec(label).expect("strings and an integer serialize to JSON");
    let size = json.len() as u64;
    let limit = u64::from(limits.label_bytes);
    if size > limit {
        return Err(ImageError::LabelTooLong { have: size, limit });
    }
    let header = probe_still_image(file, limits)?;

    // Fail before decoding if the label cannot fit even in a fully opaque image.
    check_fits(&json, max_usable_samples(&header))?;
    // Uncompressed output is as large as the decoded samples, so its size can be checked before decoding too.
    if encoding == SealedImageEncoding::Stored {
        limits.check_labeled(header.decoded_bytes())?;
    }

    let (mut unoriented, orientation) = decode_unoriented(file, &header, limits, pool)?;
    if LabelReader::from_decoded(&unoriented).has_label_prefix() {
        erase_labels(&mut unoriented);
    }
    let mut decoded = apply_orientation(unoriented, orientation);
    embed(&mut decoded, &json)?;
    let output =
        encode_png(&decoded, encoding, pool).map_err(|error| decode::corruption_error(header.format, &error))?;
    pool.recycle(decoded.samples);
    limits.check_labeled(output.len() as u64)?;
    Ok(output)
}

/// Encodes the image as a PNG.
fn encode_png(
    decoded: &DecodedImage,
    encoding: SealedImageEncoding,
    pool: &mut BufferPool,
) -> Result<Vec<u8>, EncodingError> {
    // Reserve enough for uncompressed output, which adds a filter byte to each row.
    let filter_bytes = decoded.info.height as usize;
    // Each 64 KiB block has a 5-byte header, so one byte per KiB is ample.
    let block_header_bytes = decoded.samples.len() / 1024;
    // This leaves room for an sRGB profile, which takes 3 KB.
    let file_header_bytes = 4096;
    let overhead = filter_bytes + block_header_bytes + file_header_bytes;
    let mut file = pool.take_empty(decoded.samples.len() + overhead);

    let mut encoder = Encoder::with_info(&mut file, decoded.info.clone())?;
    encoder.set_compression(match encoding {
        SealedImageEncoding::Compact => Compression::Fastest,
        SealedImageEncoding::Stored => Compression::NoCompression,
    });
    // This filter predicts each pixel from its left neighbor. It is as fast as the default filter, which uses the row
    // above, and makes photos one sixth smaller.
    encoder.set_filter(Filter::Sub);

    let mut writer = encoder.write_header()?;
    // The encoder writes all color chunks itself, except for `cICP`.
    if let Some(code_points) = &decoded.info.coding_independent_code_points {
        let range = u8::from(code_points.is_video_full_range_image);
        let data = [code_points.color_primaries, code_points.transfer_function, code_points.matrix_coefficients, range];
        writer.write_chunk(chunk::cICP, &data)?;
    }
    writer.write_image_data(&decoded.samples)?;
    writer.finish()?;
    Ok(file)
}

/// Reads the label from a labeled PNG, or from a copy with the same colors as PNG or lossless WebP.
///
/// # Errors
/// Same as [`probe`], plus [`ImageError::NoLabel`] if there is no valid label.
pub fn read_label(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageLabel, ImageError> {
    limits.check_labeled(file.len() as u64)?;
    let format = ImageFileFormat::detect(file).ok_or_else(|| ImageError::unrecognized_format(file))?;
    if !matches!(format, ImageFileFormat::Png | ImageFileFormat::WebP) {
        return Err(ImageError::NoLabel);
    }
    let header = probe(file, limits)?;
    // The rows of such a PNG arrive in order, so only those with the label need decoding.
    if format == ImageFileFormat::Png && !header.interlaced {
        return LabelReader::from_png(file, limits)?.read_label(limits.label_bytes);
    }
    let mut no_pooling = BufferPool::new(0);
    let (decoded, _orientation) = decode_unoriented(file, &header, limits, &mut no_pooling)?;
    LabelReader::from_decoded(&decoded).read_label(limits.label_bytes)
}

/// Returns whether a file starts like a labeled image. Unlike [`read_label`], this needs only enough of the file to
/// decode its first opaque pixels. It does not recognize an interlaced copy or a WebP.
pub fn has_label_prefix(prefix: &[u8], limits: &ImageSizeLimits) -> bool {
    LabelReader::from_png(prefix, limits).is_ok_and(|mut reader| reader.has_label_prefix())
}

/// An image's label capacity, and the conversions that labeling applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LabelCapacity {
    /// Maximum length of the label's JSON, in bytes. At most [`ImageSizeLimits::label_bytes`].
    pub label_bytes: u64,
    /// Format of the input file.
    pub format: ImageFileFormat,
    /// Width of the labeled image, in pixels.
    pub width: u32,
    /// Height of the labeled image, in pixels.
    pub height: u32,
    /// Color type of the labeled image: `grey`, `grey+alpha`, `rgb` or `rgb+alpha`.
    pub colour: &'static str,
    /// The changes that labeling makes besides embedding the label.
    pub changes: Vec<&'static str>,
}

/// Computes an image's label capacity. Decodes the image, because only opaque pixels carry data.
///
/// # Errors
/// Same as [`label()`].
pub fn capacity(file: &[u8], limits: &ImageSizeLimits) -> Result<LabelCapacity, ImageError> {
    let header = probe_still_image(file, limits)?;
    let mut no_pooling = BufferPool::new(0);
    let decoded = decode(file, &header, limits, &mut no_pooling)?;
    Ok(LabelCapacity {
        label_bytes: max_json_bytes(usable_samples(&decoded)).min(u64::from(limits.label_bytes)),
        format: header.format,
        width: decoded.info.width,
        height: decoded.info.height,
        colour: match decoded.channels() {
            1 => "grey",
            2 => "grey+alpha",
            3 => "rgb",
            _ => "rgb+alpha",
        },
        changes: describe_changes(&header, &decoded),
    })
}

fn describe_changes(header: &ImageInfo, decoded: &DecodedImage) -> Vec<&'static str> {
    let mut changes = Vec::new();
    if header.palette {
        changes.push("palette is expanded to RGB");
    } else if header.bit_depth < 8 {
        changes.push("bit depth is expanded to 8");
    }
    if header.format != ImageFileFormat::Png {
        changes.push("image is converted to PNG");
    } else if header.interlaced {
        changes.push("interlacing is removed");
    }
    if decoded.is_reoriented {
        changes.push("EXIF orientation is applied");
    }
    if has_alpha(decoded.channels()) {
        changes.push("only opaque pixels carry data");
    }
    changes
}

/// Probes an image, rejecting animations.
fn probe_still_image(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    limits.check_original(file.len())?;
    let header = probe(file, limits)?;
    if header.animated { Err(ImageError::Animated { format: header.format }) } else { Ok(header) }
}

/// The sizes of a decoded pixel and its parts.
struct PixelLayout {
    pixel_bytes: usize,
    sample_bytes: usize,
    /// The size of all color samples, which is also the offset of the alpha sample, if any.
    color_bytes: usize,
}

fn pixel_layout(decoded: &DecodedImage) -> PixelLayout {
    let pixel_bytes = decoded.info.bytes_per_pixel();
    let sample_bytes = pixel_bytes / decoded.channels();
    let color_bytes = sample_bytes * color_channels(decoded.channels());
    PixelLayout { pixel_bytes, sample_bytes, color_bytes }
}

/// Returns the number of samples that can carry data if every pixel is opaque.
fn max_usable_samples(header: &ImageInfo) -> u64 {
    let pixels = u64::from(header.width) * u64::from(header.height);
    pixels * color_channels(header.channels.into()) as u64
}

/// Returns the number of samples that can carry data: the color samples of opaque pixels.
fn usable_samples(decoded: &DecodedImage) -> u64 {
    let PixelLayout { pixel_bytes, color_bytes: alpha_offset, .. } = pixel_layout(decoded);
    let opaque_pixels = if has_alpha(decoded.channels()) {
        decoded.samples.chunks_exact(pixel_bytes).filter(|pixel| pixel[alpha_offset] == OPAQUE).count()
    } else {
        decoded.samples.len() / pixel_bytes
    };
    opaque_pixels as u64 * color_channels(decoded.channels()) as u64
}

/// Returns the length of the longest JSON that fits in this many samples, at one bit each.
fn max_json_bytes(samples: u64) -> u64 {
    (samples / 8).saturating_sub(LENGTH_PREFIX_BYTES as u64)
}

fn check_fits(json: &[u8], samples: u64) -> Result<(), ImageError> {
    let have_bytes = max_json_bytes(samples);
    let need_bytes = json.len() as u64;
    if need_bytes > have_bytes { Err(ImageError::CarrierTooSmall { need_bytes, have_bytes }) } else { Ok(()) }
}

/// Embeds the length-prefixed JSON in the least significant bits.
fn embed(decoded: &mut DecodedImage, json: &[u8]) -> Result<(), ImageError> {
    check_fits(json, usable_samples(decoded))?;
    let length_prefix = (json.len() as u32).to_be_bytes();
    let message = [&length_prefix, json].concat();
    let bits = message.into_iter().flat_map(bits_msb_first);

    for (sample, bit) in usable_samples_mut(decoded).zip(bits) {
        *sample = (*sample & 0xfe) | bit;
    }
    Ok(())
}

/// Erases the low bits up to the end of the last label. That can be the rest of a longer label behind the current one.
/// Without any end, as in a cropped image, all low bits are erased.
fn erase_labels(decoded: &mut DecodedImage) {
    let mut labeled_samples = None;
    for step in sample_steps(decoded.channels()) {
        let bits = usable_samples_mut(decoded).step_by(step).map(|sample| *sample & 1);
        let end = last_label_end(bits).map(|bit_count| bit_count * step);
        labeled_samples = labeled_samples.max(end);
    }
    for sample in usable_samples_mut(decoded).take(labeled_samples.unwrap_or(usize::MAX)) {
        // Unlike a constant, a copy of the next higher bit preserves black and white.
        let second_bit = (*sample >> 1) & 1;
        *sample = (*sample & 0xfe) | second_bit;
    }
}

/// Returns the number of bits up to the last `"quota":`, which follows a label's names.
fn last_label_end(bits: impl Iterator<Item = u8>) -> Option<usize> {
    const QUOTA_KEY: u64 = u64::from_be_bytes(*br#""quota":"#);
    let mut last_bits = 0_u64;
    let mut end = None;
    for (index, bit) in bits.enumerate() {
        last_bits = (last_bits << 1) | u64::from(bit);
        if last_bits == QUOTA_KEY {
            end = Some(index + 1);
        }
    }
    end
}

fn usable_samples_mut(decoded: &mut DecodedImage) -> impl Iterator<Item = &mut u8> {
    let PixelLayout { pixel_bytes, sample_bytes, color_bytes } = pixel_layout(decoded);
    let pixels = decoded.samples.chunks_exact_mut(pixel_bytes);
    let alpha_offset = color_bytes;
    // A pixel without an alpha sample is opaque.
    let opaque_pixels = pixels.filter(move |pixel| pixel.get(alpha_offset).is_none_or(|&alpha| alpha == OPAQUE));
    // The step skips the low byte of 16-bit samples.
    opaque_pixels.flat_map(move |pixel| pixel[..color_bytes].iter_mut().step_by(sample_bytes))
}

fn bits_msb_first(byte: u8) -> impl Iterator<Item = u8> {
    (0..8).rev().map(move |shift| (byte >> shift) & 1)
}
