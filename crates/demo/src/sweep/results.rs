//! Pure aggregation of a sweep's runs into one summary per combination.
//!
//! A summary gives the median and range of the runs' own results, which shows how much repeats vary. It does not pool
//! their requests, so a median P95 is the P95 of a typical run.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::NodeId;
use serde::Serialize;

use super::axis::Axis;
use super::figures::{self, FigureGroup};
use super::measurements::{LINEAR, RunMeasurements, THROUGHPUT};
use super::plan::{Combination, PlannedRun, SweepPlan};
use crate::analyze::comparison::noise;
use crate::analyze::report::Bottleneck;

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
        self.measurements.as_ref().filter(|measurements| !measurements.run.partial)
    }

    pub fn status(&self) -> &'static str {
        match (self.finished(), self.exit_code) {
            (None, _) if self.was_stopped || self.measurements.is_some() => "interrupted",
            (None, _) => "error",
            (Some(_), 0) => "ok",
            (Some(_), 99) => "threshold missed",
            (Some(run), _) if run.totals.failed > 0 => "failed requests",
            (Some(_), _) => "check failed",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    /// The mean and its standard error, and the degrees of freedom.
    #[serde(skip)]
    estimate: (f64, f64, f64),
}

impl Spread {
    pub fn of(values: impl Iterator<Item = f64>) -> Option<Spread> {
        let mut sorted: Vec<f64> = values.collect();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let (count, mean) = (sorted.len() as f64, sorted.iter().sum::<f64>() / sorted.len() as f64);
        let variance = sorted.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0).max(1.0);
        let median = f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
        Some(Spread { median, min, max, estimate: (mean, (variance / count).sqrt(), count - 1.0) })
    }

    pub fn has_repeats(self) -> bool {
        self.estimate.2 > 0.0
    }

    /// Returns the relative change from `other`, and how much of it noise can explain in one of several `comparisons`.
    pub fn change_from(self, other: Spread, comparisons: usize) -> (f64, f64) {
        let scale = other.estimate.0.max(1e-9);
        let errors = [self, other].map(|Spread { estimate: (_, error, freedom), .. }| (error / scale, freedom));
        ((self.estimate.0 - other.estimate.0) / scale, noise(errors, comparisons))
    }

    /// Returns the relative error of this divided by `other`, unless there are no repeats.
    pub fn ratio_error(self, other: Spread) -> Option<f64> {
        let errors =
            [self, other].map(|Spread { estimate: (mean, error, freedom), .. }| (error / mean.max(1e-9), freedom));
        (self.has_repeats() && other.has_repeats()).then(|| noise(errors, 1))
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
    /// Whether `--rate` may have set the throughput of a run.
    #[serde(skip)]
    pub follows_rate: bool,
    pub winners: BTreeSet<NodeId>,
    pub elections: usize,
    pub least_loaded_wins: usize,
    /// The fraction of successful requests in all runs together.
    pub success_rate: Option<f64>,
    pub failed: u64,
    /// Whether all runs sustained their target rate. `None` if there is none, or if a run does not show it.
    pub sustained: Option<bool>,
}

impl CombinationSummary {
    /// Returns the header of the combination's row in a table.
    pub fn name(&self) -> String {
        let name = self.combination.describe();
        if name.is_empty() { "all runs".to_owned() } else { name }
    }

    pub fn get(&self, key: &str) -> Option<Spread> {
        *self.figures.get(key)?
    }

    pub fn number(&self, axis: Axis) -> Option<f64> {
        self.combination.value(axis)?.parse().ok()
    }
}

