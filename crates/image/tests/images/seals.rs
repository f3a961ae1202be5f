//! Tests for sealing and unsealing: accepted formats, the cover and integrity checks.

use image_cloud_base::test_effort::quick_or_thorough;

use super::*;

#[test]
fn only_image_formats_can_be_sealed() {
    let signatures: [(&[u8], &str); 8] = [
        (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "image/heic"),
        (b"\0\0\0\x18ftypavif\0\0\0\0mif1avif", "image/avif"),
        (b"\0\0\0\x18ftypcrx \0\0\0\x01crx isom", "image/x-canon-cr3"),
        (b"GIF89a\x01\0\x01\0", "image/gif"),
        (b"II*\0\x08\0\0\0", "image/tiff"),
        (b"BM\x46\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0", "image/bmp"),
        (b"\xff\x0a\xfa\x7f", "image/jxl"),
        (b"\xff\xd8\xff\xe0", "image/jpeg"),
    ];
    for (signature, media_type) in signatures {
        let original = [signature, &noise(3000, 1)].concat();
        let decrypted = unseal_image(&seal_image(&original, SealedImageEncoding::Compact)).unwrap();
        assert!(decrypted.original == original, "{media_type}");
        assert_eq!(decrypted.media_type, media_type);
        assert!(add_label(&original).is_err());
        assert!(matches!(unseal_image(&original), Err(ImageError::NotSealed)), "{media_type}");
    }
    for text in ["<svg xmlns=\"http://www.w3.org/2000/svg\"/>", "<!DOCTYPE html><script>", "%PDF-1.7"] {
        let (keys, options) = (seal_keys(1), SealOptions::default());
        let result =
            seal(text.as_bytes(), "a.png", &keys, &options, &ImageSizeLimits::default(), &mut BufferPool::default());
        assert_eq!(result, Err(ImageError::NotAnImage), "{text}");
    }
}

#[test]
fn damaged_image_is_detected_but_can_be_sealed() {
    let image = DynamicImage::from(image::RgbImage::from_raw(60, 40, noise(7200, 6)).unwrap());
    let jpeg = encode(&image, ImageFormat::Jpeg);
    let with_stray_byte = [&jpeg[..20], &[0], &jpeg[20..]].concat();
    let heic = [&b"\0\0\0\x18ftypheic\0\0\0\0mif1heic\0\0\x01\0mdat"[..], &[7; 248]].concat();
    let bmp = [&b"BM\x3a\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0"[..], &[0; 40]].concat();
    let jxl = [&b"\0\0\0\x0cJXL \r\n\x87\n\0\0\0\x14jxlc"[..], &[7; 12]].concat();
    let intact_files = [jpeg, rgb_png(9, 9, 1), heic, encode(&image, ImageFormat::WebP), bmp, jxl];
    for file in intact_files {
        assert_eq!(detect_corruption(&file), None);
        let truncated = &file[..file.len() - 2];
        let format = ImageFileFormat::detect(&file).unwrap();
        assert_eq!(detect_corruption(truncated), Some(ImageError::Truncated { format }));
        assert!(
            unseal_image(&seal_image(truncated, SealedImageEncoding::Compact)).unwrap().original == truncated,
            "{format}"
        );
    }
    assert_eq!(detect_corruption(&with_stray_byte), None, "decoders skip a stray byte");
    assert!(add_label(&with_stray_byte).is_ok());
    assert!(
        unseal_image(&seal_image(&with_stray_byte, SealedImageEncoding::Compact)).unwrap().original == with_stray_byte
    );
    assert_eq!(detect_corruption(b"GIF89a"), None, "GIF truncation is not detectable");
}

#[test]
fn corrupt_image_cannot_be_labeled() {
    let image = DynamicImage::from(image::RgbImage::from_raw(160, 120, noise(57600, 6)).unwrap());
    let mut jpeg = encode(&image, ImageFormat::Jpeg);
    assert!(add_label(&jpeg).is_ok());
    // An all-ones Huffman code is invalid in JPEG.
    let middle = jpeg.len() / 2;
    jpeg[middle..middle + 32].copy_from_slice(&[0xff, 0].repeat(16));
    assert!(matches!(add_label(&jpeg), Err(ImageError::Damaged { format: ImageFileFormat::Jpeg, .. })));
}

