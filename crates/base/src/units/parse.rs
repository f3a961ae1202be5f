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
pub fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || {
        let shown = text.escape_debug();
        format!("\"{shown}\" is not a duration: use numbers with ms, s, m, h, d or w, as in 5s, 1.5h or 1h30m")
    };
    let (mut rest, mut milliseconds, mut last_unit) = (text.trim(), 0.0, f64::INFINITY);
    loop {
        let number_ends = rest.find(|letter: char| !letter.is_ascii_digit() && letter != '.').ok_or_else(wrong)?;
        let (number, behind) = rest.split_at(number_ends);
        let behind = behind.trim_start();
        let (name, behind) =
            behind.split_at(behind.find(|letter: char| !letter.is_alphabetic()).unwrap_or(behind.len()));
        let unit = unit(name).filter(|unit| *unit < last_unit).ok_or_else(wrong)?;
        milliseconds += number.parse::<f64>().map_err(|_| wrong())? * unit;
        (rest, last_unit) = (behind.trim_start(), unit);
        if rest.is_empty() {
            return Duration::try_from_secs_f64(milliseconds / 1e3).map_err(|_| wrong());
        }
    }
}

fn unit(name: &str) -> Option<f64> {
    // `M` could mean months, so single-character units are case-sensitive.
    let name = if name.len() > 1 { name.to_lowercase() } else { name.to_owned() };
    UNITS.iter().find(|(_, names)| names.contains(&name.as_str())).map(|(milliseconds, _)| *milliseconds)
}

/// Parses a number of milliseconds, given as a plain integer or a duration with units.
///
/// # Errors
/// Returns a one-line message that shows the expected syntax.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    let plain = whole(0..=u64::MAX)(text);
    plain.or_else(|_| duration(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

/// Returns a parser for integers in `range`. It accepts `1000`, `1,000`, `1 000`, `1'000` and `1_000`. A period is
/// rejected, because `1.000` means one in some locales and one thousand in others.
pub fn whole<N>(range: RangeInclusive<N>) -> impl Fn(&str) -> Result<N, String> + Clone + Send + Sync + 'static
where
    N: FromStr + PartialOrd + Display + Clone + Send + Sync + 'static,
{
    move |text| {
        let number = digits(text.trim()).and_then(|digits| digits.parse().ok());
        number.filter(|number| range.contains(number)).ok_or_else(|| {
            let (shown, least, most) = (text.escape_debug(), range.start(), range.end());
            format!("\"{shown}\" is not a whole number from {least} to {most}, written with digits only")
        })
    }
}

/// Removes thousands separators. Returns `None` unless they delimit groups of three digits.
fn digits(text: &str) -> Option<String> {
    let Some((first, others)) = text.split_once(SEPARATORS) else { return Some(text.to_owned()) };
    let first_digits = first.trim_start_matches(['-', '+']);
    let is_first_group = (1..=3).contains(&first_digits.len()) && !first_digits.starts_with('0');
    let are_groups_of_three = others.split(SEPARATORS).all(|group| group.len() == 3 && group.parse::<u16>().is_ok());
    (is_first_group && are_groups_of_three).then(|| text.replace(SEPARATORS, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_in_every_common_form() {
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
            assert_eq!(duration(text), Ok(Duration::from_secs_f64(seconds)), "{text}");
        }
    }

    #[test]
    fn invalid_and_ambiguous_durations_are_refused_with_an_example() {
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
            let error = duration(text).unwrap_err();
            assert!(error.contains("as in 5s") && !error.contains('\u{1b}'), "{error}");
        }
    }

    #[test]
    fn milliseconds_need_no_unit() {
        assert_eq!(["50", "1,000", "50ms", "2 s"].map(milliseconds), [50, 1000, 50, 2000].map(Ok));
        assert!(milliseconds("soon").is_err());
    }

    #[test]
    fn thousands_separators_are_accepted_and_ambiguous_numbers_are_refused() {
        let count = whole(1..=2_000_000_u32);
        for text in ["1234567", "1,234,567", "1 234 567", "1'234'567", "1_234_567", "+1234567", " 1234567 "] {
            assert_eq!(count(text), Ok(1_234_567), "{text}");
        }
        assert_eq!(whole(i64::MIN..=i64::MAX)("-1,000"), Ok(-1000));
        for text in ["", "0", "1.000", "1,00", "1,0000", "1000,000", "0,500", ",500", "1,", "1,+23", "2000001", "many"]
        {
            let error = count(text).unwrap_err();
            assert!(error.contains("from 1 to 2000000"), "{text}: {error}");
        }
    }
}
