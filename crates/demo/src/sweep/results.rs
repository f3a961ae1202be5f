//! Aggregates a sweep's runs into one summary per combination of the swept options.
//!
//! A summary gives the median and range of the runs' own results, which shows how much repeats vary. It does not pool
//! their requests, so a median P95 is the P95 of a typical run.
//!
//! A *figure* is one number per run, such as the throughput. An *axis* is an option that the sweep varies.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::exit_code;
use image_cloud_protocol::id::NodeId;
use serde::Serialize;

use super::axis::Axis;
use super::figures::{self, FigureGroup};
use super::measurements::{LINEAR, RunMeasurements, THROUGHPUT};
use super::plan::{Combination, PlannedRun, SweepPlan};
use crate::analyze::comparison::median;
use crate::analyze::judge::MeasuredLoad;
use crate::analyze::noise::Estimate;
use crate::analyze::report::Bottleneck;
use crate::format::format_value;

/// A sweep and its runs so far.
#[derive(Clone, Debug)]
pub struct SweepResults {
    pub id: String,
    pub started_unix_ms: u64,
    /// The command line that reproduces the sweep.
    pub command: String,
    /// Notes on the conditions.
    pub notes: Vec<String>,
    pub plan: SweepPlan,
    pub outcomes: Vec<RunOutcome>,
}

impl SweepResults {
    pub fn finished_runs(&self) -> usize {
        self.outcomes.iter().filter_map(RunOutcome::finished).count()
    }

    /// Returns the finished runs of the combination with this index in the plan.
    pub fn runs_of(&self, combination_index: usize) -> Vec<&RunMeasurements> {
        let outcomes = self.outcomes.iter().filter(|outcome| outcome.planned.combination_index == combination_index);
        outcomes.filter_map(RunOutcome::finished).collect()
    }

    /// Returns the figures that this sweep shows, grouped by chart.
    pub fn figure_groups(&self) -> Vec<FigureGroup> {
        let runs: Vec<_> = self.outcomes.iter().filter_map(RunOutcome::finished).collect();
        figures::choose_groups(&self.plan, &runs)
    }

    /// Summarizes every combination, in plan order.
    pub fn summaries(&self) -> Vec<CombinationSummary> {
        let keys: Vec<String> =
            self.figure_groups().into_iter().flat_map(|group| group.figures).map(|(key, _)| key).collect();
        let mut summaries = Vec::new();
        for (index, combination) in self.plan.combinations.iter().enumerate() {
            summaries.push(summarize(combination, &self.runs_of(index), &keys));
        }
        add_linear_scaling(&mut summaries);
        summaries
    }

    /// Returns the highest exit code of any run. As in a single run, a missed threshold outranks failed requests.
    pub fn exit_code(&self) -> u8 {
        self.outcomes.iter().map(|outcome| outcome.exit_code).max().unwrap_or(0)
    }
}

/// A run whose process has exited.
#[derive(Clone, Debug)]
pub struct RunOutcome {
    pub planned: PlannedRun,
    pub exit_code: u8,
    /// `None` if the run wrote no report.
    pub measurements: Option<RunMeasurements>,
    /// Whether the sweep stopped the run.
    pub was_stopped: bool,
}

impl RunOutcome {
    /// Returns the measurements of a run that finished its load.
    pub fn finished(&self) -> Option<&RunMeasurements> {
        self.measurements.as_ref().filter(|measurements| !measurements.settings.partial)
    }

    pub fn status(&self) -> &'static str {
        let Some(run) = self.finished() else {
            let has_partial_report = self.measurements.is_some();
            return if self.was_stopped || has_partial_report { "interrupted" } else { "error" };
        };
        match self.exit_code {
            0 if run.disturbances.failed_nodes.is_empty() => "ok",
            0 => "unplanned failure",
            exit_code::THRESHOLD_MISSED => "threshold missed",
            _ if run.totals.failed > 0 => "failed requests",
            _ => "check failed",
        }
    }
}

/// How one figure (a measured value, such as the throughput) varies over the repeats of a combination.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    #[serde(skip)]
    pub mean: Estimate,
}

pub fn format_range(spread: Spread) -> String {
    format!("{}–{}", format_value(spread.min), format_value(spread.max))
}

