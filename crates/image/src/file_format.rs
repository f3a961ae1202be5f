//! Detects image formats by their magic bytes.
//!
//! All common phone and camera formats can be sealed. Other files are rejected, because an unsealed file may be opened
//! in a browser, which would run scripts embedded in SVG or HTML.

use std::fmt;

use serde::Serialize;

/// An image file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ImageFileFormat {
    /// Portable Network Graphics (ISO/IEC 15948).
    Png,
    /// JPEG (ITU-T T.81).
    Jpeg,
    /// WebP (RFC 9649).
    WebP,
    /// HEIF (ISO/IEC 23008-12), as produced by iPhones.
    Heic,
    /// AV1 Image File Format.
    Avif,
    /// Canon raw format, used since 2018.
    Cr3,
    /// Graphics Interchange Format.
    Gif,
    /// TIFF and TIFF-based raw formats such as DNG, NEF and ARW.
    Tiff,
    /// Fujifilm raw format.
    Raf,
    /// Windows bitmap.
    Bmp,
    /// JPEG XL (ISO/IEC 18181).
    #[serde(rename = "jxl")]
    JpegXl,
}

impl ImageFileFormat {
    /// All supported formats.
    pub const ALL: [ImageFileFormat; 11] = [
        ImageFileFormat::Png,
        ImageFileFormat::Jpeg,
        ImageFileFormat::WebP,
        ImageFileFormat::Heic,
        ImageFileFormat::Avif,
        ImageFileFormat::Cr3,
        ImageFileFormat::Gif,
        ImageFileFormat::Tiff,
        ImageFileFormat::Raf,
        ImageFileFormat::Bmp,
        ImageFileFormat::JpegXl,
    ];

    /// Detects a file's format. Returns `None` if it is not a supported image.
    pub fn detect(file: &[u8]) -> Option<ImageFileFormat> {
        let has_magic = |signatures: &[&[u8]]| signatures.iter().any(|signature| file.starts_with(signature));
        if has_magic(&[b"\x89PNG\r\n\x1a\n"]) {
            Some(ImageFileFormat::Png)
        } else if has_magic(&[b"\xff\xd8\xff"]) {
            Some(ImageFileFormat::Jpeg)
        } else if has_magic(&[b"RIFF"]) && file.get(8..12) == Some(b"WEBP") {
            Some(ImageFileFormat::WebP)
        } else if file.get(4..8) == Some(b"ftyp") {
            detect_from_brands(file)
        } else if has_magic(&[b"GIF87a", b"GIF89a"]) {
            Some(ImageFileFormat::Gif)
        } else if has_magic(&[b"II*\0", b"MM\0*", b"II+\0", b"MM\0+", b"IIU\0", b"IIRO", b"IIRS", b"MMOR"]) {
            // TIFF and BigTIFF in both byte orders, then the Panasonic and Olympus variants.
            Some(ImageFileFormat::Tiff)
        } else if has_magic(&[b"FUJIFILMCCD-RAW "]) {
            Some(ImageFileFormat::Raf)
        } else if has_magic(&[b"BM"]) && has_bitmap_info_header(file) {
            Some(ImageFileFormat::Bmp)
        } else if has_magic(&[b"\xff\x0a", b"\0\0\0\x0cJXL \r\n\x87\n"]) {
            Some(ImageFileFormat::JpegXl)
        } else {
            None
        }
    }

