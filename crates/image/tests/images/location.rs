//! Tests that a location is removed from each kind of block in each kind of file, and that nothing else is lost.

use flate2::Compression;
use flate2::write::ZlibEncoder;

use super::metadata::{LOCATION, PIXELS, contains, directory, gif, insert_segment, iso_box, sample_image};
use super::*;

/// What a block has instead of a location. It is as long, so that all offsets are the same.
const NOWHERE: &[u8] = &[0; 16];
/// Stands for the other metadata of a block.
const TAKEN: &[u8] = b"2026:06:07 10:11:12\0";

/// Builds EXIF data with an orientation, a capture time, and a directory to which `tag` points. Its values are at 88.
fn exif_with(tag: u16, entry: (u16, u16, u32, u32), values: &[u8]) -> Vec<u8> {
    let main = directory(&[(274, 3, 1, 6), (306, 2, 20, 50), (tag, 4, 1, 70)], 0);
    [&b"II*\0\x08\0\0\0"[..], &main, TAKEN, &directory(&[entry], 0), values].concat()
}

fn exif(position: &[u8]) -> Vec<u8> {
    exif_with(34_853, (2, 5, 2, 88), position)
}

fn maker_notes(notes: &[u8]) -> Vec<u8> {
    exif_with(34_665, (37_500, 7, notes.len() as u32, 88), notes)
}

fn exif_blocks(position: &[u8]) -> Vec<Vec<u8>> {
    let big_endian = [
        &b"MM\0*\0\0\0\x2c"[..],
        position,
        TAKEN,
        b"\0\x01\x88\x25\0\x04\0\0\0\x01\0\0\0\x3e\0\0\0\0",
        b"\0\x01\0\x04\0\x05\0\0\0\x02\0\0\0\x08",
    ];
    let nikon =
        [&b"Nikon\0\x02\x10\0\0II*\0\x08\0\0\0"[..], &directory(&[(0x39, 7, 21, 26)], 0), b"0100\x01", position];
    let panasonic = [&b"Panasonic\0\0\0"[..], &directory(&[(0x6d, 7, 16, 118)], 0), position];
    let without_magic_number = [b"II\0\0", &exif(position)[4..]].concat();
    vec![
        exif(position),
        without_magic_number,
        big_endian.concat(),
        maker_notes(&nikon.concat()),
        maker_notes(&panasonic.concat()),
    ]
}

