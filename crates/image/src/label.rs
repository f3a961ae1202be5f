//! Labels: user names and a quota embedded in the least significant bits of an image. A label is a watermark rather
//! than a secret, and lossy compression removes it.

use image_cloud_base::protocol::job::{Label, SealForm};
use png::{Compression, Encoder, EncodingError, Filter, Transformations, chunk};
use serde::Serialize;

use crate::buffer_pool::Scratch;
use crate::carrier::read::Container;
use crate::decode::{self, Decoded, decode, png_decoder};
use crate::error::ImageError;
use crate::format::Format;
use crate::limits::Limits;
use crate::lsb::extract_bits;
use crate::probe::{Probe, probe};

/// Size of the length prefix before a label's JSON.
const LENGTH_BYTES: usize = 4;

/// Returns an upper bound on the memory that [`label()`] needs for this file, in bytes. Reads only the header, so a
/// node can reserve the memory before allocating it.
///
/// # Errors
/// Same as [`probe`], plus [`ImageError::TooLarge`].
pub fn decoded_bytes(file: &[u8], limits: &Limits) -> Result<u64, ImageError> {
    limits.check_original(file.len())?;
    Ok(decode::memory(&probe(file, limits)?, file.len()))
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
    label: &Label,
    limits: &Limits,
    form: SealForm,
    scratch: &mut Scratch,
) -> Result<Vec<u8>, ImageError> {
    if Container::direct(file, limits).is_some() {
        return Err(ImageError::Locked);
    }
    let json = serde_json::to_vec(label).expect("names and a number have no way to fail");
    let (have, limit) = (json.len() as u64, u64::from(limits.label_bytes));
    if have > limit {
        return Err(ImageError::LabelTooLong { have, limit });
    }
    let probe = still_picture(file, limits)?;
    // Fail before decoding if the label cannot fit even in a fully opaque image, or if the output would be too large to
    // read back.
    let samples = u64::from(probe.width) * u64::from(probe.height) * u64::from(colour_samples(probe.channels));
    check_fits(&json, samples)?;
    if form == SealForm::Stored {
        limits.check_labelled(probe.decoded_bytes())?;
    }
    let mut decoded = decode(file, &probe, limits, scratch)?;
    embed(&mut decoded, &json)?;
    let written = write(&decoded, form, scratch).map_err(|error| decode::damaged(probe.format, &error))?;
    scratch.give_back(decoded.samples);
    limits.check_labelled(written.len() as u64)?;
    Ok(written)
}

