//! Decodes a JPEG.

use std::borrow::Cow;

use image::metadata::Orientation;
use png::{ColorType, Info};
use zune_jpeg::errors::DecodeErrors;
use zune_jpeg::zune_core::bytestream::ZCursor;
use zune_jpeg::zune_core::colorspace::ColorSpace;
use zune_jpeg::zune_core::options::DecoderOptions;

use super::{DecodedImage, compatible_profile, corruption_error, parse_orientation};
use crate::buffer_pool::BufferPool;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::probe_header::ImageInfo;

pub(super) fn decode_jpeg(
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

    let mut info = Info::with_size(probed.width, probed.height);
    info.color_type = color_type;
    let expected_len = probed.width as usize * probed.height as usize * info.bytes_per_pixel();
    if decoder.output_buffer_size() != Some(expected_len) {
        return Err(corruption_error(ImageFileFormat::Jpeg, &"inconsistent header"));
    }
    info.icc_profile = compatible_profile(decoder.icc_profile().map(Cow::Owned), color_type);
    let orientation = decoder.exif().map_or(Orientation::NoTransforms, |exif| parse_orientation(exif));
    let mut samples = pool.take_zeroed(expected_len);
    decoder.decode_into(&mut samples).map_err(jpeg_error)?;
    Ok((DecodedImage { info, samples, is_reoriented: false }, orientation))
}

fn jpeg_error(error: DecodeErrors) -> ImageError {
    let reason = error.to_string().replace("[strict-mode]: ", "");
    corruption_error(ImageFileFormat::Jpeg, &reason.trim_matches('"'))
}
