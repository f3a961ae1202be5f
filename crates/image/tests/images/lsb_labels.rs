//! Tests for embedding and reading labels.

use super::*;

#[test]
fn capacity_of_8x8_image_matches_documented_example() {
    // 64 RGB pixels have 192 samples: a 32-bit length and 20 bytes of capacity, less than any label's JSON.
    let file = rgb_png(8, 8, 1);
    assert_eq!(capacity(&file, &ImageSizeLimits::default()).unwrap().label_bytes, 20);
    let empty = ImageLabel { usernames: vec![], quota: 0 };
    let result =
        label(&file, &empty, &ImageSizeLimits::default(), SealedImageEncoding::Stored, &mut BufferPool::default());
    assert_eq!(result, Err(ImageError::CarrierTooSmall { need_bytes: 26, have_bytes: 20 }));
}

#[test]
fn bit_layout_matches_documentation() {
    for form in FORMS {
        let file = rgb_png(16, 16, 2);
        let test_label = ImageLabel { usernames: vec!["bob".into()], quota: 5 };
        let output = label(&file, &test_label, &ImageSizeLimits::default(), form, &mut BufferPool::default()).unwrap();
        let (before, after) = (decode(&file).into_rgb8(), decode(&output).into_rgb8());
        let json = br#"{"usernames":["bob"],"quota":5}"#;
        let message = [&(json.len() as u32).to_be_bytes()[..], json].concat();
        for (index, (&new, &old)) in after.as_raw().iter().zip(before.as_raw()).enumerate() {
            let bit = message.get(index / 8).map_or(old & 1, |byte| byte >> (7 - index % 8) & 1);
            assert_eq!(new, old & 0xfe | bit, "sample {index}, {form:?}");
        }
    }
}

/// Decodes a PNG, verifying all checksums.
fn decode_strict(file: &[u8]) -> Vec<u8> {
    let mut options = png::DecodeOptions::default();
    options.set_ignore_adler32(false);
    let mut reader = png::Decoder::new_with_options(Cursor::new(file), options).read_info().unwrap();
    let mut samples = vec![0; reader.output_buffer_size().unwrap()];
    reader.next_frame(&mut samples).unwrap();
    reader.finish().unwrap();
    samples
}

#[test]
fn label_changes_only_lsbs_of_leading_samples() {
    use png::{Compression, Filter};
    for seed in 0..6u32 {
        // Low-amplitude noise, so that the deflate stream has literals, matches and several blocks.
        let color = if seed % 3 == 0 { png::ColorType::Grayscale } else { png::ColorType::Rgb };
        let (width, height) = (400 + 7 * seed, 300);
        let stride = width as usize * color.samples();
        let samples: Vec<u8> = noise(stride * height as usize, seed.into())
            .iter()
            .enumerate()
            .map(|(index, jitter)| {
                (index / stride / 2 + index % stride / 9) as u8 ^ (jitter & [1, 7, 31][seed as usize % 3])
            })
            .collect();
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, width, height);
        encoder.set_color(color);
        encoder.set_compression([Compression::Balanced, Compression::NoCompression][seed as usize % 2]);
        encoder.set_filter([Filter::Adaptive, Filter::Avg, Filter::Paeth][seed as usize / 2]);
        let mut writer = encoder.write_header().unwrap();
        writer.write_image_data(&samples).unwrap();
        drop(writer);
        for form in FORMS {
            let output =
                label(&file, &sample_label(5), &ImageSizeLimits::default(), form, &mut BufferPool::default()).unwrap();
            assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)), "seed {seed}");
            let after = decode_strict(&output);
            let json = serde_json::to_vec(&sample_label(5)).unwrap();
            let label_samples = 8 * (4 + json.len());
            assert!(after[label_samples..] == samples[label_samples..], "seed {seed}");
            assert!(after.iter().zip(&samples).all(|(new, old)| new ^ old < 2), "seed {seed}");
        }
    }
}

/// Builds a 160 x 160 RGB PNG with one `IDAT` chunk per entry of `streams`.
fn png_with_idat_chunks(streams: &[&[u8]]) -> Vec<u8> {
    let template = rgb_png(160, 160, 1);
    let mut file = template[..33].to_vec();
    for stream in streams.iter().rev() {
        file = insert_chunk(&file, b"IDAT", stream);
    }
    [&file[..], b"\0\0\0\0IEND\xaeB`\x82"].concat()
}

