//! Labels: names and a quota in the lowest bits of the user's own picture. A label is a mark and not a secret. Saving the picture with loss
//! removes it.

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

/// Bytes of the length that stands before a label's JSON.
const LENGTH_BYTES: usize = 4;

/// The most memory that [`label()`] will take for this file, in bytes. It is computed from the header, before anything is allocated, so
/// that a node can first reserve this much.
///
/// # Errors
/// As [`probe`], and [`ImageError::TooLarge`].
pub fn decoded_bytes(file: &[u8], limits: &Limits) -> Result<u64, ImageError> {
    limits.check_original(file.len())?;
    Ok(decode::memory(&probe(file, limits)?, file.len()))
}

/// Writes `label` into the lowest bits of a picture and returns that picture as a PNG.
///
/// A sample of 16 bits carries its bit in the upper byte, because that is what remains when a program reduces it to 8 bits.
///
/// # Example
/// An 8 × 8 grey picture has 64 samples. A label's JSON is longer, so the example shows the bits of the 3-byte text `{}x`:
/// length 3 as 32 bits, then 24 bits, row by row, one bit a sample, most significant bit first:
/// ```text
/// row 0   0 0 0 0 0 0 0 0   length, byte 0 = 0
/// row 1   0 0 0 0 0 0 0 0   length, byte 1 = 0
/// row 2   0 0 0 0 0 0 0 0   length, byte 2 = 0
/// row 3   0 0 0 0 0 0 1 1   length, byte 3 = 3
/// row 4   0 1 1 1 1 0 1 1   '{' = 0x7b
/// row 5   0 1 1 1 1 1 0 1   '}' = 0x7d
/// row 6   0 1 1 1 1 0 0 0   'x' = 0x78
/// row 7   – – – – – – – –   as before
/// ```
/// An RGB picture of 8 × 8 has 192 samples, R G B R G B … of each row, room for 20 bytes.
///
/// # Errors
/// As [`probe`]; [`ImageError::Locked`], [`ImageError::Animated`], [`ImageError::LabelTooLong`], [`ImageError::CarrierTooSmall`], and
/// [`ImageError::Damaged`] if the decoder finds damage.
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
    // Two refusals need no decoding: a label that would not even fit if all pixels were opaque, and a result that would be too large to be
    // read again.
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

/// Writes the picture as a PNG.
fn write(decoded: &Decoded, form: SealForm, scratch: &mut Scratch) -> Result<Vec<u8>, EncodingError> {
    let mut file = scratch.take(decoded.samples.len());
    file.clear();
    let mut encoder = Encoder::with_info(&mut file, decoded.info.clone())?;
    encoder.set_compression(match form {
        SealForm::Compact => Compression::Fastest,
        SealForm::Stored => Compression::NoCompression,
    });
    // With this filter photos take a sixth less than with the default one, which compares with the row above. The time is the same.
    encoder.set_filter(Filter::Sub);
    let mut writer = encoder.write_header()?;
    // The encoder does not write this chunk itself, as it does with all others about the colours.
    if let Some(code) = &decoded.info.coding_independent_code_points {
        let range = u8::from(code.is_video_full_range_image);
        let data = [code.color_primaries, code.transfer_function, code.matrix_coefficients, range];
        writer.write_chunk(chunk::cICP, &data)?;
    }
    writer.write_image_data(&decoded.samples)?;
    writer.finish()?;
    Ok(file)
}

/// Reads the label of a PNG picture; decodes only the rows that hold it.
///
/// # Errors
/// As [`probe`]; [`ImageError::NoLabel`] if the samples hold no valid one.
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
    // The length comes from the file, so it is checked before anything is allocated for it.
    let most = u64::from(probe.width) * u64::from(probe.height) * u64::from(colour_samples(probe.channels)) / 8;
    if length > limits.label_bytes || u64::from(length) + LENGTH_BYTES as u64 > most {
        return Err(ImageError::NoLabel);
    }
    let mut json = vec![0; length as usize];
    samples.read(&mut json)?;
    serde_json::from_slice(&json).map_err(|_| ImageError::NoLabel)
}

/// How long a label a picture can carry, and how labelling changes the picture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Capacity {
    /// The longest JSON that fits, in bytes; at most [`Limits::label_bytes`].
    pub label_bytes: u64,
    /// Format of the file.
    pub format: Format,
    /// Width of the labelled picture in pixels.
    pub width: u32,
    /// Height of the labelled picture in pixels.
    pub height: u32,
    /// Colour type of the labelled picture: `grey`, `grey+alpha`, `rgb` or `rgb+alpha`.
    pub colour: &'static str,
    /// What labelling changes in the picture, apart from the lowest bits.
    pub changes: Vec<&'static str>,
}

/// Measures how long a label a picture can carry. It decodes the picture, because only opaque pixels count.
///
/// # Errors
/// As [`label()`].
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

/// Probes a picture, and refuses one with several frames.
fn still_picture(file: &[u8], limits: &Limits) -> Result<Probe, ImageError> {
    limits.check_original(file.len())?;
    let probe = probe(file, limits)?;
    if probe.animated { Err(ImageError::Animated { format: probe.format }) } else { Ok(probe) }
}

/// How many samples of a pixel are colours and not alpha.
const fn colour_samples(channels: u8) -> u8 {
    channels - (channels + 1) % 2
}

/// How many bytes a pixel has, and how many of them are colours. The alpha comes after the colours.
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

/// Writes the length of the JSON and the JSON itself into the lowest bits.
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

/// Reads the samples of a PNG that can carry bits. Rows are decoded only when their samples are needed.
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
            // The rows of an interlaced picture do not come in order, so the whole picture is decoded.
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

/// Appends the samples of a row that can carry bits: the colours of opaque pixels.
fn gather(gathered: &mut Vec<u8>, row: &[u8], channels: usize) {
    if channels % 2 == 1 {
        gathered.extend_from_slice(row);
    } else {
        let opaque = row.chunks_exact(channels).filter(|pixel| pixel[channels - 1] == 255);
        gathered.extend(opaque.flat_map(|pixel| &pixel[..channels - 1]));
    }
}