    /// Returns the media type used in HTTP and in sealed images.
    pub const fn media_type(self) -> &'static str {
        match self {
            ImageFileFormat::Png => "image/png",
            ImageFileFormat::Jpeg => "image/jpeg",
            ImageFileFormat::WebP => "image/webp",
            ImageFileFormat::Heic => "image/heic",
            ImageFileFormat::Avif => "image/avif",
            ImageFileFormat::Cr3 => "image/x-canon-cr3",
            ImageFileFormat::Gif => "image/gif",
            ImageFileFormat::Tiff => "image/tiff",
            ImageFileFormat::Raf => "image/x-fuji-raf",
            ImageFileFormat::Bmp => "image/bmp",
            ImageFileFormat::JpegXl => "image/jxl",
        }
    }

    /// Returns the format with this media type.
    pub fn from_media_type(media_type: &str) -> Option<ImageFileFormat> {
        ImageFileFormat::ALL.into_iter().find(|format| format.media_type() == media_type)
    }

    /// Returns the format's file extensions, the default first.
    pub const fn extensions(self) -> &'static [&'static str] {
        match self {
            ImageFileFormat::Png => &["png", "apng"],
            ImageFileFormat::Jpeg => &["jpg", "jpeg", "jpe", "jfif", "mpo"],
            ImageFileFormat::WebP => &["webp"],
            ImageFileFormat::Heic => &["heic", "heif", "hif", "heics", "heifs"],
            ImageFileFormat::Avif => &["avif", "avifs"],
            ImageFileFormat::Cr3 => &["cr3"],
            ImageFileFormat::Gif => &["gif"],
            ImageFileFormat::Tiff => &[
                "tif", "tiff", "dng", "nef", "nrw", "cr2", "arw", "sr2", "srf", "pef", "srw", "orf", "rw2", "rwl",
                "3fr", "fff", "iiq", "erf", "mef", "mos", "dcr", "kdc",
            ],
            ImageFileFormat::Raf => &["raf"],
            ImageFileFormat::Bmp => &["bmp", "dib"],
            ImageFileFormat::JpegXl => &["jxl"],
        }
    }

    pub(crate) fn has_extension(self, extension: &str) -> bool {
        self.extensions().iter().any(|known| known.eq_ignore_ascii_case(extension))
    }

    /// Returns the extension of `name` if it matches this format, and the default extension otherwise.
    pub fn extension(self, name: &str) -> &'static str {
        let extension = name.rsplit_once('.').map_or("", |(_stem, extension)| extension);
        let matching = self.extensions().iter().find(|known| known.eq_ignore_ascii_case(extension));
        matching.unwrap_or(&self.extensions()[0])
    }
}

impl fmt::Display for ImageFileFormat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            ImageFileFormat::Png => "PNG",
            ImageFileFormat::Jpeg => "JPEG",
            ImageFileFormat::WebP => "WebP",
            ImageFileFormat::Heic => "HEIC",
            ImageFileFormat::Avif => "AVIF",
            ImageFileFormat::Cr3 => "CR3",
            ImageFileFormat::Gif => "GIF",
            ImageFileFormat::Tiff => "TIFF",
            ImageFileFormat::Raf => "RAF",
            ImageFileFormat::Bmp => "BMP",
            ImageFileFormat::JpegXl => "JPEG XL",
        })
    }
}

/// A bitmap's two-byte signature is ambiguous, so this checks its second header too. That header starts with its own
/// length as a little-endian `u32`, which is between 12 and 124 depending on the version.
fn has_bitmap_info_header(file: &[u8]) -> bool {
    matches!(file.get(14..18), Some([12..=124, 0, 0, 0]))
}

