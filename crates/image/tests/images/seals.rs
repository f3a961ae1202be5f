//! Tests for sealing and unsealing: accepted formats, the cover and integrity checks.

use super::*;

#[test]
fn whatever_phones_and_cameras_make_can_be_locked_and_nothing_else() {
    let beginnings: [(&[u8], &str); 8] = [
        (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "image/heic"),
        (b"\0\0\0\x18ftypavif\0\0\0\0mif1avif", "image/avif"),
        (b"\0\0\0\x18ftypcrx \0\0\0\x01crx isom", "image/x-canon-cr3"),
        (b"GIF89a\x01\0\x01\0", "image/gif"),
        (b"II*\0\x08\0\0\0", "image/tiff"),
        (b"BM\x46\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0", "image/bmp"),
        (b"\xff\x0a\xfa\x7f", "image/jxl"),
        (b"\xff\xd8\xff\xe0", "image/jpeg"),
    ];
    for (beginning, media_type) in beginnings {
        let original = [beginning, &noise(3000, 1)].concat();
        let opened = unsealed(&sealed(&original, SealForm::Compact)).unwrap();
        assert!(opened.original == original, "{media_type}");
        assert_eq!(opened.media_type, media_type);
        assert!(labelled(&original).is_err());
        assert!(matches!(unsealed(&original), Err(ImageError::NotSealed)), "{media_type}");
    }
    for text in ["<svg xmlns=\"http://www.w3.org/2000/svg\"/>", "<!DOCTYPE html><script>", "%PDF-1.7"] {
        let (keys, options) = (keys(1), SealOptions::default());
        let result = seal(text.as_bytes(), "a.png", &keys, &options, &Limits::default(), &mut Scratch::default());
        assert_eq!(result, Err(ImageError::NotAnImage), "{text}");
    }
}

#[test]
fn a_damaged_picture_is_locked_and_its_damage_is_told() {
    let picture = DynamicImage::from(image::RgbImage::from_raw(60, 40, noise(7200, 6)).unwrap());
    let jpeg = encoded(&picture, ImageFormat::Jpeg);
    let stray = [&jpeg[..20], &[0], &jpeg[20..]].concat();
    let heic = [&b"\0\0\0\x18ftypheic\0\0\0\0mif1heic\0\0\x01\0mdat"[..], &[7; 248]].concat();
    let bmp = [&b"BM\x3a\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0"[..], &[0; 40]].concat();
    let jxl = [&b"\0\0\0\x0cJXL \r\n\x87\n\0\0\0\x14jxlc"[..], &[7; 12]].concat();
    let whole = [jpeg, rgb_png(9, 9, 1), heic, encoded(&picture, ImageFormat::WebP), bmp, jxl];
    for file in whole {
        assert_eq!(damage(&file), None);
        let cut = &file[..file.len() - 2];
        let format = Format::of(&file).unwrap();
        assert_eq!(damage(cut), Some(ImageError::Truncated { format }));
        assert!(unsealed(&sealed(cut, SealForm::Compact)).unwrap().original == cut, "{format}");
    }
    assert_eq!(damage(&stray), None, "every reader skips a stray byte");
    assert!(labelled(&stray).is_ok());
    assert!(unsealed(&sealed(&stray, SealForm::Compact)).unwrap().original == stray);
    assert_eq!(damage(b"GIF89a"), None, "a GIF does not tell");
}

#[test]
fn a_picture_that_cannot_be_read_to_its_end_gets_no_label() {
    let picture = DynamicImage::from(image::RgbImage::from_raw(160, 120, noise(57600, 6)).unwrap());
    let mut jpeg = encoded(&picture, ImageFormat::Jpeg);
    assert!(labelled(&jpeg).is_ok());
    // An all-ones Huffman code is invalid in JPEG.
    let middle = jpeg.len() / 2;
    jpeg[middle..middle + 32].copy_from_slice(&[0xff, 0].repeat(16));
    assert!(matches!(labelled(&jpeg), Err(ImageError::Damaged { format: Format::Jpeg, .. })));
}

#[test]
fn any_viewer_sees_the_banner_in_both_forms() {
    let original = rgb_png(300, 200, 1);
    let [compact, stored] = FORMS.map(|form| sealed(&original, form));
    let (compact, stored) = (decoded(&compact).into_rgb8(), decoded(&stored).into_rgb8());
    assert!(compact == stored, "both forms are the same picture");
    // The padlock is red, and the corner has the background color.
    assert_eq!(compact.get_pixel(220, 120).0, [0xe5, 0x48, 0x4d]);
    assert_eq!(compact.get_pixel(500, 3).0, [0x28; 3]);
    // Below the banner every sample is nearly black.
    assert!(compact.rows().skip(256).flatten().all(|pixel| pixel.0.iter().all(|sample| sample >> 4 == 2)));
}

