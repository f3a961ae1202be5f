//! Finds the location in HEIC, AVIF and JPEG XL files, which consist of boxes (`crate::heif`).

use std::collections::BTreeMap;
use std::ops::Range;

use brotli_decompressor::Decompressor;
use flate2::read::{DeflateDecoder, ZlibDecoder};
use memchr::memmem;

use super::findings::{Findings, Scanner};
use super::{credentials, exif, xmp};
use crate::heif::{IsoBox, MetaBox, boxes, find_box};

const CREDENTIALS_ID: &[u8] = b"\xd8\xfe\xc3\xd6\x1b\x0e\x48\x3c\x92\x97\x58\x28\x87\x7e\xc4\x81";

pub fn scan_heif(file: &[u8], findings: &mut Findings) {
    let is_scanned = find_box(file, 0..file.len(), b"meta").and_then(|meta| scan_items(file, &meta, findings));
    if is_scanned.is_none() {
        detect_exif_anywhere(file, findings);
    }
    for child in boxes(file, 0..file.len()) {
        if child.kind == *b"uuid" && file[child.body.clone()].starts_with(CREDENTIALS_ID) {
            findings.scan_range(file, child.body, credentials::scan);
        }
    }
}

/// Scans the items that a `meta` box lists. Returns `None` if it does not tell where they are.
pub fn scan_items(file: &[u8], meta: &IsoBox, findings: &mut Findings) -> Option<()> {
    let meta = MetaBox::parse(file, meta)?;
    let mut extents: BTreeMap<usize, Vec<Range<usize>>> = BTreeMap::new();
    for (id, extent) in meta.extents(file)? {
        findings.spend_item()?;
        // A length of 0 means the rest of the file.
        let end = if extent.is_empty() { file.len() } else { extent.end };
        extents.entry(id).or_default().push(extent.start..end);
    }
    for item in &meta.items {
        let scan: Scanner = match &item.kind {
            b"Exif" => scan_exif_item,
            b"mime" => scan_mime_item,
            _ => continue,
        };
        findings.scan_pieces(file, &extents.remove(&item.id).unwrap_or_default(), scan);
    }
    Some(())
}

/// Without a usable index, the start of EXIF data can be found, but not its end. It can therefore not be patched.
fn detect_exif_anywhere(file: &[u8], findings: &mut Findings) {
    for signature in [b"II*\0", b"MM\0*"] {
        for start in memmem::find_iter(file, signature) {
            findings.detect(&file[start..], exif::scan);
        }
    }
}

/// An item starts with the 32-bit length of a prefix, then has that prefix, and then the EXIF data. Some programs
/// omit the length.
fn scan_exif_item(item: &[u8], findings: &mut Findings) {
    let Some((length, rest)) = item.split_first_chunk() else { return };
    let exif = rest.get(u32::from_be_bytes(*length) as usize..).unwrap_or(item);
    findings.scan_range(item, item.len() - exif.len()..item.len(), exif::scan_with_prefix);
}

/// Such an item is usually XMP. If it is compressed, it cannot be patched in place.
fn scan_mime_item(item: &[u8], findings: &mut Findings) {
    xmp::search(item, findings);
    if item.starts_with(b"<") {
        return;
    }
    let decoded = [findings.decompress(ZlibDecoder::new(item)), findings.decompress(DeflateDecoder::new(item))];
    for text in decoded.iter().flatten() {
        xmp::detect(text, findings);
    }
}

pub fn scan_jpeg_xl(file: &[u8], findings: &mut Findings) {
    // A file that does not start with a zero is a bare codestream, which has no metadata.
    if file.first() != Some(&0) {
        return;
    }
    for child in boxes(file, 0..file.len()) {
        match &child.kind {
            b"Exif" => findings.scan_range(file, child.body, scan_exif_item),
            // The second box has the other segments of the JPEG that the file was converted from.
            b"jumb" | b"jbrd" => {
                findings.replace(child.kind_range(), b"free".to_vec());
                findings.scan_range(file, child.body, credentials::scan);
            }
            b"brob" => _ = scan_compressed_box(file, &child, findings),
            _ => {}
        }
    }
}

/// The body of a `brob` box is the type of another box, and that box's compressed body. A patched one is stored
/// uncompressed.
fn scan_compressed_box(file: &[u8], compressed: &IsoBox, findings: &mut Findings) -> Option<()> {
    const BUFFER_BYTES: usize = 4096;
    const HEADER_BYTES: usize = 8;

    let (kind, data) = file[compressed.body.clone()].split_first_chunk::<4>()?;
    let scan: Scanner = match kind {
        b"Exif" => scan_exif_item,
        b"xml " => xmp::search,
        _ => return None,
    };
    let body = findings.decompress(Decompressor::new(data, BUFFER_BYTES))?;
    let patched = findings.scan_decoded(&body, scan)?;
    let length = u32::try_from(HEADER_BYTES + patched.len()).ok()?;
    findings.replace(compressed.start..compressed.body.end, [&length.to_be_bytes()[..], kind, &patched].concat());
    Some(())
}
