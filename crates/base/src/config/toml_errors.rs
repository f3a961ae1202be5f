//! Turns an error of the `toml` crate into a one-line message:
//!
//! ```text
//! line 7, column 11: invalid type: string "2", expected u32 in `jobs.workers`
//! ```
//!
//! The crate's own format quotes the faulty line. This one does not, because the line may be a secret: `--config` can
//! name a token or a key file by mistake.

use toml::de::Error;

use crate::terminal::one_line;

/// The parser's text quotes an unknown key or a rejected value, which can be as long as the file. The longest list of
/// expected keys has about 350 characters.
const MAX_REASON_CHARS: usize = 600;

const TYPOGRAPHIC_QUOTES: [char; 6] = ['“', '”', '„', '‘', '’', '‚'];

/// Describes an error in `text`, with a hint if the parser's words do not name the cause.
pub fn describe(text: &str, error: Error) -> String {
    let offset = error.span().map_or(0, |span| text.floor_char_boundary(span.start));
    let (before, after) = text.split_at(offset);
    let line_number = before.matches('\n').count() + 1;
    let line_start = before.rsplit('\n').next().unwrap_or_default();
    let column = line_start.chars().count() + 1;
    let line = line_start.to_owned() + after.lines().next().unwrap_or_default();

    let hint = find_hint(&line, error.message()).map(|hint| format!("; hint: {hint}")).unwrap_or_default();
    format!("line {line_number}, column {column}: {}{hint}", format_reason(error))
}

fn format_reason(mut error: Error) -> String {
    // Without its input, the error names the setting on a second line, instead of quoting the file.
    error.set_input(None);
    let reason = error.to_string().trim_end().replace("\nin `", " in `");
    let mut shortened: String = reason.chars().take(MAX_REASON_CHARS).collect();
    if shortened.len() < reason.len() {
        shortened.push('…');
    }
    one_line(shortened)
}

/// Explains the mistakes that the parser describes as something else.
fn find_hint(line: &str, reason: &str) -> Option<String> {
    // In "C:\Users", the parser expects digits after `\U`.
    if reason.contains("escaped value") || reason.contains("unicode value") {
        return Some(r"put a value with backslashes in single quotes, e.g. 'C:\data'".to_owned());
    }
    if line.contains('\0') {
        return Some("save the file as UTF-8, because a part of it has another encoding".to_owned());
    }
    let without_comment = line.split('#').next()?;
    if let Some(character) = without_comment.chars().find(|character| is_lookalike(*character)) {
        let code_point = u32::from(character);
        return Some(format!("retype the line with plain spaces and quotes; it contains U+{code_point:04X}"));
    }
    // The parser takes `60s` for a string, `127.0.0.1:8001` for a float, and `1,000` for two values.
    let misread_value_reasons = ["string values must be quoted", "invalid float", "unexpected key or value"];
    if misread_value_reasons.iter().any(|start| reason.starts_with(start)) {
        return Some(
            r#"write a value as "text", true, false, [1, 2], or a number without a unit or commas"#.to_owned(),
        );
    }
    None
}

/// Whether `character` is invisible, or looks like a space or a quote. Web pages and word processors insert these.
fn is_lookalike(character: char) -> bool {
    let is_unusual_space = character.is_whitespace() && !character.is_ascii();
    let is_invisible = matches!(character, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    is_unusual_space || is_invisible || TYPOGRAPHIC_QUOTES.contains(&character)
}
