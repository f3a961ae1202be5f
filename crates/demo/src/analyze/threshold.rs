//! Pass/fail thresholds such as `--threshold 'p95<250ms'`: a metric, a comparison and a limit. If a threshold fails,
//! the demo exits with code 99.

use std::fmt;
use std::str::FromStr;

use image_cloud_protocol::units::parse::parse_duration;

use crate::record::metrics::LoadTestMetrics;

/// The metric that a threshold applies to: a field of the report's `metrics` block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ThresholdMetric {
    /// Fraction of all requests that got a correct response, from 0 to 1.
    SuccessRate,
    /// Correct responses per second.
    RequestsPerSecond,
    Latency(LatencyStatistic),
}

/// A field of `latency_ms` in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LatencyStatistic {
    Min,
    Mean,
    P50,
    P90,
    P95,
    P99,
    P999,
    Max,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ComparisonOperator {
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct MetricThreshold {
    /// The expression as entered by the user.
    pub expression: String,
    pub metric: ThresholdMetric,
    pub comparison: ComparisonOperator,
    /// A ratio from 0 to 1, a per-second rate or milliseconds, depending on the metric.
    pub limit: f64,
}

impl MetricThreshold {
    /// Returns the measured value, or `None` if there are no samples.
    pub fn value(&self, metrics: &LoadTestMetrics) -> Option<f64> {
        match self.metric {
            ThresholdMetric::SuccessRate => Some(metrics.success_rate),
            ThresholdMetric::RequestsPerSecond => Some(metrics.requests_per_sec),
            ThresholdMetric::Latency(statistic) => metrics.latency_ms.as_ref().map(|latency| match statistic {
                LatencyStatistic::Min => latency.min,
                LatencyStatistic::Mean => latency.mean,
                LatencyStatistic::P50 => latency.p50,
                LatencyStatistic::P90 => latency.p90,
                LatencyStatistic::P95 => latency.p95,
                LatencyStatistic::P99 => latency.p99,
                LatencyStatistic::P999 => latency.p999,
                LatencyStatistic::Max => latency.max,
            }),
        }
    }

    /// Returns `true` if the run met the threshold. A latency threshold fails if there are no samples.
    pub fn is_met(&self, metrics: &LoadTestMetrics) -> bool {
        self.value(metrics).is_some_and(|value| match self.comparison {
            ComparisonOperator::Less => value < self.limit,
            ComparisonOperator::LessOrEqual => value <= self.limit,
            ComparisonOperator::Greater => value > self.limit,
            ComparisonOperator::GreaterOrEqual => value >= self.limit,
        })
    }
}

impl fmt::Display for MetricThreshold {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.expression)
    }
}

impl FromStr for MetricThreshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let position = text.find(['<', '>']).ok_or_else(|| {
            format!("\"{text}\" has no comparison operator; hint: use METRIC<LIMIT, e.g. \"p95<250ms\"")
        })?;
        let (name, rest) = text.split_at(position);
        let (comparison, limit_text) = if let Some(limit_text) = rest.strip_prefix("<=") {
            (ComparisonOperator::LessOrEqual, limit_text)
        } else if let Some(limit_text) = rest.strip_prefix(">=") {
            (ComparisonOperator::GreaterOrEqual, limit_text)
        } else if let Some(limit_text) = rest.strip_prefix('<') {
            (ComparisonOperator::Less, limit_text)
        } else {
            (ComparisonOperator::Greater, &rest[1..])
        };
        let metric = parse_metric(name.trim())?;
        let limit = parse_limit(metric, limit_text.trim())?;
        Ok(MetricThreshold { expression: text.trim().to_owned(), metric, comparison, limit })
    }
}

fn parse_metric(name: &str) -> Result<ThresholdMetric, String> {
    Ok(match name {
        "success_rate" => ThresholdMetric::SuccessRate,
        "requests_per_sec" => ThresholdMetric::RequestsPerSecond,
        "min" => ThresholdMetric::Latency(LatencyStatistic::Min),
        "mean" => ThresholdMetric::Latency(LatencyStatistic::Mean),
        "p50" => ThresholdMetric::Latency(LatencyStatistic::P50),
        "p90" => ThresholdMetric::Latency(LatencyStatistic::P90),
        "p95" => ThresholdMetric::Latency(LatencyStatistic::P95),
        "p99" => ThresholdMetric::Latency(LatencyStatistic::P99),
        "p999" => ThresholdMetric::Latency(LatencyStatistic::P999),
        "max" => ThresholdMetric::Latency(LatencyStatistic::Max),
        _ => {
            return Err(format!(
                "unknown metric \"{name}\"; hint: use success_rate, requests_per_sec, min, mean, p50, p90, p95, \
                 p99, p999 or max"
            ));
        }
    })
}

fn parse_limit(metric: ThresholdMetric, text: &str) -> Result<f64, String> {
    match metric {
        ThresholdMetric::SuccessRate => {
            let ratio = match text.strip_suffix('%') {
                Some(digits) => {
                    // Dividing by 100 would round a second time, so that 999 of 1,000 requests could miss a limit of
                    // 99.9%. Parsing "99.9e-2" rounds only once.
                    let percent = parse_number(digits, text)?;
                    parse_number(&format!("{percent}e-2"), text)?
                }
                None => parse_number(text, text)?,
            };
            if ratio > 1.0 {
                return Err(format!(
                    "success_rate limit \"{text}\" is outside the range 0 to 1; hint: for a percentage, write 99%"
                ));
            }
            Ok(ratio)
        }
        ThresholdMetric::RequestsPerSecond => parse_number(text, text),
        ThresholdMetric::Latency(_) => Ok(parse_duration(text)?.as_nanos() as f64 / 1e6),
    }
}

