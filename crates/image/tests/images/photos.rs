//! Tests downscaled copies, previews and thumbnails.

use image::codecs::jpeg::JpegEncoder;
use image::metadata::Orientation;
use image::{GenericImageView, ImageDecoder, Rgb, RgbImage};

use super::metadata::{LOCATION, contains, exif, insert_segment};
use super::*;

pub fn decode_photo(file: &[u8]) -> Result<DownscaledImage, ImageError> {
    EncodedPhoto::parse(file, &ImageSizeLimits::default().for_photos())?.decode()
}

fn noise_jpeg() -> Vec<u8> {
    encode(&RgbImage::from_raw(64, 48, noise(64 * 48 * 3, 1)).unwrap().into(), ImageFormat::Jpeg)
}

/// An image with a different color in each corner.
pub fn quadrants(width: u32, height: u32) -> DynamicImage {
    let level = |is_high: bool| if is_high { 220 } else { 30 };
    RgbImage::from_fn(width, height, |x, y| Rgb([level(x < width / 2), level(y < height / 2), 128])).into()
}

pub fn assert_same_corners(actual: &DynamicImage, expected: &DynamicImage) {
    for (column, row) in [(1, 1), (3, 1), (1, 3), (3, 3)] {
        let sample = |image: &DynamicImage| image.get_pixel(image.width() * column / 4, image.height() * row / 4).0;
        let (actual, expected) = (sample(actual), sample(expected));
        assert!(actual.iter().zip(expected).all(|(a, b)| a.abs_diff(b) < 12), "{actual:?} != {expected:?}");
    }
}

#[test]
fn copies_are_upright_and_have_no_location() {
    let original = quadrants(48, 32);
    for code in 1..=8 {
        let file = insert_segment(&encode(&original, ImageFormat::Jpeg), 0xe1, &[b"Exif\0\0", &*exif(code)].concat());
        let mut expected = original.clone();
        expected.apply_orientation(Orientation::from_exif(code).unwrap());
        let image = decode_photo(&file).unwrap();
        assert_eq!([image.dimensions(), image.original_dimensions()], [expected.dimensions(); 2]);
        for jpeg in [image.to_jpeg(), image.preview(PreviewKind::Sharp), image.grid_thumbnail()] {
            assert!(!contains(&jpeg, LOCATION) && !contains(&jpeg, b"Exif"));
            assert_same_corners(&decode(&jpeg), &expected);
        }
    }
}

#[test]
fn jpegs_that_browsers_display_are_decoded() {
    let jpeg = noise_jpeg();
    let without_end_marker = &jpeg[..jpeg.len() - 2];
    let expected = decode_photo(&jpeg).unwrap().to_jpeg();
    for file in [
        without_end_marker.to_vec(),
        [without_end_marker, b"trailer\xff\xc4\0\x04\xff\xff"].concat(),
        [&jpeg[..20], b"\0\x01\xff\0\xff\xff", &jpeg[20..]].concat(),
        [&jpeg[..], b"\0\0\0\x18ftypmp42\xff\xda"].concat(),
    ] {
        assert_eq!(decode_photo(&file).unwrap().to_jpeg(), expected);
    }
}

#[test]
fn truncated_jpeg_is_rejected() {
    let jpeg = noise_jpeg();
    for length in (10..jpeg.len() - 40).step_by(97) {
        let error = decode_photo(&jpeg[..length]).err();
        assert_eq!(error, Some(ImageError::Truncated { format: ImageFileFormat::Jpeg }), "{length}");
    }
}

#[test]
fn photo_limit_is_checked_in_the_header() {
    let parse = |width: u32, height: u32, limits: &ImageSizeLimits| {
        let mut file = rgb_png(1, 1, 1);
        file[16..24].copy_from_slice(&[width.to_be_bytes(), height.to_be_bytes()].concat());
        EncodedPhoto::parse(&file, limits).map(|_| ())
    };
    let job_limits = ImageSizeLimits::default();
    for (width, height) in [(16_320, 12_240), (16_384, 12_288), (30_000, 4000)] {
        assert_eq!(parse(width, height, &job_limits.for_photos()), Ok(()));
        assert!(parse(width, height, &job_limits).is_err());
    }
    assert!(matches!(parse(17_000, 12_000, &job_limits.for_photos()), Err(ImageError::TooManyPixels { .. })));
}