#[test]
fn banner_is_visible_in_both_forms() {
    let original = rgb_png(300, 200, 1);
    let [compact, stored] = FORMS.map(|form| seal_image(&original, form));
    let (compact, stored) = (decode(&compact).into_rgb8(), decode(&stored).into_rgb8());
    assert!(compact == stored, "both forms must decode to the same pixels");
    // The padlock is red, and the corner has the background color.
    assert_eq!(compact.get_pixel(220, 120).0, [0xe5, 0x48, 0x4d]);
    assert_eq!(compact.get_pixel(500, 3).0, [0x28; 3]);
    // Below the banner every sample is nearly black.
    assert!(compact.rows().skip(256).flatten().all(|pixel| pixel.0.iter().all(|sample| sample >> 4 == 2)));
}

#[test]
fn banner_overhead_is_under_16_kib() {
    let original = rgb_png(3, 3, 1);
    let file = seal_image(&original, SealedImageEncoding::Compact);
    assert!(file.len() < 14 << 10, "{} bytes", file.len());
}

/// Pooled buffers hold other users' data.
#[test]
fn poisoned_pool_yields_identical_output() {
    let image = DynamicImage::from(image::RgbImage::from_raw(203, 117, noise(203 * 117 * 3, 6)).unwrap());
    let mut files =
        [ImageFormat::Png, ImageFormat::WebP, ImageFormat::Jpeg].map(|format| encode(&image, format)).to_vec();
    let jpeg = files[2].clone();
    // A decoder may stop at an early end marker.
    files.extend((1..8).map(|eighths| [&jpeg[..jpeg.len() * eighths / 8], b"\xff\xd9"].concat()));
    files.extend((1..8).map(|step| rgb_png(47 * step, 53 * step, 1)));
    let limits = ImageSizeLimits::default();
    for ((index, file), form) in files.iter().enumerate().flat_map(|file| FORMS.map(|form| (file, form))) {
        let [clean, poisoned] = [0, 0xff].map(|poison| {
            let pool = || {
                let mut pool = BufferPool::default();
                [18, 18, 20, 20].into_iter().for_each(|bits| pool.recycle(vec![poison; 1 << bits]));
                pool
            };
            let options = SealOptions { form, ..SealOptions::default() };
            let sealed = seal(file, "a", &seal_keys(1), &options, &limits, &mut pool()).unwrap();
            let unsealed = unseal::unseal_with(&sealed, &limits, &mut pool(), |header| header.open(&test_key()));
            assert!(unsealed.unwrap().original == *file, "file {index}, {form:?}");
            (sealed, label(file, &sample_label(1), &limits, form, &mut pool()))
        });
        assert!(clean == poisoned, "file {index}, {form:?}");
    }
}

#[test]
fn losslessly_reencoded_file_can_be_unsealed() {
    use image::codecs::png::{CompressionType, FilterType, PngEncoder};
    let original = rgb_png(150, 100, 1);
    for form in FORMS {
        let image = decode(&seal_image(&original, form));
        for filter in [FilterType::NoFilter, FilterType::Sub, FilterType::Up, FilterType::Paeth, FilterType::Adaptive] {
            let mut file = Vec::new();
            let encoder = PngEncoder::new_with_quality(&mut file, CompressionType::Default, filter);
            encoder.write_image(image.as_bytes(), image.width(), image.height(), ExtendedColorType::Rgb8).unwrap();
            assert!(unseal_image(&file).unwrap().original == original, "{filter:?}");
            assert_eq!(inspect(&file, &ImageSizeLimits::default()).unwrap().form, None);
        }
        let with_alpha = encode(&DynamicImage::from(image.to_rgba8()), ImageFormat::Png);
        assert!(unseal_image(&with_alpha).unwrap().original == original);
        let png_16_bit = encode(&DynamicImage::from(image.to_rgb16()), ImageFormat::Png);
        assert!(unseal_image(&png_16_bit).unwrap().original == original);
        let webp = encode(&image, ImageFormat::WebP);
        assert!(unseal_image(&webp).unwrap().original == original, "lossless webp");
    }
}

