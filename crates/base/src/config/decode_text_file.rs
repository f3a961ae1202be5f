//! Decodes user-edited text files, tolerating the encodings and line endings of common editors.

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use thiserror::Error;

/// The file is neither UTF-8 nor UTF-16 with a byte-order mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("line {line} is not UTF-8; hint: save the file as UTF-8")]
pub struct TextEncodingError {
    line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark as written by Windows tools. Strips the byte-order mark and trailing
/// newlines.
///
/// # Errors
/// Fails for any other encoding.
pub fn decode(bytes: &[u8]) -> Result<String, TextEncodingError> {
    // `decode` switches to UTF-16 if it finds that byte-order mark.
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors {
        let valid_prefix = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err(TextEncodingError { line: valid_prefix.matches('\n').count() + 1 });
    }
    // Classic Mac OS uses a bare carriage return as the line ending.
    let text = if text.contains('\n') { text } else { text.replace('\r', "\n").into() };
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Applies `change` to the text of a file, and keeps its encoding, byte-order mark and line endings. Positions in that
/// text are the same as in the result of [`decode`].
pub(super) fn edit(bytes: &[u8], change: impl FnOnce(&mut String)) -> Vec<u8> {
    let (text, encoding, _) = UTF_8.decode(bytes);
    let mut text = text.into_owned();
    change(&mut text);
    if Encoding::for_bom(bytes).is_some() {
        text.insert(0, '\u{feff}');
    }
    // `encoding_rs` cannot encode UTF-16.
    if encoding == UTF_16LE {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    } else if encoding == UTF_16BE {
        text.encode_utf16().flat_map(u16::to_be_bytes).collect()
    } else {
        text.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_and_line_endings_are_normalized() {
        let text = "Crème\nbrûlée";
        let utf16 =
            |to_bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{text}\r\n").encode_utf16().flat_map(to_bytes).collect();
        let files: [Vec<u8>; 6] = [
            text.into(),
            format!("{text}\r\n").into(),
            format!("\u{feff}{text}\n").into(),
            format!("{text}\n").replace('\n', "\r").into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ];
        for file in files {
            assert_eq!(decode(&file).as_deref(), Ok(text), "{file:?}");
        }
    }

    #[test]
    fn invalid_encoding_error_includes_line() {
        assert_eq!(decode(b"one\ntwo\nCaf\xe9\nfour"), Err(TextEncodingError { line: 3 }));
        assert_eq!(
            decode(b"\xff\xfea\0b"),
            Err(TextEncodingError { line: 1 }),
            "truncated final character should be rejected"
        );
    }
}
