//! Formats configuration file errors with the line number, the problem and a suggested fix.

use toml::de::Error;

/// Formats a syntax error. Also detects invalid characters that look correct on screen, such as typographic quotation
/// marks.
pub fn syntax_error_message(text: &str, error: &Error) -> String {
    let (line, number) = line(text, error);
    let without_comment = line.split('#').next().unwrap_or_default();
    let advice = without_comment.chars().find_map(|letter| match letter {
        '“' | '”' | '„' | '‟' | '‘' | '’' | '‚' | '‛' | '«' | '»' => {
            Some(format!("{letter} is a typographic quotation mark: use \" in its place"))
        }
        '\0' => Some("there are zero bytes: save the file as UTF-8".to_owned()),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
            Some("there is a character that nobody sees: type the line anew".to_owned())
        }
        _ if letter.is_whitespace() && !letter.is_ascii() => {
            Some(format!("there is a special space (U+{:04X}): type an ordinary one in its place", u32::from(letter)))
        }
        '\\' if !without_comment.contains('\'') => {
            Some("a backslash needs single quotes around the text, as in 'C:\\data'".to_owned())
        }
        _ => None,
    });
    format!("line {number}: {}", advice.or_else(|| advice_for_value(without_comment)).unwrap_or_else(|| message(error)))
}

/// Formats the error for well-formed TOML that has an unknown key or an invalid value.
pub fn value_error_message(text: &str, error: &Error) -> String {
    let (line, number) = line(text, error);
    let without_comment = line.split('#').next().unwrap_or_default();
    let value = without_comment.split_once('=').map_or("", |(_, value)| value.trim());
    let bare = value.trim_matches(['"', '\'']);
    let advice = match error.message() {
        message if !message.starts_with("invalid type: string") => None,
        message if message.contains("sequence") => Some(format!("a list stands in brackets, as in [{value}]")),
        message
            if bare.starts_with(char::is_alphabetic)
                && ["expected u", "expected f"].iter().any(|number| message.contains(number)) =>
        {
            Some(format!("{value} is not a number: write digits only"))
        }
        _ if bare.parse::<f64>().is_ok() => Some(format!("a number has no quotation marks: write {bare}")),
        _ => advice_for_value(&without_comment.replace(value, bare)),
    };
    format!("line {number}: {}", advice.unwrap_or_else(|| message(error)))
}

/// Returns the line that contains the error, and its line number.
fn line<'a>(text: &'a str, error: &Error) -> (&'a str, usize) {
    let before = &text[..error.span().map_or(0, |span| span.start.min(text.len()))];
    let start = before.rfind('\n').map_or(0, |end| end + 1);
    (text[start..].lines().next().unwrap_or_default(), before.matches('\n').count() + 1)
}

/// Returns the parser's message, joined into a single line.
fn message(error: &Error) -> String {
    error.message().replace('\n', " ")
}

/// Suggests a fix for a malformed number such as `60s` or `7,000`, or for an unquoted string. Returns `None` for any
/// other value.
fn advice_for_value(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let (key, value) = (key.trim(), value.trim());
    let is_bare = |letter: char| letter.is_alphanumeric() || "/~.".contains(letter);
    if !value.starts_with(is_bare) || ["true", "false"].contains(&value) {
        return None;
    }
    let digits = value.trim_end_matches(|letter: char| letter.is_alphabetic() || letter == ' ');
    if digits.is_empty() || !digits.chars().all(|letter| letter.is_ascii_digit() || ".,_' ".contains(letter)) {
        return Some(format!("text stands between quotation marks, as in {key} = \"{value}\""));
    }
    let unit = match key {
        _ if key.ends_with("_ms") => " of milliseconds",
        _ if key.ends_with("_s") => " of seconds",
        _ => "",
    };
    Some(format!("{value} is not a number{unit}: write digits only, with a point before decimals"))
}
