//! Detects image formats by their magic bytes.
//!
//! All common phone and camera formats can be sealed. Other files are rejected, because an unsealed file may be opened
//! in a browser, which would run scripts embedded in SVG or HTML.

use std::fmt;

use serde::Serialize;

/// An image file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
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

impl Format {
    /// All supported formats.
    pub const ALL: [Format; 11] = [
        Format::Png,
        Format::Jpeg,
        Format::WebP,
        Format::Heic,
        Format::Avif,
        Format::Cr3,
        Format::Gif,
        Format::Tiff,
        Format::Raf,
        Format::Bmp,
        Format::JpegXl,
    ];

    /// Detects a file's format. Returns `None` if it is not a supported image.
    pub fn detect(file: &[u8]) -> Option<Format> {
        let has_magic = |signatures: &[&[u8]]| signatures.iter().any(|signature| file.starts_with(signature));
        if has_magic(&[b"\x89PNG\r\n\x1a\n"]) {
            Some(Format::Png)
        } else if has_magic(&[b"\xff\xd8\xff"]) {
            Some(Format::Jpeg)
        } else if has_magic(&[b"RIFF"]) && file.get(8..12) == Some(b"WEBP") {
            Some(Format::WebP)
        } else if file.get(4..8) == Some(b"ftyp") {
            detect_from_brands(file)
        } else if has_magic(&[b"GIF87a", b"GIF89a"]) {
            Some(Format::Gif)
        } else if has_magic(&[b"II*\0", b"MM\0*", b"II+\0", b"MM\0+", b"IIU\0", b"IIRO", b"IIRS", b"MMOR"]) {
            // TIFF and BigTIFF in both byte orders, then the Panasonic and Olympus variants.
            Some(Format::Tiff)
        } else if has_magic(&[b"FUJIFILMCCD-RAW "]) {
            Some(Format::Raf)
        } else if has_magic(&[b"BM"]) && matches!(file.get(14..18), Some([12..=124, 0, 0, 0])) {
            // A two-byte signature is ambiguous, so also check the length of the DIB header.
            Some(Format::Bmp)
        } else if has_magic(&[b"\xff\x0a", b"\0\0\0\x0cJXL \r\n\x87\n"]) {
            Some(Format::JpegXl)
        } else {
            None
        }
    }

    /// Returns the media type used in HTTP and in sealed images.
    pub const fn media_type(self) -> &'static str {
        match self {
            Format::Png => "image/png",
            Format::Jpeg => "image/jpeg",
            Format::WebP => "image/webp",
            Format::Heic => "image/heic",
            Format::Avif => "image/avif",
            Format::Cr3 => "image/x-canon-cr3",
            Format::Gif => "image/gif",
            Format::Tiff => "image/tiff",
            Format::Raf => "image/x-fuji-raf",
            Format::Bmp => "image/bmp",
            Format::JpegXl => "image/jxl",
        }
    }

    /// Returns the format with this media type.
    pub fn from_media_type(media_type: &str) -> Option<Format> {
        Format::ALL.into_iter().find(|format| format.media_type() == media_type)
    }

    /// Returns the format's file extensions, the default first.
    pub const fn extensions(self) -> &'static [&'static str] {
        match self {
            Format::Png => &["png", "apng"],
            Format::Jpeg => &["jpg", "jpeg", "jpe", "jfif", "mpo"],
            Format::WebP => &["webp"],
            Format::Heic => &["heic", "heif", "hif", "heics", "heifs"],
            Format::Avif => &["avif", "avifs"],
            Format::Cr3 => &["cr3"],
            Format::Gif => &["gif"],
            Format::Tiff => &[
                "tif", "tiff", "dng", "nef", "nrw", "cr2", "arw", "sr2", "srf", "pef", "srw", "orf", "rw2", "rwl",
                "3fr", "fff", "iiq", "erf", "mef", "mos", "dcr", "kdc",
            ],
            Format::Raf => &["raf"],
            Format::Bmp => &["bmp", "dib"],
            Format::JpegXl => &["jxl"],
        }
    }

    pub(crate) fn has_extension(self, extension: &str) -> bool {
        self.extensions().iter().any(|known| known.eq_ignore_ascii_case(extension))
    }

    /// Returns the extension of `name` if it matches this format, and the default extension otherwise.
    pub fn extension(self, name: &str) -> &'static str {
        let current = name.rsplit_once('.').map_or("", |(_, current)| current);
        let matching = self.extensions().iter().find(|extension| extension.eq_ignore_ascii_case(current));
        matching.unwrap_or(&self.extensions()[0])
    }

    /// Returns the extension for an image sealed with this media type, or `bin` for an unknown media type.
    pub fn extension_for_media_type(media_type: &str, name: &str) -> &'static str {
        Format::from_media_type(media_type).map_or("bin", |format| format.extension(name))
    }
}

