//! Detects color spaces that a file declares with code points (ITU-T H.273), as HDR photos do. A JPEG has no place for
//! them, so a converted copy is displayed as sRGB.

use crate::file_format::ImageFileFormat;
use crate::heif::HeifFile;
use crate::png::PngChunkIter;

/// BT.709 (which sRGB shares), unspecified, and the two BT.601 variants, which look the same.
const SRGB_PRIMARIES: [u16; 4] = [1, 2, 5, 6];
/// BT.709, unspecified, gamma 2.2, BT.601, sRGB, and BT.2020's two standard-range curves.
const SRGB_TRANSFER_FUNCTIONS: [u16; 7] = [1, 2, 4, 6, 13, 14, 15];

/// Whether the file's colors differ from sRGB in a way that its ICC profile, if any, does not preserve.
pub fn has_color_code_points(file: &[u8]) -> bool {
    // A profile can describe wider primaries, but only approximate an HDR transfer function.
    let differs = |primaries, transfer, has_profile: bool| {
        !SRGB_TRANSFER_FUNCTIONS.contains(&transfer) || !(has_profile || SRGB_PRIMARIES.contains(&primaries))
    };
    match ImageFileFormat::detect(file) {
        Some(ImageFileFormat::Png) => {
            let chunks = || PngChunkIter::new(file).take_while(|chunk| chunk.kind != *b"IDAT");
            let has_profile = chunks().any(|chunk| chunk.kind == *b"iCCP");
            chunks().any(|chunk| match (&chunk.kind, chunk.data) {
                (b"cICP", &[primaries, transfer, ..]) => differs(primaries.into(), transfer.into(), has_profile),
                _ => false,
            })
        }
        Some(ImageFileFormat::Heic | ImageFileFormat::Avif) => HeifFile::parse(file).is_some_and(|heif| {
            let boxes = heif.primary_color_boxes();
            let has_profile = boxes.iter().any(|body| body.starts_with(b"prof") || body.starts_with(b"rICC"));
            boxes.iter().any(|body| match body.strip_prefix(b"nclx") {
                Some(&[a, b, c, d, ..]) => differs(u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]), has_profile),
                _ => false,
            })
        }),
        _ => false,
    }
}
