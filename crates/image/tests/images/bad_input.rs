//! Tests that invalid input is rejected with a specific error before memory is allocated.

use super::*;

#[test]
fn invalid_input_is_rejected_before_allocation() {
    let limits = ImageSizeLimits::default();
    let text = b"hello, this is no picture at all";
    assert_eq!(add_label(text), Err(ImageError::NotAnImage));
    assert_eq!(unseal_image(text), Err(ImageError::NotALockedPicture));
    assert_eq!(unseal_image(b""), Err(ImageError::Empty));
    assert_eq!(add_label(b""), Err(ImageError::Empty));
    assert_eq!(unseal_image(&rgb_png(600, 9, 1)), Err(ImageError::NotSealed));
    assert_eq!(add_label(&rgb_png(90, 90, 1)[..9000]), Err(ImageError::Truncated { format: ImageFileFormat::Png }));

    let mut bomb = rgb_png(9, 9, 1);
    bomb[16..24].copy_from_slice(&[0, 0, 0xfd, 0xe8, 0, 0, 0xfd, 0xe8]);
    let expected_error = ImageError::TooManyPixels { width: 65_000, height: 65_000, pixels: 100_000_000, side: 16_384 };
    assert_eq!(estimate_label_memory(&bomb, &limits), Err(expected_error.clone()));
    assert_eq!(add_label(&bomb), Err(expected_error.clone()));
    assert_eq!(read_label(&bomb, &limits), Err(expected_error.clone()));
    assert_eq!(unseal_image(&bomb), Err(expected_error));
    // Sealing does not decode the image.
    assert!(unseal_image(&seal_image(&bomb, SealedImageEncoding::Compact)).unwrap().original == bomb);

    let small_limits = ImageSizeLimits { original_bytes: 100, ..ImageSizeLimits::default() };
    assert!(matches!(
        estimate_label_memory(&rgb_png(9, 9, 1), &small_limits),
        Err(ImageError::TooLarge { limit: 100, .. })
    ));
    let problem = ImageError::CarrierTooSmall { need_bytes: 30, have_bytes: 20 }.problem();
    assert_eq!((problem.code, problem.need, problem.have), (ProblemCode::CarrierTooSmall, Some(30), Some(20)));
}

#[test]
fn memory_estimate_covers_decoded_pixels() {
    let file = rgb_png(1000, 500, 1);
    let estimate = estimate_label_memory(&file, &ImageSizeLimits::default()).unwrap();
    assert!((1_500_000 * 2..1_500_000 * 4).contains(&estimate), "{estimate}");
}

#[test]
fn errors_tell_the_actual_value_from_the_limit() {
    let limits = ImageSizeLimits::from_config(2, 5, 3, 4000);
    let too_large = limits.check_original(7 << 20).unwrap_err();
    let problem = too_large.problem();
    assert_eq!((problem.code, problem.need, problem.have), (ProblemCode::TooLarge, Some(7 << 20), Some(2 << 20)));
    let too_many_pixels = limits.check_pixels(10, 4001).unwrap_err();
    for (error, expected) in [
        (too_large, "image is 7"),
        (too_many_pixels, "10 x 4001 pixels, which exceeds the limit of 3000000 pixels or 4000 per side"),
        (ImageError::CarrierTooSmall { need_bytes: 30, have_bytes: 20 }, "need 30 bytes, have 20"),
        (ImageError::LabelTooLong { have: 9, limit: 4 }, "9 bytes, which exceeds the limit of 4"),
        (ImageError::NameTooLong { have: 9, limit: 4 }, "9 bytes, which exceeds the limit of 4"),
        (ImageError::TooManyRights { have: 9, limit: 4 }, "9 recipients, which exceeds the limit of 4"),
        (ImageError::WrongVersion { found: 9, known: 4 }, "version 9, but this binary supports version 4"),
    ] {
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn box_with_a_64_bit_length_is_checked_for_truncation() {
    let file = [&b"\0\0\0\x0cftypheic\0\0\0\x01mdat"[..], &20_u64.to_be_bytes(), b"data"].concat();
    assert_eq!(detect_corruption(&file), None);
    let error = detect_corruption(&file[..file.len() - 1]);
    assert_eq!(error, Some(ImageError::Truncated { format: ImageFileFormat::Heic }));
}