#[test]
fn thumbnail_is_cropped_and_small() {
    let wide = decode_photo(&encode(&quadrants(1500, 420), ImageFormat::Png)).unwrap();
    let thumbnail = decode(&wide.grid_thumbnail());
    assert_eq!(thumbnail.dimensions(), (600, 400));
    assert_same_corners(&thumbnail, &quadrants(600, 400));
    assert_eq!(decode(&wide.preview(PreviewKind::Blurred)).dimensions(), (16, 4));
    assert!(decode_photo(&rgb_png(400, 400, 1)).unwrap().grid_thumbnail().len() <= 30 << 10);
}

#[test]
fn transparent_pixels_become_white() {
    for image in [DynamicImage::new_rgba8(9, 9), DynamicImage::new_luma_a16(9, 9)] {
        let copy = decode_photo(&encode(&image, ImageFormat::Png)).unwrap().to_jpeg();
        assert_eq!(decode(&copy).get_pixel(4, 4).0, [255; 4]);
    }
}

#[test]
fn color_profile_is_preserved() {
    let profile = [&[0; 16][..], b"RGB ", &noise(500, 2)].concat();
    let mut file = Vec::new();
    let mut encoder = JpegEncoder::new(&mut file);
    encoder.set_icc_profile(profile.clone()).unwrap();
    encoder.encode_image(&RgbImage::new(8, 8)).unwrap();
    let image = decode_photo(&file).unwrap();
    for jpeg in [image.to_jpeg(), image.preview(PreviewKind::Sharp), image.grid_thumbnail()] {
        let mut decoder = image::codecs::jpeg::JpegDecoder::new(Cursor::new(jpeg)).unwrap();
        assert_eq!(decoder.icc_profile().unwrap().as_ref(), Some(&profile));
    }
}

#[test]
fn preview_has_the_size_of_its_kind() {
    let limits = ImageSizeLimits::default();
    let file = rgb_png(30, 600, 1);
    for (kind, size) in [(PreviewKind::Blurred, (1, 16)), (PreviewKind::Sharp, (24, 480))] {
        assert_eq!(decode(&preview(&file, kind, &limits).unwrap().unwrap()).dimensions(), size);
    }
}

#[test]
fn animations_and_undecodable_formats_have_no_preview() {
    let limits = ImageSizeLimits::default();
    let animation = insert_chunk(&rgb_png(3, 2, 1), b"acTL", &[0, 0, 0, 2, 0, 0, 0, 0]);
    assert_eq!(preview(&animation, PreviewKind::Sharp, &limits), Ok(None));
    assert_eq!(preview(b"GIF89a", PreviewKind::Sharp, &limits), Ok(None));
    assert_eq!(preview(b"text", PreviewKind::Sharp, &limits), Err(ImageError::NotAnImage));
}

#[test]
fn size_of_a_lossy_webp_is_read_from_its_header() {
    let file = b"RIFF\x16\0\0\0WEBPVP8 \x0a\0\0\0\0\0\0\x9d\x01\x2a\x80\x42\xe0\x81";
    let info = probe(file, &ImageSizeLimits::default()).unwrap();
    assert_eq!((info.width, info.height, info.channels, info.animated), (640, 480, 3, false));
}

#[test]
fn color_profile_replaces_the_primaries_but_not_an_hdr_transfer_function() {
    // The code points are those of sRGB, Display P3 and PQ.
    for (primaries, transfer, expected) in [(1, 13, [false, false]), (12, 13, [true, false]), (1, 16, [true, true])] {
        let file = insert_chunk(&rgb_png(1, 1, 1), b"cICP", &[primaries, transfer, 0, 1]);
        let with_profile = insert_chunk(&file, b"iCCP", b"");
        assert_eq!([has_color_code_points(&file), has_color_code_points(&with_profile)], expected);
    }
}
