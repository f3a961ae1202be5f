//! Parses PNG, JPEG and WebP headers without decoding or allocating.

use std::ops::Range;

use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::jpeg::{
    ARITHMETIC_TABLES, BASELINE_FRAME, END_MARKER, END_OF_IMAGE, EXTENDED_SEQUENTIAL_FRAME, HUFFMAN_TABLES,
    PROGRESSIVE_FRAME, SIGNATURE, START_OF_SCAN, Segment, skip_stray_bytes,
};
use crate::limits::ImageSizeLimits;
use crate::png::{PngChunk, PngChunkIter};

// PNG color types.
const GRAY: u8 = 0;
const RGB: u8 = 2;
const PALETTE: u8 = 3;
const GRAY_ALPHA: u8 = 4;
const RGB_ALPHA: u8 = 6;

const TRUNCATED_JPEG: ImageError = ImageError::Truncated { format: ImageFileFormat::Jpeg };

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

/// Parses an image header, and checks that the dimensions are within `limits`. Also rejects a truncated PNG or WebP.
/// Whether a JPEG is complete shows only in decoding, because some cameras omit the end marker.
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
    let unlimited = ImageSizeLimits { pixels: u64::MAX, side: u32::MAX, ..ImageSizeLimits::default() };
    let result = match format {
        ImageFileFormat::Heic | ImageFileFormat::Avif | ImageFileFormat::Cr3 => check_boxes(file, format),
        // A JPEG XL file starts with a zero if it has boxes. Otherwise it is a bare codestream, which cannot be checked.
        ImageFileFormat::JpegXl if file[0] == 0 => check_boxes(file, format),
        ImageFileFormat::Bmp => check_bmp(file),
        ImageFileFormat::Jpeg => check_jpeg(file, &unlimited),
        _ => probe(file, &unlimited).map(|_| ()),
    };
    match result {
        Err(error @ (ImageError::Truncated { .. } | ImageError::Damaged { .. })) => Some(error),
        // Other errors mean only that this crate cannot decode the file.
        _ => None,
    }
}

/// Checks that an ISO base media file, which is a series of *boxes*, does not end in the middle of one.
fn check_boxes(file: &[u8], format: ImageFileFormat) -> Result<(), ImageError> {
    // A box starts with its 32-bit length and its type. Two lengths have a special meaning.
    const HEADER_BYTES: usize = 8;
    const EXTENDS_TO_END: u64 = 0;
    const HAS_64_BIT_LENGTH: u64 = 1;

    let mut rest = file;
    while let Some(length_field) = rest.first_chunk() {
        let short_length = u64::from(u32::from_be_bytes(*length_field));
        let declared_length = match short_length {
            EXTENDS_TO_END => return Ok(()),
            HAS_64_BIT_LENGTH => {
                let after_header = rest.get(HEADER_BYTES..).unwrap_or_default();
                after_header.first_chunk::<8>().map_or(short_length, |field| u64::from_be_bytes(*field))
            }
            _ => short_length,
        };
        // Skip at least the header, even if a malformed box declares a shorter length.
        let length = usize::try_from(declared_length).unwrap_or(usize::MAX).max(HEADER_BYTES);
        rest = rest.get(length..).ok_or(ImageError::Truncated { format })?;
    }
    Ok(())
}

/// Checks that a JPEG has a valid header and an end marker.
fn check_jpeg(file: &[u8], limits: &ImageSizeLimits) -> Result<(), ImageError> {
    probe_jpeg(file, limits)?;
    let scans = JpegHeader::parse(file)?.after_first_scan;
    // Compressed pixel data escapes each 0xff with a following 0x00, so this pair can only be the end marker.
    let has_end_marker = scans.windows(END_MARKER.len()).rev().any(|pair| pair == END_MARKER);
    if has_end_marker { Ok(()) } else { Err(TRUNCATED_JPEG) }
}

/// Checks that a bitmap is at least as long as its header declares.
fn check_bmp(file: &[u8]) -> Result<(), ImageError> {
    const LENGTH_FIELD: Range<usize> = 2..6;
    let declared_len = file.get(LENGTH_FIELD).map_or(0, little_endian);
    if declared_len as usize > file.len() {
        Err(ImageError::Truncated { format: ImageFileFormat::Bmp })
    } else {
        Ok(())
    }
}

fn corruption_error(format: ImageFileFormat, reason: &str) -> ImageError {
    ImageError::Damaged { format, reason: reason.to_owned() }
}

fn check_dimensions(info: &ImageInfo, limits: &ImageSizeLimits) -> Result<(), ImageError> {
    if info.width == 0 || info.height == 0 {
        return Err(corruption_error(info.format, "width or height is zero"));
    }
    limits.check_pixels(info.width, info.height)
}