#[test]
fn the_banner_takes_less_than_16_kib_beside_the_smallest_pictures() {
    let original = rgb_png(3, 3, 1);
    let file = sealed(&original, SealForm::Compact);
    assert!(file.len() < 14 << 10, "{} bytes", file.len());
}

#[test]
fn the_same_arguments_make_the_same_file_and_scratch_leaves_no_trace() {
    let mut scratch = Scratch::default();
    let (limits, options) = (Limits::default(), SealOptions::default());
    let (small, large) = (rgb_png(50, 50, 1), rgb_png(300, 300, 2));
    let mut one = |original: &[u8]| seal(original, "a", &keys(1), &options, &limits, &mut scratch).unwrap();
    let first = one(&small);
    let other = one(&large);
    let again = one(&small);
    assert!(first == again);
    scratch.give_back(other);
    assert!(first == seal(&small, "a", &keys(1), &options, &limits, &mut scratch).unwrap());
}

#[test]
fn a_file_written_anew_without_loss_still_opens() {
    use image::codecs::png::{CompressionType, FilterType, PngEncoder};
    let original = rgb_png(150, 100, 1);
    for form in FORMS {
        let picture = decoded(&sealed(&original, form));
        for filter in [FilterType::NoFilter, FilterType::Sub, FilterType::Up, FilterType::Paeth, FilterType::Adaptive] {
            let mut file = Vec::new();
            let encoder = PngEncoder::new_with_quality(&mut file, CompressionType::Default, filter);
            encoder
                .write_image(picture.as_bytes(), picture.width(), picture.height(), ExtendedColorType::Rgb8)
                .unwrap();
            assert!(unsealed(&file).unwrap().original == original, "{filter:?}");
            assert_eq!(inspect(&file, &Limits::default()).unwrap().form, None);
        }
        let with_alpha = encoded(&DynamicImage::from(picture.to_rgba8()), ImageFormat::Png);
        assert!(unsealed(&with_alpha).unwrap().original == original);
        let sixteen = encoded(&DynamicImage::from(picture.to_rgb16()), ImageFormat::Png);
        assert!(unsealed(&sixteen).unwrap().original == original);
        let webp = encoded(&picture, ImageFormat::WebP);
        assert!(unsealed(&webp).unwrap().original == original, "lossless webp");
    }
}

fn jpeg(picture: &DynamicImage, quality: u8) -> Vec<u8> {
    let mut file = Vec::new();
    let encoder = image::codecs::jpeg::JpegEncoder::new_with_quality(&mut file, quality);
    picture.to_rgb8().write_with_encoder(encoder).unwrap();
    file
}

/// Encodes a PNG with a 3-3-2 RGB palette.
fn with_palette(picture: &DynamicImage) -> Vec<u8> {
    let picture = picture.to_rgb8();
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, picture.width(), picture.height());
    encoder.set_color(png::ColorType::Indexed);
    let level = |bits: u32, most: u32| (bits * 255 / most) as u8;
    let colours = (0..256u32).flat_map(|index| [level(index >> 5, 7), level(index >> 2 & 7, 7), level(index & 3, 3)]);
    encoder.set_palette(colours.collect::<Vec<u8>>());
    let indices = picture.pixels().map(|pixel| pixel.0[0] & 0xe0 | pixel.0[1] >> 3 & 0x1c | pixel.0[2] >> 6);
    encoder.write_header().unwrap().write_image_data(&indices.collect::<Vec<u8>>()).unwrap();
    file
}

