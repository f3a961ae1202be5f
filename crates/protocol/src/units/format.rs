//! Human-readable formatting of counts, sizes and durations. See [`parse`](super::parse) for parsing.

use std::time::Duration;

/// Each unit's length in milliseconds and its suffix, longest unit first.
const UNITS: [(u128, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const BYTES_PER_KBIT: f64 = 1000.0 / 8.0;

/// Formats a number with the matching noun, e.g. `1 view` or `3 views`.
pub fn pluralize(number: u64, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Formats a list, e.g. `1, 2 and 3`. Returns an empty string for an empty list.
pub fn format_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match items.as_slice() {
        [] => String::new(),
        [only] => only.clone(),
        [leading @ .., last] => format!("{} and {last}", leading.join(", ")),
    }
}

/// Joins the first few names, and counts the others.
pub fn list_names(names: &[String]) -> String {
    // About two lines of a terminal.
    const MAX_LISTED_NAMES: usize = 5;
    let (listed, others) = names.split_at(names.len().min(MAX_LISTED_NAMES));
    let listed = listed.join(", ");
    if others.is_empty() { listed } else { format!("{listed} and {} more", others.len()) }
}

/// Formats a byte size, e.g. `312 KiB`.
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..KIB => format!("{bytes} B"),
        KIB..MIB => format!("{:.0} KiB", bytes as f64 / KIB as f64),
        MIB..GIB => format!("{:.1} MiB", bytes as f64 / MIB as f64),
        _ => format!("{:.2} GiB", bytes as f64 / GIB as f64),
    }
}

/// Formats the rate of a network link, e.g. `1.9 Mbit/s`.
pub fn format_rate(bytes_per_second: f64) -> String {
    let kbit = bytes_per_second / BYTES_PER_KBIT;
    // From 999.5, the rate would be rounded to "1000 kbit/s".
    if kbit < 999.5 { format!("{kbit:.0} kbit/s") } else { format!("{:.1} Mbit/s", kbit / 1000.0) }
}

/// Formats a duration in the largest unit that divides it evenly, e.g. `30d`, `90s` or `500ms`. The output is also
/// valid input.
pub fn format_duration(duration: Duration) -> String {
    let milliseconds = duration.as_millis();
    for (unit_ms, unit) in UNITS {
        if milliseconds >= unit_ms && milliseconds.is_multiple_of(unit_ms) {
            return format!("{}{unit}", milliseconds / unit_ms);
        }
    }
    "0ms".to_owned()
}

/// Word-wraps a paragraph to `columns`, with a hanging indent after `prefix`. A number stays with its unit.
pub fn wrap_text(prefix: &str, text: &str, columns: usize) -> String {
    let indent = prefix.chars().count();
    let mut wrapped = prefix.to_owned();
    let mut line_width = indent;
    for (index, word) in split_words(text).into_iter().enumerate() {
        let word_width = word.chars().count();
        if index > 0 {
            let fits_after_space = line_width + " ".len() + word_width <= columns;
            if fits_after_space {
                wrapped.push(' ');
                line_width += 1;
            } else {
                wrapped.push('\n');
                wrapped += &" ".repeat(indent);
                line_width = indent;
            }
        }
        wrapped += word;
        line_width += word_width;
    }
    wrapped
}

/// Splits text at spaces, except between a number and its unit, or within a `command` that a user may copy.
fn split_words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut start = 0;
    for (space, _) in text.match_indices(' ') {
        let word = &text[start..space];
        let rest = &text[space + 1..];
        if is_within_backticks(word, rest) || is_number_and_unit(word, rest) {
            continue;
        }
        words.push(word);
        start = space + 1;
    }
    words.push(&text[start..]);
    words
}

/// Whether `before` opens a pair of backticks that `after` closes.
fn is_within_backticks(before: &str, after: &str) -> bool {
    let has_open_backtick = before.matches('`').count() % 2 == 1;
    has_open_backtick && after.contains('`')
}

/// Whether `before` ends with a number and `after` starts with a unit.
fn is_number_and_unit(before: &str, after: &str) -> bool {
    let next_word = after.split([' ', ',', '.', ':', ';', ')']).next();
    let is_unit = matches!(next_word, Some("ms" | "s" | "req/s" | "KiB" | "MiB"));
    is_unit && before.ends_with(|last: char| last.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::units::parse;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2].map(|views| pluralize(views, "view", "views")), ["0 views", "1 view", "2 views"]);
    }

    #[test]
    fn last_list_item_is_joined_with_and() {
        assert_eq!([&[][..], &[1], &[1, 2], &[1, 2, 3]].map(format_list), ["", "1", "1 and 2", "1, 2 and 3"]);
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!([12, 2048, 3_670_016, 3 << 30].map(format_size), ["12 B", "2 KiB", "3.5 MiB", "3.00 GiB"]);
    }

    /// Users may copy a duration from an error message into a command.
    #[test]
    fn formatted_durations_round_trip() {
        for (milliseconds, text) in [
            (0, "0ms"),
            (500, "500ms"),
            (90_000, "90s"),
            (5_400_000, "90m"),
            (86_400_000, "1d"),
            (31_536_000_000, "365d"),
        ] {
            let duration = Duration::from_millis(milliseconds);
            assert_eq!(format_duration(duration), text);
            assert_eq!(parse::parse_duration(text), Ok(duration));
        }
    }
}
