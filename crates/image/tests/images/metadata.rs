//! Tests that removing metadata removes the location and preserves the image.

use super::*;

/// Stands for a position, wherever a file can store one.
pub const LOCATION: &[u8] = b"48.8584N 2.2945E";
pub const PIXELS: &[u8] = b"coded pixels";

pub fn contains(file: &[u8], needle: &[u8]) -> bool {
    file.windows(needle.len()).any(|window| window == needle)
}

/// Builds a TIFF directory from tags, types, counts and values.
pub fn directory(entries: &[(u16, u16, u32, u32)], next: u32) -> Vec<u8> {
    let mut bytes = (entries.len() as u16).to_le_bytes().to_vec();
    for (tag, kind, count, value) in entries {
        bytes
            .extend([&tag.to_le_bytes()[..], &kind.to_le_bytes(), &count.to_le_bytes(), &value.to_le_bytes()].concat());
    }
    [&bytes[..], &next.to_le_bytes()].concat()
}

/// Builds EXIF data with an orientation and a GPS directory.
pub fn exif(orientation: u8) -> Vec<u8> {
    let main = directory(&[(274, 3, 1, orientation.into()), (34_853, 4, 1, 38)], 0);
    [&b"II*\0\x08\0\0\0"[..], &main, &directory(&[(2, 5, 2, 56)], 0), LOCATION].concat()
}

pub fn insert_segment(jpeg: &[u8], marker: u8, body: &[u8]) -> Vec<u8> {
    [&jpeg[..2], &[0xff, marker], &(body.len() as u16 + 2).to_be_bytes(), body, &jpeg[2..]].concat()
}

pub fn sample_image() -> DynamicImage {
    decode(&rgb_png(12, 8, 1))
}

fn jpeg() -> Vec<u8> {
    let mut file = encode(&sample_image(), ImageFormat::Jpeg);
    for (marker, body) in [(0xe1, &*[b"Exif\0\0", &*exif(6)].concat()), (0xed, LOCATION), (0xfe, LOCATION)] {
        file = insert_segment(&file, marker, body);
    }
    [&file, LOCATION].concat()
}

fn animated_png() -> Vec<u8> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, 12, 8);
    encoder.set_animated(2, 0).unwrap();
    let mut writer = encoder.write_header().unwrap();
    (0..2).for_each(|frame| writer.write_image_data(&noise(96, frame)).unwrap());
    writer.finish().unwrap();
    [&insert_chunk(&insert_chunk(&file, b"eXIf", &exif(6)), b"zTXt", LOCATION), LOCATION].concat()
}

fn animated_webp() -> Vec<u8> {
    let chunk =
        |kind: &[u8], data: &[u8]| [kind, &(data.len() as u32).to_le_bytes(), data, &[0][..data.len() % 2]].concat();
    let still = encode(&sample_image(), ImageFormat::WebP);
    let frame = [b"\0\0\0\0\0\0\x0b\0\0\x07\0\0\x64\0\0\x02", &still[12..], &chunk(b"note", LOCATION)].concat();
    let chunks = [
        b"WEBP".to_vec(),
        chunk(b"VP8X", b"\x0e\0\0\0\x0b\0\0\x07\0\0"),
        chunk(b"ANIM", &[0; 6]),
        chunk(b"ANMF", &frame).repeat(2),
        chunk(b"EXIF", &exif(6)),
        chunk(b"XMP ", LOCATION),
    ];
    [&chunk(b"RIFF", &chunks.concat()), LOCATION].concat()
}

pub fn gif(metadata: &[u8]) -> Vec<u8> {
    let header = b"GIF89a\x01\0\x01\0\x80\0\0\0\0\0\xff\xff\xff\x21\xff\x0bNETSCAPE2.0\x03\x01\0\0\0";
    let frame = b"\x21\xf9\x04\0\x0a\0\0\0\x2c\0\0\0\0\x01\0\x01\0\0\x02\x02\x44\x01\0";
    [header, metadata, frame, metadata, frame, b"\x3b", metadata].concat()
}

fn gif_with_location() -> Vec<u8> {
    // XMP is not split into sub-blocks. Its trailer leads a reader to the terminator from any position.
    let trailer: Vec<u8> = [1].into_iter().chain((0..=255).rev()).chain([0]).collect();
    gif(&[b"\x21\xff\x0bXMP DataXMP", LOCATION, &trailer, b"\x21\xfe\x10", LOCATION, b"\0"].concat())
}