/// An orientation tag can swap the sides, so the decoded width need not be the one in the file's header.
#[test]
fn narrow_file_is_rejected_in_every_orientation() {
    let mut sealed = decode(&seal_image(&rgb_png(20, 20, 1), FORMS[0])).to_rgb8();
    // These samples hold the banner's height. A height of 1 leaves an odd number of data rows.
    let samples: &mut [u8] = &mut sealed;
    samples[8..16].copy_from_slice(&[0, 0, 0, 0, 0, 0, 0, 1]);
    for width in 8..=16 {
        let mut strip = image::RgbImage::new(width, 512);
        image::imageops::replace(&mut strip, &sealed, 0, 0);
        let rotated = encode(&DynamicImage::from(strip).rotate270(), ImageFormat::Png);
        for orientation in 1..=8 {
            let file = insert_chunk(&rotated, b"eXIf", &super::metadata::exif(orientation));
            assert!(unseal_image(&file).is_err(), "width {width}, orientation {orientation}");
        }
    }
}

fn encode_jpeg(image: &DynamicImage, quality: u8) -> Vec<u8> {
    let mut file = Vec::new();
    let encoder = image::codecs::jpeg::JpegEncoder::new_with_quality(&mut file, quality);
    image.to_rgb8().write_with_encoder(encoder).unwrap();
    file
}

/// Encodes a PNG with a 3-3-2 RGB palette.
fn encode_indexed_png(image: &DynamicImage) -> Vec<u8> {
    let image = image.to_rgb8();
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, image.width(), image.height());
    encoder.set_color(png::ColorType::Indexed);
    let level = |bits: u32, max: u32| (bits * 255 / max) as u8;
    let colors = (0..256u32).flat_map(|index| [level(index >> 5, 7), level(index >> 2 & 7, 7), level(index & 3, 3)]);
    encoder.set_palette(colors.collect::<Vec<u8>>());
    let indices = image.pixels().map(|pixel| pixel.0[0] & 0xe0 | pixel.0[1] >> 3 & 0x1c | pixel.0[2] >> 6);
    encoder.write_header().unwrap().write_image_data(&indices.collect::<Vec<u8>>()).unwrap();
    file
}

#[test]
fn modified_copy_is_recognized_by_banner() {
    use image::imageops::FilterType::{Lanczos3, Nearest, Triangle};
    // Sealed images 512 and 720 pixels wide, with a small and a large payload. `cover::detect_banner` tests wider ones.
    for bytes in quick_or_thorough(vec![100], vec![100, 700_000]) {
        let original = [rgb_png(3, 3, 1), noise(bytes, 4)].concat();
        let image = decode(&seal_image(&original, SealedImageEncoding::Stored));
        let mut copies = vec![
            ("indexed color".to_owned(), encode_indexed_png(&image)),
            ("grayscale".to_owned(), encode(&DynamicImage::from(image.to_luma8()), ImageFormat::Png)),
        ];
        for quality in [30, 60, 95] {
            copies.push((format!("JPEG of quality {quality}"), encode_jpeg(&image, quality)));
        }
        for (quarters, filter) in
            [(1, Triangle), (1, Nearest), (2, Lanczos3), (3, Triangle), (5, Nearest), (8, Triangle)]
        {
            let (width, height) = (image.width() * quarters / 4, image.height() * quarters / 4);
            // Upscaling behaves the same at every width, so skip the slow large cases.
            if quarters > 4 && image.width() > 512 {
                continue;
            }
            let scaled = DynamicImage::from(image::imageops::resize(&image.to_rgb8(), width, height, filter));
            copies.push((format!("{quarters}/4 with {filter:?}"), encode(&scaled, ImageFormat::Png)));
            if quarters == 3 {
                copies.push((format!("{quarters}/4 in WebP"), encode(&scaled, ImageFormat::WebP)));
                copies.push((format!("{quarters}/4 as low-quality JPEG"), encode_jpeg(&scaled, 30)));
                copies.push((format!("{quarters}/4 with indexed color"), encode_indexed_png(&scaled)));
            }
        }
        for (case, copy) in copies {
            let error = unseal_image(&copy).unwrap_err();
            assert_eq!(error, ImageError::ChangedCopy, "{case} of {} x {}", image.width(), image.height());
            assert_eq!(read_header(&copy, &ImageSizeLimits::default()).unwrap_err(), ImageError::ChangedCopy, "{case}");
        }
    }
    assert!(ImageError::ChangedCopy.to_string().contains("ask for the original file"));
    assert_eq!(ImageError::ChangedCopy.code(), ProblemCode::BadImage);
}