fn deflate(raw: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(raw).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn trailing_data_is_not_copied_to_labeled_png() {
    let stride = 3 * 160 + 1;
    let mut raw = noise(stride * 161, 3);
    raw.iter_mut().step_by(stride).for_each(|filter| *filter = 0);
    let stream = deflate(&raw[..160 * stride]);
    let padded_stream = [&stream[..], &[0; 4]].concat();
    let files = [
        ("trailing bytes after the zlib stream", png_with_idat_chunks(&[&padded_stream])),
        ("extra chunk", png_with_idat_chunks(&[&stream, &[0; 100]])),
        ("extra row", png_with_idat_chunks(&[&deflate(&raw)])),
    ];
    let rows = raw[..160 * stride].chunks(stride).flat_map(|row| &row[1..]);
    let samples: Vec<u8> = rows.copied().collect();
    for (case, file) in files {
        let output = add_label(&file).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert!(decode_strict(&output).iter().zip(&samples).all(|(new, old)| new ^ old < 2), "{case}");
        assert_eq!(output.windows(4).filter(|window| window == b"IDAT").count(), 1, "{case}");
        assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)), "{case}");
    }
}

#[test]
fn reading_label_decodes_only_leading_rows() {
    let mut output = add_label(&rgb_png(300, 300, 1)).unwrap();
    let offset = output.len() - 5000;
    output[offset..offset + 100].fill(0xff);
    assert!(image::load_from_memory(&output).is_err());
    assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)));
}

/// Returns the color type, bit depth and raw samples of a PNG.
fn decode_samples(file: &[u8], transformations: png::Transformations) -> ((png::ColorType, png::BitDepth), Vec<u8>) {
    let mut decoder = png::Decoder::new(Cursor::new(file));
    decoder.set_transformations(transformations);
    let mut reader = decoder.read_info().unwrap();
    let mut samples = vec![0; reader.output_buffer_size().unwrap()];
    reader.next_frame(&mut samples).unwrap();
    (reader.output_color_type(), samples)
}

#[test]
fn all_color_types_and_depths_round_trip() {
    use png::BitDepth::*;
    use png::ColorType::*;
    let cases = [
        (Grayscale, One, "grey"),
        (Grayscale, Two, "grey"),
        (Grayscale, Four, "grey"),
        (Grayscale, Eight, "grey"),
        (Grayscale, Sixteen, "grey"),
        (Rgb, Eight, "rgb"),
        (Rgb, Sixteen, "rgb"),
        (Indexed, One, "rgb"),
        (Indexed, Four, "rgb"),
        (Indexed, Eight, "rgb"),
        (GrayscaleAlpha, Eight, "grey+alpha"),
        (GrayscaleAlpha, Sixteen, "grey+alpha"),
        (Rgba, Eight, "rgb+alpha"),
        (Rgba, Sixteen, "rgb+alpha"),
    ];
    for (color, depth, expected) in cases {
        // Only 1 in 256 pixels is opaque with random alpha, so images with alpha must be larger.
        let side = if color.samples().is_multiple_of(2) { 500 } else { 40 };
        let file = random_png(side, side, color, depth, 5);
        let case = format!("{color:?} {depth:?}");
        let info = capacity(&file, &ImageSizeLimits::default()).unwrap();
        assert_eq!(info.colour, expected, "{case}");
        let output = add_label(&file).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)), "{case}");
        let (color_type, before) = decode_samples(&file, png::Transformations::EXPAND);
        let (color_type_after, after) = decode_samples(&output, png::Transformations::IDENTITY);
        assert_eq!(color_type, color_type_after, "{case}");
        assert_eq!(color_type.1 == Sixteen, depth == Sixteen, "{case}: 16-bit depth must be preserved");
        let changed: Vec<usize> = (0..before.len()).filter(|&index| before[index] != after[index]).collect();
        assert!(
            changed.iter().all(|&index| before[index] ^ after[index] == 1),
            "{case}: only least significant bits may change"
        );
        assert!(changed.len() <= 8 * 60, "{case}: only the samples that hold the label may change");
        // The label is in the high bytes, so 8-bit decoders see it too.
        assert!(depth != Sixteen || changed.iter().all(|index| index.is_multiple_of(2)), "{case}");
    }
}

