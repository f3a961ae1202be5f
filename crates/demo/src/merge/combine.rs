//! The pure merge of concurrent runs.
//!
//! Counts and histograms are added, and percentiles are read from the sum. Throughput is the total over the time from
//! the first start to the last end. Timelines are aligned by the machines' wall clocks, to the nearest second.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use image_cloud_base::time::format_utc;
use image_cloud_base::units::format::pluralize;
use serde_json::{Map, Value};
use thiserror::Error;

use super::source::{Interval, MergeableReport, RunSettings, SingleRun, SourceRun, Totals};
use crate::statistics::{LatencyDistribution, LatencyPercentilesMs, LatencySummary, LoadTestMetrics, TimelineBucket};

/// A warning is given if all runs were active together for less than this fraction of the combined time span.
const MIN_OVERLAP: f64 = 0.75;
/// The longest time span to merge, in seconds. It also bounds what a corrupt report can claim.
const MAX_SPAN_S: f64 = 31.0 * 86_400.0;

#[derive(Debug, Error, PartialEq)]
pub enum MergeError {
    #[error("{first} and {second} are the same run ({}); hint: list each run once", .id.escape_debug())]
    SameRun { first: String, second: String, id: String },
    #[error(
        "the runs do not overlap in time: {early} ended at {ended}, {gap_s:.1} s before {late} started; hint: if they \
         ran together, correct the clock skew between the machines (e.g. with NTP) and run them again; hint: to \
         compare consecutive runs, use `demo compare`"
    )]
    NoOverlap { early: String, ended: String, late: String, gap_s: f64 },
    #[error("cannot merge corrupt runs: {0}; hint: copy the run directories again")]
    Corrupt(String),
}

pub struct MergedRun {
    pub report: MergeableReport,
    /// The latencies of all successful requests.
    pub latencies: LatencyDistribution,
    pub hlog: Vec<u8>,
    pub events: Vec<Value>,
    pub warnings: Vec<String>,
}

/// Merges `runs` into a run with the given ID.
pub fn merge(runs: &[SourceRun], id: &str) -> Result<MergedRun, MergeError> {
    let singles: Vec<SingleRun> = runs.iter().flat_map(SourceRun::single_runs).collect();
    check_distinct(runs)?;
    let span = TimeSpan::of(&singles)?;
    let offset =
        |run: &SourceRun| run.report.run.started_unix_ms.saturating_sub(span.start_unix_ms).saturating_add(500) / 1000;

    let mut timeline: BTreeMap<u64, TimelineBucket> = BTreeMap::new();
    let mut intervals: BTreeMap<(u64, &str), Vec<&Interval>> = BTreeMap::new();
    let (mut counts, mut errors) = (BTreeMap::new(), BTreeMap::new());
    for run in runs {
        add_counts(&mut counts, &run.report.totals.counts);
        add_counts(&mut errors, &run.report.errors);
        for second in &run.report.timeline {
            let t = second.t.saturating_add(offset(run));
            let sum = timeline.entry(t).or_insert_with(|| TimelineBucket { t, ..TimelineBucket::default() });
            sum.completed = sum.completed.saturating_add(second.completed);
            sum.failed = sum.failed.saturating_add(second.failed);
            sum.max = sum.max.into_iter().chain(second.max).reduce(f64::max);
            add_counts(&mut sum.by_node, &second.by_node);
        }
        for interval in &run.intervals {
            intervals.entry((interval.second.saturating_add(offset(run)), &interval.tag)).or_default().push(interval);
        }
    }
    let (hlog, by_tag) = add_histograms(&intervals, span.start_unix_ms, &mut timeline).map_err(MergeError::Corrupt)?;

    let reports = || runs.iter().map(|run| &run.report);
    let distribution = |tag: &str, parts: Vec<LatencySummary>| with_exact_values(by_tag.get(tag), &parts);
    let overall = |report: &MergeableReport| LatencySummary {
        count: report.totals.count("successful"),
        latency_ms: report.metrics.latency_ms.clone(),
    };
    let latencies = distribution("", reports().map(overall).collect());
    let by_operation = group(reports().map(|report| &report.by_operation)).into_iter();
    let by_node = group(reports().map(|report| &report.by_node)).into_iter();
    let totals = Totals { duration_s: span.duration_s, counts };
    let successful = totals.count("successful") as f64;
    let report = MergeableReport {
        host: common_fields(reports().map(|report| &report.host)),
        run: merge_settings(runs, id, span.start_unix_ms),
        conditions: common_fields(reports().map(|report| &report.conditions)),
        metrics: LoadTestMetrics {
            success_rate: successful / totals.count("requests").max(1) as f64,
            requests_per_sec: successful / span.duration_s,
            latency_ms: latencies.summary(),
        },
        totals,
        by_operation: by_operation.map(|(name, parts)| (name.clone(), (&distribution(&name, parts)).into())).collect(),
        by_node: by_node.map(|(node, parts)| (node, (&distribution(&format!("node{node}"), parts)).into())).collect(),
        errors,
        timeline: timeline.into_values().collect(),
        merged_from: singles,
    };
    let warnings = warnings(runs, &span, &report);
    Ok(MergedRun { report, latencies, hlog, events: merge_events(runs), warnings })
}