#[test]
fn banner_lookalikes_are_not_reported_as_modified_copies() {
    let canvas = |draw: &dyn Fn(f32, f32) -> [u8; 3]| {
        DynamicImage::from(image::RgbImage::from_fn(640, 480, |x, y| {
            image::Rgb(draw(x as f32 / 320.0, y as f32 / 320.0))
        }))
    };
    let background = [0x28; 3];
    let (red, white) = ([0xe5, 0x48, 0x4d], [0xf2, 0xf2, 0xf3]);
    let inside = |x: f32, y: f32, left: f32, top: f32, right: f32, bottom: f32| {
        (left..right).contains(&x) && (top..bottom).contains(&y)
    };
    let images: Vec<(&str, DynamicImage)> = vec![
        ("banner background only", canvas(&|_, _| background)),
        (
            "red circle on dark background",
            canvas(&|x, y| if (x - 1.0).hypot(y - 0.45) < 0.2 { red } else { background }),
        ),
        (
            "red rectangle in place of the padlock",
            canvas(&|x, y| if inside(x, y, 0.82, 0.17, 1.18, 0.58) { red } else { background }),
        ),
        (
            "white bar in place of the text",
            canvas(&|x, y| if inside(x, y, 0.2, 0.69, 1.8, 0.84) { white } else { background }),
        ),
        ("dark gradient", canvas(&|x, y| [(90.0 * y) as u8, (60.0 * y) as u8, (60.0 + 20.0 * x) as u8])),
        (
            "checkerboard",
            canvas(&|x, y| if ((x * 8.0) as u32 + (y * 8.0) as u32).is_multiple_of(2) { white } else { [0; 3] }),
        ),
        ("waves", canvas(&|x, y| [(127.0 + 127.0 * (9.0 * x * y).sin()) as u8; 3])),
        ("hills", canvas(&|x, y| if y > 0.7 + 0.2 * (5.0 * x).sin() { [30, 90, 40] } else { [130, 180, 240] })),
        ("noise", DynamicImage::from(image::RgbImage::from_raw(640, 480, noise(640 * 480 * 3, 8)).unwrap())),
        (
            "dark noise",
            DynamicImage::from(
                image::RgbImage::from_raw(640, 480, noise(640 * 480 * 3, 9).iter().map(|byte| byte / 4).collect())
                    .unwrap(),
            ),
        ),
    ];
    for (case, image) in images {
        for file in [encode(&image, ImageFormat::Png), encode_jpeg(&image, 80), encode(&image, ImageFormat::WebP)] {
            assert_eq!(unseal_image(&file), Err(ImageError::NotSealed), "{case}");
        }
    }
    // Custom covers are not recognized.
    let red_cover =
        encode(&DynamicImage::from(image::RgbImage::from_pixel(90, 60, image::Rgb([250, 10, 20]))), ImageFormat::Png);
    let limits = ImageSizeLimits::default();
    let options = SealOptions { cover: CoverImage::from_file(&red_cover, &limits).unwrap(), ..SealOptions::default() };
    let file = seal(&rgb_png(20, 20, 1), "a", &seal_keys(1), &options, &limits, &mut BufferPool::default()).unwrap();
    assert_eq!(unseal_image(&encode_jpeg(&decode(&file), 80)), Err(ImageError::NotSealed));
}

