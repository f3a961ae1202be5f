//! The values and the noise that a comparison takes from the runs' reports.
//!
//! Without repeats, noise comes from the variation between the seconds of each run. Seconds are only compared with
//! others in which the same nodes were down, because a failure is a condition of the run and not noise.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::NodeId;

use super::noise::{Estimate, StandardError, squared_relative_deviations};
use super::report::RunReport;
use super::statistics::TimelineBucket;

/// Minimum number of complete seconds needed to estimate noise.
const MIN_SECONDS: usize = 5;
/// Minimum degrees of freedom needed to estimate noise.
const MIN_FREEDOM: f64 = 2.0;

/// Reads a metric from a one-second bucket of the timeline.
pub(crate) type BucketMetric = fn(&TimelineBucket) -> Option<f64>;

/// Returns the standard error of a metric's mean, or `None` if the run is too short.
pub(crate) fn standard_error(report: &RunReport, metric: BucketMetric) -> Option<StandardError> {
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
    Some(StandardError { relative: (variance / count as f64).sqrt(), freedom })
}

/// Returns the timeline without its last second, and without the seconds after a timed run stopped sending.
fn complete_seconds(report: &RunReport) -> &[TimelineBucket] {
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

fn condition_by_second(report: &RunReport, second_count: usize) -> Vec<ClusterCondition> {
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

pub(crate) fn median(sorted: &[f64]) -> Option<f64> {
    let last_index = sorted.len().checked_sub(1)?;
    // With an odd number of values, both indices are the middle one.
    Some(f64::midpoint(sorted[last_index / 2], sorted[sorted.len() / 2]))
}

/// Returns a node's share of the successful responses. `None` if there were none, or if the run had no such node.
pub(crate) fn response_percent(report: &RunReport, node: NodeId) -> Option<f64> {
    let row = report.nodes.iter().find(|row| row.node == node)?;
    let total = report.totals.successful;
    (total > 0).then(|| 100.0 * row.responses as f64 / total as f64)
}

/// Returns the success rate of the runs' requests taken together.
pub(crate) fn success_rate(runs: &[RunReport]) -> f64 {
    let successes: f64 = runs.iter().map(|run| run.metrics.success_rate * request_count(run)).sum();
    successes / runs.iter().map(request_count).sum::<f64>()
}

/// Returns at least 1, so that the count can be a divisor.
fn request_count(run: &RunReport) -> f64 {
    run.totals.requests.max(1) as f64
}

/// Returns the absolute difference between the success rates of two sets of runs that chance can explain.
pub(crate) fn success_rate_noise(sides: [&[RunReport]; 2]) -> f64 {
    // Requests often fail together, so repeats can vary more than independent requests would.
    let [mean_a, mean_b] = sides.map(|runs| {
        let rates: Vec<f64> = runs.iter().map(|run| run.metrics.success_rate).collect();
        Estimate::mean_of(&rates)
    });
    let between_repeats = mean_a.difference_noise(mean_b, 1).unwrap_or(0.0);
    between_repeats.max(independent_request_noise(sides))
}

/// Returns two standard errors of the difference between the success rates.
fn independent_request_noise(sides: [&[RunReport]; 2]) -> f64 {
    let [requests_a, requests_b] = sides.map(|runs| runs.iter().map(request_count).sum::<f64>());
    let [rate_a, rate_b] = sides.map(success_rate);
    let successes = rate_a * requests_a + rate_b * requests_b;
    // Adding two successes and two failures keeps the error above zero if no request failed (Agresti and Coull).
    let pooled_rate = (successes + 2.0) / (requests_a + requests_b + 4.0);
    // A success rate p over n requests has the variance p × (1 - p) / n. For a difference, the two variances add up.
    let variance = pooled_rate * (1.0 - pooled_rate) * (1.0 / requests_a + 1.0 / requests_b);
    2.0 * variance.sqrt()
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::analyze::failure::NodeFailureReport;

    fn run(p95: impl FnMut(u64) -> f64) -> RunReport {
        let second = |(t, p95)| TimelineBucket { t, p95: Some(p95), ..TimelineBucket::default() };
        RunReport { timeline: (0..).zip((0..21).map(p95)).map(second).collect(), ..RunReport::default() }
    }

    fn relative_noise(runs: [&RunReport; 2], metric: BucketMetric) -> Option<f64> {
        let [before, after] = runs.map(|run| Estimate { value: 1.0, error: standard_error(run, metric) });
        before.ratio_noise(after)
    }

    #[test]
    fn about_one_in_twenty_identical_runs_differ_beyond_noise() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mean = |run: &RunReport| run.timeline[..20].iter().filter_map(|second| second.p95).sum::<f64>();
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
