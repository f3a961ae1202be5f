//! Human-readable formatting of counts, sizes and durations. See [`parse`](super::parse) for parsing.

use std::time::Duration;

/// Each unit's length in milliseconds and its suffix, longest unit first.
const UNITS: [(u128, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];

/// Formats a number with the matching noun, e.g. `1 view` or `3 views`.
pub fn pluralize(number: u64, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Formats a list, e.g. `1, 2 and 3`. Returns an empty string for an empty list.
pub fn format_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match items.split_last() {
        Some((last, leading)) if !leading.is_empty() => format!("{} and {last}", leading.join(", ")),
        _ => items.concat(),
    }
}

/// Formats a byte size, e.g. `312 KiB`.
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{:.0} KiB", bytes as f64 / 1024.0),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
        _ => format!("{:.2} GiB", bytes as f64 / 1_073_741_824.0),
    }
}

/// Formats the rate of a network link, e.g. `1.9 Mbit/s`.
pub fn format_rate(bytes_per_second: f64) -> String {
    let kbit = bytes_per_second / 125.0;
    if kbit < 999.5 { format!("{kbit:.0} kbit/s") } else { format!("{:.1} Mbit/s", kbit / 1000.0) }
}

/// Formats a duration in the largest unit that divides it evenly, e.g. `30d`, `90s` or `500ms`. The output is also
/// valid input.
pub fn format_duration(duration: Duration) -> String {
    let milliseconds = duration.as_millis();
    let divides_evenly =
        |(unit_ms, _): &(u128, &str)| milliseconds >= *unit_ms && milliseconds.is_multiple_of(*unit_ms);
    let (unit_ms, unit) = UNITS.into_iter().find(divides_evenly).unwrap_or((1, "ms"));
    format!("{}{unit}", milliseconds / unit_ms)
}

/// Word-wraps a paragraph to `columns`, with a hanging indent after `prefix`. A number stays with its unit.
pub fn wrap_text(prefix: &str, text: &str, columns: usize) -> String {
    let width = |text: &str| text.chars().count();
    let mut lines = prefix.to_owned();
    let mut used = width(prefix);
    for (index, word) in split_words(text).into_iter().enumerate() {
        if index > 0 && used + 1 + width(word) > columns {
            lines.push('\n');
            lines += &" ".repeat(width(prefix));
            used = width(prefix);
        } else if index > 0 {
            lines.push(' ');
            used += 1;
        }
        lines += word;
        used += width(word);
    }
    lines
}

/// Splits text at spaces, except between a number and its unit, or within a `command` that a user may copy.
fn split_words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut start = 0;
    for (space, _) in text.match_indices(' ') {
        let next = text[space + 1..].split([' ', ',', '.', ':', ';', ')']).next();
        let is_unit = matches!(next, Some("ms" | "s" | "req/s" | "KiB" | "MiB"));
        let is_command = text[start..space].matches('`').count() % 2 == 1 && text[space..].contains('`');
        if !(is_command || is_unit && text[..space].ends_with(|last: char| last.is_ascii_digit())) {
            words.push(&text[start..space]);
            start = space + 1;
        }
    }
    words.push(&text[start..]);
    words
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
