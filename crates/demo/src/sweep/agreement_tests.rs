//! The same evidence gives the same conclusion in `demo compare` and in a sweep.
//!
//! Each generated sample is one second of a compared run, and one repeat of a sweep. The tests read the printed text.

use std::collections::BTreeSet;

use image_cloud_base::test_effort::quick_or_thorough;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::axis::Axis;
use super::contest::CONTESTS;
use super::plan::tests::plan;
use super::results::tests::sample_results;
use super::results::{RunOutcome, SweepResults};
use crate::compare_runs::Comparison;
use crate::compare_runs::side::Side;
use crate::reader::report_file::parse_report;

const SAMPLES: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Conclusion {
    Different,
    Equal,
    OmitsFailures,
    FollowsRate,
    TooNoisy,
}

#[derive(Debug)]
struct Measurement {
    /// Each sample is both a throughput and a P95.
    samples: Vec<u32>,
    failed_percent: u32,
    rate: Option<f64>,
}

impl Measurement {
    fn generate(rng: &mut SmallRng) -> Measurement {
        let level = *[1000, 1000, 1052, 1090, 3000].choose(rng).unwrap();
        let spread = *[1, 30, 300].choose(rng).unwrap();
        Measurement {
            samples: (0..SAMPLES).map(|_| rng.random_range(level - spread..=level + spread)).collect(),
            failed_percent: *[0, 0, 0, 1, 2, 18].choose(rng).unwrap(),
            rate: rng.random_bool(0.2).then_some(1000.0),
        }
    }

    fn report(&self, samples: &[u32]) -> Value {
        let mean = f64::from(samples.iter().sum::<u32>()) / samples.len() as f64;
        let mut timeline: Vec<Value> = samples.iter().map(|value| json!({"completed": value, "p95": value})).collect();
        // The last second of a run is incomplete, and does not count.
        timeline.push(json!({}));
        let successful = 100 - self.failed_percent;
        json!({
            "schema_version": 1, "tool": {}, "host": {}, "run": {"id": "a", "rate": self.rate}, "timeline": timeline,
            "metrics": {"success_rate": f64::from(successful) / 100.0, "requests_per_sec": mean, "latency_ms": {"p95": mean}},
            "totals": {"requests": 100, "successful": successful, "failed": self.failed_percent},
        })
    }
}

fn classify(text: &str) -> Conclusion {
    let phrases = [
        ("beyond noise", Conclusion::Different),
        (" against ", Conclusion::Different),
        ("equal within", Conclusion::Equal),
        ("does not change", Conclusion::Equal),
        ("omits", Conclusion::OmitsFailures),
        ("--rate", Conclusion::FollowsRate),
        ("inconclusive", Conclusion::TooNoisy),
    ];
    phrases.into_iter().find(|(phrase, _)| text.contains(phrase)).expect(text).1
}

/// Returns the conclusions on the throughput and on P95.
fn compare(pair: [&Measurement; 2]) -> [Conclusion; 2] {
    let runs = pair.map(|side| parse_report(side.report(&side.samples)).unwrap());
    let sides = runs.map(|run| Side::single(String::new(), run));
    classify_rows(&Comparison::of(sides.each_ref()).to_text())
}

fn compare_repeats(pair: [&Measurement; 2]) -> [Conclusion; 2] {
    let sides = pair.map(|side| {
        let runs = side.samples.iter().map(|sample| parse_report(side.report(&[*sample])).unwrap());
        Side::repeated(String::new(), runs.collect(), Vec::new())
    });
    classify_rows(&Comparison::of(sides.each_ref()).to_text())
}

fn classify_rows(text: &str) -> [Conclusion; 2] {
    ["throughput", "p95"].map(|name| classify(text.lines().find(|row| row.starts_with(name)).unwrap()))
}

fn sweep(pair: [&Measurement; 2]) -> [Conclusion; 2] {
    let plan = plan(&[(Axis::PLACEMENT, "a,b")], SAMPLES).unwrap();
    let mut outcomes = Vec::new();
    for planned in plan.runs.iter().cloned() {
        let side = pair[planned.combination_index];
        let report = parse_report(side.report(&[side.samples[planned.repeat as usize - 1]])).unwrap();
        outcomes.push(RunOutcome { planned, exit_code: 0, measurements: Some(report.into()), was_stopped: false });
    }
    let summaries = SweepResults { plan, outcomes, ..sample_results() }.summaries();
    let group: Vec<_> = summaries.iter().collect();
    let [throughput, p95, _] = &CONTESTS;
    [throughput, p95].map(|contest| classify(&contest.judge(&group, Axis::PLACEMENT, 1)[0]))
}

#[test]
fn compare_and_sweep_agree_in_either_order() {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut seen = BTreeSet::new();
    for _ in 0..quick_or_thorough(100, 2000) {
        let first = Measurement::generate(&mut rng);
        let second = Measurement::generate(&mut rng);
        let expected = sweep([&first, &second]);
        assert_eq!(compare([&first, &second]), expected, "{first:?}, {second:?}");
        assert_eq!(compare([&second, &first]), expected, "{second:?}, {first:?}");
        assert_eq!(compare_repeats([&first, &second]), expected, "{first:?}, {second:?}");
        seen.extend(expected);
    }
    assert_eq!(seen.len(), 5, "only {seen:?} occurred");
}