/// Groups the summaries that differ only along `axis`, each group in ascending order of its numbers.
pub fn along(summaries: &[CombinationSummary], axis: Option<Axis>) -> Vec<(String, Vec<&CombinationSummary>)> {
    let mut groups: Vec<(String, Vec<&CombinationSummary>)> = Vec::new();
    for summary in summaries {
        let name = axis.map(|axis| summary.combination.without(axis).describe()).unwrap_or_default();
        match groups.iter_mut().find(|(other, _)| *other == name) {
            Some((_, members)) => members.push(summary),
            None => groups.push((name, vec![summary])),
        }
    }
    let number = |summary: &CombinationSummary| axis.and_then(|axis| summary.number(axis)).unwrap_or(0.0);
    groups.iter_mut().for_each(|(_, members)| members.sort_by(|left, right| number(left).total_cmp(&number(right))));
    groups
}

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
    pub fn runs_of(&self, combination: usize) -> Vec<&RunMeasurements> {
        let outcomes = self.outcomes.iter().filter(|outcome| outcome.planned.combination == combination);
        outcomes.filter_map(RunOutcome::finished).collect()
    }

    pub fn groups(&self) -> Vec<FigureGroup> {
        figures::groups(&self.plan, &Vec::from_iter(self.outcomes.iter().filter_map(RunOutcome::finished)))
    }

    /// Summarizes every combination, in plan order.
    pub fn summaries(&self) -> Vec<CombinationSummary> {
        let keys: Vec<String> = self.groups().into_iter().flat_map(|group| group.figures).map(|(key, _)| key).collect();
        let summarize = |(index, combination): (usize, &Combination)| {
            let runs = self.runs_of(index);
            let requests: u64 = runs.iter().map(|run| run.totals.requests).sum();
            let successful: u64 = runs.iter().map(|run| run.totals.successful).sum();
            let spread = |key| Spread::of(runs.iter().filter_map(|run| run.figures.get(key).copied()));
            let winners = runs.iter().flat_map(|run| &run.winners);
            CombinationSummary {
                combination: combination.clone(),
                runs: runs.len(),
                figures: keys.iter().map(|key| (key.clone(), spread(key))).collect(),
                processor_limited_runs: runs.iter().filter(|run| run.is_processor_limited).count(),
                has_spare_capacity: runs.iter().any(|run| {
                    matches!(run.limited_by, Bottleneck::Clients | Bottleneck::TargetRate) || run.follows_rate()
                }),
                follows_rate: runs.iter().any(|run| run.follows_rate()),
                winners: winners.clone().map(|winner| winner.node).collect(),
                elections: winners.clone().count(),
                least_loaded_wins: winners.filter(|winner| winner.was_least_loaded).count(),
                success_rate: (requests > 0).then(|| successful as f64 / requests as f64),
                failed: runs.iter().map(|run| run.totals.failed).sum(),
                sustained: runs
                    .iter()
                    .map(|run| run.sustained)
                    .min_by_key(|verdict| (*verdict != Some(false), *verdict))
                    .flatten(),
            }
        };
        let mut summaries: Vec<CombinationSummary> = self.plan.combinations.iter().enumerate().map(summarize).collect();
        let per_node = |(name, group): (String, Vec<&CombinationSummary>)| {
            Some((name, group[0].get(THROUGHPUT)?.median / group[0].number(Axis::NODES)?))
        };
        let per_node: BTreeMap<String, f64> =
            along(&summaries, Some(Axis::NODES)).into_iter().filter_map(per_node).collect();
        for summary in &mut summaries {
            let rate = per_node.get(&summary.combination.without(Axis::NODES).describe());
            let linear = rate.zip(summary.number(Axis::NODES)).map(|(rate, nodes)| rate * nodes);
            summary.figures.entry(LINEAR.to_owned()).and_modify(|figure| *figure = Spread::of(linear.into_iter()));
        }
        summaries
    }

    /// Returns the highest exit code of any run. As in a single run, a missed threshold outranks failed requests.
    pub fn exit_code(&self) -> u8 {
        self.outcomes.iter().map(|outcome| outcome.exit_code).max().unwrap_or(0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::analyze::report::{LoadTestReport, RunReport};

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
            let measurements = Some(RunReport::from(&serde_json::from_value::<LoadTestReport>(report).unwrap()).into());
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
        let spreads = [load.get(THROUGHPUT), load.get("p95_ms"), single.get(THROUGHPUT)].map(Option::unwrap);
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
