//! The rows of a comparison:
//!
//! ```text
//! throughput (req/s)        50.0      40.0     -20.0%   beyond noise (±3%)
//! node 1 share             33.3%      0.0%   -33.3 pt   beyond noise (±1.2 pt)
//! node 1 elected          3 of 3    0 of 3
//! ```

use std::collections::BTreeSet;

use image_cloud_protocol::id::NodeId;

use super::side::{Measurement, Side};
use crate::analyze::comparison::{BucketMetric, response_percent, success_rate, success_rate_noise};
use crate::analyze::judge::{Bias, EQUAL_MARGIN, Metric, NEGLIGIBLE_FAILURE_RATE, Verdict, judge, judge_success_rates};
use crate::analyze::report::RunReport;
use crate::format::{format_latency, format_ms, format_percent, format_value, printable};
use crate::record::metrics::LatencyPercentilesMs;

/// Each row stands alone, so its noise is not corrected for the others.
const COMPARISONS: usize = 1;
const MISSING: &str = "–";

#[derive(Default)]
pub(super) struct Row {
    label: String,
    values: [String; 2],
    change: String,
    /// `None` if the row is not judged.
    pub verdict: Option<Verdict>,
    verdict_text: String,
}

impl Row {
    fn new(label: &str, values: [String; 2], change: String) -> Row {
        Row { label: label.to_owned(), values, change, ..Row::default() }
    }

    fn with_verdict(self, verdict: Verdict, noise: &str, equal_margin: &str) -> Row {
        Row { verdict: Some(verdict), verdict_text: format_verdict(verdict, noise, equal_margin), ..self }
    }

    fn judged(self, metric: Metric, pair: [Measurement; 2], format_noise: &dyn Fn(f64) -> String) -> Row {
        let [before, after] = pair.map(|side| side.evidence);
        let verdict = judge(metric, [before, after], COMPARISONS);
        let noise = before.estimate.difference_noise(after.estimate, COMPARISONS);
        let margin = format!("{:.0}%", 100.0 * EQUAL_MARGIN);
        self.with_verdict(verdict, &noise.map(format_noise).unwrap_or_default(), &margin)
    }

    pub fn cells(&self) -> [&str; 5] {
        [&self.label, &self.values[0], &self.values[1], &self.change, &self.verdict_text]
    }
}

pub(super) fn of(sides: [&Side; 2]) -> Vec<Row> {
    let mut rows = Vec::from_iter(throughput_row(sides));
    rows.extend(latency_row("p95 latency", sides, None, LatencyStatistic::P95));
    rows.push(success_rate_row(sides));
    rows.extend(latency_row("mean latency", sides, None, LatencyStatistic::Mean));
    rows.extend(latency_row("p50 latency", sides, None, LatencyStatistic::P50));
    rows.extend(latency_row("p99 latency", sides, None, LatencyStatistic::P99));
    let operations: BTreeSet<&String> = sides[0].runs.iter().flat_map(|run| run.by_operation.keys()).collect();
    if operations.len() > 1 {
        for operation in operations {
            let label = format!("  {} p50", printable(operation));
            rows.extend(latency_row(&label, sides, Some(operation), LatencyStatistic::P50));
        }
    }
    rows.extend(failover_row(sides));

    let runs = sides.iter().flat_map(|side| &side.runs);
    let nodes: BTreeSet<NodeId> = runs.flat_map(|run| &run.nodes).map(|row| row.node).collect();
    rows.extend(nodes.into_iter().filter_map(|node| share_row(sides, node)));
    rows.extend(election_rows(sides));
    rows
}

fn throughput_row(sides: [&Side; 2]) -> Option<Row> {
    let per_second: BucketMetric = |bucket| Some(bucket.completed as f64);
    let [before, after] = sides.map(|side| side.measure(&|run| Some(run.metrics.requests_per_sec), Some(per_second)));
    Some(relative_row("throughput (req/s)", Metric::Throughput, [before?, after?], format_value))
}

#[derive(Clone, Copy)]
enum LatencyStatistic {
    Mean,
    P50,
    P95,
    P99,
}

impl LatencyStatistic {
    fn value_ms(self, latency: &LatencyPercentilesMs) -> f64 {
        match self {
            Self::Mean => latency.mean,
            Self::P50 => latency.p50,
            Self::P95 => latency.p95,
            Self::P99 => latency.p99,
        }
    }

    /// Returns the per-second value whose variation is used to estimate this statistic's noise.
    fn noise_metric(self) -> BucketMetric {
        match self {
            Self::Mean | Self::P50 => |bucket| bucket.p50,
            // Without a per-second p95, use the noise of p99, which is the more cautious estimate.
            Self::P95 => |bucket| bucket.p95.or(bucket.p99),
            Self::P99 => |bucket| bucket.p99,
        }
    }
}