fn probe_png(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    let truncated = ImageError::Truncated { format: ImageFileFormat::Png };
    let mut chunks = PngChunkIter::new(file);
    let header = chunks.next().ok_or(truncated.clone())?;
    let mut info = parse_png_header(&header)?;
    check_dimensions(&info, limits)?;

    let mut has_data = false;
    for chunk in chunks {
        match &chunk.kind {
            b"IDAT" => has_data = true,
            // The animation control chunk is valid only before the pixel data.
            b"acTL" if !has_data => info.animated = true,
            // If a gray or RGB image has a transparency chunk, decoding adds an alpha channel.
            b"tRNS" if matches!(info.channels, 1 | 3) => info.channels += 1,
            b"IEND" if has_data => return Ok(info),
            _ => {}
        }
    }
    Err(truncated)
}

fn parse_png_header(header: &PngChunk<'_>) -> Result<ImageInfo, ImageError> {
    const HEADER_BYTES: usize = 13;
    let fields = header.data;
    if header.kind != *b"IHDR" || fields.len() != HEADER_BYTES {
        return Err(corruption_error(ImageFileFormat::Png, "first chunk is not a valid header"));
    }
    let color_type = fields[9];
    let channels = match color_type {
        GRAY => 1,
        GRAY_ALPHA => 2,
        RGB | PALETTE => 3,
        RGB_ALPHA => 4,
        _ => return Err(corruption_error(ImageFileFormat::Png, "unknown color type")),
    };
    Ok(ImageInfo {
        format: ImageFileFormat::Png,
        width: u32::from_be_bytes([fields[0], fields[1], fields[2], fields[3]]),
        height: u32::from_be_bytes([fields[4], fields[5], fields[6], fields[7]]),
        channels,
        bit_depth: fields[8],
        palette: color_type == PALETTE,
        interlaced: fields[12] != 0,
        animated: false,
    })
}

/// The segments that describe a JPEG's pixel data.
struct JpegHeader<'a> {
    frame: Segment<'a>,
    first_scan: Segment<'a>,
    /// The rest of the file, which starts with the pixel data.
    after_first_scan: &'a [u8],
}

impl JpegHeader<'_> {
    fn parse(file: &[u8]) -> Result<JpegHeader<'_>, ImageError> {
        let mut rest = &file[SIGNATURE.len()..];
        let mut frame = None;
        loop {
            rest = skip_stray_bytes(rest);
            let segment = Segment::parse(rest).ok_or(TRUNCATED_JPEG)?;
            rest = &rest[segment.encoded.len()..];
            match segment.marker {
                END_OF_IMAGE => return Err(TRUNCATED_JPEG),
                START_OF_SCAN => {
                    let Some(frame) = frame else {
                        return Err(corruption_error(ImageFileFormat::Jpeg, "scan precedes the frame header"));
                    };
                    return Ok(JpegHeader { frame, first_scan: segment, after_first_scan: rest });
                }
                marker if is_frame_marker(marker) && frame.is_none() => frame = Some(segment),
                _ => {}
            }
        }
    }
}

/// The markers of frame headers form one range, in which three values have other uses.
fn is_frame_marker(marker: u8) -> bool {
    const RESERVED: u8 = 0xc8;
    const LAST_FRAME_TYPE: u8 = 0xcf;
    let has_other_use = matches!(marker, HUFFMAN_TABLES | RESERVED | ARITHMETIC_TABLES);
    matches!(marker, BASELINE_FRAME..=LAST_FRAME_TYPE) && !has_other_use
}

fn probe_jpeg(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    let JpegHeader { frame, first_scan, .. } = JpegHeader::parse(file)?;
    let (fields, rest) = frame.body.split_first_chunk().ok_or(TRUNCATED_JPEG)?;
    let [bit_depth, height_high, height_low, width_high, width_low, components] = *fields;
    let (triples, _) = rest.as_chunks::<3>();
    let component_specs = triples.get(..usize::from(components)).ok_or(TRUNCATED_JPEG)?;

    let is_progressive = frame.marker == PROGRESSIVE_FRAME;
    let is_sequential = matches!(frame.marker, BASELINE_FRAME | EXTENDED_SEQUENTIAL_FRAME);
    // A sequential image with a separate scan per component needs more memory than `estimate_memory` allows for.
    let has_separate_scans = first_scan.body.first().is_some_and(|scanned| (1..components).contains(scanned));
    let has_supported_coding = is_progressive || (is_sequential && !has_separate_scans);
    if !has_supported_coding || bit_depth != 8 || !has_supported_sampling(component_specs) {
        return Err(ImageError::UnusualJpeg);
    }
    let info = ImageInfo {
        format: ImageFileFormat::Jpeg,
        width: u32::from(u16::from_be_bytes([width_high, width_low])),
        height: u32::from(u16::from_be_bytes([height_high, height_low])),
        channels: if components == 1 { 1 } else { 3 },
        bit_depth,
        palette: false,
        interlaced: is_progressive,
        animated: false,
    };
    check_dimensions(&info, limits)?;
    Ok(info)
}

