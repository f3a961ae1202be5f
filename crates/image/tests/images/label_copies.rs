//! Tests reading and replacing the label of a lossless copy.

use image::{GrayImage, RgbImage};

use super::*;

/// Labels random gray or RGB pixels, and saves the result again with the same colors in a random format.
fn labeled_copy(label: &ImageLabel, rng: &mut SmallRng) -> Vec<u8> {
    let (width, height) = (rng.random_range(50..90), rng.random_range(50..90));
    let pixels = (width * height) as usize;
    let original: DynamicImage = if rng.random() {
        GrayImage::from_raw(width, height, noise(pixels, rng.random())).unwrap().into()
    } else {
        RgbImage::from_raw(width, height, noise(3 * pixels, rng.random())).unwrap().into()
    };
    let labeled = decode(&embed(&encode(&original, ImageFormat::Png), label));
    match rng.random_range(0..6) {
        0 => encode(&labeled, ImageFormat::Png),
        1 => encode(&labeled.to_rgb8().into(), ImageFormat::Png),
        2 => encode(&labeled.to_rgba8().into(), ImageFormat::Png),
        3 => encode(&labeled.to_rgba16().into(), ImageFormat::Png),
        4 => encode(&labeled.to_rgb8().into(), ImageFormat::WebP),
        _ => encode(&labeled.to_rgba8().into(), ImageFormat::WebP),
    }
}

fn embed(file: &[u8], new_label: &ImageLabel) -> Vec<u8> {
    label(file, new_label, &ImageSizeLimits::default(), SealedImageEncoding::Stored, &mut BufferPool::new(0)).unwrap()
}

fn long_label() -> ImageLabel {
    ImageLabel { usernames: vec!["wilhelmina".to_owned(); 20], quota: 5 }
}

/// Whether the low bits of all samples, or of the red ones, spell the name in [`long_label`].
fn has_old_name(image: &DynamicImage) -> bool {
    let name_bits: Vec<u8> = b"wilhelmina".iter().flat_map(|byte| (0..8).rev().map(move |n| byte >> n & 1)).collect();
    [1, 3].into_iter().any(|step| {
        let bits: Vec<u8> = image.to_rgb8().iter().step_by(step).map(|sample| sample & 1).collect();
        metadata::contains(&bits, &name_bits)
    })
}

#[test]
fn lossless_copy_has_the_same_label() {
    let limits = ImageSizeLimits::default();
    for seed in 0..48 {
        println!("seed {seed}");
        let copy = labeled_copy(&long_label(), &mut SmallRng::seed_from_u64(seed));
        assert_eq!(read_label(&copy, &limits), Ok(long_label()));
        let is_png = ImageFileFormat::detect(&copy) == Some(ImageFileFormat::Png);
        assert_eq!(has_label_prefix(&copy, &limits), is_png);
    }
}

#[test]
fn new_label_leaves_no_earlier_name() {
    for seed in 0..48 {
        println!("seed {seed}");
        let copy = labeled_copy(&long_label(), &mut SmallRng::seed_from_u64(seed));
        let relabeled = embed(&copy, &sample_label(1));
        assert_eq!(read_label(&relabeled, &ImageSizeLimits::default()), Ok(sample_label(1)));
        let (before, after) = (decode(&copy), decode(&relabeled));
        assert!(has_old_name(&before) && !has_old_name(&after));
        assert!(before.to_rgba8().iter().zip(after.to_rgba8().iter()).all(|(old, new)| old.abs_diff(*new) <= 1));
    }
}

#[test]
fn new_label_erases_names_outside_the_current_label() {
    let mut image = decode(&embed(&rgb_png(60, 60, 1), &long_label())).into_rgb8();
    let short = decode(&embed(&rgb_png(60, 60, 1), &sample_label(1))).into_rgb8();
    let two_rows = 2 * 60 * 3;
    (*image)[..two_rows].copy_from_slice(&short.as_raw()[..two_rows]);
    let file = encode(&image.into(), ImageFormat::Png);
    assert!(has_old_name(&decode(&file)));
    assert!(!has_old_name(&decode(&embed(&file, &sample_label(2)))));
}

#[test]
fn orientation_tag_neither_hides_nor_preserves_a_label() {
    let labeled = embed(&rgb_png(60, 60, 1), &long_label());
    let tagged = insert_chunk(&labeled, b"eXIf", &metadata::exif(3));
    assert_eq!(read_label(&tagged, &ImageSizeLimits::default()), Ok(long_label()));
    assert!(!has_old_name(&decode(&embed(&tagged, &sample_label(1))).rotate180()));
}

#[test]
fn same_label_again_changes_no_pixel() {
    let labeled = embed(&rgb_png(60, 60, 1), &long_label());
    assert!(decode(&embed(&labeled, &long_label())) == decode(&labeled));
}

#[test]
fn new_label_erases_a_label_whose_end_was_cropped() {
    let cropped = decode(&embed(&rgb_png(60, 60, 1), &long_label())).crop_imm(0, 0, 60, 8);
    assert!(has_old_name(&cropped));
    assert!(!has_old_name(&decode(&embed(&encode(&cropped, ImageFormat::Png), &sample_label(1)))));
}