#[test]
fn transparent_pixels_and_alpha_are_unchanged() {
    let mut image = image::RgbaImage::from_raw(64, 64, noise(64 * 64 * 4, 8)).unwrap();
    image.pixels_mut().enumerate().for_each(|(index, pixel)| pixel[3] = [255, 254, 0, 128][index % 4]);
    let output = add_label(&encode(&DynamicImage::from(image.clone()), ImageFormat::Png)).unwrap();
    let after = decode(&output).into_rgba8();
    for (old, new) in image.pixels().zip(after.pixels()) {
        assert_eq!(old[3], new[3]);
        assert!(old[3] == 255 || old == new);
    }
    assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)));
}

#[test]
fn trns_color_is_converted_to_alpha() {
    let file = insert_chunk(&rgb_png(40, 40, 3), b"tRNS", &[0, 1, 0, 2, 0, 3]);
    assert_eq!(capacity(&file, &ImageSizeLimits::default()).unwrap().colour, "rgb+alpha");
    assert_eq!(read_label(&add_label(&file).unwrap(), &ImageSizeLimits::default()), Ok(sample_label(5)));
}

#[test]
fn interlaced_image_is_decoded_in_row_order() {
    // Built by hand because none of our encoders can interlace: grayscale, seven Adam7 passes (8 × 8 pattern) of
    // unfiltered rows.
    let samples = noise(64 * 64, 4);
    let mut raw = Vec::new();
    for (x0, y0, dx, dy) in
        [(0, 0, 8, 8), (4, 0, 8, 8), (0, 4, 4, 8), (2, 0, 4, 4), (0, 2, 2, 4), (1, 0, 2, 2), (0, 1, 1, 2)]
    {
        for y in (y0..64).step_by(dy) {
            raw.push(0);
            raw.extend((x0..64).step_by(dx).map(|x| samples[y * 64 + x]));
        }
    }
    let length = (raw.len() as u16).to_le_bytes();
    let stream = [
        &[0x78, 1, 1, length[0], length[1], !length[0], !length[1]][..],
        &raw,
        &simd_adler32::adler32(&&raw[..]).to_be_bytes(),
    ]
    .concat();
    let base = random_png(64, 64, png::ColorType::Grayscale, png::BitDepth::Eight, 1);
    let mut file = [&base[..8], b"\0\0\0\rIHDR", &base[16..28], &[1]].concat();
    file.extend_from_slice(&crc32fast::hash(&file[12..29]).to_be_bytes());
    let file = insert_chunk(&file, b"IDAT", &stream);
    let file = [&file[..], b"\0\0\0\0IEND\xaeB`\x82"].concat();
    let output = add_label(&file).unwrap();
    assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)));
    assert!(decode(&output).as_bytes().iter().zip(&samples).all(|(new, old)| new ^ old < 2));
    // The label is also readable from a non-interlaced image with the same samples.
    let plain = add_label(&random_png(64, 64, png::ColorType::Grayscale, png::BitDepth::Eight, 4)).unwrap();
    assert_eq!(read_label(&plain, &ImageSizeLimits::default()), Ok(sample_label(5)));
}

/// An EXIF block (big-endian TIFF) that holds only an orientation.
fn exif(orientation: u8) -> Vec<u8> {
    [b"MM\0\x2a\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0", &[orientation][..], b"\0\0\0\0\0\0"].concat()
}

fn jpeg_with_segment(image: &DynamicImage, marker: u8, data: &[u8]) -> Vec<u8> {
    let file = encode(image, ImageFormat::Jpeg);
    let length = (data.len() as u16 + 2).to_be_bytes();
    [&file[..2], &[0xff, marker, length[0], length[1]], data, &file[2..]].concat()
}

#[test]
fn jpeg_orientation_is_applied_and_exif_is_stripped() {
    let image = DynamicImage::from(image::RgbImage::from_raw(60, 40, noise(7200, 6)).unwrap());
    let file = jpeg_with_segment(&image, 0xe1, &[b"Exif\0\0", &exif(6)[..]].concat());
    let output = add_label(&file).unwrap();
    let expected = decode(&encode(&image, ImageFormat::Jpeg)).rotate90();
    let after = decode(&output);
    assert_eq!((after.width(), after.height()), (40, 60));
    assert!(after.as_bytes().iter().zip(expected.as_bytes()).all(|(new, old)| new ^ old < 2));
    assert!(!output.windows(4).any(|window| window == b"eXIf" || window == b"Exif"));
    assert!(capacity(&file, &ImageSizeLimits::default()).unwrap().changes.contains(&"EXIF orientation is applied"));
}