/// The entries that locate the pixels of [`tiff`].
const TIFF_ENTRIES: [(u16, u16, u32, u32); 3] = [(273, 4, 1, 24), (274, 3, 1, 6), (279, 4, 1, 12)];

fn tiff(extra_tag: u16, next_page: u32) -> Vec<u8> {
    let entries = [&TIFF_ENTRIES[..], &[(extra_tag, 1, 16, 8)]].concat();
    [b"II*\0\x24\0\0\0", LOCATION, PIXELS, &directory(&entries, next_page), LOCATION].concat()
}

pub fn iso_box(kind: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&(body.len() as u32 + 8).to_be_bytes(), kind, &body].concat()
}

/// Builds a motion photo with two images, EXIF and XMP. The second image is the primary one.
fn heic(extra_box: &[u8]) -> Vec<u8> {
    let exif = [&[0; 4], &*exif(6)].concat();
    let items: [(&[u8], &[u8]); 4] = [(b"hvc1", PIXELS), (b"hvc1", PIXELS), (b"Exif", &exif), (b"mime", LOCATION)];
    let ftyp = iso_box(b"ftyp", &[b"heic\0\0\0\0mif1heic"]);
    let (mut data, mut entries, mut locations) = (Vec::new(), Vec::new(), Vec::new());
    for (id, (kind, contents)) in (1..).zip(items) {
        let (offset, length) = ((ftyp.len() + 8 + data.len()) as u32, contents.len() as u32);
        entries.extend(iso_box(b"infe", &[&[2, 0, 0, 0, 0, id, 0, 0], kind, b"\0"]));
        locations.extend([&[0, id, 0, 0, 0, 1][..], &offset.to_be_bytes(), &length.to_be_bytes()].concat());
        data.extend_from_slice(contents);
    }
    let size = iso_box(b"ispe", &[&[0; 4], &4032_u32.to_be_bytes(), &3024_u32.to_be_bytes()]);
    let properties = iso_box(b"ipco", &[&size, &iso_box(b"irot", &[&[3]]), &iso_box(b"udes", &[&[0; 4], LOCATION])]);
    let children = [
        iso_box(b"pitm", &[&[0, 0, 0, 0, 0, 2]]),
        iso_box(b"iinf", &[&[0, 0, 0, 0, 0, 4], &entries]),
        iso_box(b"iloc", &[&[0, 0, 0, 0, 0x44, 0, 0, 4], &locations]),
        iso_box(b"iref", &[&[0; 4], &iso_box(b"cdsc", &[&[0, 3, 0, 1, 0, 2]])]),
        iso_box(b"iprp", &[&properties]),
        iso_box(b"xml ", &[LOCATION]),
    ];
    let (mdat, meta) = (iso_box(b"mdat", &[&data]), iso_box(b"meta", &[&[0; 4], &children.concat()]));
    let (vendor_box, video) = (iso_box(b"uuid", &[LOCATION]), iso_box(b"mpvd", &[LOCATION]));
    [&ftyp, &mdat, &vendor_box, &meta, extra_box, &video, LOCATION].concat()
}

fn movie(handler: &[u8]) -> Vec<u8> {
    let (media, notes) = (iso_box(b"mdia", &[&iso_box(b"hdlr", &[&[0; 8], handler])]), iso_box(b"udta", &[LOCATION]));
    iso_box(b"moov", &[&iso_box(b"trak", &[&media, &notes]), &notes])
}

fn samples() -> [Vec<u8>; 7] {
    [jpeg(), animated_png(), animated_webp(), gif_with_location(), tiff(700, 0), heic(&[]), heic(&movie(b"pict"))]
}

#[test]
fn location_is_removed_from_every_format() {
    for file in samples() {
        let format = ImageFileFormat::detect(&file).unwrap();
        let stripped = strip_metadata(&file).unwrap_or_else(|| panic!("{format}"));
        assert!(contains(&file, LOCATION) && !contains(&stripped, LOCATION), "{format}");
        assert_eq!((ImageFileFormat::detect(&stripped), detect_corruption(&stripped)), (Some(format), None));
        assert_eq!(strip_metadata(&stripped), Some(stripped), "{format}");
    }
}