fn check_distinct(runs: &[SourceRun]) -> Result<(), MergeError> {
    let mut seen = BTreeMap::new();
    for run in runs {
        for single in run.single_runs() {
            let name = match run.report.merged_from.is_empty() {
                true => run.path.clone(),
                false => format!("a part of {}", run.path),
            };
            if let Some(first) = seen.insert((single.id.clone(), single.started_unix_ms), name.clone()) {
                return Err(MergeError::SameRun { first, second: name, id: single.id });
            }
        }
    }
    Ok(())
}

/// The time from the first start to the last end.
struct TimeSpan {
    start_unix_ms: u64,
    duration_s: f64,
    /// How long all runs were active together.
    overlap_s: f64,
}

impl TimeSpan {
    fn of(runs: &[SingleRun]) -> Result<TimeSpan, MergeError> {
        if let Some(run) = runs.iter().find(|run| !(0.0..=MAX_SPAN_S).contains(&run.duration_s)) {
            return Err(MergeError::Corrupt(format!("{} lasted {} s", run.path, run.duration_s)));
        }
        let start_unix_ms = runs.iter().map(|run| run.started_unix_ms).min().unwrap_or(0);
        let start = |run: &SingleRun| (run.started_unix_ms - start_unix_ms) as f64 / 1000.0;
        let end = |run: &SingleRun| start(run) + run.duration_s;
        let early = runs.iter().min_by(|left, right| end(left).total_cmp(&end(right)));
        let (Some(early), Some(late)) = (early, runs.iter().max_by_key(|run| run.started_unix_ms)) else {
            return Err(MergeError::Corrupt("no runs".to_owned()));
        };
        let overlap_s = end(early) - start(late);
        if overlap_s <= 0.0 {
            let ended = format_utc(early.started_unix_ms.saturating_add((early.duration_s * 1000.0) as u64));
            let (early, late) = (early.path.clone(), late.path.clone());
            return Err(MergeError::NoOverlap { early, ended, late, gap_s: overlap_s.abs() });
        }
        Ok(TimeSpan { start_unix_ms, duration_s: runs.iter().map(end).fold(0.0, f64::max), overlap_s })
    }
}

fn add_counts<K: Clone + Ord>(sums: &mut BTreeMap<K, u64>, counts: &BTreeMap<K, u64>) {
    for (key, count) in counts {
        let sum = sums.entry(key.clone()).or_default();
        *sum = sum.saturating_add(*count);
    }
}

