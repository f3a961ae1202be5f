//! The figures that a sweep takes from the report of each run. A figure is one number per run, such as the throughput.
//! Its key is also its name in `sweep.json` and `runs.csv`.

use std::collections::BTreeMap;

use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::id::NodeId;

use crate::analyze::bottleneck::is_limited_by_processors;
use crate::analyze::comparison::response_percent;
use crate::analyze::disturbances::{Disturbances, plans_failures};
use crate::analyze::judge::MeasuredLoad;
use crate::analyze::narrative;
use crate::analyze::report::{Bottleneck, LoadTestTotals, RunReport};
use crate::analyze::target_rate::is_rate_sustained;
use crate::record::condition_list::ConditionList;
use crate::record::metrics::LoadTestMetrics;
use crate::record::settings::LoadTestSettings;

pub const THROUGHPUT: &str = "requests_per_sec";
pub const P95: &str = "p95_ms";
pub const FAILOVER: &str = "failover_ms";
pub const WINNER_LOAD: &str = "winner_load";
/// The throughput of the smallest cluster, scaled to the number of nodes.
pub const LINEAR: &str = "linear_requests_per_sec";
/// The target rate that `--rate` set.
pub const OFFERED: &str = "offered_requests_per_sec";

pub fn busy_key(node: NodeId) -> String {
    format!("node_{node}_busy_percent")
}

pub fn share_key(node: NodeId) -> String {
    format!("node_{node}_response_percent")
}

/// The part of a run's report that a sweep keeps.
#[derive(Clone, Debug, Default)]
pub struct RunMeasurements {
    pub conditions: ConditionList,
    /// This field, `placement` and `down` fill the typed columns of `runs.csv`.
    pub settings: LoadTestSettings,
    pub placement: String,
    /// The number of nodes that were kept failed for the whole run.
    pub down: u16,
    pub metrics: LoadTestMetrics,
    pub totals: LoadTestTotals,
    /// The number of load-balancing decisions.
    pub decisions: u64,
    pub limited_by: Bottleneck,
    /// Whether the cluster kept up with `--rate`. `None` without that option, or if the run was inconclusive.
    pub sustained: Option<bool>,
    pub is_processor_limited: bool,
    pub plans_failures: bool,
    /// Whether a node was unavailable during the load.
    pub has_failures: bool,
    pub load: MeasuredLoad,
    pub disturbances: Disturbances,
    /// The run's warnings and notes.
    pub notes: Vec<String>,
    pub nodes: Vec<NodeId>,
    pub figures: BTreeMap<String, f64>,
    pub winners: Vec<Winner>,
}

impl From<RunReport> for RunMeasurements {
    fn from(report: RunReport) -> RunMeasurements {
        let sustained = is_rate_sustained(&report);
        let is_processor_limited = is_limited_by_processors(&report);
        let (figures, winners) = measure(&report);
        let nodes = report.nodes.iter().map(|row| row.node).collect();
        let plans_failures = plans_failures(&report);
        let has_failures = report.failures.iter().any(|failure| failure.from_s < report.totals.duration_s);
        let load = MeasuredLoad::of(&report);
        let disturbances = Disturbances::of(&report);
        let notes = narrative::warnings(&report).chain(report.notes.iter().cloned()).collect();
        let RunReport { run, conditions, metrics, totals, load_balancing, concurrency, .. } = report;
        let limited_by = concurrency.map(|concurrency| concurrency.limited_by).unwrap_or_default();
        RunMeasurements {
            settings: run,
            conditions: report.effective_conditions,
            plans_failures,
            has_failures,
            load,
            disturbances,
            notes,
            placement: conditions.placement,
            down: conditions.down,
            metrics,
            totals,
            decisions: load_balancing.decisions.total,
            limited_by,
            sustained,
            is_processor_limited,
            nodes,
            figures,
            winners,
        }
    }
}

/// The node that ended up as coordinator after an election.
#[derive(Clone, Copy, Debug)]
pub struct Winner {
    pub node: NodeId,
    pub was_least_loaded: bool,
}

