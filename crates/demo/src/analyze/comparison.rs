//! Compares two reports, and estimates how much of each difference is noise.
//!
//! Noise comes from the variation between the seconds of each run. Seconds are only compared with others in which the
//! same nodes were down, because a failure is a condition of the run and not noise.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::NodeId;
use serde_json::{Value, json};

use super::report::{LoadTestReport, RunReport};
use super::statistics::TimelineBucket;

/// The variation between runs of one binary on an idle machine. A smaller change never counts.
const MIN_CHANGE: f64 = 0.05;
/// Two results are equal if their difference is surely within this. Twice that variation is reached with a few repeats.
pub(crate) const EQUAL_MARGIN: f64 = 2.0 * MIN_CHANGE;
/// Minimum number of complete seconds needed to estimate noise.
const MIN_SECONDS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Different,
    Equal,
    Inconclusive,
}

impl Verdict {
    /// Judges a relative change, whose confidence interval extends by `noise` in both directions.
    pub fn of(change: f64, noise: f64) -> Verdict {
        match change.abs() {
            size if size > noise.max(MIN_CHANGE) => Verdict::Different,
            size if size + noise <= EQUAL_MARGIN => Verdict::Equal,
            _ => Verdict::Inconclusive,
        }
    }
}

/// Reads one metric of a second.
pub(crate) type SecondMetric = fn(&TimelineBucket) -> Option<f64>;

/// Returns the relative change of a metric that noise can explain, or `None` if a run has too few samples.
pub(crate) fn relative_noise(runs: [&LoadTestReport; 2], metric: SecondMetric) -> Option<f64> {
    let [(before, freedom_before), (after, freedom_after)] =
        [relative_error(runs[0], metric)?, relative_error(runs[1], metric)?];
    Some(noise([(before, freedom_before), (after, freedom_after)], 1))
}

/// Returns the relative difference that noise can explain in one of several `comparisons`, given two relative standard
/// errors with their degrees of freedom. This is Welch's interval with Bonferroni's correction.
pub(crate) fn noise([(a, freedom_a), (b, freedom_b)]: [(f64, f64); 2], comparisons: usize) -> f64 {
    let error = a.hypot(b);
    let freedom = error.powi(4) / (a.powi(4) / freedom_a + b.powi(4) / freedom_b);
    if error > 0.0 { student_t(0.05 / comparisons as f64, freedom) * error } else { 0.0 }
}

/// Returns the value that |t| exceeds with this probability. With t = √ν·cot θ, the density is proportional to
/// sin θ to the power of ν − 1, on a finite range.
pub(super) fn student_t(probability: f64, freedom: f64) -> f64 {
    const STEPS: u32 = 2000;
    let (freedom, step) = (freedom.min(200.0), std::f64::consts::FRAC_PI_2 / f64::from(STEPS));
    let areas = (0..STEPS).map(|index| ((f64::from(index) + 0.5) * step).sin().powf(freedom - 1.0));
    let (mut rest, mut angle) = (probability * areas.clone().sum::<f64>(), 0.0);
    for area in areas {
        if rest < area {
            angle += step * (rest / area);
            break;
        }
        angle += step;
        rest -= area;
    }
    freedom.sqrt() / angle.tan()
}

/// Returns the standard error of a metric's mean, relative to the mean, and its degrees of freedom.
fn relative_error(report: &LoadTestReport, metric: SecondMetric) -> Option<(f64, f64)> {
    // The last second is incomplete, and so is every second after a timed run has stopped sending.
    let sending = report.conditions.duration_s.map_or(usize::MAX, |seconds| seconds as usize);
    let seconds = &report.timeline[..report.timeline.len().saturating_sub(1).min(sending)];
    let mut down: Vec<Option<BTreeSet<NodeId>>> = vec![Some(BTreeSet::new()); seconds.len()];
    for failure in &report.failures {
        let (from, until) = (failure.from_s, failure.active_again_s.unwrap_or(f64::INFINITY));
        for (t, nodes) in down.iter_mut().enumerate().take(until.ceil() as usize).skip(from as usize) {
            let is_whole = from <= t as f64 && t as f64 + 1.0 <= until;
            *nodes = nodes.take().filter(|_| is_whole).map(|nodes| &nodes | &[failure.node].into());
        }
    }
    let mut groups: BTreeMap<BTreeSet<NodeId>, Vec<f64>> = BTreeMap::new();
    for (nodes, value) in down.into_iter().zip(seconds).filter_map(|(nodes, second)| nodes.zip(metric(second))) {
        groups.entry(nodes).or_default().push(value);
    }
    let relative_squares = |values: &Vec<f64>| {
        let mean = values.iter().sum::<f64>() / values.len() as f64;
        values.iter().map(|value| if mean > 0.0 { (value / mean - 1.0).powi(2) } else { 0.0 }).sum::<f64>()
    };
    let freedom = groups.values().map(|values| values.len() - 1).sum::<usize>() as f64;
    let variance = groups.values().map(relative_squares).sum::<f64>() / freedom;
    let count = seconds.iter().filter_map(metric).count();
    (count >= MIN_SECONDS && freedom >= 2.0).then(|| ((variance / count as f64).sqrt(), freedom))
}

