//! Tests that invalid input is rejected with a specific error before memory is allocated.

use super::*;

#[test]
fn every_bad_input_has_its_error_before_memory_is_taken() {
    let limits = Limits::default();
    let text = b"hello, this is no picture at all";
    assert_eq!(labelled(text), Err(ImageError::NotAnImage));
    assert_eq!(unsealed(text), Err(ImageError::NotALockedPicture));
    assert_eq!(unsealed(b""), Err(ImageError::Empty));
    assert_eq!(labelled(b""), Err(ImageError::Empty));
    assert_eq!(unsealed(&rgb_png(600, 9, 1)), Err(ImageError::NotSealed));
    assert_eq!(labelled(&rgb_png(90, 90, 1)[..9000]), Err(ImageError::Truncated { format: Format::Png }));

    let mut bomb = rgb_png(9, 9, 1);
    bomb[16..24].copy_from_slice(&[0, 0, 0xfd, 0xe8, 0, 0, 0xfd, 0xe8]);
    let refused = ImageError::TooManyPixels { width: 65_000, height: 65_000, pixels: 100_000_000, side: 16_384 };
    assert_eq!(decoded_bytes(&bomb, &limits), Err(refused.clone()));
    assert_eq!(labelled(&bomb), Err(refused.clone()));
    assert_eq!(read_label(&bomb, &limits), Err(refused.clone()));
    assert_eq!(unsealed(&bomb), Err(refused));
    // Sealing does not decode the image.
    assert!(unsealed(&sealed(&bomb, SealForm::Compact)).unwrap().original == bomb);

    let small = Limits { original_bytes: 100, ..Limits::default() };
    assert!(matches!(decoded_bytes(&rgb_png(9, 9, 1), &small), Err(ImageError::TooLarge { limit: 100, .. })));
    let problem = ImageError::CarrierTooSmall { need_bytes: 30, have_bytes: 20 }.problem();
    assert_eq!((problem.code, problem.need, problem.have), (ProblemCode::CarrierTooSmall, Some(30), Some(20)));
}

#[test]
fn the_memory_that_is_announced_covers_the_pixels() {
    let file = rgb_png(1000, 500, 1);
    let announced = decoded_bytes(&file, &Limits::default()).unwrap();
    assert!((1_500_000 * 2..1_500_000 * 4).contains(&announced), "{announced}");
}