/// XORs byte `index` of the embedded data with `mask` and re-encodes the image.
fn corrupt_data_byte(image: &image::RgbImage, banner_rows: u32, index: usize, mask: u8) -> Vec<u8> {
    let mut image = image.clone();
    let start = (banner_rows * image.width() * 3) as usize + 2 * index;
    let samples: &mut [u8] = &mut image;
    samples[start] ^= mask >> 4;
    samples[start + 1] ^= mask & 15;
    let mut file = Vec::new();
    let encoder = image::codecs::png::PngEncoder::new_with_quality(
        &mut file,
        image::codecs::png::CompressionType::Fast,
        image::codecs::png::FilterType::NoFilter,
    );
    encoder.write_image(image.as_raw(), image.width(), image.height(), ExtendedColorType::Rgb8).unwrap();
    file
}

#[test]
fn every_header_and_payload_byte_is_authenticated() {
    let original = rgb_png(3, 3, 1);
    let file = seal_image(&original, SealedImageEncoding::Compact);
    let info = inspect(&file, &ImageSizeLimits::default()).unwrap();
    let image = decode(&file).into_rgb8();
    let protected_len = info.public.header_bytes as usize + original.len() + 16;
    assert!(
        unseal_image(&corrupt_data_byte(&image, info.banner_rows, protected_len, 1)).is_ok(),
        "bytes after the payload are padding"
    );
    for index in 0..protected_len {
        let altered = corrupt_data_byte(&image, info.banner_rows, index, 1 << (index % 8));
        let error = unseal_image(&altered).err().unwrap_or_else(|| panic!("byte {index} was accepted"));
        match index {
            // The magic bytes are invalid, but the banner identifies the file as a sealed image.
            0..8 => assert_eq!(error, ImageError::ChangedCopy),
            8 => assert!(matches!(error, ImageError::WrongVersion { .. })),
            41..49 => assert!(matches!(error, ImageError::WrongKey { .. })),
            81..93 => assert!(matches!(error, ImageError::Tampered { .. } | ImageError::TooLarge { .. }), "{error}"),
            _ => assert!(matches!(error, ImageError::Tampered { .. }), "byte {index}: {error}"),
        }
    }
}

#[test]
fn bit_flip_is_damage_unless_checksums_are_recomputed() {
    let original = rgb_png(100, 100, 1);
    for form in FORMS {
        let mut file = seal_image(&original, form);
        // A payload byte in the last segment. The trailer is a checksum, the 21-byte last chunk and the 12-byte IEND.
        let offset = file.len() - 5000;
        file[offset] ^= 4;
        let error = unseal_image(&file).unwrap_err();
        assert!(matches!(error, ImageError::Damaged { .. }), "{form:?}: {error}");
    }
    let mut file = seal_image(&original, SealedImageEncoding::Stored);
    let offset = file.len() - 5000;
    file[offset] ^= 4;
    let mut position = 8;
    while position + 12 <= file.len() {
        let length = u32::from_be_bytes(file[position..position + 4].try_into().unwrap()) as usize;
        let crc = crc32fast::hash(&file[position + 4..position + 8 + length]);
        file[position + 8 + length..position + 12 + length].copy_from_slice(&crc.to_be_bytes());
        position += length + 12;
    }
    assert_eq!(unseal_image(&file), Err(ImageError::Tampered { part: "payload" }));
}

#[test]
fn wrong_cluster_key_and_wrong_data_key_are_rejected() {
    let original = rgb_png(20, 20, 1);
    let file = seal_image(&original, SealedImageEncoding::Compact);
    let other = ClusterKey::new([8; 32]);
    let error = unseal(&file, &other, &ImageSizeLimits::default()).unwrap_err();
    assert_eq!(error, ImageError::WrongKey { file: test_key().id(), own: other.id() });
    assert!(unseal_with_data_key(&file, &seal_keys(1).data_key, &ImageSizeLimits::default()).unwrap() == original);
    assert!(unseal_with_data_key(&file, &seal_keys(2).data_key, &ImageSizeLimits::default()).is_err());
}