fn group<'a, K: Clone + Ord + 'a>(
    maps: impl Iterator<Item = &'a BTreeMap<K, LatencySummary>>,
) -> BTreeMap<K, Vec<LatencySummary>> {
    let mut groups: BTreeMap<K, Vec<LatencySummary>> = BTreeMap::new();
    for (key, summary) in maps.flatten() {
        groups.entry(key.clone()).or_default().push(summary.clone());
    }
    groups
}

type HistogramsByTag<'a> = BTreeMap<&'a str, Histogram<u64>>;

/// Adds the histograms of each second and tag. Returns the merged interval log and each tag's total, and fills in the
/// percentiles of the timeline.
fn add_histograms<'a>(
    intervals: &BTreeMap<(u64, &'a str), Vec<&Interval>>,
    start_unix_ms: u64,
    timeline: &mut BTreeMap<u64, TimelineBucket>,
) -> Result<(Vec<u8>, HistogramsByTag<'a>), String> {
    let empty = Histogram::<u64>::new(3).map_err(|error| error.to_string())?;
    let start = UNIX_EPOCH + Duration::from_millis(start_unix_ms);
    let (mut hlog, mut by_tag, mut serializer) = (Vec::new(), HistogramsByTag::new(), V2DeflateSerializer::new());
    let mut writer = IntervalLogWriterBuilder::new()
        .add_comment("latency of successful requests in microseconds, per second; tags: operation and node")
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1000.0)
        .begin_log_with(&mut hlog, &mut serializer)
        .map_err(|error| error.to_string())?;
    for (&(second, tag), parts) in intervals {
        let mut sum = empty.clone();
        for part in parts {
            sum.add(part.decode()?).map_err(|error| error.to_string())?;
        }
        by_tag.entry(tag).or_insert_with(|| empty.clone()).add(&sum).map_err(|error| error.to_string())?;
        if let Some(sample) = timeline.get_mut(&second).filter(|_| tag.is_empty()) {
            let max = sample.max.unwrap_or(f64::INFINITY);
            let percentile = |quantile| Some((sum.value_at_quantile(quantile) as f64 / 1000.0).min(max));
            [sample.p50, sample.p95, sample.p99] = [0.5, 0.95, 0.99].map(percentile);
        }
        let tag = Some(tag).filter(|tag| !tag.is_empty()).and_then(Tag::new);
        let result = writer.write_histogram(&sum, Duration::from_secs(second), Duration::from_secs(1), tag);
        result.map_err(|error| format!("{error:?}"))?;
    }
    Ok((hlog, by_tag))
}

/// Completes a merged histogram with the exact minimum, mean and maximum, which only the reports have.
fn with_exact_values(histogram: Option<&Histogram<u64>>, parts: &[LatencySummary]) -> LatencyDistribution {
    let Some(histogram) = histogram else { return LatencyDistribution::default() };
    let values = |value: fn(&LatencyPercentilesMs, f64) -> f64| {
        parts
            .iter()
            .filter_map(move |part| Some((value(part.latency_ms.as_ref()?, part.count as f64) * 1000.0).round() as u64))
    };
    let sum = values(|ms, count| ms.mean * count).map(u128::from).sum();
    let min = values(|ms, _| ms.min).min().unwrap_or(histogram.min());
    let max = values(|ms, _| ms.max).max().unwrap_or(histogram.max());
    LatencyDistribution::from_histogram(histogram.clone(), sum, min, max.max(min))
}

/// Adds up clients and rates, and keeps the other settings that the runs have in common.
fn merge_settings(runs: &[SourceRun], id: &str, started_unix_ms: u64) -> RunSettings {
    let settings = || runs.iter().map(|run| &run.report.run);
    RunSettings {
        id: id.to_owned(),
        started_unix_ms,
        clients: settings().map(|run| run.clients).fold(0, u32::saturating_add),
        rate: settings().map(|run| run.rate).sum(),
        partial: settings().any(|run| run.partial),
        others: common_fields(settings().map(|run| &run.others)),
    }
}

