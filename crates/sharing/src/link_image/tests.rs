use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::*;
use crate::SharingError;

const LOCATION: &[u8] = b"48.8584N 2.2945E";

/// A PNG of one pixel, with a location as trailing data.
fn png() -> Vec<u8> {
    let base64 = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg==";
    [&BASE64_STANDARD.decode(base64).unwrap(), LOCATION].concat()
}

/// The header of a square HEIF image, with a location in a metadata box.
fn heif(brand: &[u8], side: u32) -> Vec<u8> {
    heif_with_colors(brand, side, &[])
}

/// Like [`heif`], with `colr` boxes. Only the first belongs to the primary image.
fn heif_with_colors(brand: &[u8], side: u32, colors: &[&[u8]]) -> Vec<u8> {
    let iso_box = |kind: &[u8], body: &[u8]| [&(body.len() as u32 + 8).to_be_bytes(), kind, body].concat();
    let size = iso_box(b"ispe", &[0, side, side].map(u32::to_be_bytes).concat());
    let properties = [size, colors.iter().flat_map(|color| iso_box(b"colr", color)).collect()].concat();
    let associations = iso_box(b"ipma", b"\0\0\0\0\0\0\0\x01\0\x01\x02\x01\x82");
    let children = [
        vec![0; 4],
        iso_box(b"pitm", b"\0\0\0\0\0\x01"),
        iso_box(b"iinf", &[&b"\0\0\0\0\0\x01"[..], &iso_box(b"infe", b"\x02\0\0\0\0\x01\0\0hvc1\0")].concat()),
        iso_box(b"iprp", &[iso_box(b"ipco", &properties), associations].concat()),
        iso_box(b"xml ", LOCATION),
    ];
    [iso_box(b"ftyp", brand), iso_box(b"meta", &children.concat())].concat()
}

const WORKING: HeifConverter = |_| Ok(png());
const MISSING: HeifConverter = |_| Err(ConversionError::NotInstalled);

fn prepare(name: &str, file: &[u8], convert: HeifConverter) -> Result<ShareLinkImageCopy, ShareError> {
    ShareLinkImageCopy::prepare(name, Bytes::copy_from_slice(file), false, &ImageSizeLimits::default(), convert)
}

fn has_location(file: &[u8]) -> bool {
    file.windows(LOCATION.len()).any(|window| window == LOCATION)
}

fn warnings(copy: &ShareLinkImageCopy) -> String {
    copy.warnings().iter().map(ToString::to_string).collect()
}

#[test]
fn heic_is_converted_to_jpeg() {
    let copy = prepare("IMG_1.HEIC", &heif(b"heic", 1), WORKING).unwrap();
    assert_eq!((copy.name(), copy.media_type(), copy.dimensions()), ("IMG_1.jpg", "image/jpeg", Some((1, 1))));
    assert!(copy.is_smaller && copy.warnings().is_empty());
    let thumbnails = [PreviewKind::Sharp, PreviewKind::Blurred].map(|kind| copy.thumbnail(kind).unwrap());
    assert!(!has_location(copy.bytes()) && !thumbnails.iter().any(|thumbnail| has_location(thumbnail)));
}

#[test]
fn unconverted_heif_loses_its_location() {
    let broken: HeifConverter = |_| Ok(b"not an image".to_vec());
    for (convert, expected) in [(MISSING, "hint: install libheif-examples"), (broken, "conversion failed")] {
        let copy = prepare("IMG_1.HEIC", &heif(b"heic", 1), convert).unwrap();
        assert_eq!((copy.media_type(), has_location(copy.bytes())), ("image/heic", false));
        assert!(warnings(&copy).starts_with("IMG_1.HEIC ") && warnings(&copy).contains(expected), "{copy:?}");
    }
    let avif = prepare("a.avif", &heif(b"avif", 1), MISSING).unwrap();
    assert!(!has_location(avif.bytes()) && avif.warnings().is_empty(), "browsers display AVIF");
}

#[test]
fn file_that_keeps_its_metadata_loses_its_location_or_is_rejected() {
    let xmp = |end: &str| [b"<rdf:RDF><exif:GPSLatitude>", LOCATION, end.as_bytes()].concat();
    for (name, signature) in [("a.raf", &b"FUJIFILMCCD-RAW "[..]), ("b.jxl", b"\xff\x0a"), ("c.dng", b"II*\0")] {
        let copy = prepare(name, &[signature, &xmp("</exif:GPSLatitude></rdf:RDF>")].concat(), WORKING).unwrap();
        assert!(copy.bytes().starts_with(signature) && !has_location(copy.bytes()));
        assert!(
            warnings(&copy).starts_with(&format!("{name} is shared without a location but with its other metadata"))
        );
        let damaged = prepare(name, &[signature, &xmp("")].concat(), WORKING);
        assert!(matches!(damaged, Err(ShareError::LinkLocationNotRemoved { .. })), "{damaged:?}");
    }
}

#[test]
fn original_is_unchanged_but_its_thumbnail_has_no_location() {
    let copy = ShareLinkImageCopy::from_original("a.png", png().into(), true, &ImageSizeLimits::default()).unwrap();
    assert_eq!((copy.name(), &copy.bytes()[..], copy.warnings()), ("a.png", &png()[..], &[][..]));
    assert!(!has_location(copy.thumbnail(PreviewKind::Sharp).unwrap()));
}

#[test]
fn unusable_files_are_rejected() {
    let unreachable: HeifConverter = |_| panic!("the converter must not run");
    let error = |name, file: &[u8]| match prepare(name, file, unreachable) {
        Err(ShareError::Sharing(SharingError::Image(error))) => error,
        other => panic!("{other:?}"),
    };
    assert!(matches!(error("a.heic", &heif(b"heic", 15_000)), ImageError::TooManyPixels { .. }));
    assert!(matches!(error("a.heic", &heif(b"heic", 1)[..40]), ImageError::Truncated { .. }));
    assert_eq!(error("a.txt", b"text"), ImageError::NotAnImage);
}

#[test]
fn color_that_a_jpeg_cannot_keep_is_reported() {
    let warns = |name: &str, file: &[u8]| {
        warnings(&prepare(name, file, WORKING).unwrap()).starts_with(&format!("{name} has HDR or wide-gamut color"))
    };
    let [srgb, p3, pq]: [&[u8]; 3] = [b"nclx\0\x01\0\x0d", b"nclx\0\x0c\0\x0d", b"nclx\0\x09\0\x10"];
    for (colors, expected) in [(&[srgb][..], false), (&[p3], true), (&[pq], true), (&[srgb, pq], false)] {
        assert_eq!(warns("a.heic", &heif_with_colors(b"heic", 1, colors)), expected, "{colors:?}");
    }
    let mut hdr_png = png();
    hdr_png.splice(33..33, *b"\0\0\0\x04cICP\x09\x10\0\x01\x4d\x23\x23\xfe");
    assert!(warns("a.png", &hdr_png) && !warns("a.png", &png()));
}
