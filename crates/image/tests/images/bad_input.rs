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
