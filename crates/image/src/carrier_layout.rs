//! The supported widths of sealed images, and the locator that marks their data area.
//!
//! A sealed (encrypted) image shows a banner above the *data area*, the rows whose pixels carry the data. The *locator*
//! is hidden in the first pixels. It gives the banner's height, and therefore the start of the data area.

/// Supported widths of sealed images, in pixels. Each is about √2 times the previous one, and a multiple of 16 so that
/// a row divides into eight-byte groups.
pub(crate) const WIDTHS: [u32; 11] = [512, 720, 1024, 1440, 2048, 2880, 4096, 5760, 8192, 11_584, 16_384];

/// The first four bytes of the locator, which identify a sealed image.
pub(crate) const LOCATOR_MAGIC: [u8; 4] = *b"ICs1";

/// Encodes the eight-byte locator: the magic, followed by the banner height in rows.
pub(crate) fn encode_locator(banner_rows: u32) -> [u8; 8] {
    let mut locator = [0; 8];
    locator[..4].copy_from_slice(&LOCATOR_MAGIC);
    locator[4..].copy_from_slice(&banner_rows.to_be_bytes());
    locator
}