/// Converts a plain WebP to the extended format (`VP8X`), with the given chunk after the pixel data.
pub fn webp_with_chunk(plain: &[u8], flags: u8, kind: &[u8; 4], data: &[u8]) -> Vec<u8> {
    let image = decode(plain);
    let chunk = |kind: &[u8; 4], data: &[u8]| {
        let length = (data.len() as u32).to_le_bytes();
        [&kind[..], &length, data, &[0][..data.len() % 2]].concat()
    };
    let [w0, w1, w2, _] = (image.width() - 1).to_le_bytes();
    let [h0, h1, h2, _] = (image.height() - 1).to_le_bytes();
    let header = chunk(b"VP8X", &[flags, 0, 0, 0, w0, w1, w2, h0, h1, h2]);
    let body = [b"WEBP", &header[..], &plain[12..], &chunk(kind, data)].concat();
    [b"RIFF", &(body.len() as u32).to_le_bytes()[..], &body].concat()
}

#[test]
fn png_and_webp_orientation_is_applied_with_or_without_exif_prefix() {
    let samples = noise(60 * 40 * 3, 6);
    let image = DynamicImage::from(image::RgbImage::from_raw(60, 40, samples).unwrap());
    let png_16_bit = random_png(60, 40, png::ColorType::Rgb, png::BitDepth::Sixteen, 6);
    for exif in [exif(6), [b"Exif\0\0", &exif(6)[..]].concat()] {
        let files = [
            insert_chunk(&encode(&image, ImageFormat::Png), b"eXIf", &exif),
            webp_with_chunk(&encode(&image, ImageFormat::WebP), 0x08, b"EXIF", &exif),
            insert_chunk(&png_16_bit, b"eXIf", &exif),
        ];
        for file in files {
            let expected = decode(&file).rotate90();
            let after = decode(&add_label(&file).unwrap());
            assert_eq!((after.width(), after.height()), (40, 60));
            assert_eq!(after.color(), expected.color());
            let (after, expected) = (after.into_rgb8(), expected.into_rgb8());
            assert!(after.as_raw().iter().zip(expected.as_raw()).all(|(new, old)| new.abs_diff(*old) < 2));
        }
    }
}

/// Applies `patch` to a JPEG, starting at its frame header (`SOF0` or `SOF2`).
fn patch_frame_header(mut file: Vec<u8>, patch: impl Fn(&mut [u8])) -> Vec<u8> {
    let offset = file.windows(2).position(|pair| matches!(pair, [0xff, 0xc0 | 0xc2])).unwrap();
    patch(&mut file[offset + 1..]);
    file
}

#[test]
fn unsupported_jpeg_variants_can_be_sealed_but_not_labeled() {
    let image = DynamicImage::from(image::RgbImage::from_raw(60, 40, noise(7200, 6)).unwrap());
    let file = encode(&image, ImageFormat::Jpeg);
    let mut non_interleaved = file.clone();
    let scan = file.windows(2).position(|pair| pair == [0xff, 0xda]).unwrap();
    non_interleaved[scan + 4] = 1;
    let variants = [
        ("one scan per component", non_interleaved),
        ("3:1 horizontal chroma subsampling", patch_frame_header(file.clone(), |frame| frame[10] = 0x31)),
        ("arithmetic", patch_frame_header(file.clone(), |frame| frame[0] = 0xc9)),
        ("lossless", patch_frame_header(file.clone(), |frame| frame[0] = 0xc3)),
        ("12 bits", patch_frame_header(file, |frame| (frame[0], frame[3]) = (0xc1, 12))),
    ];
    for (case, file) in variants {
        let error = add_label(&file).unwrap_err();
        assert_eq!(error, ImageError::UnusualJpeg, "{case}");
        assert_eq!(error.to_string(), "cannot label this JPEG variant; hint: save the image again in an image editor");
        assert!(unseal_image(&seal_image(&file, SealedImageEncoding::Compact)).unwrap().original == file, "{case}");
    }
}

