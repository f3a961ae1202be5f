//! Formats configuration file errors with the line number, the problem and a suggested fix.

use toml::de::Error;

/// Formats a syntax error. Also detects invalid characters that look correct on screen, such as typographic quotation
/// marks.
pub fn syntax_error_message(text: &str, error: &Error) -> String {
    let (line, line_number) = find_error_line(text, error);
    let without_comment = line.split('#').next().unwrap_or_default();
    let diagnosis = without_comment.chars().find_map(|ch| match ch {
        '“' | '”' | '„' | '‟' | '‘' | '’' | '‚' | '‛' | '«' | '»' => {
            Some(format!("{ch} is a typographic quotation mark; hint: replace it with \""))
        }
        '\0' => Some("file contains NUL bytes; hint: save the file as UTF-8".to_owned()),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
            Some("found an invisible character; hint: retype the line".to_owned())
        }
        _ if ch.is_whitespace() && !ch.is_ascii() => {
            Some(format!("found a non-ASCII space (U+{:04X}); hint: replace it with a regular space", u32::from(ch)))
        }
        '\\' if !without_comment.contains('\'') => {
            Some("invalid backslash; hint: put the value in single quotes, e.g. 'C:\\data'".to_owned())
        }
        _ => None,
    });
    format!(
        "line {line_number}: {}",
        diagnosis.or_else(|| diagnose_value(without_comment)).unwrap_or_else(|| single_line_message(error))
    )
}

/// Formats the error for well-formed TOML that has an unknown key or an invalid value.
pub fn value_error_message(text: &str, error: &Error) -> String {
    let (line, line_number) = find_error_line(text, error);
    let without_comment = line.split('#').next().unwrap_or_default();
    let value = without_comment.split_once('=').map_or("", |(_, value)| value.trim());
    let unquoted = value.trim_matches(['"', '\'']);
    let diagnosis = match error.message() {
        message if !message.starts_with("invalid type: string") => None,
        message if message.contains("sequence") => {
            Some(format!("expected a list; hint: put the value in brackets, e.g. [{value}]"))
        }
        message
            if unquoted.starts_with(char::is_alphabetic)
                && ["expected u", "expected f"].iter().any(|pattern| message.contains(pattern)) =>
        {
            Some(format!("{value} is not a number; hint: use digits only"))
        }
        _ if unquoted.parse::<f64>().is_ok() => Some(format!("numbers must not be quoted; hint: write {unquoted}")),
        _ => diagnose_value(&without_comment.replace(value, unquoted)),
    };
    format!("line {line_number}: {}", diagnosis.unwrap_or_else(|| single_line_message(error)))
}

/// Returns the line that contains the error, and its line number.
fn find_error_line<'a>(text: &'a str, error: &Error) -> (&'a str, usize) {
    let prefix = &text[..error.span().map_or(0, |span| span.start.min(text.len()))];
    let start = prefix.rfind('\n').map_or(0, |end| end + 1);
    (text[start..].lines().next().unwrap_or_default(), prefix.matches('\n').count() + 1)
}

/// Returns the parser's message, joined into a single line.
fn single_line_message(error: &Error) -> String {
    error.message().replace('\n', " ")
}

/// Suggests a fix for a malformed number such as `60s` or `7,000`, or for an unquoted string. Returns `None` for any
/// other value.
fn diagnose_value(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let (key, value) = (key.trim(), value.trim());
    let is_bare = |ch: char| ch.is_alphanumeric() || "/~.".contains(ch);
    if !value.starts_with(is_bare) || ["true", "false"].contains(&value) {
        return None;
    }
    let digits = value.trim_end_matches(|ch: char| ch.is_alphabetic() || ch == ' ');
    if digits.is_empty() || !digits.chars().all(|ch| ch.is_ascii_digit() || ".,_' ".contains(ch)) {
        return Some(format!("strings must be quoted; hint: write {key} = \"{value}\""));
    }
    let unit = match key {
        _ if key.ends_with("_ms") => " of milliseconds",
        _ if key.ends_with("_s") => " of seconds",
        _ => "",
    };
    Some(format!("{value} is not a number{unit}; hint: use digits only, with a period as the decimal separator"))
}
