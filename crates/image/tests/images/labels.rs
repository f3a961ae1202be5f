//! Tests for embedding and reading labels.

use super::*;

#[test]
fn the_worked_example_of_an_8_by_8_picture_holds() {
    // 64 RGB pixels have 192 samples: a 32-bit length and 20 bytes of capacity, less than any label's JSON.
    let file = rgb_png(8, 8, 1);
    assert_eq!(capacity(&file, &Limits::default()).unwrap().label_bytes, 20);
    let empty = Label { usernames: vec![], quota: 0 };
    let result = label(&file, &empty, &Limits::default(), SealForm::Stored, &mut Scratch::default());
    assert_eq!(result, Err(ImageError::CarrierTooSmall { need_bytes: 26, have_bytes: 20 }));
}

#[test]
fn the_bits_are_where_the_documentation_says() {
    for form in FORMS {
        let file = rgb_png(16, 16, 2);
        let mark = Label { usernames: vec!["bob".into()], quota: 5 };
        let output = label(&file, &mark, &Limits::default(), form, &mut Scratch::default()).unwrap();
        let (before, after) = (decoded(&file).into_rgb8(), decoded(&output).into_rgb8());
        let json = br#"{"usernames":["bob"],"quota":5}"#;
        let message = [&(json.len() as u32).to_be_bytes()[..], json].concat();
        for (index, (&new, &old)) in after.as_raw().iter().zip(before.as_raw()).enumerate() {
            let bit = message.get(index / 8).map_or(old & 1, |byte| byte >> (7 - index % 8) & 1);
            assert_eq!(new, old & 0xfe | bit, "sample {index}, {form:?}");
        }
    }
}

/// Decodes a PNG, verifying all checksums.
fn strictly_decoded(file: &[u8]) -> Vec<u8> {
    let mut options = png::DecodeOptions::default();
    options.set_ignore_adler32(false);
    let mut reader = png::Decoder::new_with_options(Cursor::new(file), options).read_info().unwrap();
    let mut samples = vec![0; reader.output_buffer_size().unwrap()];
    reader.next_frame(&mut samples).unwrap();
    reader.finish().unwrap();
    samples
}

#[test]
fn a_label_changes_the_lowest_bits_of_the_first_samples_and_nothing_else() {
    use png::{Compression, Filter};
    for seed in 0..6u32 {
        // Low-amplitude noise, so that the deflate stream has literals, matches and several blocks.
        let colour = if seed % 3 == 0 { png::ColorType::Grayscale } else { png::ColorType::Rgb };
        let (width, height) = (400 + 7 * seed, 300);
        let line = width as usize * colour.samples();
        let samples: Vec<u8> = noise(line * height as usize, seed.into())
            .iter()
            .enumerate()
            .map(|(index, grain)| (index / line / 2 + index % line / 9) as u8 ^ (grain & [1, 7, 31][seed as usize % 3]))
            .collect();
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, width, height);
        encoder.set_color(colour);
        encoder.set_compression([Compression::Balanced, Compression::NoCompression][seed as usize % 2]);
        encoder.set_filter([Filter::Adaptive, Filter::Avg, Filter::Paeth][seed as usize / 2]);
        let mut writer = encoder.write_header().unwrap();
        writer.write_image_data(&samples).unwrap();
        drop(writer);
        for form in FORMS {
            let output = label(&file, &bob(5), &Limits::default(), form, &mut Scratch::default()).unwrap();
            assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)), "seed {seed}");
            let after = strictly_decoded(&output);
            let json = serde_json::to_vec(&bob(5)).unwrap();
            let carried = 8 * (4 + json.len());
            assert!(after[carried..] == samples[carried..], "seed {seed}");
            assert!(after.iter().zip(&samples).all(|(new, old)| new ^ old < 2), "seed {seed}");
        }
    }
}

/// Builds a 160 x 160 RGB PNG with one `IDAT` chunk per entry of `streams`.
fn png_of_streams(streams: &[&[u8]]) -> Vec<u8> {
    let whole = rgb_png(160, 160, 1);
    let mut file = whole[..33].to_vec();
    for stream in streams.iter().rev() {
        file = with_chunk(&file, b"IDAT", stream);
    }
    [&file[..], b"\0\0\0\0IEND\xaeB`\x82"].concat()
}