#[test]
fn pixels_orientation_and_animation_are_preserved() {
    let limits = ImageSizeLimits::default();
    let view = |file: &[u8]| {
        let image = EncodedPhoto::parse(file, &limits).unwrap().decode().unwrap();
        (image.dimensions(), image.to_jpeg(), probe(file, &limits).unwrap().animated)
    };
    for file in [jpeg(), animated_png(), animated_webp()] {
        assert_eq!(view(&file).0, (8, 12));
        assert_eq!(view(&strip_metadata(&file).unwrap()), view(&file));
    }
    assert_eq!(strip_metadata(&gif_with_location()), Some(gif(b"")));
    let expected_tiff = [&b"II*\0\x24\0\0\0"[..], &[0; 16], PIXELS, &directory(&TIFF_ENTRIES, 0)].concat();
    assert_eq!(strip_metadata(&tiff(700, 0)), Some(expected_tiff));
    let stripped = strip_metadata(&heic(&[])).unwrap();
    assert_eq!(stripped[32..56], PIXELS.repeat(2));
    assert!(contains(&stripped, b"irot\x03") && contains(&stripped, b"\x01\x12\0\x03\0\0\0\x01\0\x06"));
}

#[test]
fn files_that_may_hide_a_location_are_not_reported_as_clean() {
    let (dng, cyclic_tiff, gps_track) = (tiff(50_706, 0), tiff(700, 36), heic(&movie(b"meta")));
    let files: [&[u8]; 7] = [
        &dng,
        &cyclic_tiff,
        &gps_track,
        b"\0\0\0\x18ftypheic\0\0\0\0mif1heic",
        b"\0\0\0\x18ftypcrx \0\0\0\x01crx isom",
        b"FUJIFILMCCD-RAW 0201",
        b"\0\0\0\x0cJXL \r\n\x87\n",
    ];
    for file in files {
        assert_eq!(strip_metadata(file), None, "{}", file.escape_ascii());
    }
}

#[test]
fn converter_sees_only_the_primary_image() {
    let file = heic(&[]);
    let heif = HeifFile::parse(&file).unwrap();
    assert_eq!((heif.max_dimensions(), heif.has_alpha(), heif.has_sequence()), ((4032, 3024), false, false));
    let isolated = heif.isolate_primary_image();
    assert!(contains(&isolated, b"infe\x02\0\0\x01\0\x01") && contains(&isolated, b"infe\x02\0\0\0\0\x02"));
    assert!(!contains(&isolated, b"cdsc"));
}

#[test]
fn corrupt_files_do_not_panic() {
    let samples = samples();
    for seed in 0..2000 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut file = samples.choose(&mut rng).unwrap().clone();
        for _ in 0..rng.random_range(1..4) {
            let position = rng.random_range(0..file.len());
            let bytes = [rng.random_range(0..3), u8::MAX, rng.random()];
            file[position] = *bytes.choose(&mut rng).unwrap();
        }
        if rng.random_bool(0.2) {
            file.truncate(rng.random_range(0..1000));
        }
        let _ = strip_metadata(&file);
        let _ = HeifFile::parse(&file).map(|heif| (heif.max_dimensions(), heif.isolate_primary_image()));
    }
}

/// Builds a bitmap of 3 × 2 pixels, whose rows are padded to 12 bytes.
fn bitmap(header_bytes: u32, compression: u32, height: i32, after_pixels: &[u8]) -> Vec<u8> {
    let pixels = PIXELS.repeat(2);
    let fields = if header_bytes == 12 {
        [3_u16, 2, 1, 24].map(u16::to_le_bytes).concat()
    } else {
        let declared_bytes = if compression == 0 { 0 } else { 24 };
        [3, height as u32, 24 << 16 | 1, compression, declared_bytes].map(u32::to_le_bytes).concat()
    };
    let mut header = [&header_bytes.to_le_bytes()[..], &fields].concat();
    header.resize(header_bytes as usize, 0);
    let length = 14 + header_bytes + (pixels.len() + after_pixels.len()) as u32;
    [b"BM", &*[length, 0, 14 + header_bytes].map(u32::to_le_bytes).concat(), &header, &pixels, after_pixels].concat()
}

