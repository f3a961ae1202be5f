//! Sanitizes file names that another user chose. The share page applies the same rules in JavaScript, and both
//! implementations are tested against `tests/file_names.json`.

use crate::file_format::ImageFileFormat;

/// File systems allow 255 bytes. The remainder is reserved for prefixes and suffixes such as `locked_`, `-2` and
/// `.part`.
const MAX_STEM_BYTES: usize = 200;

/// Returns a safe name for saving a received image. The name has no directory, no leading dot or dash, and no control
/// or bidirectional characters. It is valid on Windows, and its extension matches `content`.
pub fn safe_file_name(name: &str, content: &[u8]) -> String {
    let name = base_name(name);
    let (stem, claimed_extension) = match name.rsplit_once('.') {
        Some((stem, extension)) if is_image_extension(extension) => (stem, extension),
        _ => (name.as_str(), ""),
    };
    let extension = match ImageFileFormat::detect(content) {
        Some(format) if format.has_extension(claimed_extension) => claimed_extension,
        Some(format) => format.extensions()[0],
        None => "bin",
    };
    format!("{}.{extension}", safe_stem(stem))
}

/// Like [`safe_file_name`], for the part of a name before its extension.
pub fn safe_stem(stem: &str) -> String {
    let stem = base_name(stem).replace(['<', '>', ':', '"', '|', '?', '*'], "_");
    let stem = stem.trim_start_matches(|ch: char| matches!(ch, '.' | '-') || ch.is_whitespace());
    let stem = &stem[..stem.floor_char_boundary(MAX_STEM_BYTES)];
    match stem.trim_end_matches(|ch: char| ch == '.' || ch.is_whitespace()) {
        "" => "image".to_owned(),
        stem if is_windows_device(stem) => format!("_{stem}"),
        stem => stem.to_owned(),
    }
}

/// Returns the last path component, without characters that could disguise it when displayed.
pub(crate) fn base_name(path: &str) -> String {
    let last = path.rsplit(['/', '\\']).next().unwrap_or_default();
    last.chars().filter(|ch| !is_invisible(*ch)).collect()
}

fn is_image_extension(extension: &str) -> bool {
    ImageFileFormat::ALL.iter().any(|format| format.has_extension(extension))
}

/// Matches control characters, direction marks and zero-width spaces. The joiners U+200C and U+200D are allowed,
/// because Persian text and emoji need them.
fn is_invisible(ch: char) -> bool {
    let is_direction_mark = matches!(ch, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}');
    let is_zero_width_space = matches!(ch, '\u{200b}' | '\u{feff}');
    let is_line_break = matches!(ch, '\u{2028}' | '\u{2029}');
    let is_format_character = matches!(ch, '\u{2060}'..='\u{206f}');
    ch.is_control() || is_direction_mark || is_zero_width_space || is_line_break || is_format_character
}

/// Windows reserves these names, with any extension.
fn is_windows_device(stem: &str) -> bool {
    let before_first_dot = stem.split('.').next().unwrap_or_default();
    let name = before_first_dot.trim_end_matches(' ').to_ascii_uppercase();
    if let Some(port_number) = name.strip_prefix("COM").or_else(|| name.strip_prefix("LPT")) {
        // Windows also accepts three superscript digits as port numbers.
        return port_number.chars().count() == 1 && "0123456789¹²³".contains(port_number);
    }
    matches!(name.as_str(), "CON" | "PRN" | "AUX" | "NUL" | "CONIN$" | "CONOUT$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_names_are_sanitized() {
        let cases: Vec<serde_json::Value> = serde_json::from_str(include_str!("../tests/file_names.json")).unwrap();
        for case in cases {
            let text = |field: &str| case[field].as_str().unwrap();
            let content: Vec<u8> = text("content_latin1").chars().map(|ch| ch as u8).collect();
            assert_eq!(safe_file_name(text("name"), &content), text("expected"), "{case}");
        }
    }
}
