//! Parses PNG, JPEG and WebP headers without decoding or allocating.

use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::png::PngChunkIter;

/// Image properties read from the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageInfo {
    pub format: ImageFileFormat,
    /// Width in pixels, before any rotation.
    pub width: u32,
    /// Height in pixels, before any rotation.
    pub height: u32,
    /// Samples per decoded pixel: 1 (gray), 2 (gray and alpha), 3 (RGB) or 4 (RGBA).
    pub channels: u8,
    /// Bits per sample in the file.
    pub bit_depth: u8,
    /// Whether the image is a palette PNG.
    pub palette: bool,
    /// Whether the image is an interlaced PNG or a progressive JPEG.
    pub interlaced: bool,
    /// Whether the image has more than one frame.
    pub animated: bool,
}

impl ImageInfo {
    /// Returns the size of the decoded samples, in bytes.
    pub(crate) fn decoded_bytes(&self) -> u64 {
        let bytes_per_sample = if self.bit_depth > 8 { 2 } else { 1 };
        u64::from(self.width) * u64::from(self.height) * u64::from(self.channels) * bytes_per_sample
    }
}

/// Parses an image header, and checks that the dimensions are within `limits` and that the file is not truncated.
///
/// # Errors
/// [`ImageError::NotAnImage`], [`ImageError::NotDecoded`], [`ImageError::UnusualJpeg`], [`ImageError::Truncated`],
/// [`ImageError::Damaged`], [`ImageError::TooManyPixels`].
pub fn probe(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    match ImageFileFormat::detect(file).ok_or_else(|| ImageError::unrecognized_format(file))? {
        ImageFileFormat::Png => probe_png(file, limits),
        ImageFileFormat::Jpeg => probe_jpeg(file, limits),
        ImageFileFormat::WebP => probe_webp(file, limits),
        format => Err(ImageError::NotDecoded { format }),
    }
}

/// Returns an error if the image appears truncated or inconsistent. Such an image can still be sealed, but its owner
/// should be warned in case a better copy exists. Corruption is not detectable in every format.
pub fn detect_corruption(file: &[u8]) -> Option<ImageError> {
    let format = ImageFileFormat::detect(file)?;
    let result = match format {
        ImageFileFormat::Heic | ImageFileFormat::Avif | ImageFileFormat::Cr3 => check_boxes(file, format),
        // A JPEG XL file without boxes is a bare codestream, which cannot be checked.
        ImageFileFormat::JpegXl if file[0] == 0 => check_boxes(file, format),
        ImageFileFormat::Bmp => check_bmp(file),
        _ => {
            probe(file, &ImageSizeLimits { pixels: u64::MAX, side: u32::MAX, ..ImageSizeLimits::default() }).map(|_| ())
        }
    };
    result.err().filter(|error| matches!(error, ImageError::Truncated { .. } | ImageError::Damaged { .. }))
}

/// Checks that an ISO base media file does not end in the middle of a box.
fn check_boxes(file: &[u8], format: ImageFileFormat) -> Result<(), ImageError> {
    let mut rest = file;
    while let Some((length, remainder)) = rest.split_first_chunk() {
        let length = match (u32::from_be_bytes(*length), remainder.get(4..).and_then(<[u8]>::first_chunk)) {
            // A length of 0 means that the box extends to the end of the file.
            (0, _) => return Ok(()),
            (1, Some(large_size)) => u64::from_be_bytes(*large_size),
            (length, _) => u64::from(length),
        };
        let length = usize::try_from(length).unwrap_or(usize::MAX).max(8);
        rest = rest.get(length..).ok_or(ImageError::Truncated { format })?;
    }
    Ok(())
}

/// Checks that a bitmap is at least as long as its header declares.
fn check_bmp(file: &[u8]) -> Result<(), ImageError> {
    let declared_len = file.get(2..6).and_then(<[u8]>::first_chunk).map_or(0, |length| u32::from_le_bytes(*length));
    if declared_len as usize > file.len() {
        Err(ImageError::Truncated { format: ImageFileFormat::Bmp })
    } else {
        Ok(())
    }
}

fn corruption_error(format: ImageFileFormat, reason: &str) -> ImageError {
    ImageError::Damaged { format, reason: reason.to_owned() }
}

fn check_size(probe: ImageInfo, limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    if probe.width == 0 || probe.height == 0 {
        return Err(corruption_error(probe.format, "width or height is zero"));
    }
    limits.check_pixels(probe.width, probe.height)?;
    Ok(probe)
}

fn probe_png(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    let truncated = ImageError::Truncated { format: ImageFileFormat::Png };
    let mut chunks = PngChunkIter::new(file);
    let header = chunks.next().ok_or(truncated.clone())?;
    let (b"IHDR", &[w0, w1, w2, w3, h0, h1, h2, h3, bit_depth, color_type, _, _, interlace]) =
        (&header.kind, header.data)
    else {
        return Err(corruption_error(ImageFileFormat::Png, "first chunk is not a valid header"));
    };
    let channels = match color_type {
        0 => 1,
        2 | 3 => 3,
        4 => 2,
        6 => 4,
        _ => return Err(corruption_error(ImageFileFormat::Png, "unknown color type")),
    };
    let mut probe = check_size(
        ImageInfo {
            format: ImageFileFormat::Png,
            width: u32::from_be_bytes([w0, w1, w2, w3]),
            height: u32::from_be_bytes([h0, h1, h2, h3]),
            channels,
            bit_depth,
            palette: color_type == 3,
            interlaced: interlace != 0,
            animated: false,
        },
        limits,
    )?;
    let mut has_data = false;
    for chunk in chunks {
        match &chunk.kind {
            b"IDAT" => has_data = true,
            b"acTL" if !has_data => probe.animated = true,
            // Transparency without an alpha channel: decoding adds the channel.
            b"tRNS" if channels % 2 == 1 => probe.channels = channels + 1,
            b"IEND" if has_data => return Ok(probe),
            _ => {}
        }
    }
    Err(truncated)
}