/// Detects the format of an ISO base media file from its *brands*, which are four-character format codes. Such a file
/// consists of *boxes*, and the first box lists the brands. Returns `None` for videos, which use the same container.
fn detect_from_brands(file: &[u8]) -> Option<ImageFileFormat> {
    let length = u32::from_be_bytes(*file.first_chunk()?) as usize;
    // The brands follow the box's length and type.
    let body = file.get(8..length.min(file.len()))?;
    let (brands, _) = body.as_chunks::<4>();
    for brand in brands {
        match brand {
            b"heic" | b"heix" | b"heim" | b"heis" | b"hevc" | b"hevx" | b"hevm" | b"hevs" => {
                return Some(ImageFileFormat::Heic);
            }
            b"avif" | b"avis" => return Some(ImageFileFormat::Avif),
            b"crx " => return Some(ImageFileFormat::Cr3),
            _ => {}
        }
    }
    // Treat HEIF files that do not specify a codec as HEIC.
    let is_generic_heif = brands.iter().any(|brand| matches!(brand, b"mif1" | b"msf1"));
    if is_generic_heif { Some(ImageFileFormat::Heic) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_detected_by_magic_bytes() {
        let supported: [(&[u8], ImageFileFormat); 20] = [
            (b"\x89PNG\r\n\x1a\n", ImageFileFormat::Png),
            (b"\xff\xd8\xff\xe1", ImageFileFormat::Jpeg),
            (b"RIFF\x04\0\0\0WEBPVP8 ", ImageFileFormat::WebP),
            (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", ImageFileFormat::Heic),
            (b"\0\0\0\x14ftypmif1\0\0\0\0miaf", ImageFileFormat::Heic),
            (b"\0\0\0\x18ftypmif1\0\0\0\0miafavif", ImageFileFormat::Avif),
            (b"\0\0\0\x18ftypcrx \0\0\0\x01crx isom", ImageFileFormat::Cr3),
            (b"GIF89a", ImageFileFormat::Gif),
            (b"GIF87a", ImageFileFormat::Gif),
            (b"II*\0\x08\0\0\0", ImageFileFormat::Tiff),
            (b"MM\0*\0\0\0\x08", ImageFileFormat::Tiff),
            (b"II+\0\x08\0\0\0", ImageFileFormat::Tiff),
            (b"II*\0\x10\0\0\0CR\x02\0", ImageFileFormat::Tiff),
            (b"IIRO\x08\0\0\0", ImageFileFormat::Tiff),
            (b"FUJIFILMCCD-RAW 0201", ImageFileFormat::Raf),
            (b"IIU\0\x18\0\0\0", ImageFileFormat::Tiff),
            (b"BM\x46\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0", ImageFileFormat::Bmp),
            (b"BM\x46\0\0\0\0\0\0\0\x8a\0\0\0\x7c\0\0\0", ImageFileFormat::Bmp),
            (b"\xff\x0a\xfa\x7f", ImageFileFormat::JpegXl),
            (b"\0\0\0\x0cJXL \r\n\x87\n", ImageFileFormat::JpegXl),
        ];
        for (file, format) in supported {
            assert_eq!(ImageFileFormat::detect(file), Some(format), "{}", file.escape_ascii());
        }
        let unsupported: [&[u8]; 10] = [
            b"",
            b"BM",
            b"BMW is a maker of cars",
            b"<svg xmlns=\"http://www.w3.org/2000/svg\"/>",
            b"<!DOCTYPE html>",
            b"%PDF-1.7",
            b"RIFF\x04\0\0\0WAVEfmt ",
            b"\0\0\0\x18ftypmp42\0\0\0\0isommp42",
            b"\0\0\0\x14ftypqt  \0\0\0\0qt  ",
            b"\xff\xff\xff\xffftyp",
        ];
        for file in unsupported {
            assert_eq!(ImageFileFormat::detect(file), None, "{}", file.escape_ascii());
        }
    }

    #[test]
    fn extension_is_preserved_only_if_it_matches_format() {
        let cases = [
            (ImageFileFormat::Jpeg, "cat.jpeg", "jpeg"),
            (ImageFileFormat::Jpeg, "DSC0001.JPG", "jpg"),
            (ImageFileFormat::Jpeg, "cat.html", "jpg"),
            (ImageFileFormat::Heic, "IMG_1.HEIC", "heic"),
            (ImageFileFormat::Tiff, "IMG_1.DNG", "dng"),
            (ImageFileFormat::Tiff, "scan", "tif"),
            (ImageFileFormat::Png, "png", "png"),
        ];
        for (format, name, extension) in cases {
            assert_eq!(format.extension(name), extension, "{name}");
        }
        for format in ImageFileFormat::ALL {
            assert_eq!(ImageFileFormat::from_media_type(format.media_type()), Some(format));
        }
        assert_eq!(ImageFileFormat::from_media_type("text/html"), None);
    }
}
