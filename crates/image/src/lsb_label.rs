//! Labels: user names and a quota embedded in the least significant bits of an image. A label is a watermark rather
//! than a secret, and lossy compression removes it.

use image_cloud_base::protocol::job::{ImageLabel, SealedImageEncoding};
use png::{Compression, Encoder, EncodingError, Filter, Transformations, chunk};
use serde::Serialize;

use crate::buffer_pool::BufferPool;
use crate::carrier::read::SealedImageReader;
use crate::decode::{self, DecodedImage, decode, png_decoder};
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::lsb::extract_bits;
use crate::probe_header::{ImageInfo, probe};

/// Size of the length prefix before a label's JSON.
const LENGTH_PREFIX_BYTES: usize = 4;

/// Returns an upper bound on the memory that [`label()`] needs for this file, in bytes. Reads only the header, so a
/// node can reserve the memory before allocating it.
///
/// # Errors
/// Same as [`probe`], plus [`ImageError::TooLarge`].
pub fn estimate_label_memory(file: &[u8], limits: &ImageSizeLimits) -> Result<u64, ImageError> {
    limits.check_original(file.len())?;
    Ok(decode::estimate_memory(&probe(file, limits)?, file.len()))
}

/// Embeds `label` in the least significant bits of an image, and returns the result as a PNG.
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
    form: SealedImageEncoding,
    scratch: &mut BufferPool,
) -> Result<Vec<u8>, ImageError> {
    if SealedImageReader::parse_native(file, limits).is_some() {
        return Err(ImageError::Locked);
    }
    let json = serde_json::to_vec(label).expect("strings and an integer serialize to JSON");
    let (size, limit) = (json.len() as u64, u64::from(limits.label_bytes));
    if size > limit {
        return Err(ImageError::LabelTooLong { have: size, limit });
    }
    let probe = probe_still_image(file, limits)?;
    // Fail before decoding if the label cannot fit even in a fully opaque image, or if the output would be too large to
    // read back.
    let samples = u64::from(probe.width) * u64::from(probe.height) * u64::from(color_channels(probe.channels));
    check_fits(&json, samples)?;
    if form == SealedImageEncoding::Stored {
        limits.check_labeled(probe.decoded_bytes())?;
    }
    let mut decoded = decode(file, &probe, limits, scratch)?;
    embed(&mut decoded, &json)?;
    let output = encode_png(&decoded, form, scratch).map_err(|error| decode::corruption_error(probe.format, &error))?;
    scratch.recycle(decoded.samples);
    limits.check_labeled(output.len() as u64)?;
    Ok(output)
}

/// Encodes the image as a PNG.
fn encode_png(
    decoded: &DecodedImage,
    form: SealedImageEncoding,
    scratch: &mut BufferPool,
) -> Result<Vec<u8>, EncodingError> {
    // Stored output adds a filter byte per row, 5 bytes per 64 KiB block, and the headers, of which an sRGB profile takes 3 KB.
    let overhead = decoded.info.height as usize + decoded.samples.len() / 1024 + 4096;
    let mut file = scratch.take_empty(decoded.samples.len() + overhead);
    let mut encoder = Encoder::with_info(&mut file, decoded.info.clone())?;
    encoder.set_compression(match form {
        SealedImageEncoding::Compact => Compression::Fastest,
        SealedImageEncoding::Stored => Compression::NoCompression,
    });
    // For photos, this filter gives output one sixth smaller than the default, which predicts from the row above, at
    // the same speed.
    encoder.set_filter(Filter::Sub);
    let mut writer = encoder.write_header()?;
    // Unlike the other color chunks, the encoder does not write this one itself.
    if let Some(code_points) = &decoded.info.coding_independent_code_points {
        let range = u8::from(code_points.is_video_full_range_image);
        let data = [code_points.color_primaries, code_points.transfer_function, code_points.matrix_coefficients, range];
        writer.write_chunk(chunk::cICP, &data)?;
    }
    writer.write_image_data(&decoded.samples)?;
    writer.finish()?;
    Ok(file)
}

/// Reads the label from a PNG, decoding only the rows that contain it.
///
/// # Errors
/// Same as [`probe`], plus [`ImageError::NoLabel`] if there is no valid label.
pub fn read_label(png: &[u8], limits: &ImageSizeLimits) -> Result<ImageLabel, ImageError> {
    limits.check_labeled(png.len() as u64)?;
    if ImageFileFormat::detect(png).ok_or_else(|| ImageError::unrecognized_format(png))? != ImageFileFormat::Png {
        return Err(ImageError::NoLabel);
    }
    let probe = probe(png, limits)?;
    let mut samples = PngSampleReader::new(png, &probe, limits)?;
    let mut length = [0; LENGTH_PREFIX_BYTES];
    samples.read(&mut length)?;
    let length = u32::from_be_bytes(length);
    // The length is untrusted, so validate it before allocating.
    let capacity_bytes =
        u64::from(probe.width) * u64::from(probe.height) * u64::from(color_channels(probe.channels)) / 8;
    if length > limits.label_bytes || u64::from(length) + LENGTH_PREFIX_BYTES as u64 > capacity_bytes {
        return Err(ImageError::NoLabel);
    }
    let mut json = vec![0; length as usize];
    samples.read(&mut json)?;
    serde_json::from_slice(&json).map_err(|_| ImageError::NoLabel)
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
    let probe = probe_still_image(file, limits)?;
    let decoded = decode(file, &probe, limits, &mut BufferPool::new(0))?;
    let conversions = [
        (probe.bit_depth < 8 && !probe.palette, "bit depth is expanded to 8"),
        (probe.palette, "palette is expanded to RGB"),
        (probe.format == ImageFileFormat::Png && probe.interlaced, "interlacing is removed"),
        (probe.format != ImageFileFormat::Png, "image is converted to PNG"),
        (decoded.is_reoriented, "EXIF orientation is applied"),
        (decoded.channels().is_multiple_of(2), "only opaque pixels carry data"),
    ];
    Ok(LabelCapacity {
        label_bytes: (usable_samples(&decoded) / 8)
            .saturating_sub(LENGTH_PREFIX_BYTES as u64)
            .min(u64::from(limits.label_bytes)),
        format: probe.format,
        width: decoded.info.width,
        height: decoded.info.height,
        colour: ["grey", "grey+alpha", "rgb", "rgb+alpha"][decoded.channels() - 1],
        changes: conversions.into_iter().filter_map(|(applies, description)| applies.then_some(description)).collect(),
    })
}

