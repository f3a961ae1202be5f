//! Parsers for user-supplied durations and integers, shared so that all commands and files accept the same syntax.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// Each unit's length in milliseconds and its accepted names, longest unit first.
const UNITS: [(f64, &[&str]); 6] = [
    (604_800e3, &["w", "week", "weeks"]),
    (86_400e3, &["d", "day", "days"]),
    (3600e3, &["h", "hr", "hrs", "hour", "hours"]),
    (60e3, &["m", "min", "mins", "minute", "minutes"]),
    (1e3, &["s", "sec", "secs", "second", "seconds"]),
    (1.0, &["ms", "msec", "msecs", "millisecond", "milliseconds"]),
];

/// Thousands separators used in various locales.
const SEPARATORS: [char; 7] = [',', ' ', '\'', '_', '’', '\u{a0}', '\u{202f}'];

/// Parses a duration such as `5s`, `500ms`, `1.5 h`, `1h30m` or `2 weeks`.
///
/// # Errors
/// Returns a one-line message that shows the expected syntax.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    sum_duration_parts(text).ok_or_else(|| {
        let escaped = text.escape_debug();
        format!("\"{escaped}\" is not a duration (expected a number with ms, s, m, h, d or w, e.g. 5s, 1.5h or 1h30m)")
    })
}

/// Adds up the parts of a duration, such as `1h` and `30m`. Each unit must be shorter than the previous one.
fn sum_duration_parts(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut total_ms = 0.0;
    let mut previous_unit_ms = None;
    loop {
        let (number, after_number) = split_while(rest, |ch| ch.is_ascii_digit() || ch == '.');
        let (unit, after_unit) = split_while(after_number.trim_start(), char::is_alphabetic);
        let amount: f64 = number.parse().ok()?;
        let unit_ms = unit_millis(unit)?;
        let is_out_of_order = previous_unit_ms.is_some_and(|previous| unit_ms >= previous);
        if is_out_of_order {
            return None;
        }

        total_ms += amount * unit_ms;
        previous_unit_ms = Some(unit_ms);
        rest = after_unit.trim_start();
        if rest.is_empty() {
            return Duration::try_from_secs_f64(total_ms / 1e3).ok();
        }
    }
}

/// Splits `text` into the leading characters that satisfy `predicate`, and the rest.
fn split_while(text: &str, predicate: fn(char) -> bool) -> (&str, &str) {
    let end = text.find(|ch| !predicate(ch)).unwrap_or(text.len());
    text.split_at(end)
}

fn unit_millis(name: &str) -> Option<f64> {
    // `M` could mean months, so single-character units are case-sensitive.
    let name = if name.len() > 1 { name.to_lowercase() } else { name.to_owned() };
    UNITS.iter().find(|(_, names)| names.contains(&name.as_str())).map(|(millis, _)| *millis)
}

/// Parses a number of milliseconds, given as a plain integer or a duration with units.
///
/// # Errors
/// Returns a one-line message that shows the expected syntax.
pub fn parse_millis(text: &str) -> Result<u64, String> {
    let parse_integer = integer_parser(0..=u64::MAX);
    if let Ok(milliseconds) = parse_integer(text) {
        return Ok(milliseconds);
    }
    let duration = parse_duration(text)?;
    Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Returns a parser for integers in `range`. It accepts `1000`, `1,000`, `1 000`, `1'000` and `1_000`. A period is
/// rejected, because `1.000` means one in some locales and one thousand in others.
pub fn integer_parser<N>(range: RangeInclusive<N>) -> impl Fn(&str) -> Result<N, String> + Clone + Send + Sync + 'static
where
    N: FromStr + PartialOrd + Display + Clone + Send + Sync + 'static,
{
    move |text| {
        let number = strip_separators(text.trim()).and_then(|digits| digits.parse().ok());
        match number {
            Some(number) if range.contains(&number) => Ok(number),
            _ => {
                Err(format!("\"{}\" is not an integer from {} to {}", text.escape_debug(), range.start(), range.end()))
            }
        }
    }
}

/// Removes thousands separators. Returns `None` unless they delimit groups of three digits.
fn strip_separators(text: &str) -> Option<String> {
    let Some((first, rest)) = text.split_once(SEPARATORS) else { return Some(text.to_owned()) };
    let first_digits = first.trim_start_matches(['-', '+']);
    let is_valid_first_group = (1..=3).contains(&first_digits.len()) && !first_digits.starts_with('0');
    let are_groups_of_three = rest.split(SEPARATORS).all(|group| group.len() == 3 && group.parse::<u16>().is_ok());
    if is_valid_first_group && are_groups_of_three { Some(text.replace(SEPARATORS, "")) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_duration_formats_parse() {
        for (text, seconds) in [
            ("5s", 5.0),
            ("500ms", 0.5),
            ("1.5m", 90.0),
            ("1h", 3600.0),
            ("7d", 7.0 * 86_400.0),
            ("5 s", 5.0),
            ("5sec", 5.0),
            ("10 Minutes", 600.0),
            ("1h30m", 5400.0),
            (" 1h 30 min ", 5400.0),
            ("1w", 7.0 * 86_400.0),
            (".5s", 0.5),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs_f64(seconds)), "{text}");
        }
    }

    #[test]
    fn invalid_duration_error_includes_example() {
        for text in [
            "",
            "5",
            "s",
            "-5s",
            "5M",
            "5 fortnights",
            "1.2.3s",
            "1,5s",
            "1m30",
            "1m1h",
            "5s5s",
            "infs",
            "5s\u{1b}",
            "9999999999999999999999h",
        ] {
            let error = parse_duration(text).unwrap_err();
            assert!(error.contains("e.g. 5s") && !error.contains('\u{1b}'), "{error}");
        }
    }

    #[test]
    fn unit_is_optional_for_milliseconds() {
        assert_eq!(["50", "1,000", "50ms", "2 s"].map(parse_millis), [50, 1000, 50, 2000].map(Ok));
        assert!(parse_millis("soon").is_err());
    }

    #[test]
    fn thousands_separators_are_accepted_unless_ambiguous() {
        let parse_count = integer_parser(1..=2_000_000_u32);
        for text in ["1234567", "1,234,567", "1 234 567", "1'234'567", "1_234_567", "+1234567", " 1234567 "] {
            assert_eq!(parse_count(text), Ok(1_234_567), "{text}");
        }
        assert_eq!(integer_parser(i64::MIN..=i64::MAX)("-1,000"), Ok(-1000));
        for text in ["", "0", "1.000", "1,00", "1,0000", "1000,000", "0,500", ",500", "1,", "1,+23", "2000001", "many"]
        {
            let error = parse_count(text).unwrap_err();
            assert!(error.contains("from 1 to 2000000"), "{text}: {error}");
        }
    }
}
