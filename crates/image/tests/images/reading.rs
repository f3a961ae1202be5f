//! Tests that labels and links both show a photo as a viewer does, and both reject an incomplete one.
//!
//! Except for `flat_end.jpg`, each file in `samples/` shows [`photo`] with some noise. libjpeg-turbo and libwebp wrote
//! them, because the `image` crate cannot write these variants.

use image::GenericImageView;
use image::metadata::Orientation;

use super::lsb_labels::webp_with_chunk;
use super::metadata::{contains, exif, insert_segment};
use super::photos::{assert_same_corners, decode_photo, quadrants};
use super::*;

const END_MARKER: &[u8] = b"\xff\xd9";
const CMYK_JPEG: &[u8] = include_bytes!("samples/cmyk.jpg");
const LOSSY_WEBP: &[u8] = include_bytes!("samples/lossy.webp");
const JPEGS: [(&str, &[u8]); 4] = [
    ("optimized", include_bytes!("samples/optimized.jpg")),
    ("restarts", include_bytes!("samples/restarts.jpg")),
    ("progressive", include_bytes!("samples/progressive.jpg")),
    ("progressive with restarts", include_bytes!("samples/progressive_restarts.jpg")),
];

fn photo() -> DynamicImage {
    quadrants(48, 32)
}

fn assert_shows(file: &[u8], expected: &DynamicImage) {
    let labeled = add_label(file).unwrap();
    let link_copy = decode_photo(file).unwrap().to_jpeg();
    for copy in [labeled, link_copy] {
        let actual = decode(&copy);
        assert_eq!(actual.dimensions(), expected.dimensions());
        // Scaling down averages out the noise.
        assert_same_corners(&actual.thumbnail_exact(8, 8), expected);
    }
}

fn assert_rejected(file: &[u8], case: &str) {
    for error in [add_label(file).err(), decode_photo(file).err()] {
        assert!(matches!(error, Some(ImageError::Truncated { .. } | ImageError::Damaged { .. })), "{case}: {error:?}");
    }
}

fn find(file: &[u8], needle: &[u8]) -> Option<usize> {
    file.windows(needle.len()).position(|window| window == needle)
}

/// Builds an EXIF segment's body whose orientation has either byte order, and the type SHORT or LONG.
fn random_exif(orientation: u8, rng: &mut SmallRng) -> Vec<u8> {
    let (before, after): (&[u8], &[u8]) = match rng.random_range(0..4) {
        0 => (b"MM\0*\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0", b"\0\0"),
        1 => (b"MM\0*\0\0\0\x08\0\x01\x01\x12\0\x04\0\0\0\x01\0\0\0", b""),
        2 => (b"II*\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0", b"\0\0\0"),
        _ => (b"II*\0\x08\0\0\0\x01\0\x12\x01\x04\0\x01\0\0\0", b"\0\0\0"),
    };
    [b"Exif\0\0", before, &[orientation], after].concat()
}

#[test]
fn jpeg_with_any_mix_of_quirks_shows_its_photo() {
    for seed in 0..200 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut file = JPEGS.choose(&mut rng).unwrap().1.to_vec();
        if rng.random() {
            let stray_bytes = vec![7; rng.random_range(1..9)];
            let offset = find(&file, b"\xff\xdb").unwrap();
            file.splice(offset..offset, stray_bytes);
        }
        if rng.random() {
            // This segment claims RGB samples, but the JFIF segment takes precedence.
            file = insert_segment(&file, 0xee, b"Adobe\0\x64\0\0\0\0\0");
        }
        // Each segment is inserted before the others, and the first one in the file counts.
        let mut orientation = 1;
        for _ in 0..rng.random_range(0..3) {
            orientation = rng.random_range(1..=8);
            file = insert_segment(&file, 0xe1, &random_exif(orientation, &mut rng));
        }
        if rng.random() {
            file.truncate(file.len() - END_MARKER.len());
        }
        let trailers: [&[u8]; 3] = [b"", b"a trailer", &[0; 300]];
        file.extend_from_slice(trailers.choose(&mut rng).unwrap());

        let mut expected = photo();
        expected.apply_orientation(Orientation::from_exif(orientation).unwrap());
        assert_shows(&file, &expected);
    }
}

#[test]
fn jpeg_without_huffman_tables_uses_the_standard_ones() {
    let mut file = encode(&photo(), ImageFormat::Jpeg);
    while let Some(offset) = find(&file, b"\xff\xc4") {
        let length = usize::from(u16::from_be_bytes([file[offset + 2], file[offset + 3]]));
        file.drain(offset..offset + 2 + length);
    }
    assert_shows(&file, &photo());
}