#[test]
fn debug_output_omits_keys() {
    let keys = seal_keys(1);
    let text = format!("{keys:?} {keys:02x?}");
    for key in [[7; 32], keys.data_key.0] {
        for leak in [format!("{key:?}"), format!("{key:02x?}"), format!("{:02x}", key[0]).repeat(32)] {
            assert!(!text.contains(&leak), "{text}");
        }
    }
}

/// Regression test from fuzzing: the stored form is uncompressed, so labeling could produce a file too large to read
/// back.
#[test]
fn labeled_output_stays_within_read_limits() {
    let image = encode(&DynamicImage::new_rgb16(200, 200), ImageFormat::Png);
    let limits =
        ImageSizeLimits { original_bytes: 50_000, sealed_bytes: 100_000, pixels: 40_000, ..ImageSizeLimits::default() };
    let test_label = ImageLabel { usernames: vec!["bob".into()], quota: 5 };
    let label_as = |form| label(&image, &test_label, &limits, form, &mut BufferPool::default());
    assert_eq!(read_label(&label_as(SealedImageEncoding::Compact).unwrap(), &limits).unwrap(), test_label);
    assert!(
        matches!(label_as(SealedImageEncoding::Stored), Err(ImageError::TooLarge { have: 240_000.., .. })),
        "expected a size of at least 120,000 two-byte samples"
    );
}

#[test]
fn terms_round_trip_and_are_hidden_without_key() {
    let original = rgb_png(20, 20, 1);
    let rights = (0..64u8).map(|user| (UserId([user; 32]), u64::from(user) * 1000)).collect();
    let (owner, expires_at_ms) = (Some(UserId([200; 32])), Some(1_900_000_000_000));
    let terms = ImageAccessTerms { owner, rights, expires_at_ms, leases_returnable: true };
    let mut options = SealOptions { terms, ..SealOptions::default() };
    let limits = ImageSizeLimits::default();
    let file =
        seal(&original, "dir/secret name.png", &seal_keys(3), &options, &limits, &mut BufferPool::default()).unwrap();
    let decrypted = unseal_image(&file).unwrap();
    assert_eq!(decrypted.terms, options.terms);
    assert_eq!(decrypted.name, "secret name.png");
    let header = read_header(&file, &limits).unwrap();
    assert!(!header.as_bytes().windows(6).any(|window| window == b"secret" || window == [200; 6]));
    let info = serde_json::to_value(inspect(&file, &limits).unwrap()).unwrap();
    let mut names: Vec<_> = info.as_object().unwrap().keys().cloned().collect();
    names.sort();
    let public_fields = [
        "banner_rows",
        "cluster_id",
        "form",
        "header_bytes",
        "height",
        "image_nonce",
        "key_id",
        "payload_bytes",
        "version",
        "width",
    ];
    assert_eq!(names, public_fields);
    assert_eq!(info["form"], "compact");
    assert_eq!(info["payload_bytes"], original.len());

    options.terms.rights.insert(UserId([99; 32]), 1);
    let result = seal(&original, "a", &seal_keys(3), &options, &limits, &mut BufferPool::default());
    assert_eq!(result, Err(ImageError::TooManyRights { have: 65, limit: 64 }));
    let result =
        seal(&original, &"n".repeat(256), &seal_keys(3), &SealOptions::default(), &limits, &mut BufferPool::default());
    assert_eq!(result, Err(ImageError::NameTooLong { have: 256, limit: 255 }));
}

