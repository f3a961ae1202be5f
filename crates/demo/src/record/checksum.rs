//! Reads and fingerprints the line-based files of a run. Line endings do not count, because Git may convert them.

use std::io::{self, BufRead, Read};

/// No line that the demo writes comes close to this length.
const MAX_LINE_BYTES: u64 = 4 << 20;
const CHECKSUM_HEX_DIGITS: usize = 32;
/// Stands in for a line that is not UTF-8.
const REPLACEMENT_CHARACTER: &str = "\u{fffd}";

#[derive(Debug, Default)]
pub(super) struct LineChecksum(blake3::Hasher);

impl LineChecksum {
    pub fn add(&mut self, line: &[u8]) {
        self.0.update(line.trim_ascii_end()).update(b"\n");
    }

    pub fn finish(&self) -> String {
        self.0.finalize().to_hex()[..CHECKSUM_HEX_DIGITS].to_owned()
    }
}

/// Like [`BufRead::lines`], but splits overlong lines and replaces those that are not UTF-8, so that they fail to parse.
pub(crate) fn lines(mut reader: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    let mut line = Vec::new();
    std::iter::from_fn(move || {
        line.clear();
        let result = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line);
        match result {
            Ok(0) => None,
            Ok(_) => {
                let text = str::from_utf8(line.trim_ascii_end()).unwrap_or(REPLACEMENT_CHARACTER);
                Some(Ok(text.to_owned()))
            }
            Err(error) => Some(Err(error)),
        }
    })
}