/// Returns a run's figures and the winners of its failovers. A figure that is measured once per failure is averaged.
/// For a run without failures, the winner of the first election is returned.
fn measure(report: &RunReport) -> (BTreeMap<String, f64>, Vec<Winner>) {
    let mut samples = Samples::default();
    add_load_samples(report, &mut samples);
    let mut elections = add_failure_samples(report, &mut samples);
    if report.failures.is_empty()
        && let Some(first) = report.elections.first()
    {
        elections.push(&first.result);
    }

    let mut winners = Vec::new();
    for election in elections {
        // The least-loaded node cannot win the vote if its log is behind. The elected node then transfers the
        // leadership to it, and the recipient counts as the winner.
        let final_coordinator = election.transferred_to.unwrap_or(election.coordinator.node);
        // The coordinator that the election replaced does not count as a candidate.
        let replaced = election.vacancy.map(|former_coordinator| former_coordinator.node);
        let candidates: Vec<_> =
            election.standings.iter().filter(|standing| Some(standing.member.node) != replaced).collect();
        let Some(winner) = candidates.iter().find(|candidate| candidate.member.node == final_coordinator) else {
            continue;
        };
        samples.add(WINNER_LOAD, winner.load.into());
        let was_least_loaded = candidates.iter().all(|candidate| candidate.load >= winner.load);
        winners.push(Winner { node: final_coordinator, was_least_loaded });
    }
    (samples.into_means(), winners)
}

fn add_load_samples(report: &RunReport, samples: &mut Samples) {
    samples.add(THROUGHPUT, report.metrics.requests_per_sec);
    if let Some(latency) = &report.metrics.latency_ms {
        samples.add(P95, latency.p95);
    }
    if let Some(rate) = report.run.rate {
        samples.add(OFFERED, rate);
    }
    samples.add("failed_requests", report.totals.failed as f64);
    for row in &report.nodes {
        if let Some(percent) = response_percent(report, row.node) {
            samples.add(&share_key(row.node), percent);
        }
    }
    if let Some(utilization) = report.utilization() {
        for usage in &utilization.nodes {
            if let Some(busy) = usage.workers_busy {
                samples.add(&busy_key(usage.node), busy * 100.0);
            }
        }
    }
}

/// Adds samples for each recovery and failover. Returns the elections of those failovers.
fn add_failure_samples<'a>(report: &'a RunReport, samples: &mut Samples) -> Vec<&'a ElectionResult> {
    let mut elections = Vec::new();
    for failure in &report.failures {
        if let Some(sync) = &failure.recovery {
            samples.add("sync_entries", sync.entries as f64);
            samples.add("sync_ms", sync.took_ms as f64);
        }
        let Some(failover) = failure.timed_failover() else { continue };
        samples.add(FAILOVER, failover.took_ms);
        let election = report.elections.iter().find(|election| election.result.coordinator == failover.coordinator);
        if let Some(election) = election {
            let election_ms = election.result.took_micros as f64 / 1000.0;
            samples.add("election_ms", election_ms);
            // A failover consists of detecting the failure and then electing a new coordinator.
            samples.add("detection_ms", failover.took_ms - election_ms);
            elections.push(&election.result);
        }
        let term = failover.coordinator.term.0;
        if let Some(counts) = report.election_messages.get(&term) {
            samples.add("election_messages", counts.values().map(|count| *count as f64).sum());
        }
    }
    elections
}

/// The values that one run measured for each figure.
#[derive(Default)]
struct Samples {
    by_key: BTreeMap<String, Vec<f64>>,
}

impl Samples {
    fn add(&mut self, key: &str, value: f64) {
        self.by_key.entry(key.to_owned()).or_default().push(value);
    }

    fn into_means(self) -> BTreeMap<String, f64> {
        let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
        self.by_key.into_iter().map(|(key, values)| (key, mean(&values))).collect()
    }
}