#[test]
fn color_profile_is_copied_if_color_space_matches() {
    let image = DynamicImage::from(image::RgbImage::from_raw(40, 40, noise(4800, 6)).unwrap());
    let profile = |space: &[u8; 4]| [&[0; 16][..], space, &noise(200, 1)].concat();
    for (space, is_copied) in [(b"RGB ", true), (b"CMYK", false)] {
        let icc = profile(space);
        let file = jpeg_with_segment(&image, 0xe2, &[b"ICC_PROFILE\0\x01\x01", &icc[..]].concat());
        let output = add_label(&file).unwrap();
        let info = png::Decoder::new(Cursor::new(&output[..])).read_info().unwrap();
        assert_eq!(info.info().icc_profile.as_deref() == Some(&icc[..]), is_copied);
        assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)));
    }
    let icc = profile(b"RGB ");
    let chunks: [(&[u8; 4], Vec<u8>); 5] = [
        (b"gAMA", vec![0, 0, 0xb1, 0x8f]),
        (b"sRGB", vec![1]),
        (b"cICP", vec![12, 13, 0, 1]),
        (b"pHYs", vec![0, 0, 11, 18, 0, 0, 11, 18, 1]),
        (b"iCCP", [b"a profile\0\0", &deflate(&icc)[..]].concat()),
    ];
    for (kind, data) in chunks {
        let output = add_label(&insert_chunk(&rgb_png(40, 40, 1), kind, &data)).unwrap();
        let reader = png::Decoder::new(Cursor::new(&output[..])).read_info().unwrap();
        match kind {
            b"iCCP" => assert!(reader.info().icc_profile.as_deref() == Some(&icc[..])),
            _ => assert!(
                output.windows(4 + data.len()).any(|window| window == [kind, &data[..]].concat()),
                "{}",
                kind.escape_ascii()
            ),
        }
    }
}

#[test]
fn text_chunks_are_stripped() {
    let file = insert_chunk(&rgb_png(40, 40, 1), b"tEXt", b"GPS\0somewhere");
    assert!(!add_label(&file).unwrap().windows(9).any(|window| window == b"somewhere"));
}

#[test]
fn animated_image_can_be_sealed_but_not_labeled() {
    let file = insert_chunk(&rgb_png(40, 40, 1), b"acTL", &[0, 0, 0, 2, 0, 0, 0, 0]);
    assert_eq!(add_label(&file), Err(ImageError::Animated { format: ImageFileFormat::Png }));
    assert_eq!(unseal_image(&seal_image(&file, SealedImageEncoding::Compact)).unwrap().original, file);
}

#[test]
fn webp_and_grayscale_jpeg_can_be_labeled() {
    let image = DynamicImage::from(image::RgbImage::from_raw(40, 40, noise(4800, 6)).unwrap());
    let gray = DynamicImage::from(image.to_luma8());
    for file in [encode(&image, ImageFormat::WebP), encode(&gray, ImageFormat::Jpeg)] {
        assert_eq!(read_label(&add_label(&file).unwrap(), &ImageSizeLimits::default()), Ok(sample_label(5)));
    }
    assert_eq!(capacity(&encode(&gray, ImageFormat::Jpeg), &ImageSizeLimits::default()).unwrap().colour, "grey");
}

#[test]
fn max_width_image_can_be_labeled_in_both_forms() {
    // 16,384 × 4 bytes plus the filter byte exceed the maximum size of a stored block.
    let mut samples = noise(16_384 * 4 * 3, 9);
    samples.iter_mut().skip(3).step_by(4).for_each(|alpha| *alpha = 255);
    let file =
        encode(&DynamicImage::from(image::RgbaImage::from_raw(16_384, 3, samples.clone()).unwrap()), ImageFormat::Png);
    for form in FORMS {
        let output =
            label(&file, &sample_label(5), &ImageSizeLimits::default(), form, &mut BufferPool::default()).unwrap();
        assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(sample_label(5)));
        assert!(decode(&output).as_bytes().iter().zip(&samples).all(|(new, old)| new ^ old < 2));
    }
}

#[test]
fn oversized_and_missing_labels_have_distinct_errors() {
    let oversized = ImageLabel { usernames: vec!["x".repeat(70_000)], quota: 1 };
    let result = label(
        &rgb_png(9, 9, 1),
        &oversized,
        &ImageSizeLimits::default(),
        SealedImageEncoding::Stored,
        &mut BufferPool::default(),
    );
    assert!(matches!(result, Err(ImageError::LabelTooLong { limit: 65_536, .. })));
    assert_eq!(read_label(&rgb_png(50, 50, 1), &ImageSizeLimits::default()), Err(ImageError::NoLabel));
    let black = encode(&DynamicImage::new_rgb8(50, 50), ImageFormat::Png);
    assert_eq!(read_label(&black, &ImageSizeLimits::default()), Err(ImageError::NoLabel));
}

/// Returns Unicode text with many characters that are special in paths, JSON or terminals.
fn random_text(rng: &mut SmallRng, max_length: usize) -> String {
    const SPECIAL: [char; 10] = ['/', '\\', '.', '"', '\0', '\r', '\x1b', 'é', '\u{202e}', '\u{feff}'];
    let length = rng.random_range(0..=max_length);
    let character = |_| match rng.random_range(0..3) {
        0 => *SPECIAL.choose(rng).unwrap(),
        1 => rng.random_range(' '..='~'),
        _ => rng.random(),
    };
    (0..length).map(character).collect()
}