fn probe_jpeg(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    let truncated = || ImageError::Truncated { format: ImageFileFormat::Jpeg };
    let mut offset = 2;
    let mut frame = None;
    let mut has_stray_byte = false;
    loop {
        let marker = match file.get(offset..offset + 2).ok_or_else(truncated)? {
            [0xff, 0xff] => {
                offset += 1;
                continue;
            }
            [0xff, marker] => *marker,
            // Viewers skip any number of stray bytes, but this crate's decoder skips only one.
            _ if !has_stray_byte => {
                has_stray_byte = true;
                offset += 1;
                continue;
            }
            _ => return Err(ImageError::UnusualJpeg),
        };
        offset += 2;
        if matches!(marker, 0x01 | 0xd0..=0xd8) {
            continue;
        }
        let segment = file.get(offset..).unwrap_or_default();
        let [high, low, body @ ..] = segment else { return Err(truncated()) };
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        match marker {
            0xc0..=0xcf if !matches!(marker, 0xc4 | 0xc8 | 0xcc) && frame.is_none() => {
                let &[bit_depth, h0, h1, w0, w1, components, ..] = body else { return Err(truncated()) };
                let component_specs = body[6..].as_chunks().0.get(..components.into()).ok_or_else(truncated)?;
                if !matches!(marker, 0xc0..=0xc2) || bit_depth != 8 || !has_supported_sampling(component_specs) {
                    return Err(ImageError::UnusualJpeg);
                }
                let probe = ImageInfo {
                    format: ImageFileFormat::Jpeg,
                    width: u32::from(u16::from_be_bytes([w0, w1])),
                    height: u32::from(u16::from_be_bytes([h0, h1])),
                    channels: if components == 1 { 1 } else { 3 },
                    bit_depth,
                    palette: false,
                    interlaced: marker == 0xc2,
                    animated: false,
                };
                frame = Some((check_size(probe, limits)?, components));
            }
            0xda => {
                let (probe, components) =
                    frame.ok_or_else(|| corruption_error(ImageFileFormat::Jpeg, "scan precedes the frame header"))?;
                // The decoder mixes up components in non-progressive images that have a separate scan per component.
                if !probe.interlaced && body.first().is_some_and(|&scan_components| scan_components < components) {
                    return Err(ImageError::UnusualJpeg);
                }
                // In entropy-coded data 0xff is followed by 0x00, so this pair can only be the end marker.
                let has_end_marker = segment.windows(2).rev().any(|pair| pair == [0xff, 0xd9]);
                return if has_end_marker { Ok(probe) } else { Err(truncated()) };
            }
            0xd9 => return Err(truncated()),
            _ => {}
        }
        if length < 2 {
            return Err(corruption_error(ImageFileFormat::Jpeg, "invalid segment length"));
        }
        offset += length;
    }
}

/// Returns whether the decoder handles this chroma subsampling correctly. Each component has three bytes: its ID, its
/// horizontal and vertical sampling factors (one nibble each), and its table. Factors must be powers of two, and must
/// not exceed those of the first (luma) component.
fn has_supported_sampling(component_specs: &[[u8; 3]]) -> bool {
    let sampling = |component: &[u8; 3]| (component[1] >> 4, component[1] & 15);
    let luma_sampling = component_specs.first().map_or((0, 0), sampling);
    component_specs.iter().map(sampling).all(|(horizontal, vertical)| {
        horizontal.is_power_of_two()
            && vertical.is_power_of_two()
            && horizontal <= luma_sampling.0
            && vertical <= luma_sampling.1
    })
}

fn probe_webp(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    let truncated = ImageError::Truncated { format: ImageFileFormat::WebP };
    let read_u32 = |offset: usize| file.get(offset..offset + 4).map(|b| u32::from_le_bytes([b[0], b[1], b[2], b[3]]));
    let declared_len = read_u32(4).ok_or(truncated.clone())? as usize;
    let (Some(kind), Some(body)) = (file.get(12..16), file.get(20..30)) else { return Err(truncated) };
    if declared_len.saturating_add(8) > file.len() {
        return Err(truncated);
    }
    let read_u24 =
        |offset: usize| u32::from(body[offset]) | u32::from(body[offset + 1]) << 8 | u32::from(body[offset + 2]) << 16;
    let (width, height, has_alpha, animated) = match kind {
        b"VP8X" => (read_u24(4) + 1, read_u24(7) + 1, body[0] & 0x10 != 0, body[0] & 0x02 != 0),
        b"VP8L" if body[0] == 0x2f => {
            let bits = u32::from_le_bytes([body[1], body[2], body[3], body[4]]);
            ((bits & 0x3fff) + 1, (bits >> 14 & 0x3fff) + 1, bits >> 28 & 1 == 1, false)
        }
        b"VP8 " if body[3..6] == [0x9d, 0x01, 0x2a] => {
            let read_dimension =
                |offset: usize| u32::from(u16::from_le_bytes([body[offset], body[offset + 1]]) & 0x3fff);
            (read_dimension(6), read_dimension(8), false, false)
        }
        _ => return Err(corruption_error(ImageFileFormat::WebP, "first chunk is not an image chunk")),
    };
    let channels = if has_alpha { 4 } else { 3 };
    let format = ImageFileFormat::WebP;
    check_size(
        ImageInfo { format, width, height, channels, bit_depth: 8, palette: false, interlaced: false, animated },
        limits,
    )
}
