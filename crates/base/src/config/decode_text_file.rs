//! Decodes user-edited text files, which Windows tools may save as UTF-16.

use encoding_rs::UTF_8;
use thiserror::Error;

/// The file is neither UTF-8 nor UTF-16 with a byte-order mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("line {line} is not UTF-8; hint: save the file as UTF-8")]
pub struct TextEncodingError {
    line: usize,
}

/// Like [`decode_untrimmed`], but also strips trailing newlines.
pub fn decode(bytes: &[u8]) -> Result<String, TextEncodingError> {
    let text = decode_untrimmed(bytes)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark. Strips the byte-order mark.
///
/// # Errors
/// Fails for any other encoding.
pub fn decode_untrimmed(bytes: &[u8]) -> Result<String, TextEncodingError> {
    // `decode` switches to UTF-16 if it finds that byte-order mark.
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors {
        let valid_prefix = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err(TextEncodingError { line: valid_prefix.matches('\n').count() + 1 });
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_and_trailing_newlines_are_stripped() {
        let text = "Crème\nbrûlée";
        let utf16 =
            |to_bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{text}\r\n").encode_utf16().flat_map(to_bytes).collect();
        let files: [Vec<u8>; 5] = [
            text.into(),
            format!("{text}\r\n").into(),
            format!("\u{feff}{text}\n").into(),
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