#[test]
fn label_round_trips_if_it_fits() {
    use png::ColorType::*;
    for seed in 0..48 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let (width, height) = (rng.random_range(1..200), rng.random_range(1..60));
        let usernames = (0..rng.random_range(0..6)).map(|_| random_text(&mut rng, 12)).collect();
        let color = *[Grayscale, Rgb, Indexed, Rgba].choose(&mut rng).unwrap();
        let file = random_png(width, height, color, png::BitDepth::Eight, seed);
        let test_label = ImageLabel { usernames, quota: rng.random() };
        let form = *FORMS.choose(&mut rng).unwrap();
        let required = serde_json::to_vec(&test_label).unwrap().len() as u64;
        let available = capacity(&file, &ImageSizeLimits::default()).unwrap().label_bytes;
        match label(&file, &test_label, &ImageSizeLimits::default(), form, &mut BufferPool::default()) {
            Ok(output) => {
                assert!(required <= available);
                assert_eq!(read_label(&output, &ImageSizeLimits::default()), Ok(test_label));
            }
            Err(ImageError::CarrierTooSmall { need_bytes, .. }) => {
                assert_eq!(need_bytes, required);
                assert!(required > available);
            }
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn seal_round_trips_any_file() {
    for seed in 0..48 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let length = rng.random_range(0..200_000);
        let form = *FORMS.choose(&mut rng).unwrap();
        let name = random_text(&mut rng, 40);
        // Trailing data after the image is part of the file.
        let original = [rgb_png(3, 3, seed), noise(length, seed)].concat();
        let options = SealOptions { form, ..SealOptions::default() };
        let limits = ImageSizeLimits::default();
        let file = seal(&original, &name, &seal_keys(2), &options, &limits, &mut BufferPool::default()).unwrap();
        let decrypted = unseal_image(&file).unwrap();
        assert!(decrypted.original == original);
        assert!(!decrypted.name.contains(['/', '\\', '\0']) && !decrypted.name.is_empty());
        assert_eq!(&decrypted.media_type, "image/png");
        if form == SealedImageEncoding::Compact {
            assert!(file.len() <= original.len() * 11 / 10 + (16 << 10), "{} of {}", file.len(), original.len());
        }
    }
}

#[test]
fn truncation_and_bit_flips_do_not_panic() {
    let files = [
        rgb_png(70, 50, 1),
        seal_image(&rgb_png(70, 50, 1), SealedImageEncoding::Compact),
        seal_image(&rgb_png(70, 50, 1), SealedImageEncoding::Stored),
        encode(&DynamicImage::new_rgb8(70, 50), ImageFormat::Jpeg),
        encode(&DynamicImage::new_rgb8(70, 50), ImageFormat::WebP),
    ];
    for seed in 0..48 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        for file in &files {
            let truncated = &file[..rng.random_range(0..file.len())];
            assert!(add_label(truncated).is_err());
            assert!(unseal_image(truncated).is_err() && inspect(truncated, &ImageSizeLimits::default()).is_err());
            let mut flipped = file.clone();
            flipped[rng.random_range(0..file.len())] ^= 1_u8 << rng.random_range(0..8_u8);
            let _ = (
                add_label(&flipped),
                unseal_image(&flipped),
                inspect(&flipped, &ImageSizeLimits::default()),
                read_label(&flipped, &ImageSizeLimits::default()),
            );
        }
    }
}

#[test]
fn capacity_describes_the_upright_image_in_every_color_type() {
    for (image, color, label_bytes) in [
        (DynamicImage::new_luma8(16, 8), "grey", 12),
        (DynamicImage::new_luma16(16, 8), "grey", 12),
        (DynamicImage::new_rgb8(16, 8), "rgb", 44),
        (DynamicImage::new_luma_a8(16, 8), "grey+alpha", 0),
        (DynamicImage::new_rgba8(16, 8), "rgb+alpha", 0),
    ] {
        let file = insert_chunk(&encode(&image, ImageFormat::Png), b"eXIf", &super::metadata::exif(6));
        let found = capacity(&file, &ImageSizeLimits::default()).unwrap();
        assert_eq!((found.width, found.height, found.colour, found.label_bytes), (8, 16, color, label_bytes));
    }
}
