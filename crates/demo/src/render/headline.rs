//! The six numbers that every report leads with: throughput, success rate, and mean, p50, p95 and p99 latency.

use image_cloud_web::dashboard::run_totals::{RunLatencyMs, RunTotals};

use crate::format::{format_percent, format_value, latency_parts};
use crate::record::metrics::LoadTestMetrics;

/// A formatted headline number.
pub(crate) struct Tile {
    pub label: &'static str,
    pub value: String,
    pub unit: &'static str,
    /// Whether the value indicates failed requests.
    pub is_bad: bool,
}

pub(crate) fn headline_tiles(metrics: &LoadTestMetrics) -> [Tile; 6] {
    let latency = metrics.latency_ms.as_ref();
    [
        Tile { label: "Throughput", value: format_value(metrics.requests_per_sec), unit: " req/s", is_bad: false },
        Tile {
            label: "Success rate",
            value: format_percent(metrics.success_rate),
            unit: "",
            is_bad: metrics.success_rate < 1.0,
        },
        latency_tile("Mean latency", latency.map(|ms| ms.mean)),
        latency_tile("P50 latency", latency.map(|ms| ms.p50)),
        latency_tile("P95 latency", latency.map(|ms| ms.p95)),
        latency_tile("P99 latency", latency.map(|ms| ms.p99)),
    ]
}

fn latency_tile(label: &'static str, latency_ms: Option<f64>) -> Tile {
    let (value, unit) = match latency_ms {
        Some(ms) => latency_parts(ms),
        None => ("–".to_owned(), ""),
    };
    Tile { label, value, unit, is_bad: false }
}

/// Formats the numbers for a terminal: a line of labels and a line of values, without a final newline.
pub(crate) fn format_headline(metrics: &LoadTestMetrics) -> String {
    let mut labels = String::new();
    let mut values = String::new();
    for Tile { label, value, unit, .. } in headline_tiles(metrics) {
        let value = value + unit;
        let width = label.len().max(value.chars().count()) + 2;
        labels += &format!("{label:<width$}");
        values += &format!("{value:<width$}");
    }
    format!("{}\n{}", labels.trim_end(), values.trim_end())
}

/// Returns the numbers for the live page.
pub(crate) fn run_totals(metrics: &LoadTestMetrics) -> RunTotals {
    let latency_ms = metrics.latency_ms.clone().map(RunLatencyMs::from);
    RunTotals { requests_per_sec: metrics.requests_per_sec, success_rate: metrics.success_rate, latency_ms }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn headline_fits_80_columns_with_large_or_missing_values() {
        let mut metrics = LoadTestMetrics { requests_per_sec: 12_345.6, ..sample_report().metrics };
        metrics.latency_ms.as_mut().unwrap().p99 = 4321.0;
        let text = format_headline(&metrics);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(text.contains("\n12,346 req/s  98.36%") && text.ends_with("46.0 ms      4.32 s"), "{text}");
        metrics.latency_ms = None;
        assert_eq!(format_headline(&metrics).matches('–').count(), 4);
    }
}