impl Spread {
    pub fn of(values: impl Iterator<Item = f64>) -> Option<Spread> {
        let mut sorted: Vec<f64> = values.collect();
        sorted.sort_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let median = median(&sorted)?;
        Some(Spread { median, min, max, mean: Estimate::mean_of(&sorted) })
    }

    pub fn has_repeats(self) -> bool {
        self.mean.error.is_some()
    }
}

/// The finished runs of one combination.
#[derive(Clone, Debug, Serialize)]
pub struct CombinationSummary {
    #[serde(skip)]
    pub combination: Combination,
    pub runs: usize,
    /// The figures that the sweep shows. `None` if no run measured one.
    #[serde(flatten)]
    pub figures: BTreeMap<String, Option<Spread>>,
    pub processor_limited_runs: usize,
    /// Whether a run had too little load to saturate anything.
    #[serde(skip)]
    pub has_spare_capacity: bool,
    #[serde(skip)]
    pub load: MeasuredLoad,
    /// The nodes that won an election in any of the runs.
    pub winners: BTreeSet<NodeId>,
    pub elections: usize,
    /// How many of the `elections` the least-loaded candidate won.
    pub least_loaded_wins: usize,
    /// The fraction of successful requests in all runs together.
    pub success_rate: Option<f64>,
    pub failed: u64,
    /// Whether all runs sustained their target rate. `None` without a target rate, or if a run was inconclusive.
    pub sustained: Option<bool>,
}

impl CombinationSummary {
    /// Returns the header of the combination's row in a table.
    pub fn name(&self) -> String {
        let name = self.combination.describe();
        if name.is_empty() { "all runs".to_owned() } else { name }
    }

    pub fn spread_of(&self, key: &str) -> Option<Spread> {
        self.figures.get(key).copied().flatten()
    }

    /// Returns the combination's value on a numeric axis.
    pub fn number(&self, axis: Axis) -> Option<f64> {
        self.combination.value(axis)?.parse().ok()
    }
}

/// Groups the summaries that differ only along `axis`. A group is named after the values that its members share, and
/// is in ascending order if the axis is numeric. Without an axis, all summaries form one unnamed group.
pub fn group_along_axis(
    summaries: &[CombinationSummary],
    axis: Option<Axis>,
) -> Vec<(String, Vec<&CombinationSummary>)> {
    let mut groups: Vec<(String, Vec<&CombinationSummary>)> = Vec::new();
    for summary in summaries {
        let name = axis.map(|axis| summary.combination.without(axis).describe()).unwrap_or_default();
        match groups.iter_mut().find(|(other, _)| *other == name) {
            Some((_, members)) => members.push(summary),
            None => groups.push((name, vec![summary])),
        }
    }
    if let Some(axis) = axis {
        // On an axis that is not numeric, all keys are zero, so the stable sort keeps the plan's order.
        let sort_key = |summary: &CombinationSummary| summary.number(axis).unwrap_or(0.0);
        for (_, members) in &mut groups {
            members.sort_by(|left, right| sort_key(left).total_cmp(&sort_key(right)));
        }
    }
    groups
}

/// Summarizes the finished runs of a combination. `keys` names the figures to include.
fn summarize(combination: &Combination, runs: &[&RunMeasurements], keys: &[String]) -> CombinationSummary {
    let requests: u64 = runs.iter().map(|run| run.totals.requests).sum();
    let successful: u64 = runs.iter().map(|run| run.totals.successful).sum();
    let spread = |key| Spread::of(runs.iter().filter_map(|run| run.figures.get(key).copied()));
    let winners: Vec<_> = runs.iter().flat_map(|run| &run.winners).collect();
    let load = runs.iter().map(|run| run.load).fold(MeasuredLoad::default(), MeasuredLoad::combine);
    let has_too_little_load =
        runs.iter().any(|run| matches!(run.limited_by, Bottleneck::Clients | Bottleneck::TargetRate));
    CombinationSummary {
        combination: combination.clone(),
        runs: runs.len(),
        figures: keys.iter().map(|key| (key.clone(), spread(key))).collect(),
        processor_limited_runs: runs.iter().filter(|run| run.is_processor_limited).count(),
        has_spare_capacity: has_too_little_load || load.follows_rate,
        load,
        winners: winners.iter().map(|winner| winner.node).collect(),
        elections: winners.len(),
        least_loaded_wins: winners.iter().filter(|winner| winner.was_least_loaded).count(),
        success_rate: (requests > 0).then(|| successful as f64 / requests as f64),
        failed: runs.iter().map(|run| run.totals.failed).sum(),
        sustained: all_sustained(runs),
    }
}

