//! Pure aggregation of a sweep's runs into one summary per combination.
//!
//! A summary gives the median and range of the runs' own results, which shows how much repeats vary. It does not pool
//! their requests, so a median P95 is the P95 of a typical run.

use serde::Serialize;

use super::plan::{Combination, PlannedRun, SweepPlan};
use crate::analyze::comparison::noise;
use crate::analyze::report::{Bottleneck, LoadTestReport, LoadTestTotals, RunReport};
use crate::analyze::target_rate::is_rate_sustained;
use crate::record::metrics::LoadTestMetrics;
use crate::record::settings::LoadTestSettings;

/// The part of a run's report that a sweep keeps.
#[derive(Clone, Debug, Default)]
pub struct RunMeasurements {
    pub run: LoadTestSettings,
    pub placement: String,
    pub down: u16,
    pub metrics: LoadTestMetrics,
    pub totals: LoadTestTotals,
    pub limited_by: Bottleneck,
    pub sustained: Option<bool>,
}

impl From<RunReport> for RunMeasurements {
    fn from(report: RunReport) -> RunMeasurements {
        let sustained = is_rate_sustained(&report);
        let LoadTestReport { run, conditions, metrics, totals, concurrency, .. } = report.base;
        let limited_by = concurrency.map(|run| run.limited_by).unwrap_or_default();
        RunMeasurements {
            run,
            placement: conditions.placement,
            down: conditions.down,
            metrics,
            totals,
            limited_by,
            sustained,
        }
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

    /// Whether this is higher than `other` beyond noise, in one of several `comparisons`.
    pub fn exceeds(self, other: Spread, comparisons: usize) -> bool {
        let scale = other.estimate.0.max(1e-9);
        let errors = [self, other].map(|Spread { estimate: (_, error, freedom), .. }| (error / scale, freedom));
        self.has_repeats() && other.has_repeats() && self.estimate.0 / scale - 1.0 > noise(errors, comparisons)
    }
}

/// The finished runs of one combination.
#[derive(Clone, Debug, Serialize)]
pub struct CombinationSummary {
    #[serde(skip)]
    pub combination: Combination,
    pub runs: usize,
    pub requests_per_sec: Option<Spread>,
    /// `None` if no request succeeded.
    pub p95_ms: Option<Spread>,
    /// The fraction of successful requests in all runs together.
    pub success_rate: Option<f64>,
    pub failed: u64,
    /// Whether all runs sustained their target rate. `None` if there is none, or if a run does not show it.
    pub sustained: Option<bool>,
}

/// A sweep and its runs so far.
#[derive(Clone, Debug)]
pub struct SweepResults {
    pub id: String,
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

    /// Summarizes every combination, in plan order.
    pub fn summaries(&self) -> Vec<CombinationSummary> {
        let summarize = |(index, combination): (usize, &Combination)| {
            let outcomes = self.outcomes.iter().filter(|outcome| outcome.planned.combination == index);
            let runs: Vec<&RunMeasurements> = outcomes.filter_map(RunOutcome::finished).collect();
            let requests: u64 = runs.iter().map(|run| run.totals.requests).sum();
            let successful: u64 = runs.iter().map(|run| run.totals.successful).sum();
            CombinationSummary {
                combination: combination.clone(),
                runs: runs.len(),
                requests_per_sec: Spread::of(runs.iter().map(|run| run.metrics.requests_per_sec)),
                p95_ms: Spread::of(runs.iter().filter_map(|run| Some(run.metrics.latency_ms.as_ref()?.p95))),
                success_rate: (requests > 0).then(|| successful as f64 / requests as f64),
                failed: runs.iter().map(|run| run.totals.failed).sum(),
                sustained: runs
                    .iter()
                    .map(|run| run.sustained)
                    .min_by_key(|verdict| (*verdict != Some(false), *verdict))
                    .flatten(),
            }
        };
        self.plan.combinations.iter().enumerate().map(summarize).collect()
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
    use crate::sweep::axis::Axis;
    use crate::sweep::plan::tests::plan;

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
                "totals": {"duration_s": 10, "requests": 100, "successful": 100 - failed, "failed": failed},
            });
            let measurements = Some(RunReport::from(&serde_json::from_value::<LoadTestReport>(report).unwrap()).into());
            RunOutcome { planned: planned.clone(), exit_code: u8::from(failed > 0), measurements, was_stopped: is_last }
        };
        let outcomes = plan.runs.iter().zip(runs).map(outcome).collect();
        SweepResults { id: "id".to_owned(), command: "demo --images '<b>'".to_owned(), notes: vec![], plan, outcomes }
    }

    #[test]
    fn summary_has_median_and_range_of_finished_runs() {
        let results = sample_results();
        let [load, single] = &results.summaries()[..] else { panic!("expected two combinations") };
        let spreads = [load.requests_per_sec, load.p95_ms, single.requests_per_sec].map(Option::unwrap);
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
