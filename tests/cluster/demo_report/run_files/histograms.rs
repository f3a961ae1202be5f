//! Compares the HdrHistogram files with `requests.csv`, sample by sample.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

use super::run::{Row, Run, number};
use super::shown::{assert_shows, between};

const SIGNIFICANT_DIGITS: u8 = 3;

pub fn check_distribution(run: &Run, text: &str) {
    let mut all = Histogram::<u64>::new(SIGNIFICANT_DIGITS).unwrap();
    for row in run.successes().0 {
        all.record(row.latency_micros()).unwrap();
    }
    let mut last_count = 0;
    for line in text.lines().skip(2).filter(|line| !line.starts_with('#')) {
        let cells: Vec<f64> = line.split_whitespace().map(|cell| cell.parse().unwrap()).collect();
        let [ms, quantile, count, ..] = cells[..] else { panic!("invalid line {line}") };
        let micros = (ms * 1000.0).round() as u64;
        last_count = all.count_between(0, micros);
        assert_eq!(count, last_count as f64, "{line}");
        let faster = last_count - all.count_at(micros);
        let rank = (quantile * all.len() as f64).round() as u64;
        assert!((faster..=last_count).contains(&rank), "{line}");
    }
    assert_eq!(last_count, all.len());
    assert_shows(between(text, "#[Mean", "]")[0], &[all.mean() / 1000.0, all.stdev() / 1000.0], "latency.hgrm");
    assert_shows(between(text, "#[Max", "]")[0], &[all.max() as f64 / 1000.0, all.len() as f64], "latency.hgrm");
}

pub fn check_untagged_log(run: &Run, text: &str) {
    check_log(run, text, |_| vec![None]);
}

pub fn check_tagged_log(run: &Run, text: &str) {
    check_log(run, text, |row| {
        vec![None, Some(row.cells["operation"].clone()), Some(format!("node{}", row.cells["node"]))]
    });
}

fn check_log(run: &Run, text: &str, tags_of: fn(&Row) -> Vec<Option<String>>) {
    let buckets = Histogram::<u64>::new(SIGNIFICANT_DIGITS).unwrap();
    let mut expected: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for row in run.successes().0 {
        let second = Duration::from_secs(row.end().as_secs());
        for tag in tags_of(row) {
            expected.entry((second, tag)).or_default().push(buckets.highest_equivalent(row.latency_micros()));
        }
    }
    for entry in IntervalLogIterator::new(text.as_bytes()) {
        let LogEntry::Interval(interval) = entry.unwrap() else { continue };
        let key = (interval.start_timestamp(), interval.tag().map(|tag| tag.as_str().to_owned()));
        let mut samples = expected.remove(&key).unwrap_or_default();
        samples.sort_unstable();
        assert_eq!(decode(interval.encoded_histogram()), samples, "{key:?}");
        assert_eq!(interval.duration(), Duration::from_secs(1));
        assert_eq!(samples.pop(), Some((interval.max() * 1000.0).round() as u64));
    }
    assert!(expected.is_empty(), "the log lacks {expected:?}");
    for label in ["#[StartTime:", "#[BaseTime:"] {
        assert_shows(between(text, label, "(")[0], &[number(&run.report["run"]["started_unix_ms"]) / 1000.0], label);
    }
}

fn decode(base64: &str) -> Vec<u64> {
    let bytes = BASE64_STANDARD.decode(base64).unwrap();
    let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut bytes.as_slice()).unwrap();
    histogram.iter_recorded().flat_map(|step| vec![step.value_iterated_to(); step.count_at_value() as usize]).collect()
}