/// Probes an image, rejecting animations.
fn probe_still_image(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    limits.check_original(file.len())?;
    let probe = probe(file, limits)?;
    if probe.animated { Err(ImageError::Animated { format: probe.format }) } else { Ok(probe) }
}

/// Returns the number of channels excluding alpha.
const fn color_channels(channels: u8) -> u8 {
    channels - (channels + 1) % 2
}

/// Returns the total and color bytes per pixel. Alpha follows the color bytes.
fn pixel_layout(decoded: &DecodedImage) -> (usize, usize) {
    let (pixel_size, channels) = (decoded.info.bytes_per_pixel(), decoded.channels());
    (pixel_size, pixel_size / channels * usize::from(color_channels(channels as u8)))
}

fn usable_samples(decoded: &DecodedImage) -> u64 {
    let (pixel_size, color_bytes) = pixel_layout(decoded);
    let opaque_pixels = if color_bytes == pixel_size {
        decoded.samples.len() / pixel_size
    } else {
        decoded.samples.chunks_exact(pixel_size).filter(|pixel| pixel[color_bytes] == 255).count()
    };
    opaque_pixels as u64 * u64::from(color_channels(decoded.channels() as u8))
}

fn check_fits(json: &[u8], samples: u64) -> Result<(), ImageError> {
    let have_bytes = (samples / 8).saturating_sub(LENGTH_PREFIX_BYTES as u64);
    let need_bytes = json.len() as u64;
    if need_bytes > have_bytes { Err(ImageError::CarrierTooSmall { need_bytes, have_bytes }) } else { Ok(()) }
}

/// Embeds the length-prefixed JSON in the least significant bits.
fn embed(decoded: &mut DecodedImage, json: &[u8]) -> Result<(), ImageError> {
    check_fits(json, usable_samples(decoded))?;
    let message = [&(json.len() as u32).to_be_bytes(), json].concat();
    let bits = message.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1));
    let (pixel_size, color_bytes) = pixel_layout(decoded);
    let sample_size = pixel_size / decoded.channels();
    let pixels = decoded.samples.chunks_exact_mut(pixel_size);
    let opaque = pixels.filter(|pixel| pixel.get(color_bytes).is_none_or(|&alpha| alpha == 255));
    let samples = opaque.flat_map(|pixel| pixel[..color_bytes].iter_mut().step_by(sample_size));
    samples.zip(bits).for_each(|(sample, bit)| *sample = *sample & 0xfe | bit);
    Ok(())
}

/// Reads the data-carrying samples of a PNG, decoding rows on demand.
struct PngSampleReader<'a> {
    reader: png::Reader<std::io::Cursor<&'a [u8]>>,
    buffer: Vec<u8>,
    position: usize,
    interlaced: bool,
    channels: usize,
}

impl<'a> PngSampleReader<'a> {
    fn new(png: &'a [u8], probe: &ImageInfo, limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        let mut decoder = png_decoder(png);
        decoder.set_transformations(Transformations::EXPAND | Transformations::STRIP_16);
        decoder.set_ignore_iccp_chunk(true);
        let reader = decoder.read_info().map_err(|error| decode::corruption_error(ImageFileFormat::Png, &error))?;
        let channels = reader.output_color_type().0.samples();
        let mut samples =
            PngSampleReader { reader, buffer: Vec::new(), position: 0, interlaced: probe.interlaced, channels };
        if samples.interlaced {
            // Interlaced rows arrive out of order, so decode the entire image.
            let decoded = decode(png, probe, limits, &mut BufferPool::new(0))?.into_8_bit();
            append_usable_samples(&mut samples.buffer, &decoded.samples, channels);
        }
        Ok(samples)
    }

    /// Fills `data` from the next samples.
    fn read(&mut self, data: &mut [u8]) -> Result<(), ImageError> {
        while self.buffer.len() - self.position < 8 * data.len() {
            if self.interlaced {
                return Err(ImageError::NoLabel);
            }
            match self.reader.next_row() {
                Ok(Some(row)) => append_usable_samples(&mut self.buffer, row.data(), self.channels),
                Ok(None) => return Err(ImageError::NoLabel),
                Err(error) => return Err(decode::corruption_error(ImageFileFormat::Png, &error)),
            }
        }
        extract_bits(&self.buffer[self.position..], data);
        self.position += 8 * data.len();
        Ok(())
    }
}

/// Appends a row's data-carrying samples: the color channels of opaque pixels.
fn append_usable_samples(buffer: &mut Vec<u8>, row: &[u8], channels: usize) {
    if channels % 2 == 1 {
        buffer.extend_from_slice(row);
    } else {
        let opaque = row.chunks_exact(channels).filter(|pixel| pixel[channels - 1] == 255);
        buffer.extend(opaque.flat_map(|pixel| &pixel[..channels - 1]));
    }
}
