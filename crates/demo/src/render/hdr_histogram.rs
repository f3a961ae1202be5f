//! HdrHistogram output: the percentile distribution (`.hgrm`) and the interval log (`.hlog`).
//!
//! The histograms hold microseconds, so dividing a value by 1000 gives milliseconds.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, IntervalLogWriterError, Tag};

use crate::analyze::statistics::LatencyDistribution;
use crate::load::request_record::LoadRequestRecord;

/// The number of lines of the percentile distribution for each halving of the distance to 100%.
const TICKS_PER_HALF_DISTANCE: u32 = 5;
/// The number of sub-buckets of an HdrHistogram with three significant digits.
const SUB_BUCKETS: u32 = 2048;
/// Stands in for the tag of the histogram of all requests, which is written without one.
const UNTAGGED: &str = "";

/// Formats the percentile distribution in milliseconds, for the HdrHistogram plotter.
pub(crate) fn format_hgrm(latencies: &LatencyDistribution) -> String {
    let histogram = latencies.histogram();
    let mut text = format!("{:>12} {:>14} {:>10} {:>14}\n\n", "Value", "Percentile", "TotalCount", "1/(1-Percentile)");
    let mut samples = 0;
    for step in histogram.iter_quantiles(TICKS_PER_HALF_DISTANCE) {
        samples += step.count_since_last_iteration();
        let value = step.value_iterated_to() as f64 / 1000.0;
        let quantile = step.quantile_iterated_to();
        let _ = write!(text, "{value:>12.3} {quantile:>14.12} {samples:>10}");
        if quantile < 1.0 {
            let _ = write!(text, " {:>14.2}", 1.0 / (1.0 - quantile));
        }
        text.push('\n');
    }

    let mean = histogram.mean() / 1000.0;
    let deviation = histogram.stdev() / 1000.0;
    let _ = writeln!(text, "#[Mean    = {mean:>12.3}, StdDeviation   = {deviation:>12.3}]");
    let maximum = histogram.max() as f64 / 1000.0;
    let _ = writeln!(text, "#[Max     = {maximum:>12.3}, Total count    = {:>12}]", histogram.len());
    let _ = writeln!(text, "#[Buckets = {:>12}, SubBuckets     = {:>12}]", histogram.buckets(), SUB_BUCKETS);
    text
}

/// Writes the interval log for requests in order of completion. Each second has one histogram for all successful
/// requests, one per operation and one per node. Holds only one second's histograms in memory.
///
/// # Errors
/// Fails if `out` cannot be written.
pub(crate) fn write_hlog(
    out: &mut impl io::Write,
    samples: impl IntoIterator<Item = LoadRequestRecord>,
    start_unix_ms: u64,
) -> io::Result<()> {
    let start = UNIX_EPOCH + Duration::from_millis(start_unix_ms);
    let mut serializer = V2DeflateSerializer::new();
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("latency of successful requests in microseconds, per second")
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1000.0)
        .begin_log_with(out, &mut serializer)?;

    // Each pass consumes the samples of one second. A sample that is out of order counts toward the current second.
    let mut samples = samples.into_iter().peekable();
    while let Some(second) = samples.peek().map(|sample| sample.finished.as_secs()) {
        let mut by_tag: BTreeMap<String, LatencyDistribution> = BTreeMap::new();
        while let Some(sample) = samples.next_if(|sample| sample.finished.as_secs() <= second) {
            let Some(node) = sample.successful_node() else { continue };
            for tag in [UNTAGGED.to_owned(), sample.kind.name().to_owned(), format!("node{node}")] {
                by_tag.entry(tag).or_insert_with(LatencyDistribution::compact).record(sample.latency());
            }
        }
        for (tag, latencies) in &by_tag {
            let tag = if tag == UNTAGGED { None } else { Tag::new(tag) };
            log.write_histogram(latencies.histogram(), Duration::from_secs(second), Duration::from_secs(1), tag)
                .map_err(|error| match error {
                    IntervalLogWriterError::IoError(error) => error,
                    IntervalLogWriterError::SerializeError(error) => io::Error::other(error),
                })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;

    use crate::test_fixtures;

    #[test]
    fn interval_log_round_trips_with_one_line_per_second_and_tag() {
        let records = [
            test_fixtures::success_record(0, 1, 0, 500),
            test_fixtures::success_record(1, 2, 0, 700),
            test_fixtures::success_record(2, 2, 2000, 2400),
        ];
        let mut bytes = Vec::new();
        write_hlog(&mut bytes, records, test_fixtures::START_UNIX_MS).unwrap();
        let lines: Vec<(u64, String, f64)> = IntervalLogIterator::new(&bytes)
            .filter_map(|entry| match entry.unwrap() {
                LogEntry::Interval(line) => {
                    let tag = line.tag().map_or_else(String::new, |tag| tag.as_str().to_owned());
                    Some((line.start_timestamp().as_secs(), tag, line.max()))
                }
                _ => None,
            })
            .collect();
        let tags: Vec<String> = lines.iter().map(|(second, tag, _)| format!("{second}{tag}")).collect();
        assert_eq!(tags, ["0", "0node1", "0node2", "0seal", "2", "2node2", "2seal"]);
        assert!((lines[0].2 - 700.0).abs() < 1.0, "the maximum should be in milliseconds: {}", lines[0].2);
    }

    #[test]
    fn percentile_distribution_includes_all_samples() {
        let records: Vec<_> = (1..=100).map(|index| test_fixtures::success_record(index, 1, 0, index)).collect();
        let text = format_hgrm(&test_fixtures::statistics(&records).all);
        let last = text.lines().rfind(|line| !line.starts_with('#')).unwrap();
        let fields: Vec<&str> = last.split_whitespace().collect();
        assert_eq!((fields[1], fields[2]), ("1.000000000000", "100"));
        assert!(text.contains("Total count    =          100"), "{text}");
    }
}