/// Parses a non-negative number.
fn parse_number(digits: &str, text_for_error: &str) -> Result<f64, String> {
    match digits.trim().parse::<f64>() {
        Ok(value) if value.is_finite() && value >= 0.0 => Ok(value),
        _ => Err(format!("invalid limit \"{text_for_error}\"; hint: use a non-negative number")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::metrics::LatencyPercentilesMs;

    #[test]
    fn thresholds_parse_with_every_comparison_and_unit() {
        let cases = [
            ("p95<250ms", ThresholdMetric::Latency(LatencyStatistic::P95), ComparisonOperator::Less, 250.0),
            ("p999 <= 1.5s", ThresholdMetric::Latency(LatencyStatistic::P999), ComparisonOperator::LessOrEqual, 1500.0),
            ("max<2s", ThresholdMetric::Latency(LatencyStatistic::Max), ComparisonOperator::Less, 2000.0),
            ("min>0ms", ThresholdMetric::Latency(LatencyStatistic::Min), ComparisonOperator::Greater, 0.0),
            ("success_rate>=1", ThresholdMetric::SuccessRate, ComparisonOperator::GreaterOrEqual, 1.0),
            ("success_rate >= 99.5%", ThresholdMetric::SuccessRate, ComparisonOperator::GreaterOrEqual, 0.995),
            ("requests_per_sec>300", ThresholdMetric::RequestsPerSecond, ComparisonOperator::Greater, 300.0),
        ];
        for (text, metric, comparison, limit) in cases {
            let threshold: MetricThreshold = text.parse().unwrap();
            assert_eq!((threshold.metric, threshold.comparison), (metric, comparison), "{text}");
            assert!((threshold.limit - limit).abs() < 1e-9, "{text}: {}", threshold.limit);
        }
    }

    #[test]
    fn invalid_threshold_error_gives_reason() {
        let cases = [
            ("p95", "no comparison operator"),
            ("p95<250", "not a duration"),
            ("p95<fast", "not a duration"),
            ("p95<xms", "not a duration"),
            ("p95=<3ms", "unknown metric"),
            ("p42<3ms", "unknown metric"),
            ("success_rate>=99", "99%"),
            ("requests_per_sec>-1", "invalid limit"),
            ("requests_per_sec>NaN", "invalid limit"),
        ];
        for (text, reason) in cases {
            let error = text.parse::<MetricThreshold>().unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn boundary_value_respects_operator_and_missing_samples_fail() {
        let latency = LatencyPercentilesMs {
            min: 1.0,
            mean: 2.0,
            p50: 2.0,
            p90: 3.0,
            p95: 250.0,
            p99: 300.0,
            p999: 301.0,
            max: 302.0,
        };
        let metrics = LoadTestMetrics { success_rate: 1.0, requests_per_sec: 10.0, latency_ms: Some(latency) };
        let passes = |text: &str, metrics: &LoadTestMetrics| text.parse::<MetricThreshold>().unwrap().is_met(metrics);
        assert!(passes("p95<=250ms", &metrics));
        assert!(!passes("p95<250ms", &metrics));
        assert!(passes("success_rate>=100%", &metrics));
        let empty = LoadTestMetrics { success_rate: 0.0, requests_per_sec: 0.0, latency_ms: None };
        assert!(!passes("p95<250ms", &empty));
    }

    #[test]
    fn exact_success_rate_meets_its_limit_and_is_shown_as_such() {
        for successful in 0..=10_000 {
            let (percent, success_rate) =
                (format!("{}.{:02}%", successful / 100, successful % 100), f64::from(successful) / 10_000.0);
            let is_met = |operator| {
                format!("success_rate{operator}{percent}")
                    .parse::<MetricThreshold>()
                    .unwrap()
                    .is_met(&LoadTestMetrics { success_rate, ..Default::default() })
            };
            assert_eq!([">=", "<=", ">", "<"].map(is_met), [true, true, false, false], "{percent}");
            assert_eq!(crate::format::format_percent(success_rate), percent);
        }
    }

    #[test]
    fn each_threshold_reads_the_report_field_with_its_name() {
        let latency =
            LatencyPercentilesMs { min: 1.0, mean: 2.0, p50: 3.0, p90: 4.0, p95: 5.0, p99: 6.0, p999: 7.0, max: 8.0 };
        let fields = serde_json::json!(latency);
        let metrics = LoadTestMetrics { success_rate: 0.5, requests_per_sec: 9.0, latency_ms: Some(latency) };
        let read = |text: &str| text.parse::<MetricThreshold>().unwrap().value(&metrics);
        for (name, value) in fields.as_object().unwrap() {
            assert_eq!(read(&format!("{name}<1s")), value.as_f64(), "{name}");
        }
        assert_eq!(read("success_rate>0"), Some(0.5));
        assert_eq!(read("requests_per_sec>0"), Some(9.0));
    }
}