#[test]
fn a_copy_whose_pixels_were_changed_is_recognised_by_its_banner() {
    use image::imageops::FilterType::{Lanczos3, Nearest, Triangle};
    // Sealed images 512 and 720 pixels wide, with a small and a large payload. `cover::detect` tests wider ones.
    for bytes in [100, 700_000] {
        let original = [rgb_png(3, 3, 1), noise(bytes, 4)].concat();
        let picture = decoded(&sealed(&original, SealForm::Stored));
        let mut copies = vec![
            ("a palette".to_owned(), with_palette(&picture)),
            ("shades of grey".to_owned(), encoded(&DynamicImage::from(picture.to_luma8()), ImageFormat::Png)),
        ];
        for quality in [30, 60, 95] {
            copies.push((format!("JPEG of quality {quality}"), jpeg(&picture, quality)));
        }
        for (quarters, filter) in
            [(1, Triangle), (1, Nearest), (2, Lanczos3), (3, Triangle), (5, Nearest), (8, Triangle)]
        {
            let (width, height) = (picture.width() * quarters / 4, picture.height() * quarters / 4);
            let scaled = picture.resize_exact(width, height, filter);
            copies.push((format!("{quarters}/4 with {filter:?}"), encoded(&scaled, ImageFormat::Png)));
            if quarters == 3 {
                copies.push((format!("{quarters}/4 in WebP"), encoded(&scaled, ImageFormat::WebP)));
                copies.push((format!("{quarters}/4 in a poor JPEG"), jpeg(&scaled, 30)));
                copies.push((format!("{quarters}/4 in a palette"), with_palette(&scaled)));
            }
        }
        for (what, copy) in copies {
            let error = unsealed(&copy).unwrap_err();
            assert_eq!(error, ImageError::ChangedCopy, "{what} of {} x {}", picture.width(), picture.height());
            assert_eq!(header_of(&copy, &Limits::default()).unwrap_err(), ImageError::ChangedCopy, "{what}");
        }
    }
    assert!(ImageError::ChangedCopy.to_string().contains("ask for the original file"));
    assert_eq!(ImageError::ChangedCopy.code(), ProblemCode::BadImage);
}

