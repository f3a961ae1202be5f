//! Finds the location in the chunks of a PNG (`crate::png`). A patched chunk is rewritten, because it has a checksum.
//!
//! ```text
//! tEXt  keyword, 0, text
//! zTXt  keyword, 0, method, compressed text
//! iTXt  keyword, 0, whether it is compressed, method, language, 0, translated keyword, 0, text
//! ```
//!
//! The text may be XMP. ImageMagick and GIMP also store the other blocks there, as *profiles* in hexadecimal, and
//! ImageMagick repeats each EXIF entry in a chunk of its own.

use data_encoding::HEXLOWER_PERMISSIVE;
use flate2::read::ZlibDecoder;

use super::findings::{Findings, Scanner};
use super::{credentials, exif, iptc, xmp};
use crate::png::{PngChunk, PngChunkIter, encode_chunk};

pub fn scan(file: &[u8], findings: &mut Findings) {
    for chunk in PngChunkIter::new(file) {
        let replacement = match &chunk.kind {
            // The second type is from a draft of the standard.
            b"eXIf" | b"exIf" => {
                let patched = findings.scan_decoded(chunk.data, exif::scan_with_prefix);
                patched.map(|data| encode_chunk(&chunk.kind, &data))
            }
            b"tEXt" | b"zTXt" | b"iTXt" => scan_text_chunk(&chunk, findings),
            b"caBX" => {
                findings.detect(chunk.data, credentials::scan);
                Some(Vec::new())
            }
            _ => None,
        };
        if let Some(replacement) = replacement
            && findings.spend_item().is_some()
        {
            findings.replace(chunk.range(), replacement);
        }
    }
}

/// Returns what replaces the chunk, if anything does.
fn scan_text_chunk(chunk: &PngChunk<'_>, findings: &mut Findings) -> Option<Vec<u8>> {
    let (keyword, rest) = split_at_zero(chunk.data)?;
    if let Some(tag) = keyword.strip_prefix(b"exif:GPS") {
        if matches!(tag, b"Latitude" | b"Longitude") {
            findings.note_location();
        }
        return Some(Vec::new());
    }
    let scan: Scanner = match &*keyword.to_ascii_lowercase() {
        b"raw profile type exif" | b"raw profile type app1" | b"raw profile type xmp" => {
            |text, findings| scan_profile(text, scan_exif_or_xmp, findings)
        }
        b"raw profile type iptc" | b"raw profile type 8bim" => |text, findings| scan_profile(text, scan_iptc, findings),
        _ => xmp::search,
    };

    let (is_compressed, stored) = match &chunk.kind {
        b"tEXt" => (false, rest),
        b"zTXt" => (true, rest.get(1..)?),
        _ => {
            let (&[is_compressed, _method], rest) = rest.split_first_chunk()?;
            let (_language, rest) = split_at_zero(rest)?;
            let (_translation, stored) = split_at_zero(rest)?;
            (is_compressed != 0, stored)
        }
    };
    let text = if is_compressed { findings.decompress(ZlibDecoder::new(stored))? } else { stored.to_vec() };
    let patched = findings.scan_decoded(&text, scan)?;
    // The new chunk is not compressed.
    if chunk.kind == *b"iTXt" {
        Some(encode_chunk(b"iTXt", &[keyword, &[0; 5], &patched].concat()))
    } else {
        Some(encode_chunk(b"tEXt", &[keyword, &[0], &patched].concat()))
    }
}

fn split_at_zero(data: &[u8]) -> Option<(&[u8], &[u8])> {
    let position = memchr::memchr(0, data)?;
    Some((&data[..position], &data[position + 1..]))
}

/// A profile is an empty line, a line with its name, a line with its length, and lines of hexadecimal digits.
fn scan_profile(text: &[u8], scan: Scanner, findings: &mut Findings) {
    const BYTES_PER_LINE: usize = 36;

    let Some(lines) = text.splitn(4, |byte| *byte == b'\n').nth(3) else { return };
    let mut digits: Vec<u8> = lines.iter().copied().filter(u8::is_ascii_hexdigit).collect();
    digits.truncate(digits.len() / 2 * 2);
    let Ok(block) = HEXLOWER_PERMISSIVE.decode(&digits) else { return };
    let Some(patched) = findings.scan_decoded(&block, scan) else { return };

    let mut new_lines = String::new();
    for line in patched.chunks(BYTES_PER_LINE) {
        HEXLOWER_PERMISSIVE.encode_append(line, &mut new_lines);
        new_lines.push('\n');
    }
    findings.replace(text.len() - lines.len()..text.len(), new_lines.into_bytes());
}

fn scan_exif_or_xmp(block: &[u8], findings: &mut Findings) {
    exif::scan_with_prefix(block, findings);
    xmp::search(block, findings);
}

fn scan_iptc(block: &[u8], findings: &mut Findings) {
    if block.starts_with(b"8BIM") {
        iptc::scan_photoshop_resources(block, findings);
        xmp::search(block, findings);
    } else {
        iptc::scan(block, findings);
    }
}