#[test]
fn jpeg_whose_data_ends_in_zeros_is_complete() {
    // The image is white but for one corner, and its optimized tables encode a white block as zeros.
    let file = include_bytes!("samples/flat_end.jpg");
    let expected = image::load_from_memory(file).unwrap();
    let without_end_marker = file.strip_suffix(END_MARKER).unwrap();
    assert!(without_end_marker.ends_with(&[0; 12]));
    let endings: [&[u8]; 3] = [END_MARKER, b"", b"\xff\xfe\0\x04hi\xff\xd9"];
    for ending in endings {
        assert_shows(&[without_end_marker, ending].concat(), &expected);
    }
}

/// Whether a table or another scan starts within a few bytes of `offset`.
fn is_near_end_of_scan(file: &[u8], offset: usize) -> bool {
    let nearby = &file[offset - 2..offset + 14];
    contains(nearby, b"\xff\xc4") || contains(nearby, b"\xff\xda")
}

#[test]
fn jpeg_that_lost_its_end_is_rejected_whatever_replaced_it() {
    for (name, file) in JPEGS {
        // The last few bytes only refine the last block.
        for length in (4..file.len() - 16).step_by(3) {
            let start = &file[..length];
            let zeros = vec![0; file.len() - length];
            assert_rejected(start, &format!("{name}, cut at {length}"));
            assert_rejected(&[start, &zeros].concat(), &format!("{name}, zeros from {length}"));
            // A progressive JPEG may end after any scan. It then has less detail, but no invented pixels.
            let may_end_here = name.starts_with("progressive") && is_near_end_of_scan(file, length);
            if !may_end_here {
                assert_rejected(&[start, END_MARKER].concat(), &format!("{name}, end marker at {length}"));
            }
        }
    }
}

/// Builds a CMYK profile for a printer whose inks are all gray: only cyan darkens the paper, to a lightness of 50%.
fn gray_ink_profile() -> Vec<u8> {
    let identity_curve: Vec<u8> = (0..=255).collect();
    let identity_matrix = [1_u32, 0, 0, 0, 1, 0, 0, 0, 1].map(|value| (value << 16).to_be_bytes()).concat();
    // The table has the Lab colors of the 16 combinations of no ink and full ink. Cyan is in the second half.
    let colors = [[255, 128, 128].repeat(8), [128, 128, 128].repeat(8)].concat();
    let table = [
        b"mft1\0\0\0\0\x04\x03\x02\0",
        &*identity_matrix,
        &identity_curve.repeat(4),
        &colors,
        &identity_curve.repeat(3),
    ]
    .concat();

    let mut header = [0; 128];
    header[..4].copy_from_slice(&(144 + table.len() as u32).to_be_bytes());
    header[8..24].copy_from_slice(b"\x02\x10\0\0prtrCMYKLab ");
    header[36..40].copy_from_slice(b"acsp");
    [&header[..], b"\0\0\0\x01A2B0\0\0\0\x90", &(table.len() as u32).to_be_bytes(), &table].concat()
}

#[test]
fn cmyk_jpeg_has_the_colors_of_its_profile() {
    let with_profile = |profile: &[u8]| insert_segment(CMYK_JPEG, 0xe2, &[b"ICC_PROFILE\0\x01\x01", profile].concat());
    // The left half has 14% cyan, and the right half 88%. That gives lightnesses of 93% and 56%.
    let expected = image::GrayImage::from_fn(48, 32, |x, _| image::Luma([if x < 24 { 235 } else { 135 }]));
    let profile = gray_ink_profile();
    assert_shows(&with_profile(&profile), &expected.into());
    assert_shows(CMYK_JPEG, &photo());
    assert_shows(&with_profile(&profile[..200]), &photo());
}

#[test]
fn webp_flags_for_absent_chunks_are_ignored() {
    const PROFILE_ALPHA_EXIF_XMP: [u8; 4] = [0x20, 0x10, 0x08, 0x04];
    for simple in [LOSSY_WEBP, &encode(&photo(), ImageFormat::WebP)] {
        for flags in PROFILE_ALPHA_EXIF_XMP.into_iter().chain([0x3c]) {
            println!("flags {flags:#x}");
            assert_shows(&webp_with_chunk(simple, flags, b"note", b""), &photo());
        }
    }
}

#[test]
fn first_exif_chunk_of_a_webp_counts() {
    let mut file = webp_with_chunk(LOSSY_WEBP, 0x08, b"EXIF", &exif(6));
    file.extend([b"EXIF", &(exif(3).len() as u32).to_le_bytes()[..], &exif(3)].concat());
    let length = file.len() as u32 - 8;
    file[4..8].copy_from_slice(&length.to_le_bytes());
    assert_shows(&file, &photo().rotate90());
    assert_shows(&strip_metadata(&file).unwrap(), &photo().rotate90());
}

#[test]
fn quarter_turn_swaps_the_pixel_density() {
    let file = insert_chunk(&encode(&photo(), ImageFormat::Png), b"pHYs", &[0, 0, 0, 1, 0, 0, 0, 2, 0]);
    let labeled = add_label(&insert_chunk(&file, b"eXIf", &exif(6))).unwrap();
    assert!(contains(&labeled, b"pHYs\0\0\0\x02\0\0\0\x01"));
}
