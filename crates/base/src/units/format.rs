//! Human-readable formatting of counts, sizes and durations. See [`typed`](super::parse) for parsing.

use std::time::Duration;

/// Each unit's length in milliseconds and its suffix, longest unit first.
const UNITS: [(u128, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];

/// Formats a number with the matching noun, e.g. `1 view` or `3 views`.
pub fn count(number: u64, one: &str, more: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { more })
}

/// Formats a list, e.g. `1, 2 and 3`. Returns an empty string for an empty list.
pub fn listed(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match items.split_last() {
        Some((last, before)) if !before.is_empty() => format!("{} and {last}", before.join(", ")),
        _ => items.concat(),
    }
}

/// Formats a byte size, e.g. `312 KiB`.
pub fn size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{:.0} KiB", bytes as f64 / 1024.0),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
        _ => format!("{:.2} GiB", bytes as f64 / 1_073_741_824.0),
    }
}

/// Formats a duration in the largest unit that divides it evenly, e.g. `30d`, `90s` or `500ms`. The output is also
/// valid input.
pub fn duration(time: Duration) -> String {
    let milliseconds = time.as_millis();
    let fits = |(length, _): &(u128, &str)| milliseconds >= *length && milliseconds.is_multiple_of(*length);
    let (length, unit) = UNITS.into_iter().find(fits).unwrap_or((1, "ms"));
    format!("{}{unit}", milliseconds / length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::units::parse;

    #[test]
    fn only_one_takes_the_singular() {
        assert_eq!([0, 1, 2].map(|views| count(views, "view", "views")), ["0 views", "1 view", "2 views"]);
    }

    #[test]
    fn the_last_item_of_a_list_follows_an_and() {
        assert_eq!([&[][..], &[1], &[1, 2], &[1, 2, 3]].map(listed), ["", "1", "1 and 2", "1, 2 and 3"]);
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!([12, 2048, 3_670_016, 3 << 30].map(size), ["12 B", "2 KiB", "3.5 MiB", "3.00 GiB"]);
    }

    /// Users may copy a duration from an error message into a command.
    #[test]
    fn written_durations_can_be_parsed() {
        for (milliseconds, text) in [
            (0, "0ms"),
            (500, "500ms"),
            (90_000, "90s"),
            (5_400_000, "90m"),
            (86_400_000, "1d"),
            (31_536_000_000, "365d"),
        ] {
            let time = Duration::from_millis(milliseconds);
            assert_eq!(duration(time), text);
            assert_eq!(parse::duration(text), Ok(time));
        }
    }
}