/// Encodes the image as a PNG.
fn write(decoded: &Decoded, form: SealForm, scratch: &mut Scratch) -> Result<Vec<u8>, EncodingError> {
    let mut file = scratch.take(decoded.samples.len());
    file.clear();
    let mut encoder = Encoder::with_info(&mut file, decoded.info.clone())?;
    encoder.set_compression(match form {
        SealForm::Compact => Compression::Fastest,
        SealForm::Stored => Compression::NoCompression,
    });
    // For photos, this filter gives output one sixth smaller than the default, which predicts from the row above, at
    // the same speed.
    encoder.set_filter(Filter::Sub);
    let mut writer = encoder.write_header()?;
    // Unlike the other color chunks, the encoder does not write this one itself.
    if let Some(code) = &decoded.info.coding_independent_code_points {
        let range = u8::from(code.is_video_full_range_image);
        let data = [code.color_primaries, code.transfer_function, code.matrix_coefficients, range];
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
pub fn read_label(png: &[u8], limits: &Limits) -> Result<Label, ImageError> {
    limits.check_labelled(png.len() as u64)?;
    if Format::of(png).ok_or_else(|| ImageError::no_picture(png))? != Format::Png {
        return Err(ImageError::NoLabel);
    }
    let probe = probe(png, limits)?;
    let mut samples = Samples::new(png, &probe, limits)?;
    let mut length = [0; LENGTH_BYTES];
    samples.read(&mut length)?;
    let length = u32::from_be_bytes(length);
    // The length is untrusted, so validate it before allocating.
    let most = u64::from(probe.width) * u64::from(probe.height) * u64::from(colour_samples(probe.channels)) / 8;
    if length > limits.label_bytes || u64::from(length) + LENGTH_BYTES as u64 > most {
        return Err(ImageError::NoLabel);
    }
    let mut json = vec![0; length as usize];
    samples.read(&mut json)?;
    serde_json::from_slice(&json).map_err(|_| ImageError::NoLabel)
}

/// An image's label capacity, and the conversions that labeling applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Capacity {
    /// Maximum length of the label's JSON, in bytes. At most [`Limits::label_bytes`].
    pub label_bytes: u64,
    /// Format of the input file.
    pub format: Format,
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
pub fn capacity(file: &[u8], limits: &Limits) -> Result<Capacity, ImageError> {
    let probe = still_picture(file, limits)?;
    let decoded = decode(file, &probe, limits, &mut Scratch::new(0))?;
    let rules = [
        (probe.bit_depth < 8 && !probe.palette, "samples of fewer than 8 bits become 8"),
        (probe.palette, "the palette is expanded to rgb"),
        (probe.format == Format::Png && probe.interlaced, "interlacing is removed"),
        (probe.format != Format::Png, "the picture is written as png"),
        (decoded.turned, "the picture is turned as its exif data says"),
        (decoded.channels().is_multiple_of(2), "pixels that are not opaque carry nothing"),
    ];
    Ok(Capacity {
        label_bytes: (usable_samples(&decoded) / 8)
            .saturating_sub(LENGTH_BYTES as u64)
            .min(u64::from(limits.label_bytes)),
        format: probe.format,
        width: decoded.info.width,
        height: decoded.info.height,
        colour: ["grey", "grey+alpha", "rgb", "rgb+alpha"][decoded.channels() - 1],
        changes: rules.into_iter().filter_map(|(applies, rule)| applies.then_some(rule)).collect(),
    })
}

/// Probes an image, rejecting animations.
fn still_picture(file: &[u8], limits: &Limits) -> Result<Probe, ImageError> {
    limits.check_original(file.len())?;
    let probe = probe(file, limits)?;
    if probe.animated { Err(ImageError::Animated { format: probe.format }) } else { Ok(probe) }
}

/// Returns the number of channels excluding alpha.
const fn colour_samples(channels: u8) -> u8 {
    channels - (channels + 1) % 2
}

/// Returns the total and color bytes per pixel. Alpha follows the color bytes.
fn pixel_bytes(decoded: &Decoded) -> (usize, usize) {
    let (pixel, channels) = (decoded.info.bytes_per_pixel(), decoded.channels());
    (pixel, pixel / channels * usize::from(colour_samples(channels as u8)))
}

fn usable_samples(decoded: &Decoded) -> u64 {
    let (pixel, colours) = pixel_bytes(decoded);
    let usable = if colours == pixel {
        decoded.samples.len() / pixel
    } else {
        decoded.samples.chunks_exact(pixel).filter(|pixel| pixel[colours] == 255).count()
    };
    usable as u64 * u64::from(colour_samples(decoded.channels() as u8))
}

fn check_fits(json: &[u8], samples: u64) -> Result<(), ImageError> {
    let have_bytes = (samples / 8).saturating_sub(LENGTH_BYTES as u64);
    let need_bytes = json.len() as u64;
    if need_bytes > have_bytes { Err(ImageError::CarrierTooSmall { need_bytes, have_bytes }) } else { Ok(()) }
}

/// Embeds the length-prefixed JSON in the least significant bits.
fn embed(decoded: &mut Decoded, json: &[u8]) -> Result<(), ImageError> {
    check_fits(json, usable_samples(decoded))?;
    let message = [&(json.len() as u32).to_be_bytes(), json].concat();
    let bits = message.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1));
    let (pixel, colours) = pixel_bytes(decoded);
    let sample = pixel / decoded.channels();
    let pixels = decoded.samples.chunks_exact_mut(pixel);
    let opaque = pixels.filter(|pixel| pixel.get(colours).is_none_or(|&alpha| alpha == 255));
    let samples = opaque.flat_map(|pixel| pixel[..colours].iter_mut().step_by(sample));
    samples.zip(bits).for_each(|(sample, bit)| *sample = *sample & 0xfe | bit);
    Ok(())
}

/// Reads the data-carrying samples of a PNG, decoding rows on demand.
struct Samples<'a> {
    reader: png::Reader<std::io::Cursor<&'a [u8]>>,
    gathered: Vec<u8>,
    used: usize,
    interlaced: bool,
    channels: usize,
}

impl<'a> Samples<'a> {
    fn new(png: &'a [u8], probe: &Probe, limits: &Limits) -> Result<Self, ImageError> {
        let mut decoder = png_decoder(png);
        decoder.set_transformations(Transformations::EXPAND | Transformations::STRIP_16);
        decoder.set_ignore_iccp_chunk(true);
        let reader = decoder.read_info().map_err(|error| decode::damaged(Format::Png, &error))?;
        let channels = reader.output_color_type().0.samples();
        let mut samples = Samples { reader, gathered: Vec::new(), used: 0, interlaced: probe.interlaced, channels };
        if samples.interlaced {
            // Interlaced rows arrive out of order, so decode the entire image.
            let decoded = decode(png, probe, limits, &mut Scratch::new(0))?.with_8_bits();
            gather(&mut samples.gathered, &decoded.samples, channels);
        }
        Ok(samples)
    }

    /// Fills `data` from the next samples.
    fn read(&mut self, data: &mut [u8]) -> Result<(), ImageError> {
        while self.gathered.len() - self.used < 8 * data.len() {
            if self.interlaced {
                return Err(ImageError::NoLabel);
            }
            match self.reader.next_row() {
                Ok(Some(row)) => gather(&mut self.gathered, row.data(), self.channels),
                Ok(None) => return Err(ImageError::NoLabel),
                Err(error) => return Err(decode::damaged(Format::Png, &error)),
            }
        }
        extract_bits(&self.gathered[self.used..], data);
        self.used += 8 * data.len();
        Ok(())
    }
}

/// Appends a row's data-carrying samples: the color channels of opaque pixels.
fn gather(gathered: &mut Vec<u8>, row: &[u8], channels: usize) {
    if channels % 2 == 1 {
        gathered.extend_from_slice(row);
    } else {
        let opaque = row.chunks_exact(channels).filter(|pixel| pixel[channels - 1] == 255);
        gathered.extend(opaque.flat_map(|pixel| &pixel[..channels - 1]));
    }
}