/// Returns the fields of the objects, with `null` for each field in which they differ.
fn common_fields<'a>(objects: impl Iterator<Item = &'a Map<String, Value>>) -> Map<String, Value> {
    let mut common = Map::new();
    for (name, value) in objects.flatten() {
        if common.entry(name).or_insert_with(|| value.clone()) != value {
            common[name] = Value::Null;
        }
    }
    common
}

/// Returns the events in time order. Every run recorded the same cluster, so most events occur in several.
fn merge_events(runs: &[SourceRun]) -> Vec<Value> {
    let key = |event: &Value| ["at_unix_ms", "node", "seq"].map(|name| event[name].as_u64());
    let events: BTreeMap<_, _> = runs.iter().flat_map(|run| &run.events).map(|event| (key(event), event)).collect();
    events.into_values().cloned().collect()
}

fn warnings(runs: &[SourceRun], span: &TimeSpan, merged: &MergeableReport) -> Vec<String> {
    let mut warnings = Vec::new();
    if span.overlap_s < MIN_OVERLAP * span.duration_s {
        warnings.push(format!(
            "the runs overlap for only {:.1} s of {:.1} s, so the results understate their combined load; hint: start \
             them together with the same --duration, and check for clock skew",
            span.overlap_s, span.duration_s
        ));
    }
    if merged.run.others.get("attached").and_then(Value::as_array).is_some_and(Vec::is_empty) {
        warnings.push("each run used its own cluster; hint: send the load to one cluster with --attach URL".to_owned());
    }
    let differs =
        |name: &&str| merged.run.others.get(*name).or(merged.conditions.get(*name)).is_some_and(Value::is_null);
    let differing = ["model", "operation", "nodes", "placement"].into_iter().filter(differs);
    warnings.extend(differing.map(|name| format!("the runs differ in their {name} setting")));
    if merged.run.partial {
        warnings.push("at least one run was interrupted".to_owned());
    }
    for run in runs.iter().filter(|run| run.corrupt_events > 0) {
        let lines = pluralize(run.corrupt_events, "corrupt line", "corrupt lines");
        warnings.push(format!("skipped {lines} in events.jsonl of {}; the replay may be incomplete", run.path));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::merge::source::{parse_events, parse_hlog};
    use crate::report::hdr_histogram::encode_hlog;
    use crate::report::tests::build_report;
    use crate::request_record::LoadRequestRecord;
    use crate::statistics::RequestStatistics;
    use crate::test_fixtures::{START_UNIX_MS, failed_record, success_record};

    /// Returns `count` requests of about `latency_ms` each, which span 10 s.
    fn records(count: u64, latency_ms: u64) -> Vec<LoadRequestRecord> {
        let record = |index| {
            let (sent, node) = (index * (10_000 - latency_ms) / (count - 1), 1 + (index % 2) as u16);
            success_record(index, node, sent + index % 3, sent + latency_ms)
        };
        (0..count).map(record).collect()
    }

    fn source(id: &str, late_ms: u64, records: &[LoadRequestRecord]) -> SourceRun {
        let mut report: MergeableReport = serde_json::from_value(json!(build_report(&[], &[], records, None))).unwrap();
        (report.run.id, report.run.started_unix_ms) = (id.to_owned(), START_UNIX_MS + late_ms);
        report.run.others["attached"] = json!(["http://127.0.0.1:8001"]);
        let intervals = parse_hlog(&encode_hlog(records, START_UNIX_MS + late_ms).unwrap(), &report).unwrap();
        SourceRun {
            path: id.to_owned(),
            report,
            intervals,
            events: vec![json!({"at_unix_ms": 1, "node": 1, "seq": 1})],
            corrupt_events: 0,
        }
    }

    fn as_source(merged: MergedRun) -> SourceRun {
        let report = serde_json::from_value(json!(merged.report)).unwrap();
        let intervals = parse_hlog(&merged.hlog, &report).unwrap();
        SourceRun { path: "merged".to_owned(), report, intervals, events: merged.events, corrupt_events: 0 }
    }

    #[test]
    fn percentiles_equal_those_of_all_requests_together() {
        let (fast, mut slow) = (records(970, 10), records(30, 1000));
        slow.push(failed_record(30, "timeout", 0, 500));
        let merged = merge(&[source("a", 0, &fast), source("b", 2000, &slow)], "id").unwrap();
        let (expected, report) = (RequestStatistics::from_records(&[fast, slow].concat()), &merged.report);
        assert_eq!(report.metrics.latency_ms, expected.all.summary());
        assert_eq!(report.by_node, expected.by_node.iter().map(|(node, all)| (*node, all.into())).collect());
        assert_eq!((report.totals.duration_s, report.metrics.requests_per_sec), (12.0, 1000.0 / 12.0));
        assert_eq!((report.metrics.success_rate, report.errors["timeout"]), (1000.0 / 1001.0, 1));
        assert_eq!((report.run.clients, merged.events.len()), (100, 1));
        assert_eq!((report.timeline[0].failed, report.timeline[2].failed), (0, 1));
        assert_eq!(report.timeline.iter().map(|second| second.completed).sum::<u64>(), 1000);
    }

    #[test]
    fn merged_run_can_be_merged_again_but_not_with_its_parts() {
        let [a, b, c] = [("a", 10), ("b", 200), ("c", 900)].map(|(id, ms)| source(id, ms, &records(20, ms)));
        let pair = as_source(merge(&[a.clone(), b.clone()], "ab").unwrap());
        let stepwise = merge(&[c.clone(), pair.clone()], "id").unwrap();
        assert_eq!(stepwise.report.metrics, merge(&[a.clone(), b, c], "id").unwrap().report.metrics);
        assert_eq!((stepwise.report.merged_from.len(), stepwise.warnings), (3, vec![]));
        assert!(matches!(merge(&[pair, a.clone()], "id"), Err(MergeError::SameRun { .. })));
        assert!(matches!(merge(&[a.clone(), a], "id"), Err(MergeError::SameRun { .. })));
    }

    #[test]
    fn runs_must_overlap() {
        let merge_with =
            |late_ms| merge(&[source("b", late_ms, &records(5, 10)), source("a", 0, &records(5, 10))], "id");
        let error = merge_with(13_000).err().unwrap().to_string();
        assert!(error.contains("3.0 s before b started") && error.contains("clock skew"), "{error}");
        assert!(merge_with(8000).unwrap().warnings[0].contains("overlap for only 2.0 s of 18.0 s"));
    }

    #[test]
    fn corrupt_event_lines_are_skipped_with_a_warning() {
        let (events, corrupt_events) = parse_events(b"{\"seq\":1}\r\n\n\xff\n{\"seq\":2}\n{\"se");
        assert_eq!(events, [json!({"seq": 1}), json!({"seq": 2})]);
        let corrupt = SourceRun { events, corrupt_events, ..source("a", 0, &records(5, 10)) };
        let warnings = merge(&[corrupt, source("b", 0, &records(5, 10))], "id").unwrap().warnings;
        assert!(warnings[0].starts_with("skipped 2 corrupt lines in events.jsonl of a;"), "{warnings:?}");
    }

    #[test]
    fn truncated_or_garbled_interval_log_is_rejected() {
        let records = records(20, 10);
        let (report, hlog) = (source("a", 0, &records).report, encode_hlog(&records, START_UNIX_MS).unwrap());
        let garbled = String::from_utf8_lossy(&hlog).replace("HIST", "MIST");
        for corrupt in [&hlog[..0], &hlog[..hlog.len() / 2], garbled.as_bytes()] {
            assert!(parse_hlog(corrupt, &report).is_err());
        }
    }
}
