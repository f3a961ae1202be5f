//! Detects color spaces that a file declares with code points (ITU-T H.273), as HDR photos do. *Code points* are
//! standard numbers for the primary colors and the transfer function. A JPEG cannot store them, so a copy that is
//! converted to JPEG is displayed as sRGB.

use crate::file_format::ImageFileFormat;
use crate::heif::HeifFile;
use crate::png::PngChunkIter;

/// The code points of the primaries that can be displayed as sRGB:
/// BT.709 (which sRGB shares), unspecified, and the two BT.601 variants, which look the same.
const SRGB_PRIMARIES: [u16; 4] = [1, 2, 5, 6];
/// The code points of the transfer functions that can be displayed as sRGB:
/// BT.709, unspecified, gamma 2.2, BT.601, sRGB, and BT.2020's two standard-range curves.
const SRGB_TRANSFER_FUNCTIONS: [u16; 7] = [1, 2, 4, 6, 13, 14, 15];

/// Whether the file has code points that it needs: without them, its colors would change, even if its ICC profile
/// were preserved.
pub fn has_color_code_points(file: &[u8]) -> bool {
    match ImageFileFormat::detect(file) {
        Some(ImageFileFormat::Png) => png_needs_code_points(file),
        Some(ImageFileFormat::Heic | ImageFileFormat::Avif) => heif_needs_code_points(file),
        _ => false,
    }
}

/// A PNG has its ICC profile in an `iCCP` chunk and its code points in a `cICP` chunk, both before the pixel data.
fn png_needs_code_points(file: &[u8]) -> bool {
    let header_chunks = PngChunkIter::new(file).take_while(|chunk| chunk.kind != *b"IDAT");
    let has_profile = header_chunks.clone().any(|chunk| chunk.kind == *b"iCCP");
    for chunk in header_chunks.filter(|chunk| chunk.kind == *b"cICP") {
        let &[primaries, transfer_function, ..] = chunk.data else { continue };
        if needs_code_points(primaries.into(), transfer_function.into(), has_profile) {
            return true;
        }
    }
    false
}

/// A HEIF color box starts with its type: `prof` or `rICC` for an ICC profile, and `nclx` for code points.
fn heif_needs_code_points(file: &[u8]) -> bool {
    let Some(heif) = HeifFile::parse(file) else { return false };
    let color_boxes = heif.primary_color_boxes();
    let has_profile = color_boxes.iter().any(|body| body.starts_with(b"prof") || body.starts_with(b"rICC"));
    for body in color_boxes.iter().filter(|body| body.starts_with(b"nclx")) {
        let Some(fields) = body.get(4..8) else { continue };
        let primaries = u16::from_be_bytes([fields[0], fields[1]]);
        let transfer_function = u16::from_be_bytes([fields[2], fields[3]]);
        if needs_code_points(primaries, transfer_function, has_profile) {
            return true;
        }
    }
    false
}

/// Whether the colors would change without these code points.
fn needs_code_points(primaries: u16, transfer_function: u16, has_profile: bool) -> bool {
    // An ICC profile can describe any primaries, so it replaces that code point. It cannot replace the other one,
    // because it only approximates an HDR transfer function.
    let loses_primaries = !has_profile && !SRGB_PRIMARIES.contains(&primaries);
    let loses_transfer_function = !SRGB_TRANSFER_FUNCTIONS.contains(&transfer_function);
    loses_primaries || loses_transfer_function
}
