//! Removes a photo's location, and changes as little else as possible.
//!
//! Nothing moves, except in formats without absolute offsets (PNG and JPEG XL). Whatever points into the file therefore
//! stays valid: the HDR gain map, a motion photo's video, and the sensor data of a raw file.
//!
//! A *scan* reads the file and collects [`Findings`]: whether it has a location, and the patches that erase it.
//!
//! | Block | Holds | Is found |
//! |---|---|---|
//! | `exif` | The GPS directory, and place names in maker notes | By its container, or by the signature of a JPEG segment |
//! | `xmp` | Coordinates and place names | By its signature |
//! | `iptc` | Place names | By its container, or by its signature |
//! | `credentials` | Coordinates | By its container |
//! | `video` | Coordinates | By its signature |
//!
//! Searching the whole file for signatures also finds the blocks of previews, gain maps and videos, wherever a
//! manufacturer has put them.
//!
//! Some patches erase data that we cannot read, but that may repeat the location, such as undocumented maker notes.
//! Like all patches, they apply only if the scan finds a location. The patched file is then scanned again, so a
//! location that has no patch is never let through.

mod boxes;
mod credentials;
mod exif;
mod findings;
mod iptc;
mod jpeg;
mod png;
mod video;
mod xmp;

use thiserror::Error;

use self::findings::Findings;
use crate::file_format::ImageFileFormat;
use crate::metadata::{bmp, webp};

/// A file may record where it was taken, in a place that cannot be changed safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("cannot remove the location from this {format} file")]
pub struct LocationError {
    pub format: ImageFileFormat,
}

/// Returns a copy of `file` without its location, or `None` if it has none or is not an image. Time and memory are
/// proportional to the file size, plus a constant.
///
/// # Errors
/// Fails if a location could remain.
pub fn remove_location(file: &[u8]) -> Result<Option<Vec<u8>>, LocationError> {
    let Some(format) = ImageFileFormat::detect(file) else { return Ok(None) };
    let findings = scan(file, format);
    if !findings.may_have_location() {
        return Ok(None);
    }
    if findings.has_given_up() {
        return Err(LocationError { format });
    }
    let cleaned = findings.apply(file);
    if scan(&cleaned, format).may_have_location() {
        return Err(LocationError { format });
    }
    Ok(Some(cleaned))
}

fn scan(file: &[u8], format: ImageFileFormat) -> Findings {
    // A raw file cannot be developed without its maker notes.
    let may_be_raw = matches!(format, ImageFileFormat::Tiff | ImageFileFormat::Cr3 | ImageFileFormat::Raf);
    let mut findings = Findings::new(may_be_raw);
    match format {
        ImageFileFormat::Jpeg => jpeg::scan_header(file, &mut findings),
        ImageFileFormat::Png => png::scan(file, &mut findings),
        ImageFileFormat::Tiff => exif::scan_image_file(file, &mut findings),
        ImageFileFormat::Heic | ImageFileFormat::Avif => boxes::scan_heif(file, &mut findings),
        ImageFileFormat::JpegXl => boxes::scan_jpeg_xl(file, &mut findings),
        ImageFileFormat::WebP => {
            for (kind, data) in webp::chunks(file) {
                match kind {
                    b"EXIF" => findings.scan_range(file, data, exif::scan_with_prefix),
                    b"C2PA" => findings.scan_range(file, data, credentials::scan),
                    _ => {}
                }
            }
        }
        ImageFileFormat::Bmp => {
            if let Some(wrapped) = bmp::wrapped_png(file) {
                findings.detect(wrapped, png::scan);
            }
        }
        // These have all their metadata in blocks with a signature. A CR3 file has the layout of a video.
        ImageFileFormat::Gif | ImageFileFormat::Cr3 | ImageFileFormat::Raf => {}
    }
    jpeg::search_exif_segments(file, &mut findings);
    xmp::search(file, &mut findings);
    iptc::search(file, &mut findings);
    video::search(file, &mut findings);
    findings
}
