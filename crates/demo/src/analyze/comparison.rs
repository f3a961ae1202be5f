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
/// Two results are equal if the whole confidence interval of their relative difference is within this margin. It is
/// wide enough that a few repeated runs can show equality.
pub(crate) const EQUAL_MARGIN: f64 = 2.0 * MIN_CHANGE;
/// Minimum number of complete seconds needed to estimate noise.
const MIN_SECONDS: usize = 5;
/// Minimum degrees of freedom needed to estimate noise.
const MIN_FREEDOM: f64 = 2.0;
/// The accepted chance of mistaking noise for a difference.
const ERROR_PROBABILITY: f64 = 0.05;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Different,
    Equal,
    Inconclusive,
}

impl Verdict {
    /// Judges a relative change, whose confidence interval extends by `noise` in both directions. For example,
    /// 12% ± 4% is different, 3% ± 4% is equal, and 3% ± 20% is inconclusive.
    pub fn of(change: f64, noise: f64) -> Verdict {
        let size = change.abs();
        if size > noise.max(MIN_CHANGE) {
            Verdict::Different
        } else if size + noise <= EQUAL_MARGIN {
            Verdict::Equal
        } else {
            Verdict::Inconclusive
        }
    }
}

/// Reads a metric from a one-second bucket of the timeline.
pub(crate) type BucketMetric = fn(&TimelineBucket) -> Option<f64>;

/// Returns the relative change of a metric that noise can explain, or `None` if a run has too few samples.
pub(crate) fn relative_noise(runs: [&LoadTestReport; 2], metric: BucketMetric) -> Option<f64> {
    let before = relative_error(runs[0], metric)?;
    let after = relative_error(runs[1], metric)?;
    let comparisons = 1;
    Some(noise_from_errors([before, after], comparisons))
}

/// Returns the relative difference that noise can explain in one of several `comparisons`, given two relative standard
/// errors with their degrees of freedom. This is Welch's interval with Bonferroni's correction.
pub(crate) fn noise_from_errors(errors: [(f64, f64); 2], comparisons: usize) -> f64 {
    let (error_a, freedom_a) = errors[0];
    let (error_b, freedom_b) = errors[1];
    // Independent errors combine as √(a² + b²).
    let error = error_a.hypot(error_b);
    // The Welch–Satterthwaite equation gives the degrees of freedom of the combined error.
    let freedom = error.powi(4) / (error_a.powi(4) / freedom_a + error_b.powi(4) / freedom_b);
    // Each comparison is another chance to mistake noise for a difference, so they share the accepted probability.
    let probability = ERROR_PROBABILITY / comparisons as f64;
    // Without any variation, there is no noise, and `freedom` is NaN.
    if error > 0.0 { student_t(probability, freedom) * error } else { 0.0 }
}

/// Returns the two-sided critical value of Student's t-distribution: the value that |t| exceeds with `probability`.
///
/// The density is integrated numerically. Substituting `t = sqrt(freedom) / tan(angle)` maps the infinite range of |t|
/// to angles from 0 to π/2, with the tail at 0. The density is then proportional to `sin(angle) ^ (freedom - 1)`.
pub(super) fn student_t(probability: f64, freedom: f64) -> f64 {
    const STEPS: u32 = 2000;
    /// With more degrees of freedom, the distribution hardly changes.
    const MAX_FREEDOM: f64 = 200.0;

    let freedom = freedom.min(MAX_FREEDOM);
    let step = std::f64::consts::FRAC_PI_2 / f64::from(STEPS);
    let midpoints = (0..STEPS).map(|index| (f64::from(index) + 0.5) * step);
    let areas = midpoints.map(|angle| angle.sin().powf(freedom - 1.0));

    // Advance from the tail until the steps cover `probability` of the total area.
    let mut remaining_area = probability * areas.clone().sum::<f64>();
    let mut angle = 0.0;
    for area in areas {
        if remaining_area < area {
            angle += step * (remaining_area / area);
            break;
        }
        angle += step;
        remaining_area -= area;
    }
    freedom.sqrt() / angle.tan()
}

/// Returns the standard error of a metric's mean, relative to the mean, and its degrees of freedom.
fn relative_error(report: &LoadTestReport, metric: BucketMetric) -> Option<(f64, f64)> {
    let seconds = complete_seconds(report);
    // Group the metric's values by the set of nodes that were down.
    let mut groups: BTreeMap<BTreeSet<NodeId>, Vec<f64>> = BTreeMap::new();
    let conditions = condition_by_second(report, seconds.len());
    for (condition, second) in conditions.into_iter().zip(seconds) {
        if let ClusterCondition::Steady { down_nodes } = condition
            && let Some(value) = metric(second)
        {
            groups.entry(down_nodes).or_default().push(value);
        }
    }

    // Each group has its own mean, which costs one degree of freedom.
    let freedom = groups.values().map(|values| values.len() - 1).sum::<usize>() as f64;
    // The reported mean covers all seconds, so the count includes those that belong to no group.
    let count = seconds.iter().filter_map(metric).count();
    if count < MIN_SECONDS || freedom < MIN_FREEDOM {
        return None;
    }
    let variance = groups.values().map(|values| squared_relative_deviations(values)).sum::<f64>() / freedom;
    let standard_error = (variance / count as f64).sqrt();
    Some((standard_error, freedom))
}