/// Returns the absolute difference between two success rates that chance can explain: two standard errors. Two added
/// successes and failures keep that from being zero if no request failed (Agresti and Coull).
pub(crate) fn success_rate_noise(runs: [&LoadTestReport; 2]) -> f64 {
    let [(rate_a, a), (rate_b, b)] = runs.map(|run| (run.metrics.success_rate, run.totals.requests.max(1) as f64));
    let pooled = (rate_a * a + rate_b * b + 2.0) / (a + b + 4.0);
    2.0 * (pooled * (1.0 - pooled) * (1.0 / a + 1.0 / b)).sqrt()
}

/// Describes the settings that differ.
pub(crate) fn differing_settings(runs: [&RunReport; 2]) -> Vec<String> {
    let [left, right] = runs.map(settings);
    let format = |value: Option<&Value>| match value {
        None => "none".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    };
    let names: BTreeSet<&String> = left.keys().chain(right.keys()).collect();
    let differing = names.into_iter().filter(|name| left.get(*name) != right.get(*name));
    differing.map(|name| format!("{name} {} vs. {}", format(left.get(name)), format(right.get(name)))).collect()
}

/// Returns the settings by name, except those that always differ, such as the ID.
fn settings(report: &RunReport) -> BTreeMap<String, Value> {
    let conditions = &report.conditions;
    let per_node = |mut values: Vec<Value>| {
        values.truncate(if values.iter().all(|value| *value == values[0]) { 1 } else { usize::MAX });
        if values.len() > 1 { values.into() } else { values.pop().unwrap_or_default() }
    };
    let conditions = json!({
        "duration_s": conditions.duration_s,
        "fail_for_s": conditions.fail_for_s,
        "placement": conditions.placement,
        "workers_per_node": per_node(conditions.nodes.iter().map(|node| json!(node.workers)).collect()),
        "latency_ms": per_node(conditions.latency_ms.iter().map(|ms| json!(ms)).collect()),
        "bandwidth_mbit": per_node(conditions.bandwidth_mbit.iter().map(|mbit| json!(mbit)).collect()),
        "down": conditions.down,
        "warm_up_s": conditions.warm_up_s,
        "ramp_s": conditions.ramp_s,
        "arrivals": conditions.arrivals,
        "timeout_s": conditions.timeout_s,
        // No delay is the default.
        "delay_ms": Some(per_node(conditions.nodes.iter().map(|node| json!(node.delay_ms)).collect())).filter(|delay| *delay != 0),
    });
    let objects =
        [json!(report.run), json!(report.tool), json!(report.host), conditions, json!(report.added.node_settings)];
    let fields = objects.iter().filter_map(Value::as_object).flatten();
    let is_comparable = |name: &str| !["id", "started_unix_ms", "seed"].contains(&name);
    let known = fields.filter(|(name, value)| is_comparable(name) && !value.is_null() && **value != "");
    known.map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::analyze::failure::NodeFailureReport;

    fn run(p95: impl FnMut(u64) -> f64) -> LoadTestReport {
        let second = |(t, p95)| TimelineBucket { t, p95: Some(p95), ..TimelineBucket::default() };
        LoadTestReport { timeline: (0..).zip((0..21).map(p95)).map(second).collect(), ..LoadTestReport::default() }
    }

    #[test]
    fn student_t_matches_the_tables() {
        for (probability, freedom, t) in
            [(0.05, 1.0, 12.706), (0.05, 4.0, 2.776), (0.001, 2.0, 31.6), (0.05, 1e6, 1.96)]
        {
            assert!((student_t(probability, freedom) / t - 1.0).abs() < 0.01, "{probability}, {freedom}");
        }
    }

    #[test]
    fn about_one_in_twenty_identical_runs_differ_beyond_noise() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mean = |run: &LoadTestReport| run.timeline[..20].iter().filter_map(|second| second.p95).sum::<f64>();
        let is_beyond = |_: &u32| {
            let [a, b] = [(); 2].map(|()| run(|_| rng.random_range(50.0..150.0)));
            (mean(&b) / mean(&a) - 1.0).abs() > relative_noise([&a, &b], |second| second.p95).unwrap()
        };
        let false_alarms = (0..400).filter(is_beyond).count();
        assert!((10..=32).contains(&false_alarms), "{false_alarms} of 400");
    }

    #[test]
    fn failures_are_not_noise() {
        let mut report = run(|t| if (5..10).contains(&t) { 400.0 } else { 100.0 });
        assert!(relative_noise([&report; 2], |second| second.p95).unwrap() > 0.4);
        report.failures.push(NodeFailureReport {
            from_s: 5.2,
            active_again_s: Some(9.4),
            ..NodeFailureReport::default()
        });
        assert_eq!(relative_noise([&report; 2], |second| second.p95), Some(0.0));
        report.timeline.truncate(5);
        assert_eq!(relative_noise([&report; 2], |second| second.p95), None);
    }
}