/// Returns whether the decoder handles this chroma subsampling correctly. Each component has three bytes: its ID, its
/// horizontal and vertical sampling factors (one nibble each), and its table. Factors must be powers of two, and must
/// not exceed those of the first (luma) component.
fn has_supported_sampling(component_specs: &[[u8; 3]]) -> bool {
    let Some(luma) = component_specs.first() else { return true };
    let (max_horizontal, max_vertical) = sampling_factors(luma);
    component_specs.iter().map(sampling_factors).all(|(horizontal, vertical)| {
        let are_powers_of_two = horizontal.is_power_of_two() && vertical.is_power_of_two();
        are_powers_of_two && horizontal <= max_horizontal && vertical <= max_vertical
    })
}

/// Returns a component's horizontal and vertical sampling factors.
fn sampling_factors(component_spec: &[u8; 3]) -> (u8, u8) {
    let [_id, factors, _table] = *component_spec;
    (factors >> 4, factors & 0x0f)
}

fn probe_webp(file: &[u8], limits: &ImageSizeLimits) -> Result<ImageInfo, ImageError> {
    // This field counts the bytes that follow it.
    const LENGTH_FIELD: Range<usize> = 4..8;
    const FIRST_CHUNK_TYPE: Range<usize> = 12..16;
    const FIRST_CHUNK_FIELDS: Range<usize> = 20..30;

    let truncated = ImageError::Truncated { format: ImageFileFormat::WebP };
    let Some(fields) = file.get(FIRST_CHUNK_FIELDS) else { return Err(truncated) };
    let declared_len = little_endian(&file[LENGTH_FIELD]) as usize;
    if declared_len.saturating_add(LENGTH_FIELD.end) > file.len() {
        return Err(truncated);
    }

    let header = parse_webp_header(&file[FIRST_CHUNK_TYPE], fields)?;
    let info = ImageInfo {
        format: ImageFileFormat::WebP,
        width: header.width,
        height: header.height,
        channels: if header.has_alpha { 4 } else { 3 },
        bit_depth: 8,
        palette: false,
        interlaced: false,
        animated: header.is_animated,
    };
    check_dimensions(&info, limits)?;
    Ok(info)
}

struct WebPHeader {
    width: u32,
    height: u32,
    has_alpha: bool,
    is_animated: bool,
}

/// Parses the start of the first chunk: an extended header (`VP8X`), or a lossless (`VP8L`) or lossy (`VP8 `) image.
/// The first two store each dimension minus one.
fn parse_webp_header(chunk_type: &[u8], fields: &[u8]) -> Result<WebPHeader, ImageError> {
    const ALPHA_FLAG: u8 = 0x10;
    const ANIMATION_FLAG: u8 = 0x02;
    const LOSSLESS_SIGNATURE: u8 = 0x2f;
    const LOSSY_SIGNATURE: [u8; 3] = [0x9d, 0x01, 0x2a];
    const LOW_14_BITS: u32 = 0x3fff;

    match chunk_type {
        b"VP8X" => Ok(WebPHeader {
            width: little_endian(&fields[4..7]) + 1,
            height: little_endian(&fields[7..10]) + 1,
            has_alpha: fields[0] & ALPHA_FLAG != 0,
            is_animated: fields[0] & ANIMATION_FLAG != 0,
        }),
        b"VP8L" if fields[0] == LOSSLESS_SIGNATURE => {
            // The width and the height take 14 bits each, and the alpha bit follows them.
            let bits = little_endian(&fields[1..5]);
            Ok(WebPHeader {
                width: (bits & LOW_14_BITS) + 1,
                height: ((bits >> 14) & LOW_14_BITS) + 1,
                has_alpha: (bits >> 28) & 1 == 1,
                is_animated: false,
            })
        }
        b"VP8 " if fields[3..6] == LOSSY_SIGNATURE => Ok(WebPHeader {
            width: little_endian(&fields[6..8]) & LOW_14_BITS,
            height: little_endian(&fields[8..10]) & LOW_14_BITS,
            has_alpha: false,
            is_animated: false,
        }),
        _ => Err(corruption_error(ImageFileFormat::WebP, "first chunk is not an image chunk")),
    }
}

/// Reads a little-endian integer of up to four bytes.
fn little_endian(field: &[u8]) -> u32 {
    let mut bytes = [0; 4];
    bytes[..field.len()].copy_from_slice(field);
    u32::from_le_bytes(bytes)
}