/// Returns whether all runs sustained their target rate, or `None` if that is unknown.
fn all_sustained(runs: &[&RunMeasurements]) -> Option<bool> {
    if runs.iter().any(|run| run.sustained == Some(false)) {
        return Some(false);
    }
    if runs.is_empty() || runs.iter().any(|run| run.sustained.is_none()) {
        return None;
    }
    Some(true)
}

/// Fills in the [`LINEAR`] figure: the throughput if each node did as much as a node of the smallest cluster.
fn add_linear_scaling(summaries: &mut [CombinationSummary]) {
    let mut throughput_per_node = BTreeMap::new();
    for (group_name, group) in group_along_axis(summaries, Some(Axis::NODES)) {
        let smallest = group[0];
        if let Some(throughput) = smallest.spread_of(THROUGHPUT)
            && let Some(nodes) = smallest.number(Axis::NODES)
        {
            throughput_per_node.insert(group_name, throughput.median / nodes);
        }
    }
    for summary in summaries {
        let group_name = summary.combination.without(Axis::NODES).describe();
        let Some(per_node) = throughput_per_node.get(&group_name) else { continue };
        let Some(nodes) = summary.number(Axis::NODES) else { continue };
        if let Some(figure) = summary.figures.get_mut(LINEAR) {
            *figure = Spread::of(std::iter::once(per_node * nodes));
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::analyze::report::RunReport;

    use crate::sweep::plan::tests::plan;
    use crate::test_fixtures::START_UNIX_MS;

    /// Returns a sweep of two placements and three repeats, whose last run was interrupted.
    pub fn sample_results() -> SweepResults {
        let plan = plan(&[(Axis::PLACEMENT, "load,single")], 3).unwrap();
        let runs =
            [(60.0, 100.0, 0), (10.0, 900.0, 0), (90.0, 300.0, 0), (20.0, 700.0, 50), (70.0, 110.0, 0), (1.0, 1.0, 0)];
        let outcome = |(planned, (rate, ms, failed)): (&PlannedRun, (f64, f64, u64))| {
            let latency =
                json!({"min": 1, "mean": 2, "p50": 3, "p90": 4, "p95": ms, "p99": 1000, "p999": 1000, "max": 1000});
            let is_last = planned.number == 6;
            let report = json!({
                "run": {"partial": is_last, "clients": 50, "nodes": 3, "rate": null},
                "metrics": {"success_rate": 1.0 - failed as f64 / 100.0, "requests_per_sec": rate, "latency_ms": latency},
                "load_balancing": {"total": 101, "by_coordinator": 101, "by_clients": 0},
                "totals": {"duration_s": 10, "requests": 100, "successful": 100 - failed, "failed": failed},
            });
            let measurements =
                Some(serde_json::from_value::<RunReport>(report).unwrap().with_derived_conditions().into());
            RunOutcome { planned: planned.clone(), exit_code: u8::from(failed > 0), measurements, was_stopped: is_last }
        };
        let outcomes = plan.runs.iter().zip(runs).map(outcome).collect();
        SweepResults {
            id: "id".to_owned(),
            started_unix_ms: START_UNIX_MS,
            command: "demo --images '<b>'".to_owned(),
            notes: vec![],
            plan,
            outcomes,
        }
    }

    #[test]
    fn summary_has_median_and_range_of_finished_runs() {
        let results = sample_results();
        let [load, single] = &results.summaries()[..] else { panic!("expected two combinations") };
        let spreads =
            [load.spread_of(THROUGHPUT), load.spread_of("p95_ms"), single.spread_of(THROUGHPUT)].map(Option::unwrap);
        assert_eq!(
            spreads.map(|spread| [spread.median, spread.min, spread.max].map(|value| value as u32)),
            [[70, 60, 90], [110, 100, 300], [15, 10, 20]]
        );
        assert_eq!((single.failed, single.success_rate), (50, Some(0.75)));
        let statuses: Vec<_> = results.outcomes.iter().map(RunOutcome::status).collect();
        assert_eq!(statuses[2..], ["ok", "failed requests", "ok", "interrupted"]);
        assert_eq!((results.finished_runs(), results.exit_code()), (5, 1));
    }
}