fn deflated(raw: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(raw).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn what_follows_the_pixels_is_not_copied_into_the_labelled_png() {
    let line = 3 * 160 + 1;
    let mut raw = noise(line * 161, 3);
    raw.iter_mut().step_by(line).for_each(|filter| *filter = 0);
    let stream = deflated(&raw[..160 * line]);
    let with_bytes = [&stream[..], &[0; 4]].concat();
    let files = [
        ("bytes behind the compressed data", png_of_streams(&[&with_bytes])),
        ("a chunk too many", png_of_streams(&[&stream, &[0; 100]])),
        ("a row too many", png_of_streams(&[&deflated(&raw)])),
    ];
    let rows = raw[..160 * line].chunks(line).flat_map(|row| &row[1..]);
    let samples: Vec<u8> = rows.copied().collect();
    for (what, file) in files {
        let output = labelled(&file).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert!(strictly_decoded(&output).iter().zip(&samples).all(|(new, old)| new ^ old < 2), "{what}");
        assert_eq!(output.windows(4).filter(|window| window == b"IDAT").count(), 1, "{what}");
        assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)), "{what}");
    }
}

#[test]
fn a_label_is_read_from_the_first_rows_alone() {
    let mut output = labelled(&rgb_png(300, 300, 1)).unwrap();
    let at = output.len() - 5000;
    output[at..at + 100].fill(0xff);
    assert!(image::load_from_memory(&output).is_err());
    assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)));
}

/// Returns the color type, bit depth and raw samples of a PNG.
fn samples_of(file: &[u8], transformations: png::Transformations) -> ((png::ColorType, png::BitDepth), Vec<u8>) {
    let mut decoder = png::Decoder::new(Cursor::new(file));
    decoder.set_transformations(transformations);
    let mut reader = decoder.read_info().unwrap();
    let mut samples = vec![0; reader.output_buffer_size().unwrap()];
    reader.next_frame(&mut samples).unwrap();
    (reader.output_color_type(), samples)
}

#[test]
fn every_colour_type_and_depth_comes_back_with_its_label_and_pixels() {
    use png::{BitDepth::*, ColorType::*};
    let all = [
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
    for (colour, depth, expected) in all {
        // Only 1 in 256 pixels is opaque with random alpha, so images with alpha must be larger.
        let side = if colour.samples().is_multiple_of(2) { 500 } else { 40 };
        let file = png_of(side, side, colour, depth, 5);
        let what = format!("{colour:?} {depth:?}");
        let found = capacity(&file, &Limits::default()).unwrap();
        assert_eq!(found.colour, expected, "{what}");
        let output = labelled(&file).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)), "{what}");
        let (kind, before) = samples_of(&file, png::Transformations::EXPAND);
        let (kind_after, after) = samples_of(&output, png::Transformations::IDENTITY);
        assert_eq!(kind, kind_after, "{what}");
        assert_eq!(kind.1 == Sixteen, depth == Sixteen, "{what}: 16 bits stay 16 bits");
        let changed: Vec<usize> = (0..before.len()).filter(|&index| before[index] != after[index]).collect();
        assert!(changed.iter().all(|&index| before[index] ^ after[index] == 1), "{what}: only lowest bits change");
        assert!(changed.len() <= 8 * 60, "{what}: only the label's samples change");
        // The label is in the high bytes, so 8-bit decoders see it too.
        assert!(depth != Sixteen || changed.iter().all(|index| index.is_multiple_of(2)), "{what}");
    }
}

#[test]
fn transparent_pixels_and_alpha_are_left_alone() {
    let mut picture = image::RgbaImage::from_raw(64, 64, noise(64 * 64 * 4, 8)).unwrap();
    picture.pixels_mut().enumerate().for_each(|(index, pixel)| pixel[3] = [255, 254, 0, 128][index % 4]);
    let output = labelled(&encoded(&DynamicImage::from(picture.clone()), ImageFormat::Png)).unwrap();
    let after = decoded(&output).into_rgba8();
    for (old, new) in picture.pixels().zip(after.pixels()) {
        assert_eq!(old[3], new[3]);
        assert!(old[3] == 255 || old == new);
    }
    assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)));
}

#[test]
fn a_transparent_colour_becomes_alpha_and_its_pixels_stay() {
    let file = with_chunk(&rgb_png(40, 40, 3), b"tRNS", &[0, 1, 0, 2, 0, 3]);
    assert_eq!(capacity(&file, &Limits::default()).unwrap().colour, "rgb+alpha");
    assert_eq!(read_label(&labelled(&file).unwrap(), &Limits::default()), Ok(bob(5)));
}