#[test]
fn sealing_with_existing_header_needs_no_cluster_key() {
    let original = rgb_png(20, 20, 1);
    let (limits, keys) = (ImageSizeLimits::default(), seal_keys(4));
    let wrap = ImageKeyWrap {
        data_key: keys.data_key.clone(),
        terms: ImageAccessTerms::default(),
        media_type: "image/png".into(),
        name: "a.png".into(),
    };
    let header = SealedImageHeader::create(
        &wrap,
        &test_key(),
        keys.cluster_id,
        keys.image_nonce,
        original.len() as u64,
        &limits,
    )
    .unwrap();
    let received = SealedImageHeader::read(header.as_bytes(), &limits).unwrap();
    let file = seal_with_header(
        &original,
        &received,
        &wrap.data_key,
        &SealOptions::default(),
        &limits,
        &mut BufferPool::default(),
    );
    assert!(unseal_image(&file.unwrap()).unwrap().original == original);
    let shorter = seal_with_header(
        &original[1..],
        &received,
        &wrap.data_key,
        &SealOptions::default(),
        &limits,
        &mut BufferPool::default(),
    );
    assert_eq!(shorter, Err(ImageError::Tampered { part: "header" }));
}

#[test]
fn custom_cover_is_visible() {
    let red =
        encode(&DynamicImage::from(image::RgbImage::from_pixel(90, 60, image::Rgb([250, 10, 20]))), ImageFormat::Png);
    let limits = ImageSizeLimits::default();
    let cover = CoverImage::from_file(&red, &limits).unwrap();
    let original = [rgb_png(3, 3, 1), noise(400_000, 4)].concat();
    for form in FORMS {
        let options = SealOptions { cover: cover.clone(), form, ..SealOptions::default() };
        let file = seal(&original, "a", &seal_keys(1), &options, &limits, &mut BufferPool::default()).unwrap();
        assert_eq!(decode(&file).into_rgb8().get_pixel(360, 100).0, [250, 10, 20]);
        assert!(unseal_image(&file).unwrap().original == original);
    }
    assert_eq!(CoverImage::from_file(b"text", &limits).unwrap_err(), ImageError::NotAnImage);
}

#[test]
fn max_size_input_round_trips() {
    let limits = ImageSizeLimits::default();
    let original = [rgb_png(3, 3, 1), noise((64 << 20) - rgb_png(3, 3, 1).len(), 4)].concat();
    assert_eq!(original.len() as u64, limits.original_bytes);
    // The largest possible header.
    let rights = (0..64u8).map(|user| (UserId([user; 32]), 1)).collect();
    let terms =
        ImageAccessTerms { owner: Some(UserId([1; 32])), rights, expires_at_ms: Some(1), leases_returnable: true };
    let mut scratch = BufferPool::default();
    for form in FORMS {
        let options = SealOptions { form, terms: terms.clone(), ..SealOptions::default() };
        let file = seal(&original, &"n".repeat(255), &seal_keys(1), &options, &limits, &mut scratch).unwrap();
        assert!(file.len() as u64 <= limits.sealed_bytes, "{} bytes", file.len());
        assert!(unseal_image(&file).unwrap().original == original, "{form:?}");
        scratch.recycle(file);
    }
    let oversized = [&original[..], &[0]].concat();
    let result = seal(&oversized, "a", &seal_keys(1), &SealOptions::default(), &limits, &mut scratch);
    assert_eq!(result.unwrap_err().code(), ProblemCode::TooLarge);
}

#[test]
fn encrypted_image_decrypts_only_with_its_key() {
    let limits = ImageSizeLimits::default();
    let original = rgb_png(3, 2, 1);
    let file = encrypt_image(&original, "cat.png", &seal_keys(1), &limits).unwrap();
    assert_eq!(decrypt_image(&file, &test_key(), &limits).unwrap().original, original);
    let other_key = ClusterKey::new([8; 32]);
    let error = decrypt_image(&file, &other_key, &limits).unwrap_err().to_string();
    assert!(error.contains(&format!("key {}, not {};", test_key().id(), other_key.id())), "{error}");
}

#[test]
fn only_a_lossless_webp_may_be_a_reencoded_copy() {
    assert!(may_be_reencoded(b"RIFF\0\0\0\0WEBPVP8L"));
    assert!(!may_be_reencoded(b"RIFF\0\0\0\0WEBPVP8 "));
}