/// Compares the latency of one operation, or of all. Returns `None` unless both sides have a positive value.
fn latency_row(label: &str, sides: [&Side; 2], operation: Option<&str>, statistic: LatencyStatistic) -> Option<Row> {
    let value_ms = |run: &RunReport| {
        let latency = match operation {
            Some(operation) => &run.by_operation.get(operation)?.latency_ms,
            None => &run.metrics.latency_ms,
        };
        let ms = statistic.value_ms(latency.as_ref()?);
        (ms > 0.0).then_some(ms)
    };
    let [before, after] = sides.map(|side| side.measure(&value_ms, Some(statistic.noise_metric())));
    Some(relative_row(label, Metric::Latency, [before?, after?], format_latency))
}

/// Returns a row whose change and noise are percentages of the baseline.
fn relative_row(label: &str, metric: Metric, pair: [Measurement; 2], format: fn(f64) -> String) -> Row {
    let values = pair.map(|side| side.median);
    let [baseline, _] = values;
    let format_noise =
        |noise: f64| if baseline > 0.0 { format!("{:.0}%", 100.0 * noise / baseline) } else { format(noise) };
    Row::new(label, values.map(format), format_change(values)).judged(metric, pair, &format_noise)
}

/// Returns the row of a value that a side lacks, or `None` if both lack it.
fn incomplete_row(label: &str, pair: [Option<Measurement>; 2], format: fn(f64) -> String) -> Option<Row> {
    if pair.iter().all(Option::is_none) {
        return None;
    }
    let values = pair.map(|side| side.map_or(MISSING.to_owned(), |side| format(side.median)));
    Some(Row::new(label, values, MISSING.to_owned()))
}

/// Returns the row of the success rate, whose change is in percentage points.
fn success_rate_row(sides: [&Side; 2]) -> Row {
    let runs = sides.map(|side| side.runs.as_slice());
    let rates = runs.map(success_rate);
    let noise = success_rate_noise(runs);
    let verdict = judge_success_rates(rates, noise);
    let [before, after] = rates;
    let change = format!("{:+.2} pt", 100.0 * (after - before));
    let noise = format!("{:.2} pt", 100.0 * noise);
    let margin = format!("{:.0} pt", 100.0 * NEGLIGIBLE_FAILURE_RATE);
    Row::new("success rate", rates.map(format_percent), change).with_verdict(verdict, &noise, &margin)
}

/// Compares the mean failover times. A single run has too few failovers to estimate their noise.
fn failover_row(sides: [&Side; 2]) -> Option<Row> {
    let label = "failover time";
    match sides.map(|side| side.measure(&mean_failover_ms, None)) {
        [Some(before), Some(after)] => Some(relative_row(label, Metric::FailoverTime, [before, after], format_ms)),
        pair => incomplete_row(label, pair, format_ms),
    }
}

/// Compares a node's share of the responses. Only repeats give a verdict.
fn share_row(sides: [&Side; 2], node: NodeId) -> Option<Row> {
    let label = format!("node {node} share");
    let format = |percent: f64| format!("{percent:.1}%");
    let pair = sides.map(|side| side.measure(&|run| response_percent(run, node), None));
    let [Some(before), Some(after)] = pair else { return incomplete_row(&label, pair, format) };
    let change = format!("{:+.1} pt", after.median - before.median);
    let row = Row::new(&label, [before.median, after.median].map(format), change);
    if !sides[0].is_repeated {
        return Some(row);
    }
    Some(row.judged(Metric::Share, [before, after], &|noise| format!("{noise:.1} pt")))
}

/// Returns a row for each node that won an election.
fn election_rows(sides: [&Side; 2]) -> Vec<Row> {
    let winners_by_side = sides.map(Side::winners);
    let mut rows = Vec::new();
    for node in BTreeSet::from_iter(winners_by_side.concat()) {
        let values = winners_by_side.each_ref().map(|winners| {
            let wins = winners.iter().filter(|winner| **winner == node).count();
            format!("{wins} of {}", winners.len())
        });
        rows.push(Row::new(&format!("node {node} elected"), values, String::new()));
    }
    rows
}

fn mean_failover_ms(run: &RunReport) -> Option<f64> {
    let failovers = run.failures.iter().filter_map(|failure| failure.timed_failover());
    let times_ms: Vec<f64> = failovers.map(|failover| failover.took_ms).collect();
    if times_ms.is_empty() {
        return None;
    }
    Some(times_ms.iter().sum::<f64>() / times_ms.len() as f64)
}

fn format_change([before, after]: [f64; 2]) -> String {
    // The check for equality avoids dividing zero by zero.
    let change = if before == after { 0.0 } else { after / before - 1.0 };
    if change.is_finite() { format!("{:+.1}%", change * 100.0) } else { MISSING.to_owned() }
}

fn format_verdict(verdict: Verdict, noise: &str, equal_margin: &str) -> String {
    match verdict {
        Verdict::Higher | Verdict::Lower => format!("beyond noise (±{noise})"),
        Verdict::Equal => format!("equal within {equal_margin}"),
        Verdict::TooNoisy => format!("inconclusive (±{noise})"),
        Verdict::TooFewSamples => "inconclusive (few samples)".to_owned(),
        Verdict::Withheld(Bias::OmitsFailures) => "omits failed requests".to_owned(),
        Verdict::Withheld(Bias::FollowsRate) => "follows --rate".to_owned(),
        Verdict::Withheld(Bias::NothingSucceeded) => "no request succeeded".to_owned(),
    }
}
