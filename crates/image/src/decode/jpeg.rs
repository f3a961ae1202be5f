//! Decodes a JPEG. Like a browser, this tolerates stray bytes and a missing end marker. Unlike a browser, it rejects a
//! file that lacks pixels, instead of inventing them.

use std::borrow::Cow;

use image::metadata::Orientation;
use png::{ColorType, Info};
use zune_jpeg::errors::DecodeErrors;
use zune_jpeg::zune_core::bytestream::ZCursor;
use zune_jpeg::zune_core::colorspace::ColorSpace;
use zune_jpeg::zune_core::options::DecoderOptions;

use super::cmyk::CmykConverter;
use super::{DecodedImage, compatible_profile, corruption_error};
use crate::buffer_pool::BufferPool;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::jpeg::END_MARKER;
use crate::limits::ImageSizeLimits;
use crate::metadata::jpeg::JpegStream;
use crate::metadata::parse_orientation;
use crate::probe_header::ImageInfo;

const TRUNCATED: ImageError = ImageError::Truncated { format: ImageFileFormat::Jpeg };

/// How many zeros at the end of a file always count as pixel data. The last blocks of a complete scan can take a few.
const MAX_FINAL_ZEROS: usize = 4;
/// Makes the decoder fail if it needs more data after the last scan. The bits are all 1, which is never a valid Huffman
/// code. A zero follows each 0xff byte to distinguish it from a marker.
const INVALID_CODES: &[u8] = b"\xff\0\xff\0\xff\0\xff\0\xff\0\xff\0\xff\0\xff\0";
const RESTART_MARKER: &[u8] = b"\xff\xd0";

pub(super) fn decode_jpeg(
    file: &[u8],
    probed: &ImageInfo,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<(DecodedImage, Orientation), ImageError> {
    let JpegStream { bytes, had_end_marker, has_open_scan, lacks_scans } =
        JpegStream::extract(file).ok_or(TRUNCATED)?;
    if had_end_marker {
        return decode_scans(bytes, probed, limits, pool);
    }
    if lacks_scans {
        return Err(TRUNCATED);
    }
    // A JPEG that has no end marker and also fails to decode was most likely cut short.
    let mut decode_start =
        |length: usize| decode_scans(bytes[..length].to_vec(), probed, limits, pool).or(Err(TRUNCATED));
    let zeros = bytes.iter().rev().take_while(|&&byte| byte == 0).count();
    if !has_open_scan || zeros <= MAX_FINAL_ZEROS {
        return decode_start(bytes.len());
    }

    // An interrupted copy can leave zeros in place of the rest of the file, and zeros are valid Huffman codes. But they
    // can also be padding after the image, or a flat area at its end. Only a flat area needs them up to the last one.
    if let Ok(decoded) = decode_start(bytes.len() - zeros + MAX_FINAL_ZEROS) {
        return Ok(decoded);
    }
    let has_spare_zeros = decode_start(bytes.len() - 1).is_ok();
    if has_spare_zeros { Err(TRUNCATED) } else { decode_start(bytes.len()) }
}

/// Decodes a stream that ends with the data of its last scan.
fn decode_scans(
    mut bytes: Vec<u8>,
    probed: &ImageInfo,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<(DecodedImage, Orientation), ImageError> {
    // The decoder reports an early end marker only in a sequential image.
    if probed.interlaced {
        bytes.extend_from_slice(INVALID_CODES);
        // At the end of a restart interval, the decoder skips to the next marker, so the codes must also follow one.
        bytes.extend_from_slice(RESTART_MARKER);
        bytes.extend_from_slice(INVALID_CODES);
    }
    bytes.extend_from_slice(END_MARKER);
    decode_well_formed(&bytes, probed, limits, pool)
}

fn decode_well_formed(
    file: &[u8],
    probed: &ImageInfo,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<(DecodedImage, Orientation), ImageError> {
    let is_gray = probed.channels == 1;
    let color_space = if is_gray { ColorSpace::Luma } else { ColorSpace::RGB };
    let color_type = if is_gray { ColorType::Grayscale } else { ColorType::Rgb };
    let max_side = limits.side as usize;
    // Without strict mode, the decoder silently fills corrupt regions with gray.
    let options = DecoderOptions::default().set_strict_mode(true).set_max_width(max_side).set_max_height(max_side);
    let options = options.jpeg_set_out_colorspace(color_space);
    let mut decoder = zune_jpeg::JpegDecoder::new_with_options(ZCursor::new(file), options);
    decoder.decode_headers().map_err(jpeg_error)?;

    let profile = decoder.icc_profile();
    let has_inks = matches!(decoder.input_colorspace(), Some(ColorSpace::CMYK | ColorSpace::YCCK));
    // Without a profile, the decoder itself converts inks to RGB, with the formula that viewers use.
    let cmyk_converter = if has_inks { profile.as_deref().and_then(CmykConverter::new) } else { None };
    let color_space = if cmyk_converter.is_some() { ColorSpace::CMYK } else { color_space };
    decoder.set_options(options.jpeg_set_out_colorspace(color_space));

    let expected_len = probed.width as usize * probed.height as usize * color_space.num_components();
    if decoder.output_buffer_size() != Some(expected_len) {
        return Err(corruption_error(ImageFileFormat::Jpeg, &"inconsistent header"));
    }
    let orientation = decoder.exif().map_or(Orientation::NoTransforms, |exif| parse_orientation(exif));
    let mut samples = pool.take_zeroed(expected_len);
    decoder.decode_into(&mut samples).map_err(jpeg_error)?;
    if let Some(converter) = cmyk_converter {
        converter.convert(&mut samples).map_err(|error| corruption_error(ImageFileFormat::Jpeg, &error))?;
    }

    let mut info = Info::with_size(probed.width, probed.height);
    info.color_type = color_type;
    info.icc_profile = compatible_profile(profile.map(Cow::Owned), color_type);
    Ok((DecodedImage { info, samples, is_reoriented: false }, orientation))
}

fn jpeg_error(error: DecodeErrors) -> ImageError {
    let reason = error.to_string().replace("[strict-mode]: ", "");
    corruption_error(ImageFileFormat::Jpeg, &reason.trim_matches('"'))
}
