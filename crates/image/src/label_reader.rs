//! Finds a label in the low bits of an image's usable samples. The documentation of `label` describes the layout.

use std::io::Cursor;
use std::slice::ChunksExact;

use image_cloud_protocol::job::ImageLabel;
use png::Info;

use crate::decode::{DecodedImage, corruption_error, png_decoder};
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::label_layout::{LENGTH_PREFIX_BYTES, OPAQUE, color_channels, sample_steps};
use crate::limits::ImageSizeLimits;
use crate::lsb::extract_bits;

/// Reads only as many rows as it needs.
pub(crate) struct LabelReader<'a> {
    rows: Rows<'a>,
    channels: usize,
    sample_bytes: usize,
    /// The usable samples of the rows that have been read. Of a 16-bit sample, only the high byte is kept.
    samples: Vec<u8>,
}

/// The rows that have not been read yet.
enum Rows<'a> {
    Png(Box<png::Reader<Cursor<&'a [u8]>>>),
    Decoded(ChunksExact<'a, u8>),
}

impl<'a> LabelReader<'a> {
    /// Decodes the rows of a non-interlaced PNG on demand, so the start of a file is enough.
    pub fn from_png(png: &'a [u8], limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        let mut decoder = png_decoder(png);
        decoder.set_ignore_iccp_chunk(true);
        let reader = decoder.read_info().map_err(png_error)?;
        let &Info { width, height, interlaced, .. } = reader.info();
        limits.check_pixels(width, height)?;
        if interlaced {
            return Err(ImageError::NoLabel);
        }
        let (color_type, bit_depth) = reader.output_color_type();
        Ok(LabelReader {
            rows: Rows::Png(Box::new(reader)),
            channels: color_type.samples(),
            sample_bytes: bit_depth as usize / 8,
            samples: Vec::new(),
        })
    }

    pub fn from_decoded(image: &'a DecodedImage) -> Self {
        let row_bytes = image.info.width as usize * image.info.bytes_per_pixel();
        LabelReader {
            rows: Rows::Decoded(image.samples.chunks_exact(row_bytes)),
            channels: image.channels(),
            sample_bytes: image.info.bit_depth as usize / 8,
            samples: Vec::new(),
        }
    }

    /// Returns the label, if its JSON has at most `max_bytes`.
    pub fn read_label(&mut self, max_bytes: u32) -> Result<ImageLabel, ImageError> {
        for step in sample_steps(self.channels) {
            match self.read_label_with_step(max_bytes, step) {
                Err(ImageError::NoLabel) => {}
                result => return result,
            }
        }
        Err(ImageError::NoLabel)
    }

    /// Whether the image starts like a labeled one. The rest of the label may be missing or damaged.
    pub fn has_label_prefix(&mut self) -> bool {
        const JSON_START: &[u8] = br#"{"usernames""#;
        for step in sample_steps(self.channels) {
            let mut embedded = [0; LENGTH_PREFIX_BYTES + JSON_START.len()];
            let is_complete = self.read_first_bytes(&mut embedded, step).is_ok();
            if is_complete && embedded.ends_with(JSON_START) {
                return true;
            }
        }
        false
    }

    fn read_label_with_step(&mut self, max_bytes: u32, step: usize) -> Result<ImageLabel, ImageError> {
        let mut length_prefix = [0; LENGTH_PREFIX_BYTES];
        self.read_first_bytes(&mut length_prefix, step)?;
        let length = u32::from_be_bytes(length_prefix);
        // The length is untrusted, so validate it before allocating.
        if length > max_bytes {
            return Err(ImageError::NoLabel);
        }
        let mut message = vec![0; LENGTH_PREFIX_BYTES + length as usize];
        self.read_first_bytes(&mut message, step)?;
        serde_json::from_slice(&message[LENGTH_PREFIX_BYTES..]).map_err(|_| ImageError::NoLabel)
    }

    /// Fills `data` from the low bits of every `step`th sample, starting at the first one.
    fn read_first_bytes(&mut self, data: &mut [u8], step: usize) -> Result<(), ImageError> {
        let needed_samples = 8 * data.len() * step;
        while self.samples.len() < needed_samples {
            self.read_row()?;
        }
        let carriers: Vec<u8> = self.samples[..needed_samples].iter().step_by(step).copied().collect();
        extract_bits(&carriers, data);
        Ok(())
    }

    /// Appends the next row's usable samples. Returns [`ImageError::NoLabel`] after the last row.
    fn read_row(&mut self) -> Result<(), ImageError> {
        let row = match &mut self.rows {
            Rows::Png(reader) => reader.next_row().map_err(png_error)?.map(|row| row.data()),
            Rows::Decoded(rows) => rows.next(),
        };
        let row = row.ok_or(ImageError::NoLabel)?;
        let color_bytes = color_channels(self.channels) * self.sample_bytes;
        for pixel in row.chunks_exact(self.channels * self.sample_bytes) {
            let (color, alpha) = pixel.split_at(color_bytes);
            let is_opaque = alpha.first().is_none_or(|&alpha| alpha == OPAQUE);
            if is_opaque {
                self.samples.extend(color.iter().step_by(self.sample_bytes));
            }
        }
        Ok(())
    }
}

fn png_error(error: png::DecodingError) -> ImageError {
    corruption_error(ImageFileFormat::Png, &error)
}