/// Returns the timeline without its last second, and without the seconds after a timed run stopped sending.
fn complete_seconds(report: &LoadTestReport) -> &[TimelineBucket] {
    let mut count = report.timeline.len().saturating_sub(1);
    if let Some(duration_s) = report.conditions.duration_s {
        count = count.min(duration_s as usize);
    }
    &report.timeline[..count]
}

/// The condition of the cluster during one second.
#[derive(Clone)]
enum ClusterCondition {
    /// The same nodes were down for the whole second.
    Steady { down_nodes: BTreeSet<NodeId> },
    /// A node failed or recovered, so the second is not comparable with any other.
    Changing,
}

fn condition_by_second(report: &LoadTestReport, second_count: usize) -> Vec<ClusterCondition> {
    let mut by_second = vec![ClusterCondition::Steady { down_nodes: BTreeSet::new() }; second_count];
    for failure in &report.failures {
        let from_s = failure.from_s;
        let until_s = failure.active_again_s.unwrap_or(f64::INFINITY);
        // A failure before the load has a negative start, which the cast turns into second 0.
        let first_second = from_s as usize;
        let end_second = (until_s.ceil() as usize).min(second_count);
        for (second, condition) in by_second[..end_second].iter_mut().enumerate().skip(first_second) {
            let was_down_throughout = from_s <= second as f64 && second as f64 + 1.0 <= until_s;
            if !was_down_throughout {
                *condition = ClusterCondition::Changing;
            } else if let ClusterCondition::Steady { down_nodes } = condition {
                down_nodes.insert(failure.node);
            }
        }
    }
    by_second
}

/// Sums the squares of the values' deviations from their mean, each as a fraction of that mean.
fn squared_relative_deviations(values: &[f64]) -> f64 {
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    if mean > 0.0 { values.iter().map(|value| (value / mean - 1.0).powi(2)).sum() } else { 0.0 }
}

/// Returns the absolute difference between two success rates that chance can explain: two standard errors.
pub(crate) fn success_rate_noise([run_a, run_b]: [&LoadTestReport; 2]) -> f64 {
    let requests_a = run_a.totals.requests.max(1) as f64;
    let requests_b = run_b.totals.requests.max(1) as f64;
    let successes = run_a.metrics.success_rate * requests_a + run_b.metrics.success_rate * requests_b;
    // Adding two successes and two failures keeps the error above zero if no request failed (Agresti and Coull).
    let pooled_rate = (successes + 2.0) / (requests_a + requests_b + 4.0);
    // A success rate p over n requests has the variance p × (1 - p) / n. For a difference, the two variances add up.
    let variance = pooled_rate * (1.0 - pooled_rate) * (1.0 / requests_a + 1.0 / requests_b);
    2.0 * variance.sqrt()
}

/// Describes the settings that differ.
pub(crate) fn differing_settings(runs: [&RunReport; 2]) -> Vec<String> {
    let left = settings(runs[0]);
    let right = settings(runs[1]);
    let names: BTreeSet<&String> = left.keys().chain(right.keys()).collect();
    names
        .into_iter()
        .filter(|name| left.get(*name) != right.get(*name))
        .map(|name| format!("{name} {} vs. {}", format_setting(left.get(name)), format_setting(right.get(name))))
        .collect()
}

fn format_setting(value: Option<&Value>) -> String {
    match value {
        None => "none".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    }
}

/// Returns the settings by name, except those that always differ, such as the ID.
fn settings(report: &RunReport) -> BTreeMap<String, Value> {
    let conditions = &report.conditions;
    let mut delay_ms = common_value_or_array(conditions.nodes.iter().map(|node| json!(node.delay_ms)).collect());
    // A delay of zero is the default, so it counts as not set.
    if delay_ms == 0 {
        delay_ms = Value::Null;
    }
    let conditions_json = json!({
        "duration_s": conditions.duration_s,
        "fail_for_s": conditions.fail_for_s,
        "placement": conditions.placement,
        "workers_per_node": common_value_or_array(conditions.nodes.iter().map(|node| json!(node.workers)).collect()),
        "latency_ms": common_value_or_array(conditions.latency_ms.iter().map(|ms| json!(ms)).collect()),
        "bandwidth_mbit": common_value_or_array(conditions.bandwidth_mbit.iter().map(|mbit| json!(mbit)).collect()),
        "down": conditions.down,
        "warm_up_s": conditions.warm_up_s,
        "ramp_s": conditions.ramp_s,
        "arrivals": conditions.arrivals,
        "timeout_s": conditions.timeout_s,
        "delay_ms": delay_ms,
    });
    let objects = [
        json!(report.run),
        json!(report.tool),
        json!(report.host),
        conditions_json,
        json!(report.additions.node_settings),
    ];

    let mut by_name = BTreeMap::new();
    for (name, value) in objects.iter().filter_map(Value::as_object).flatten() {
        let always_differs = matches!(name.as_str(), "id" | "started_unix_ms" | "seed");
        let is_set = !value.is_null() && *value != "";
        if is_set && !always_differs {
            by_name.insert(name.clone(), value.clone());
        }
    }
    by_name
}

/// Returns the value that all nodes share, or else an array with each node's value.
fn common_value_or_array(values: Vec<Value>) -> Value {
    let Some(first) = values.first() else { return Value::Null };
    if values.iter().all(|value| value == first) { first.clone() } else { Value::Array(values) }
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
