//! Divides a run into the columns of its time charts.
//!
//! A column normally covers one second of the report's timeline. A short run has narrower columns, which are counted
//! from its requests. The last column ends with the load, and a rate is always a count divided by the time covered.

use super::chart_column::Column;
use super::report::RunReport;
use super::statistics::LatencyDistribution;
use super::timeline::{ends_after_warm_up, requests_in_order};
use crate::record::request_csv::RequestSource;

/// The widths below a second, widest first. Each divides a second, so that the columns line up with the time axis.
const NARROW_WIDTHS_MS: [u64; 3] = [500, 200, 100];
/// A failure of the scenario spans a fifth of a run. With this many columns, at least one lies entirely within it.
const MIN_COLUMNS: f64 = 10.0;
/// With this many requests in the average column, one more or less changes its height by only 10%.
const MIN_REQUESTS_PER_COLUMN: f64 = 10.0;
/// Jobs of equal length complete in waves. With this many in a column, one wave more or less is at most 25%.
const MIN_WAVES_PER_COLUMN: f64 = 4.0;

/// Returns a run's columns: its [`narrow_columns`] if it has any, and otherwise one per second.
pub(crate) fn chart_columns(report: &RunReport, narrow: &[Column]) -> Vec<Column> {
    let columns =
        if narrow.is_empty() { report.timeline.iter().map(Column::from_second).collect() } else { narrow.to_vec() };
    end_with_load(columns, report.totals.duration_s)
}

/// Counts the requests of a short run in columns of less than a second. Returns none for any other run.
pub(crate) fn narrow_columns(report: &RunReport, requests: &dyn RequestSource) -> Vec<Column> {
    let Some(width_ms) = narrow_width_ms(report) else { return Vec::new() };
    let start_s = |index: usize| (index as u64 * width_ms) as f64 / 1000.0;
    let mut columns: Vec<Column> = Vec::new();
    let mut latencies = Vec::new();
    for record in requests_in_order(requests, report.conditions.warm_up()).filter(ends_after_warm_up) {
        let index = (record.finished.as_millis() / u128::from(width_ms)) as usize;
        for missing in columns.len()..=index {
            columns.push(Column { from_s: start_s(missing), until_s: start_s(missing + 1), ..Column::default() });
            latencies.push(LatencyDistribution::compact());
        }
        // As in the timeline, a request of the warm-up counts only as a response.
        let column = &mut columns[index];
        if let Some(node) = record.successful_node() {
            column.completed += 1;
            *column.by_node.entry(node).or_default() += 1;
            if !record.is_warm_up {
                latencies[index].record(record.latency());
            }
        } else if !record.is_warm_up {
            column.failed += 1;
        }
    }
    for (column, latencies) in columns.iter_mut().zip(latencies) {
        let Some(summary) = latencies.summary() else { continue };
        column.p50 = Some(summary.p50);
        column.p95 = Some(summary.p95);
        column.p99 = Some(summary.p99);
        column.max = Some(summary.max);
    }
    columns
}

/// Narrows the columns until there are enough, or until their heights would show chance instead of the throughput.
fn narrow_width_ms(report: &RunReport) -> Option<u64> {
    if report.timeline.len() as f64 > MIN_COLUMNS {
        return None;
    }
    // The fastest request did not wait in a queue, so its latency is about the time between two waves.
    let wave_s = report.metrics.latency_ms.as_ref()?.min / 1000.0;
    let mut chosen_ms = None;
    for width_ms in NARROW_WIDTHS_MS {
        let width_s = width_ms as f64 / 1000.0;
        let column_count = report.totals.duration_s / width_s;
        let requests_per_column = (report.totals.requests as f64 / column_count).round();
        if requests_per_column < MIN_REQUESTS_PER_COLUMN || width_s < MIN_WAVES_PER_COLUMN * wave_s {
            break;
        }
        chosen_ms = Some(width_ms);
        if column_count >= MIN_COLUMNS {
            break;
        }
    }
    chosen_ms
}

/// Cuts the last column off at `end_s`. If less than half remains, that part has too few requests for a rate of its
/// own, and joins the column before it.
fn end_with_load(mut columns: Vec<Column>, end_s: f64) -> Vec<Column> {
    let is_end_known = end_s > 0.0;
    if is_end_known && let Some(mut last) = columns.pop() {
        let full_width_s = last.width_s();
        last.until_s = end_s.clamp(last.from_s, last.until_s);
        if last.width_s() < full_width_s / 2.0
            && let Some(previous) = columns.pop()
        {
            last = Column::join(&[previous, last]);
        }
        columns.push(last);
    }
    columns
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{build_report, failed_record, success_record};

    #[test]
    fn narrow_column_has_its_own_counts_and_percentiles() {
        // Latencies of 1 to 100 ms end in the second column.
        let mut records = Vec::from_iter((1..=100).map(|ms| success_record(ms, 1, 150 - ms, 150)));
        records.extend([160, 170, 290].map(|at_ms| failed_record(at_ms, "busy", 0, at_ms)));
        let columns = narrow_columns(&build_report(&[], &[], &records, None), &records);
        let counts = Vec::from_iter(columns.iter().map(|column| (column.from_s, column.completed, column.failed)));
        assert_eq!(counts, [(0.0, 0, 0), (0.1, 100, 2), (0.2, 0, 1)]);
        let Column { p50, p95, p99, max, .. } = columns[1];
        for (actual, expected) in [(p50, 50.0), (p95, 95.0), (p99, 99.0), (max, 100.0)] {
            assert!((actual.unwrap() - expected).abs() < 0.9, "{actual:?} instead of {expected}");
        }
    }
}