#[test]
fn an_interlaced_picture_is_decoded_in_order() {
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
    let base = png_of(64, 64, png::ColorType::Grayscale, png::BitDepth::Eight, 1);
    let mut file = [&base[..8], b"\0\0\0\rIHDR", &base[16..28], &[1]].concat();
    file.extend_from_slice(&crc32fast::hash(&file[12..29]).to_be_bytes());
    let file = with_chunk(&file, b"IDAT", &stream);
    let file = [&file[..], b"\0\0\0\0IEND\xaeB`\x82"].concat();
    let output = labelled(&file).unwrap();
    assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)));
    assert!(decoded(&output).as_bytes().iter().zip(&samples).all(|(new, old)| new ^ old < 2));
    // The label is also readable from a non-interlaced image with the same samples.
    let plain = labelled(&png_of(64, 64, png::ColorType::Grayscale, png::BitDepth::Eight, 4)).unwrap();
    assert_eq!(read_label(&plain, &Limits::default()), Ok(bob(5)));
}

/// An EXIF block (big-endian TIFF) that holds only an orientation.
fn exif(orientation: u8) -> Vec<u8> {
    [b"MM\0\x2a\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0", &[orientation][..], b"\0\0\0\0\0\0"].concat()
}

fn jpeg_with(picture: &DynamicImage, marker: u8, data: &[u8]) -> Vec<u8> {
    let file = encoded(picture, ImageFormat::Jpeg);
    let length = (data.len() as u16 + 2).to_be_bytes();
    [&file[..2], &[0xff, marker, length[0], length[1]], data, &file[2..]].concat()
}

#[test]
fn a_rotated_jpeg_is_turned_and_loses_its_exif_data() {
    let picture = DynamicImage::from(image::RgbImage::from_raw(60, 40, noise(7200, 6)).unwrap());
    let file = jpeg_with(&picture, 0xe1, &[b"Exif\0\0", &exif(6)[..]].concat());
    let output = labelled(&file).unwrap();
    let expected = decoded(&encoded(&picture, ImageFormat::Jpeg)).rotate90();
    let after = decoded(&output);
    assert_eq!((after.width(), after.height()), (40, 60));
    assert!(after.as_bytes().iter().zip(expected.as_bytes()).all(|(new, old)| new ^ old < 2));
    assert!(!output.windows(4).any(|window| window == b"eXIf" || window == b"Exif"));
    assert!(
        capacity(&file, &Limits::default()).unwrap().changes.contains(&"the picture is turned as its exif data says")
    );
}

/// Builds an extended-format (`VP8X`) WebP with the given chunk after the pixel data.
fn webp_with(picture: &DynamicImage, flags: u8, kind: &[u8; 4], data: &[u8]) -> Vec<u8> {
    let plain = encoded(picture, ImageFormat::WebP);
    let chunk = |kind: &[u8; 4], data: &[u8]| {
        let length = (data.len() as u32).to_le_bytes();
        [&kind[..], &length, data, &[0][..data.len() % 2]].concat()
    };
    let [w0, w1, w2, _] = (picture.width() - 1).to_le_bytes();
    let [h0, h1, h2, _] = (picture.height() - 1).to_le_bytes();
    let head = chunk(b"VP8X", &[flags, 0, 0, 0, w0, w1, w2, h0, h1, h2]);
    let body = [b"WEBP", &head[..], &plain[12..], &chunk(kind, data)].concat();
    [b"RIFF", &(body.len() as u32).to_le_bytes()[..], &body].concat()
}

#[test]
fn a_png_or_webp_is_turned_whether_or_not_its_exif_data_begin_as_in_a_jpeg() {
    let samples = noise(60 * 40 * 3, 6);
    let picture = DynamicImage::from(image::RgbImage::from_raw(60, 40, samples).unwrap());
    let sixteen = png_of(60, 40, png::ColorType::Rgb, png::BitDepth::Sixteen, 6);
    for exif in [exif(6), [b"Exif\0\0", &exif(6)[..]].concat()] {
        let files = [
            with_chunk(&encoded(&picture, ImageFormat::Png), b"eXIf", &exif),
            webp_with(&picture, 0x08, b"EXIF", &exif),
            with_chunk(&sixteen, b"eXIf", &exif),
        ];
        for file in files {
            let expected = decoded(&file).rotate90();
            let after = decoded(&labelled(&file).unwrap());
            assert_eq!((after.width(), after.height()), (40, 60));
            assert_eq!(after.color(), expected.color());
            let (after, expected) = (after.into_rgb8(), expected.into_rgb8());
            assert!(after.as_raw().iter().zip(expected.as_raw()).all(|(new, old)| new.abs_diff(*old) < 2));
        }
    }
}

