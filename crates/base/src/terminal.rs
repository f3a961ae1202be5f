//! What a terminal can show, and escaping of text that a terminal would interpret.

use std::fmt::Display;

pub use crate::platform::console::{StandardStream, detect_terminals, terminal_width};

/// Whether `stream` is a terminal that understands escape codes, unlike an editor's shell or build window.
pub fn accepts_escape_codes(stream: StandardStream) -> bool {
    stream.is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

pub fn accepts_color(stream: StandardStream) -> bool {
    accepts_escape_codes(stream) && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Makes control characters visible if `stream` is a terminal. Tabs and line endings are kept.
pub fn escape_for(stream: StandardStream, text: &str) -> String {
    if stream.is_terminal() { escape(text) } else { text.to_owned() }
}

/// Like [`escape_for`], for text that is meant to be one line. A line feed in it can only come from a name.
pub fn escape_line_for(stream: StandardStream, line: impl Display) -> String {
    if stream.is_terminal() { one_line(line) } else { line.to_string() }
}

/// Makes all control characters visible, even line feeds. Use it for a name that is part of a longer output.
pub fn one_line(text: impl Display) -> String {
    text.to_string().chars().map(to_visible).collect()
}

/// Like [`one_line`], but keeps tabs and line endings.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (offset, character) in text.char_indices() {
        let is_layout = matches!(character, '\n' | '\t') || text[offset..].starts_with("\r\n");
        escaped.push(if is_layout { character } else { to_visible(character) });
    }
    escaped
}

/// Replaces a control character with a symbol, e.g. `␛`. Each symbol is one column wide, so a table that is already
/// laid out stays aligned.
fn to_visible(character: char) -> char {
    match character {
        // Unicode lists these symbols in ASCII order from `␀`.
        '\0'..' ' => char::from_u32(u32::from('␀') + u32::from(character)).unwrap_or(char::REPLACEMENT_CHARACTER),
        _ if character.is_control() => char::REPLACEMENT_CHARACTER,
        _ => character,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_only_for_terminals() {
        let text = "é\u{1b}]0;title\u{7}\u{9b}2J\u{7f}\ra\tb\r\nc\n";
        assert_eq!(escape(text), "é␛]0;title␇\u{fffd}2J\u{fffd}␍a\tb\r\nc\n");
        assert_eq!(one_line(text), "é␛]0;title␇\u{fffd}2J\u{fffd}␍a␉b␍␊c␊");
        let is_escaped = escape_for(StandardStream::Stdout, text) != text;
        assert_eq!(is_escaped, StandardStream::Stdout.is_terminal());
    }
}