#[test]
fn bitmap_loses_what_follows_its_pixels() {
    for (header_bytes, compression, height) in [(12, 0, 2), (40, 0, 2), (40, 0, -2), (40, 1, 2), (124, 3, 2)] {
        let stripped = strip_metadata(&bitmap(header_bytes, compression, height, LOCATION));
        assert_eq!(stripped, Some(bitmap(header_bytes, compression, height, b"")), "{header_bytes} {compression}");
    }
    for wrapped_format in [4, 5] {
        assert_eq!(strip_metadata(&bitmap(40, wrapped_format, 2, b"")), None);
    }
}

#[test]
fn bitmap_keeps_a_color_profile_after_its_pixels() {
    let with_profile = |trailer: &[u8]| {
        let mut file = bitmap(124, 0, 2, &[b"profile", trailer].concat());
        file[70..74].copy_from_slice(b"DEBM");
        file[126..134].copy_from_slice(&[124 + 24, 7].map(u32::to_le_bytes).concat());
        file
    };
    assert_eq!(strip_metadata(&with_profile(LOCATION)), Some(with_profile(b"")));
}

#[test]
fn jpeg_loses_its_jfif_thumbnail() {
    let plain = encode(&sample_image(), ImageFormat::Jpeg);
    let (jfif, rest) = (&plain[6..18], &plain[20..]);
    let thumbnail = [jfif, &[4, 1], PIXELS].concat();
    let file = insert_segment(&[&plain[..2], rest].concat(), 0xe0, &thumbnail);
    assert_eq!(strip_metadata(&file), Some(plain));
}

#[test]
fn progressive_jpeg_keeps_every_scan() {
    let frame: &[u8] = b"\xff\xd8\xff\xc2\0\x0b\x08\0\x01\0\x01\x01\x01\x11\0";
    let table_and_scan = [b"\xff\xc4\0\x02\xff\xda\0\x03\x01", PIXELS].concat();
    let comment = [b"\xff\xfe\0\x12", LOCATION].concat();
    let file = [frame, &table_and_scan, &comment, &table_and_scan, b"\xff\xd9\0\x02", &table_and_scan].concat();
    assert_eq!(strip_metadata(&file), Some([frame, &table_and_scan, &table_and_scan, b"\xff\xd9"].concat()));
}

#[test]
fn big_endian_tiff_keeps_its_byte_order() {
    let header: &[u8] = b"MM\0*\0\0\0\x24";
    let strip = b"\x01\x11\0\x04\0\0\0\x01\0\0\0\x18\x01\x17\0\x04\0\0\0\x01\0\0\0\x0c";
    let xmp = b"\x02\xbc\0\x01\0\0\0\x10\0\0\0\x08";
    let file = [header, LOCATION, PIXELS, &[0, 3], strip, xmp, &[0; 4]].concat();
    assert_eq!(strip_metadata(&file), Some([header, &[0; 16], PIXELS, &[0, 2], strip, &[0; 4]].concat()));
}

#[test]
fn converter_sees_the_largest_size_the_tiles_and_alpha_but_no_depth_map() {
    let size = |width, height| iso_box(b"ispe", &[&[0, 0, 0, 0, 0, 0, 0, width, 0, 0, 0, height]]);
    for (urn, is_alpha) in [
        ("urn:mpeg:hevc:2015:auxid:1\0", true),
        ("urn:mpeg:mpegB:cicp:systems:auxiliary:alpha\0", true),
        ("urn:mpeg:hevc:2015:auxid:2\0", false),
    ] {
        let auxiliary = iso_box(b"auxC", &[&[0; 4], urn.as_bytes()]);
        let properties = iso_box(b"ipco", &[&size(90, 2), &size(40, 30), &size(3, 80), &auxiliary]);
        let references = iso_box(b"iref", &[&[0; 4], &iso_box(b"dimg", &[]), &iso_box(b"auxl", &[])]);
        let primary = iso_box(b"pitm", &[&[0, 0, 0, 0, 0, 1]]);
        let file = iso_box(b"meta", &[&[0; 4], &primary, &references, &iso_box(b"iprp", &[&properties])]);
        let heif = HeifFile::parse(&file).unwrap();
        assert_eq!((heif.max_dimensions(), heif.has_alpha()), ((40, 30), is_alpha));
        let isolated = heif.isolate_primary_image();
        assert_eq!((contains(&isolated, b"dimg"), contains(&isolated, b"auxl")), (true, is_alpha));
    }
}
