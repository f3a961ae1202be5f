//! Reads numbers back from text for people: `1.25 s` shows any time from 1245 to 1255 ms.

use serde_json::Value;

/// Allows for floating-point error in a value that lies halfway between two roundings.
const HALF_DIGIT: f64 = 0.500_001;

#[track_caller]
pub fn assert_shows(text: &str, expected: &[f64], context: &str) {
    assert!(shows(text, expected), "{context}: {text:?} should show {expected:?}");
}

/// Whether `text` has exactly these numbers, given in milliseconds, bytes or fractions if the text has a unit.
pub fn shows(text: &str, expected: &[f64]) -> bool {
    if text == "<1%" {
        return matches!(expected, [share] if *share < 0.01);
    }
    let spaced = text.replace('%', " %").replace(',', "");
    let words: Vec<&str> = spaced.split_whitespace().map(|word| word.trim_matches(['(', ')', ':', '.'])).collect();
    let mut expected = expected.iter();
    for (index, word) in words.iter().enumerate() {
        let Ok(shown) = word.parse::<f64>() else { continue };
        let Some(value) = expected.next() else { return false };
        let unit = words.get(index + 1).map_or(1.0, |name| unit_size(name));
        let decimals = word.split_once('.').map_or(0, |(_, digits)| digits.len());
        let is_rounding = (value / unit - shown).abs() <= HALF_DIGIT / 10_f64.powi(decimals as i32);
        if !is_rounding {
            return false;
        }
    }
    expected.next().is_none()
}

fn unit_size(name: &str) -> f64 {
    match name {
        "s" => 1000.0,
        "%" => 0.01,
        "KiB" => 1024.0,
        "MiB" => 1024.0 * 1024.0,
        "kbit/s" => 1e3 / 8.0,
        "Mbit/s" => 1e6 / 8.0,
        _ => 1.0,
    }
}

/// Returns the numbers at space-separated paths such as `totals/failed`, with times in milliseconds. Skips nulls.
pub fn numbers_at(source: &Value, paths: &str) -> Vec<f64> {
    let mut numbers = Vec::new();
    for path in paths.split_whitespace() {
        let is_seconds = path.ends_with("_s") && !path.ends_with("_per_s");
        if let Some(value) = source.pointer(&format!("/{path}")).and_then(Value::as_f64) {
            numbers.push(if is_seconds { value * 1000.0 } else { value });
        }
    }
    numbers
}

/// Returns each part of `text` that lies between `start` and the next `end`.
pub fn between<'a>(text: &'a str, start: &str, end: &str) -> Vec<&'a str> {
    text.split(start).skip(1).filter_map(|rest| rest.split_once(end)).map(|(inside, _)| inside).collect()
}

pub fn without_tags(html: &str) -> String {
    let text: String = html.split('<').map(|part| part.split_once('>').map_or(part, |(_, rest)| rest)).collect();
    one_line(&text).replace("&lt;", "<").replace("&gt;", ">").replace("&#39;", "'").replace("&quot;", "\"")
}

pub fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
