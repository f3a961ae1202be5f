//! The possible widths of sealed pictures, and the locator, by which their data is found.

/// Widths of sealed pictures in pixels: each about √2 times the one before, and multiples of 16, so that a row is a whole number
/// of eight-byte groups.
pub(crate) const WIDTHS: [u32; 11] = [512, 720, 1024, 1440, 2048, 2880, 4096, 5760, 8192, 11_584, 16_384];

/// The first half of the locator, which marks a sealed picture.
pub(crate) const LOCATOR: [u8; 4] = *b"ICs1";

/// The locator: eight bytes that also say how many rows the banner has.
pub(crate) fn locator(banner_rows: u32) -> [u8; 8] {
    let [a, b, c, d] = LOCATOR;
    let [e, f, g, h] = banner_rows.to_be_bytes();
    [a, b, c, d, e, f, g, h]
}