/// Applies `change` to a JPEG, starting at its frame header (`SOF0` or `SOF2`).
fn with_frame(mut file: Vec<u8>, change: impl Fn(&mut [u8])) -> Vec<u8> {
    let at = file.windows(2).position(|pair| matches!(pair, [0xff, 0xc0 | 0xc2])).unwrap();
    change(&mut file[at + 1..]);
    file
}

#[test]
fn kinds_of_jpeg_that_are_not_decoded_can_be_locked_and_say_so_for_a_label() {
    let picture = DynamicImage::from(image::RgbImage::from_raw(60, 40, noise(7200, 6)).unwrap());
    let file = encoded(&picture, ImageFormat::Jpeg);
    let mut by_colour = file.clone();
    let scan = file.windows(2).position(|pair| pair == [0xff, 0xda]).unwrap();
    by_colour[scan + 4] = 1;
    let unusual = [
        ("a scan for each colour", by_colour),
        ("colours at a third of the width", with_frame(file.clone(), |frame| frame[10] = 0x31)),
        ("arithmetic", with_frame(file.clone(), |frame| frame[0] = 0xc9)),
        ("lossless", with_frame(file.clone(), |frame| frame[0] = 0xc3)),
        ("12 bits", with_frame(file, |frame| (frame[0], frame[3]) = (0xc1, 12))),
    ];
    for (what, file) in unusual {
        let error = labelled(&file).unwrap_err();
        assert_eq!(error, ImageError::UnusualJpeg, "{what}");
        assert_eq!(error.to_string(), "this kind of JPEG cannot be labelled: save it anew");
        assert!(unsealed(&sealed(&file, SealForm::Compact)).unwrap().original == file, "{what}");
    }
}