impl fmt::Display for Format {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Format::Png => "PNG",
            Format::Jpeg => "JPEG",
            Format::WebP => "WebP",
            Format::Heic => "HEIC",
            Format::Avif => "AVIF",
            Format::Cr3 => "CR3",
            Format::Gif => "GIF",
            Format::Tiff => "TIFF",
            Format::Raf => "RAF",
            Format::Bmp => "BMP",
            Format::JpegXl => "JPEG XL",
        })
    }
}

/// Detects the format of an ISO base media file from the brands in its first box. Returns `None` for videos, which use
/// the same container.
fn detect_from_brands(file: &[u8]) -> Option<Format> {
    let length = u32::from_be_bytes(*file.first_chunk()?) as usize;
    let brands = file.get(8..length.min(file.len()))?.as_chunks::<4>().0;
    let specific = brands.iter().find_map(|brand| match brand {
        b"heic" | b"heix" | b"heim" | b"heis" | b"hevc" | b"hevx" | b"hevm" | b"hevs" => Some(Format::Heic),
        b"avif" | b"avis" => Some(Format::Avif),
        b"crx " => Some(Format::Cr3),
        _ => None,
    });
    // Treat HEIF files that do not specify a codec as HEIC.
    specific.or_else(|| brands.iter().any(|brand| matches!(brand, b"mif1" | b"msf1")).then_some(Format::Heic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_detected_by_magic_bytes() {
        let supported: [(&[u8], Format); 20] = [
            (b"\x89PNG\r\n\x1a\n", Format::Png),
            (b"\xff\xd8\xff\xe1", Format::Jpeg),
            (b"RIFF\x04\0\0\0WEBPVP8 ", Format::WebP),
            (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", Format::Heic),
            (b"\0\0\0\x14ftypmif1\0\0\0\0miaf", Format::Heic),
            (b"\0\0\0\x18ftypmif1\0\0\0\0miafavif", Format::Avif),
            (b"\0\0\0\x18ftypcrx \0\0\0\x01crx isom", Format::Cr3),
            (b"GIF89a", Format::Gif),
            (b"GIF87a", Format::Gif),
            (b"II*\0\x08\0\0\0", Format::Tiff),
            (b"MM\0*\0\0\0\x08", Format::Tiff),
            (b"II+\0\x08\0\0\0", Format::Tiff),
            (b"II*\0\x10\0\0\0CR\x02\0", Format::Tiff),
            (b"IIRO\x08\0\0\0", Format::Tiff),
            (b"FUJIFILMCCD-RAW 0201", Format::Raf),
            (b"IIU\0\x18\0\0\0", Format::Tiff),
            (b"BM\x46\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0", Format::Bmp),
            (b"BM\x46\0\0\0\0\0\0\0\x8a\0\0\0\x7c\0\0\0", Format::Bmp),
            (b"\xff\x0a\xfa\x7f", Format::JpegXl),
            (b"\0\0\0\x0cJXL \r\n\x87\n", Format::JpegXl),
        ];
        for (file, format) in supported {
            assert_eq!(Format::detect(file), Some(format), "{}", file.escape_ascii());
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
            assert_eq!(Format::detect(file), None, "{}", file.escape_ascii());
        }
    }

    #[test]
    fn extension_is_preserved_only_if_it_matches_format() {
        let cases = [
            (Format::Jpeg, "cat.jpeg", "jpeg"),
            (Format::Jpeg, "DSC0001.JPG", "jpg"),
            (Format::Jpeg, "cat.html", "jpg"),
            (Format::Heic, "IMG_1.HEIC", "heic"),
            (Format::Tiff, "IMG_1.DNG", "dng"),
            (Format::Tiff, "scan", "tif"),
            (Format::Png, "png", "png"),
        ];
        for (format, name, extension) in cases {
            assert_eq!(format.extension(name), extension, "{name}");
        }
        for format in Format::ALL {
            assert_eq!(Format::from_media_type(format.media_type()), Some(format));
        }
        assert_eq!(Format::from_media_type("text/html"), None);
    }
}