#[test]
fn what_only_resembles_the_banner_is_not_taken_for_a_changed_copy() {
    let canvas = |draw: &dyn Fn(f32, f32) -> [u8; 3]| {
        DynamicImage::from(image::RgbImage::from_fn(640, 480, |x, y| {
            image::Rgb(draw(x as f32 / 320.0, y as f32 / 320.0))
        }))
    };
    let ground = [0x28; 3];
    let (red, white) = ([0xe5, 0x48, 0x4d], [0xf2, 0xf2, 0xf3]);
    let inside = |x: f32, y: f32, left: f32, top: f32, right: f32, bottom: f32| {
        (left..right).contains(&x) && (top..bottom).contains(&y)
    };
    let pictures: Vec<(&str, DynamicImage)> = vec![
        ("the banner's ground alone", canvas(&|_, _| ground)),
        ("a night with one red light", canvas(&|x, y| if (x - 1.0).hypot(y - 0.45) < 0.2 { red } else { ground })),
        (
            "a red plate where the lock is",
            canvas(&|x, y| if inside(x, y, 0.82, 0.17, 1.18, 0.58) { red } else { ground }),
        ),
        (
            "a white bar where the words are",
            canvas(&|x, y| if inside(x, y, 0.2, 0.69, 1.8, 0.84) { white } else { ground }),
        ),
        ("a dusk", canvas(&|x, y| [(90.0 * y) as u8, (60.0 * y) as u8, (60.0 + 20.0 * x) as u8])),
        (
            "a chessboard",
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
    for (what, picture) in pictures {
        for file in [encoded(&picture, ImageFormat::Png), jpeg(&picture, 80), encoded(&picture, ImageFormat::WebP)] {
            assert_eq!(unsealed(&file), Err(ImageError::NotSealed), "{what}");
        }
    }
    // Custom covers are not recognized.
    let red_cover =
        encoded(&DynamicImage::from(image::RgbImage::from_pixel(90, 60, image::Rgb([250, 10, 20]))), ImageFormat::Png);
    let limits = Limits::default();
    let options = SealOptions { cover: Cover::from_file(&red_cover, &limits).unwrap(), ..SealOptions::default() };
    let file = seal(&rgb_png(20, 20, 1), "a", &keys(1), &options, &limits, &mut Scratch::default()).unwrap();
    assert_eq!(unsealed(&jpeg(&decoded(&file), 80)), Err(ImageError::NotSealed));
}

/// XORs byte `index` of the embedded data with `mask` and re-encodes the image.
fn with_data_byte(picture: &image::RgbImage, banner_rows: u32, index: usize, mask: u8) -> Vec<u8> {
    let mut picture = picture.clone();
    let start = (banner_rows * picture.width() * 3) as usize + 2 * index;
    let samples: &mut [u8] = &mut picture;
    samples[start] ^= mask >> 4;
    samples[start + 1] ^= mask & 15;
    let mut file = Vec::new();
    let encoder = image::codecs::png::PngEncoder::new_with_quality(
        &mut file,
        image::codecs::png::CompressionType::Fast,
        image::codecs::png::FilterType::NoFilter,
    );
    encoder.write_image(picture.as_raw(), picture.width(), picture.height(), ExtendedColorType::Rgb8).unwrap();
    file
}

#[test]
fn each_byte_of_the_header_and_of_the_payload_is_protected() {
    let original = rgb_png(3, 3, 1);
    let file = sealed(&original, SealForm::Compact);
    let seen = inspect(&file, &Limits::default()).unwrap();
    let picture = decoded(&file).into_rgb8();
    let whole = seen.public.header_bytes as usize + original.len() + 16;
    assert!(unsealed(&with_data_byte(&picture, seen.banner_rows, whole, 1)).is_ok(), "what follows is padding");
    for index in 0..whole {
        let altered = with_data_byte(&picture, seen.banner_rows, index, 1 << (index % 8));
        let error = unsealed(&altered).err().unwrap_or_else(|| panic!("byte {index} was accepted"));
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
fn a_flipped_bit_in_our_own_file_says_damaged_and_a_repaired_check_sum_says_tampered() {
    let original = rgb_png(100, 100, 1);
    for form in FORMS {
        let mut file = sealed(&original, form);
        // A payload byte in the last segment. The trailer is a checksum, the 21-byte last chunk and the 12-byte IEND.
        let at = file.len() - 5000;
        file[at] ^= 4;
        let error = unsealed(&file).unwrap_err();
        assert!(matches!(error, ImageError::Damaged { .. }), "{form:?}: {error}");
    }
    let mut file = sealed(&original, SealForm::Stored);
    let at = file.len() - 5000;
    file[at] ^= 4;
    let mut position = 8;
    while position + 12 <= file.len() {
        let length = u32::from_be_bytes(file[position..position + 4].try_into().unwrap()) as usize;
        let sum = crc32fast::hash(&file[position + 4..position + 8 + length]);
        file[position + 8 + length..position + 12 + length].copy_from_slice(&sum.to_be_bytes());
        position += length + 12;
    }
    assert_eq!(unsealed(&file), Err(ImageError::Tampered { part: "payload" }));
}

#[test]
fn another_key_is_named_and_a_data_key_opens_only_its_own_payload() {
    let original = rgb_png(20, 20, 1);
    let file = sealed(&original, SealForm::Compact);
    let other = ClusterKey::new([8; 32]);
    let error = unseal(&file, &other, &Limits::default()).unwrap_err();
    assert_eq!(error, ImageError::WrongKey { file: key().id(), own: other.id() });
    assert!(unseal_with(&file, &keys(1).data_key, &Limits::default()).unwrap() == original);
    assert!(unseal_with(&file, &keys(2).data_key, &Limits::default()).is_err());
    assert!(!format!("{:?} {:?}", key(), keys(1)).contains("07, 07"));
}

/// Regression test from fuzzing: the stored form is uncompressed, so labeling could produce a file too large to read
/// back.
#[test]
fn a_label_that_is_written_can_be_read() {
    let picture = encoded(&DynamicImage::new_rgb16(200, 200), ImageFormat::Png);
    let limits = Limits { original_bytes: 50_000, sealed_bytes: 100_000, pixels: 40_000, ..Limits::default() };
    let mark = Label { usernames: vec!["bob".into()], quota: 5 };
    let labelled = |form| label(&picture, &mark, &limits, form, &mut Scratch::default());
    assert_eq!(read_label(&labelled(SealForm::Compact).unwrap(), &limits).unwrap(), mark);
    assert!(
        matches!(labelled(SealForm::Stored), Err(ImageError::TooLarge { have: 240_000.., .. })),
        "120,000 samples of two bytes"
    );
}

#[test]
fn terms_come_back_from_the_wrap_and_a_stranger_sees_none_of_them() {
    let original = rgb_png(20, 20, 1);
    let rights = (0..64u8).map(|user| (UserId([user; 32]), u64::from(user) * 1000)).collect();
    let (owner, expires_at_ms) = (Some(UserId([200; 32])), Some(1_900_000_000_000));
    let terms = Terms { owner, rights, expires_at_ms, leases_returnable: true };
    let mut options = SealOptions { terms, ..SealOptions::default() };
    let limits = Limits::default();
    let file = seal(&original, "dir/secret name.png", &keys(3), &options, &limits, &mut Scratch::default()).unwrap();
    let opened = unsealed(&file).unwrap();
    assert_eq!(opened.terms, options.terms);
    assert_eq!(opened.name, "secret name.png");
    let header = header_of(&file, &limits).unwrap();
    assert!(!header.as_bytes().windows(6).any(|window| window == b"secret" || window == [200; 6]));
    let seen = serde_json::to_value(inspect(&file, &limits).unwrap()).unwrap();
    let mut names: Vec<_> = seen.as_object().unwrap().keys().cloned().collect();
    names.sort();
    let public = [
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
    assert_eq!(names, public);
    assert_eq!(seen["form"], "compact");
    assert_eq!(seen["payload_bytes"], original.len());

    options.terms.rights.insert(UserId([99; 32]), 1);
    let result = seal(&original, "a", &keys(3), &options, &limits, &mut Scratch::default());
    assert_eq!(result, Err(ImageError::TooManyRights { have: 65, limit: 64 }));
    let result = seal(&original, &"n".repeat(256), &keys(3), &SealOptions::default(), &limits, &mut Scratch::default());
    assert_eq!(result, Err(ImageError::NameTooLong { have: 256, limit: 255 }));
}

#[test]
fn the_second_half_of_sealing_needs_no_cluster_key() {
    let original = rgb_png(20, 20, 1);
    let (limits, keys) = (Limits::default(), keys(4));
    let wrap = Wrap {
        data_key: keys.data_key.clone(),
        terms: Terms::default(),
        media_type: "image/png".into(),
        name: "a.png".into(),
    };
    let header =
        Header::create(&wrap, &key(), keys.cluster_id, keys.image_nonce, original.len() as u64, &limits).unwrap();
    let received = Header::read(header.as_bytes(), &limits).unwrap();
    let file =
        seal_under(&original, &received, &wrap.data_key, &SealOptions::default(), &limits, &mut Scratch::default());
    assert!(unsealed(&file.unwrap()).unwrap().original == original);
    let shorter = seal_under(
        &original[1..],
        &received,
        &wrap.data_key,
        &SealOptions::default(),
        &limits,
        &mut Scratch::default(),
    );
    assert_eq!(shorter, Err(ImageError::Tampered { part: "header" }));
}

#[test]
fn a_cover_of_the_users_own_is_what_everybody_sees() {
    let red =
        encoded(&DynamicImage::from(image::RgbImage::from_pixel(90, 60, image::Rgb([250, 10, 20]))), ImageFormat::Png);
    let limits = Limits::default();
    let cover = Cover::from_file(&red, &limits).unwrap();
    let original = [rgb_png(3, 3, 1), noise(400_000, 4)].concat();
    for form in FORMS {
        let options = SealOptions { cover: cover.clone(), form, ..SealOptions::default() };
        let file = seal(&original, "a", &keys(1), &options, &limits, &mut Scratch::default()).unwrap();
        assert_eq!(decoded(&file).into_rgb8().get_pixel(360, 100).0, [250, 10, 20]);
        assert!(unsealed(&file).unwrap().original == original);
    }
    assert_eq!(Cover::from_file(b"text", &limits).unwrap_err(), ImageError::NotAnImage);
}

#[test]
fn whatever_may_be_sealed_can_be_opened() {
    let limits = Limits::default();
    let original = [rgb_png(3, 3, 1), noise((64 << 20) - rgb_png(3, 3, 1).len(), 4)].concat();
    assert_eq!(original.len() as u64, limits.original_bytes);
    // The largest possible header.
    let rights = (0..64u8).map(|user| (UserId([user; 32]), 1)).collect();
    let terms = Terms { owner: Some(UserId([1; 32])), rights, expires_at_ms: Some(1), leases_returnable: true };
    let mut scratch = Scratch::default();
    for form in FORMS {
        let options = SealOptions { form, terms: terms.clone(), ..SealOptions::default() };
        let file = seal(&original, &"n".repeat(255), &keys(1), &options, &limits, &mut scratch).unwrap();
        assert!(file.len() as u64 <= limits.sealed_bytes, "{} bytes", file.len());
        assert!(unsealed(&file).unwrap().original == original, "{form:?}");
        scratch.give_back(file);
    }
    let longer = [&original[..], &[0]].concat();
    let result = seal(&longer, "a", &keys(1), &SealOptions::default(), &limits, &mut scratch);
    assert_eq!(result.unwrap_err().code(), ProblemCode::TooLarge);
}