fn xmp_blocks(position: &[u8]) -> Vec<Vec<u8>> {
    let position = String::from_utf8_lossy(position).replace('\0', "0");
    let properties = [
        format!(r#" exif:GPSLatitude="{position}"/>"#),
        format!(" drone-dji:GpsLongtitude='{position}'/>"),
        format!("><photoshop:City>{position}</photoshop:City></rdf:Description>"),
        format!(
            r#"><x:LocationShown><rdf:Bag><rdf:li x:Name="{position}"/></rdf:Bag></x:LocationShown></rdf:Description>"#
        ),
    ];
    // The title is in Latin-1, which XMP does not allow.
    let start = [
        b"<x:xmpmeta><rdf:RDF><rdf:Description exif:SubjectLocation='1 2' dc:title='caf\xe9' xmp:CreateDate='",
        &TAKEN[..19],
        b"'",
    ]
    .concat();
    properties.map(|property| [&start, property.as_bytes(), b"</rdf:RDF></x:xmpmeta>"].concat()).to_vec()
}

fn photoshop_resources(position: &[u8]) -> Vec<u8> {
    let datasets = [b"\x1c\x02\x5a\0\x10", position, b"\x1c\x02\x37\0\x14", TAKEN].concat();
    [&b"8BIM\x03\xed\0\0\0\0\0\x01x\08BIM\x04\x04\0\0\0\0\0\x2e"[..], &datasets].concat()
}

fn videos(position: &[u8]) -> Vec<Vec<u8>> {
    let mut metadata = vec![iso_box(b"udta", &[&iso_box(b"\xa9xyz", &[b"\0\x10\x15\xc7", position])])];
    if position == LOCATION {
        let key = iso_box(b"keys", &[b"com.apple.quicktime.location.ISO6709"]);
        metadata.push(iso_box(b"meta", &[&key, &iso_box(b"ilst", &[position])]));
        metadata.push(iso_box(b"trak", &[&iso_box(b"udta", &[&iso_box(b"loci", &[position])])]));
    }
    let header = iso_box(b"mvhd", &[TAKEN]);
    let video = |metadata: &Vec<u8>| [iso_box(b"ftyp", &[b"mp42"]), iso_box(b"moov", &[&header, metadata])].concat();
    metadata.iter().map(video).collect()
}

fn jpeg_with(marker: u8, parts: &[&[u8]]) -> Vec<u8> {
    insert_segment(&encode(&sample_image(), ImageFormat::Jpeg), marker, &parts.concat())
}

fn png_with(kind: &[u8; 4], parts: &[&[u8]]) -> Vec<u8> {
    insert_chunk(&encode(&sample_image(), ImageFormat::Png), kind, &parts.concat())
}

fn webp_with(kind: &[u8], data: &[u8]) -> Vec<u8> {
    [&encode(&sample_image(), ImageFormat::WebP), kind, &(data.len() as u32).to_le_bytes(), data].concat()
}

/// Builds a file with one item, which is stored in two pieces with pixels between them.
fn heic_with(kind: &[u8], item: &[u8]) -> Vec<u8> {
    let ftyp = iso_box(b"ftyp", &[b"heic\0\0\0\0mif1heic"]);
    let (first, second) = item.split_at(6);
    let start = ftyp.len() + 8;
    let extents = [start, first.len(), start + first.len() + PIXELS.len(), second.len()];
    let extents = extents.map(|field| (field as u32).to_be_bytes()).concat();
    let items = iso_box(b"iinf", &[&[0, 0, 0, 0, 0, 1], &iso_box(b"infe", &[&[2, 0, 0, 0, 0, 1, 0, 0], kind, b"\0"])]);
    let locations = iso_box(b"iloc", &[&[0, 0, 0, 0, 0x44, 0, 0, 1, 0, 1, 0, 0, 0, 2], &extents]);
    [ftyp, iso_box(b"mdat", &[first, PIXELS, second]), iso_box(b"meta", &[&[0; 4], &items, &locations])].concat()
}

fn jpeg_xl_with(kind: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    [&b"\0\0\0\x0cJXL \r\n\x87\n"[..], &iso_box(kind, parts), &iso_box(b"jxlc", &[PIXELS])].concat()
}

fn zlib(data: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

/// Returns a Brotli stream (RFC 7932) of one uncompressed block.
fn brotli(data: &[u8]) -> Vec<u8> {
    let header = (data.len() as u32 - 1) << 4 | 1 << 20;
    [&header.to_le_bytes()[..3], data, &[3]].concat()
}

fn hex(data: &[u8]) -> Vec<u8> {
    data_encoding::HEXLOWER.encode(data).into_bytes()
}

fn png_with_profile(name: &str, data: &[u8]) -> Vec<u8> {
    let text = [format!("\n{name}\n{:8}\n", data.len()).as_bytes(), &hex(data)].concat();
    png_with(b"zTXt", &[b"Raw profile type ", name.as_bytes(), &[0, 0], &zlib(&text)])
}

/// Returns each kind of block in each place where a file can have it.
fn files(position: &[u8]) -> Vec<Vec<u8>> {
    let plain = encode(&sample_image(), ImageFormat::Jpeg);
    let mut files = Vec::new();
    for exif in exif_blocks(position) {
        let jpeg = jpeg_with(0xe1, &[b"Exif\0\0", &exif]);
        let (first, second) = exif.split_at(10);
        files.extend([
            insert_segment(&jpeg_with(0xe1, &[b"Exif\0\0", second]), 0xe1, &[b"Exif\0\0", first].concat()),
            [&plain, &*jpeg].concat(),
            [b"FUJIFILMCCD-RAW ", &*jpeg, PIXELS].concat(),
            jpeg,
            png_with(b"eXIf", &[&exif]),
            png_with_profile("exif", &[b"Exif\0\0", &*exif].concat()),
            webp_with(b"EXIF", &exif),
            webp_with(b"EXIF", &[b"Exif\0\0", &*exif].concat()),
            heic_with(b"Exif", &[b"\0\0\0\x06Exif\0\0", &*exif].concat()),
            jpeg_xl_with(b"Exif", &[&[0; 4], &exif]),
            jpeg_xl_with(b"brob", &[b"Exif", &brotli(&[&[0; 4], &*exif].concat())]),
        ]);
        if ImageFileFormat::detect(&exif).is_some() {
            files.push([&exif, PIXELS].concat());
        }
    }
    for xmp in xmp_blocks(position) {
        files.extend([
            jpeg_with(0xe1, &[b"http://ns.adobe.com/xap/1.0/\0", &xmp]),
            png_with(b"iTXt", &[b"XML:com.adobe.xmp\0\0\0\0\0", &xmp]),
            png_with(b"iTXt", &[b"XML:com.adobe.xmp\0\x01\0en\0\0", &zlib(&xmp)]),
            png_with_profile("xmp", &xmp),
            webp_with(b"XMP ", &xmp),
            heic_with(b"mime", &xmp),
            jpeg_xl_with(b"brob", &[b"xml ", &brotli(&xmp)]),
            [&gif(b""), &*xmp].concat(),
        ]);
    }
    let resources = photoshop_resources(position);
    files.push(jpeg_with(0xed, &[b"Photoshop 3.0\0", &resources]));
    files.push(png_with_profile("iptc", &resources));
    files.push([&plain, &b"\x1c\x02\0\0\x02\0\x04"[..], &resources[26..]].concat());
    for video in videos(position) {
        files.push([&plain, &*video].concat());
        files.push([heic_with(b"hvc1", PIXELS), iso_box(b"mpvd", &[&video])].concat());
    }
    let gps_file = [&b"II*\0\x08\0\0\0"[..], &directory(&[(2, 5, 2, 26)], 0), position, TAKEN].concat();
    let canon_id = b"\x85\xc0\xb6\x87\x82\x0f\x11\xe0\x81\x11\xf4\xce\x46\x2b\x6a\x48";
    let canon = iso_box(b"uuid", &[canon_id, &iso_box(b"CMT4", &[&gps_file])]);
    files.push([iso_box(b"ftyp", &[b"crx \0\0\0\x01"]), iso_box(b"moov", &[&canon])].concat());
    files
}

fn has(file: &[u8], needle: &[u8]) -> bool {
    let without_line_breaks: Vec<u8> = file.iter().copied().filter(|byte| *byte != b'\n').collect();
    contains(file, needle) || contains(&without_line_breaks, &hex(needle))
}

/// Returns what a viewer shows, if this crate decodes the format.
fn shown(file: &[u8]) -> Option<Vec<u8>> {
    Some(EncodedPhoto::parse(file, &ImageSizeLimits::default()).ok()?.decode().ok()?.to_jpeg())
}

#[test]
fn location_is_removed_and_everything_else_stays() {
    for file in files(LOCATION) {
        let case = file.escape_ascii().to_string();
        let cleaned = remove_location(&file).expect(&case).expect(&case);
        assert!(!has(&cleaned, LOCATION) && has(&cleaned, &TAKEN[..19]), "{case}");
        assert_eq!(contains(&cleaned, PIXELS), contains(&file, PIXELS), "{case}");
        assert!(shown(&cleaned) == shown(&file), "{case}");
        let has_offsets =
            !matches!(ImageFileFormat::detect(&file), Some(ImageFileFormat::Png | ImageFileFormat::JpegXl));
        assert!(!has_offsets || cleaned.len() == file.len(), "{case}");
    }
}

#[test]
fn file_without_a_position_is_left_alone() {
    for file in files(NOWHERE) {
        assert_eq!(remove_location(&file), Ok(None), "{}", file.escape_ascii());
    }
}

#[test]
fn data_that_cannot_be_read_is_erased_only_with_a_location() {
    let located = [b"Exif\0\0", &*exif(LOCATION)].concat();
    let apple = maker_notes(&[b"Apple iOS\0", PIXELS].concat());
    let other = maker_notes(&[b"FUJIFILM", PIXELS].concat());
    let cases = [
        (jpeg_with(0xe1, &[b"Exif\0\0", &other]), false),
        (jpeg_with(0xe6, &[b"GoPro\0", PIXELS]), false),
        (jpeg_with(0xe1, &[b"Exif\0\0", &apple]), true),
        (jpeg_with(0xe2, &[b"MPF\0", PIXELS]), true),
        (jpeg_with(0xe2, &[b"ICC_PROFILE\0", PIXELS]), true),
        (jpeg_with(0xe2, &[b"urn:iso:std:iso:ts:21496:-1\0", PIXELS]), true),
    ];
    for (file, stays) in cases {
        assert_eq!(remove_location(&file), Ok(None));
        let cleaned = remove_location(&insert_segment(&file, 0xe1, &located)).unwrap().unwrap();
        assert_eq!(contains(&cleaned, PIXELS), stays, "{}", file.escape_ascii());
    }
    let raw = [other, jpeg_with(0xe1, &[&located])].concat();
    assert!(contains(&remove_location(&raw).unwrap().unwrap(), PIXELS), "a raw file needs its maker notes");
}

#[test]
fn block_that_cannot_be_patched_is_erased() {
    let xmp = xmp_blocks(LOCATION).remove(0);
    let utf16: Vec<u8> = xmp.iter().flat_map(|byte| [0, *byte]).collect();
    let credentials = [b"exif:GPSLatitude", LOCATION].concat();
    let credentials_id = b"\xd8\xfe\xc3\xd6\x1b\x0e\x48\x3c\x92\x97\x58\x28\x87\x7e\xc4\x81";
    let mut thermal = [0; 68];
    (thermal[27], thermal[31], thermal[33], thermal[47], thermal[64]) = (32, 1, 0x2b, 64, 1);
    for file in [
        jpeg_with(0xe1, &[b"http://ns.adobe.com/xap/1.0/\0", &utf16, LOCATION]),
        jpeg_with(0xe1, &[b"http://ns.adobe.com/xmp/extension/\0", &[0; 40], &xmp[..xmp.len() - 25]]),
        jpeg_with(0xe1, &[b"FLIR\0\x01\0\0", &thermal, LOCATION]),
        jpeg_with(0xeb, &[b"JP exif:GPSLatitude", LOCATION]),
        jpeg_with(0xe1, &[b"Exif\0\0II*\0\0\xff\xff\x7f", &exif(LOCATION)[8..]]),
        png_with(b"caBX", &[&credentials]),
        webp_with(b"C2PA", &credentials),
        jpeg_xl_with(b"jumb", &[&credentials]),
        [heic_with(b"hvc1", PIXELS), iso_box(b"uuid", &[credentials_id, &credentials])].concat(),
        exif_with(34_665, (52_545, 7, 32, 88), &credentials),
    ] {
        let cleaned = remove_location(&file).unwrap().unwrap();
        assert!(!has(&cleaned, LOCATION) && shown(&cleaned) == shown(&file), "{}", file.escape_ascii());
    }
}

#[test]
fn location_that_would_remain_is_an_error() {
    let plain = encode(&sample_image(), ImageFormat::Jpeg);
    let xmp = xmp_blocks(LOCATION).remove(2);
    let track = iso_box(b"trak", &[&iso_box(b"stsd", &[&[0; 12], b"camm"])]);
    let video = videos(LOCATION).remove(0);
    let heic = heic_with(b"hvc1", &[PIXELS, &exif(LOCATION)].concat());
    for file in [
        [&plain, &*iso_box(b"moov", &[&track])].concat(),
        [&plain, &video[..video.len() - 1]].concat(),
        [&plain, &xmp[..xmp.len() - 45]].concat(),
        heic_with(b"mime", &zlib(&xmp)),
        heic[..heic.len() - 1].to_vec(),
    ] {
        assert!(remove_location(&file).is_err(), "{}", file.escape_ascii());
    }
}

#[test]
fn scan_gives_up_on_a_file_that_multiplies_its_work() {
    // Each of these overlapping directories has 1,024 entries, whose last two bytes are the count of the next.
    let offsets: Vec<u8> = (0..2_000_u32).flat_map(|index| (8_026 + 10 + 12 * index).to_le_bytes()).collect();
    let entries = [1, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 4].repeat(3_100);
    let directories = [&b"II*\0\x08\0\0\0"[..], &directory(&[(330, 4, 2_000, 26)], 0), &offsets, &entries].concat();
    // Each of these segments continues the one before, and holds the start of another chain.
    let chains = [b"\xff\xd8", &*b"\xff\xe1\0\x16Exif\0\0\xff\xe1\0\x0cExif\0\0II*\0".repeat(2_000)].concat();
    assert!(remove_location(&directories).is_err() && remove_location(&chains).is_err());
}

#[test]
fn stale_pointer_into_the_pixels_changes_none() {
    const PIXELS_START: usize = 8 + 2 + 3 * 12 + 4;
    let xmp = xmp_blocks(LOCATION).remove(0);
    for seed in 0..40 {
        let tag = [34_665, 34_853][seed % 2];
        // Dark pixels look like directory entries.
        let mask = [0xff, 0x03][seed / 2 % 2];
        let pixels: Vec<u8> = noise(200_000, seed as u64).iter().map(|byte| byte & mask).collect();
        let entries = [(273, 4, 1, PIXELS_START as u32), (279, 4, 1, 200_000), (tag, 4, 1, 1_000)];
        let file = [&b"II*\0\x08\0\0\0"[..], &directory(&entries, 0), &pixels].concat();
        if mask == 0xff {
            assert_eq!(remove_location(&file), Ok(None), "seed {seed}");
        }
        if let Ok(cleaned) = remove_location(&[file, xmp.clone()].concat()) {
            assert!(cleaned.unwrap()[PIXELS_START..].starts_with(&pixels), "seed {seed}");
        }
    }
}

#[test]
fn damaged_file_is_rejected_or_has_no_location_left() {
    let files = files(LOCATION);
    for seed in 0..4000 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut file = files.choose(&mut rng).unwrap().clone();
        for _ in 0..rng.random_range(1..4) {
            let position = rng.random_range(0..file.len());
            let bytes = [rng.random_range(0..3), u8::MAX, rng.random()];
            file[position] = *bytes.choose(&mut rng).unwrap();
        }
        if rng.random_bool(0.2) {
            file.truncate(rng.random_range(0..file.len()));
        }
        if let Ok(Some(cleaned)) = remove_location(&file) {
            assert_eq!(remove_location(&cleaned), Ok(None), "seed {seed}");
        }
    }
}