#[test]
fn a_colour_profile_is_copied_if_it_is_one_for_the_samples() {
    let picture = DynamicImage::from(image::RgbImage::from_raw(40, 40, noise(4800, 6)).unwrap());
    let profile = |space: &[u8; 4]| [&[0; 16][..], space, &noise(200, 1)].concat();
    for (space, is_copied) in [(b"RGB ", true), (b"CMYK", false)] {
        let icc = profile(space);
        let file = jpeg_with(&picture, 0xe2, &[b"ICC_PROFILE\0\x01\x01", &icc[..]].concat());
        let output = labelled(&file).unwrap();
        let info = png::Decoder::new(Cursor::new(&output[..])).read_info().unwrap();
        assert_eq!(info.info().icc_profile.as_deref() == Some(&icc[..]), is_copied);
        assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)));
    }
    let icc = profile(b"RGB ");
    let chunks: [(&[u8; 4], Vec<u8>); 5] = [
        (b"gAMA", vec![0, 0, 0xb1, 0x8f]),
        (b"sRGB", vec![1]),
        (b"cICP", vec![12, 13, 0, 1]),
        (b"pHYs", vec![0, 0, 11, 18, 0, 0, 11, 18, 1]),
        (b"iCCP", [b"a profile\0\0", &deflated(&icc)[..]].concat()),
    ];
    for (kind, data) in chunks {
        let output = labelled(&with_chunk(&rgb_png(40, 40, 1), kind, &data)).unwrap();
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
fn text_of_the_picture_is_dropped() {
    let file = with_chunk(&rgb_png(40, 40, 1), b"tEXt", b"GPS\0somewhere");
    assert!(!labelled(&file).unwrap().windows(9).any(|window| window == b"somewhere"));
}

#[test]
fn an_animated_picture_is_refused_for_a_label_but_can_be_sealed() {
    let file = with_chunk(&rgb_png(40, 40, 1), b"acTL", &[0, 0, 0, 2, 0, 0, 0, 0]);
    assert_eq!(labelled(&file), Err(ImageError::Animated { format: Format::Png }));
    assert_eq!(unsealed(&sealed(&file, SealForm::Compact)).unwrap().original, file);
}

#[test]
fn webp_and_grey_jpeg_take_labels() {
    let picture = DynamicImage::from(image::RgbImage::from_raw(40, 40, noise(4800, 6)).unwrap());
    let grey = DynamicImage::from(picture.to_luma8());
    for file in [encoded(&picture, ImageFormat::WebP), encoded(&grey, ImageFormat::Jpeg)] {
        assert_eq!(read_label(&labelled(&file).unwrap(), &Limits::default()), Ok(bob(5)));
    }
    assert_eq!(capacity(&encoded(&grey, ImageFormat::Jpeg), &Limits::default()).unwrap().colour, "grey");
}

#[test]
fn the_widest_picture_takes_a_label_in_both_forms() {
    // 16,384 × 4 bytes plus the filter byte exceed the maximum size of a stored block.
    let mut samples = noise(16_384 * 4 * 3, 9);
    samples.iter_mut().skip(3).step_by(4).for_each(|alpha| *alpha = 255);
    let file =
        encoded(&DynamicImage::from(image::RgbaImage::from_raw(16_384, 3, samples.clone()).unwrap()), ImageFormat::Png);
    for form in FORMS {
        let output = label(&file, &bob(5), &Limits::default(), form, &mut Scratch::default()).unwrap();
        assert_eq!(read_label(&output, &Limits::default()), Ok(bob(5)));
        assert!(decoded(&output).as_bytes().iter().zip(&samples).all(|(new, old)| new ^ old < 2));
    }
}

#[test]
fn a_label_that_is_too_long_or_missing_has_an_error_of_its_own() {
    let long = Label { usernames: vec!["x".repeat(70_000)], quota: 1 };
    let result = label(&rgb_png(9, 9, 1), &long, &Limits::default(), SealForm::Stored, &mut Scratch::default());
    assert!(matches!(result, Err(ImageError::LabelTooLong { limit: 65_536, .. })));
    assert_eq!(read_label(&rgb_png(50, 50, 1), &Limits::default()), Err(ImageError::NoLabel));
    let black = encoded(&DynamicImage::new_rgb8(50, 50), ImageFormat::Png);
    assert_eq!(read_label(&black, &Limits::default()), Err(ImageError::NoLabel));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(48) })]

    #[test]
    fn any_label_that_fits_comes_back(
        (width, height, seed) in (1u32..200, 1u32..60, any::<u64>()),
        usernames in proptest::collection::vec(".{0,12}", 0..6),
        quota: u64,
        kind in 0usize..4,
        stored: bool,
    ) {
        use png::ColorType::*;
        let colour = [Grayscale, Rgb, Indexed, Rgba][kind];
        let file = png_of(width, height, colour, png::BitDepth::Eight, seed);
        let mark = Label { usernames, quota };
        let form = FORMS[usize::from(stored)];
        let need = serde_json::to_vec(&mark).unwrap().len() as u64;
        let have = capacity(&file, &Limits::default()).unwrap().label_bytes;
        match label(&file, &mark, &Limits::default(), form, &mut Scratch::default()) {
            Ok(output) => {
                prop_assert!(need <= have);
                prop_assert_eq!(read_label(&output, &Limits::default()), Ok(mark));
            }
            Err(ImageError::CarrierTooSmall { need_bytes, .. }) => {
                prop_assert_eq!(need_bytes, need);
                prop_assert!(need > have);
            }
            Err(other) => prop_assert!(false, "{}", other),
        }
    }

    #[test]
    fn any_file_comes_back_bit_for_bit(length in 0usize..200_000, seed: u64, stored: bool, name in ".{0,40}") {
        // Trailing data after the image is part of the file.
        let original = [rgb_png(3, 3, seed), noise(length, seed)].concat();
        let options = SealOptions { form: FORMS[usize::from(stored)], ..SealOptions::default() };
        let limits = Limits::default();
        let file = seal(&original, &name, &keys(2), &options, &limits, &mut Scratch::default()).unwrap();
        let opened = unsealed(&file).unwrap();
        prop_assert!(opened.original == original);
        prop_assert!(!opened.name.contains(['/', '\\', '\0']) && !opened.name.is_empty());
        prop_assert_eq!(&opened.media_type, "image/png");
        if !stored {
            prop_assert!(file.len() <= original.len() * 11 / 10 + (16 << 10), "{} of {}", file.len(), original.len());
        }
    }

    #[test]
    fn nothing_that_is_cut_off_or_flipped_makes_a_panic(cut in 0.0f64..1.0, flip in 0.0f64..1.0, bit in 0u8..8) {
        for file in [rgb_png(70, 50, 1), sealed(&rgb_png(70, 50, 1), SealForm::Compact),
            sealed(&rgb_png(70, 50, 1), SealForm::Stored), encoded(&DynamicImage::new_rgb8(70, 50), ImageFormat::Jpeg),
            encoded(&DynamicImage::new_rgb8(70, 50), ImageFormat::WebP)]
        {
            let cut = &file[..(file.len() as f64 * cut) as usize];
            prop_assert!(labelled(cut).is_err());
            prop_assert!(unsealed(cut).is_err() && inspect(cut, &Limits::default()).is_err());
            let mut flipped = file.clone();
            flipped[(file.len() as f64 * flip) as usize] ^= 1 << bit;
            let _ = (labelled(&flipped), unsealed(&flipped), inspect(&flipped, &Limits::default()), read_label(&flipped, &Limits::default()));
        }
    }
}
