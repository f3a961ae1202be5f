//! Formats numbers and wraps text.

pub use image_cloud_protocol::units::format::wrap_text;
use indicatif::HumanCount;

/// Formats a count with its noun: `1 node`, `3 nodes`.
pub(crate) fn format_count(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", format_thousands(count))
}

/// Formats a number with thousands separators.
pub(crate) fn format_thousands(number: u64) -> String {
    HumanCount(number).to_string()
}

/// Formats a number with three significant digits, but at most two decimals.
pub(crate) fn format_significant(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

/// Formats a measurement such as a throughput with two or three significant digits, or as a whole number if it has more.
pub(crate) fn format_value(value: f64) -> String {
    match value {
        0.0001..0.1 => {
            // Show two significant digits. For example, 0.012 has the exponent -2 and needs 3 decimals.
            let exponent = value.log10().floor();
            let decimals = (1.0 - exponent) as usize;
            format!("{value:.decimals$}")
        }
        ..1000.0 => format_significant(value),
        _ => format_thousands(value.round() as u64),
    }
}

/// Formats a latency statistic as a number and its unit.
pub(crate) fn latency_parts(ms: f64) -> (String, &'static str) {
    if ms < 1000.0 { (format_significant(ms), " ms") } else { (format_significant(ms / 1000.0), " s") }
}

pub(crate) fn format_latency(ms: f64) -> String {
    let (number, unit) = latency_parts(ms);
    number + unit
}

/// Formats a fraction as a percentage. It rounds down, so that a fraction below 1 is never shown as 100%.
pub(crate) fn format_percent(fraction: f64) -> String {
    /// Keeps a floating-point product such as 5699.999999999999 from being rounded down to 5699.
    const TOLERANCE: f64 = 1e-9;

    let percent = if fraction < 1.0 {
        let hundredths_of_percent = (fraction * 10_000.0 + TOLERANCE).floor();
        // The tolerance could lift a fraction just below 1 to 100%, so cap the result at 99.99%.
        hundredths_of_percent.min(9999.0) / 100.0
    } else {
        100.0
    };
    format!("{percent:.2}%")
}

/// Formats a duration as `0.4 ms`, `182 ms` or `4.3 s`.
pub(crate) fn format_ms(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1} ms"),
        ..1000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1000.0),
    }
}

/// Formats a duration, with its largest possible error if that exceeds 10%: `240 ms (±70 ms)`.
pub(crate) fn format_ms_with_error(ms: f64, error_ms: f64) -> String {
    if error_ms > ms / 10.0 { format!("{} (±{})", format_ms(ms), format_ms(error_ms)) } else { format_ms(ms) }
}

/// Formats an estimate, e.g. `about 45 s` or `about 3 min`.
pub(crate) fn format_estimate(time: std::time::Duration) -> String {
    let seconds = time.as_secs().max(1);
    if seconds < 100 {
        format!("about {seconds} s")
    } else if seconds < 100 * 60 {
        let rounded_minutes = (seconds + 30) / 60;
        format!("about {rounded_minutes} min")
    } else {
        format!("about {:.1} h", seconds as f64 / 3600.0)
    }
}

/// Converts a wall-clock time to seconds since the load started. Negative before the load.
pub(crate) fn seconds_since(start_unix_ms: u64, at_unix_ms: u64) -> f64 {
    (at_unix_ms as f64 - start_unix_ms as f64) / 1000.0
}

/// Replaces control characters, so that text from a file or a node cannot control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Formats a target rate with at most three decimals. A rate that is divided among several machines can have more.
pub(crate) fn format_rate(rate: f64) -> String {
    ((rate * 1000.0).round() / 1000.0).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_separated_by_commas() {
        assert_eq!([0, 999, 1000, 1_234_567].map(format_thousands), ["0", "999", "1,000", "1,234,567"]);
    }

    #[test]
    fn estimates_are_rounded_to_a_fitting_unit() {
        let estimates = [0, 99, 149, 150, 9000].map(std::time::Duration::from_secs).map(format_estimate);
        assert_eq!(estimates, ["about 1 s", "about 99 s", "about 2 min", "about 3 min", "about 2.5 h"]);
    }

    #[test]
    fn small_and_large_values_keep_their_significant_digits() {
        assert_eq!([0.0012, 0.0456, 1234.6].map(format_value), ["0.0012", "0.046", "1,235"]);
        assert_eq!([999.0, 1250.0].map(format_latency), ["999 ms", "1.25 s"]);
    }
}
