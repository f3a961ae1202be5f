//! The figures that a sweep takes from the report of each run.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionResult;

use crate::analyze::bottleneck::is_limited_by_processors;
use crate::analyze::report::{Bottleneck, LoadTestReport, LoadTestTotals, RunReport};
use crate::analyze::target_rate::is_rate_sustained;
use crate::record::metrics::LoadTestMetrics;
use crate::record::settings::LoadTestSettings;

pub const THROUGHPUT: &str = "requests_per_sec";
pub const P95: &str = "p95_ms";
pub const FAILOVER: &str = "failover_ms";
pub const WINNER_LOAD: &str = "winner_load";
/// The throughput of the smallest cluster, scaled to the number of nodes.
pub const LINEAR: &str = "linear_requests_per_sec";
pub const OFFERED: &str = "offered_requests_per_sec";

pub fn busy_key(node: NodeId) -> String {
    format!("node_{node}_busy_percent")
}

/// The part of a run's report that a sweep keeps.
#[derive(Clone, Debug, Default)]
pub struct RunMeasurements {
    pub run: LoadTestSettings,
    pub placement: String,
    pub down: u16,
    pub metrics: LoadTestMetrics,
    pub totals: LoadTestTotals,
    /// The number of load-balancing decisions.
    pub decisions: u64,
    pub limited_by: Bottleneck,
    pub sustained: Option<bool>,
    pub is_processor_limited: bool,
    pub has_delay: bool,
    pub was_paused: bool,
    pub nodes: Vec<NodeId>,
    pub figures: BTreeMap<String, f64>,
    pub winners: Vec<Winner>,
}

impl RunMeasurements {
    /// Whether `--rate` may have set the throughput.
    pub fn follows_rate(&self) -> bool {
        self.run.rate.is_some() && self.sustained != Some(false)
    }
}

impl From<RunReport> for RunMeasurements {
    fn from(report: RunReport) -> RunMeasurements {
        let (sustained, is_processor_limited) = (is_rate_sustained(&report), is_limited_by_processors(&report));
        let ((figures, winners), nodes) = (measure(&report), report.nodes.iter().map(|row| row.node).collect());
        let was_paused = report.was_paused();
        let LoadTestReport { run, conditions, metrics, totals, load_balancing, concurrency, .. } = report.base;
        let limited_by = concurrency.map(|run| run.limited_by).unwrap_or_default();
        RunMeasurements {
            run,
            was_paused,
            has_delay: conditions.nodes.iter().any(|node| node.delay_ms > Some(0)),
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

/// Returns a run's figures, each a mean over its failures if there were several, and the winners of its failovers.
/// Without failures, the first election counts.
fn measure(report: &RunReport) -> (BTreeMap<String, f64>, Vec<Winner>) {
    let mut samples = BTreeMap::<String, Vec<f64>>::new();
    let mut add = |key: &str, value: Option<f64>| samples.entry(key.to_owned()).or_default().extend(value);
    add(THROUGHPUT, Some(report.metrics.requests_per_sec));
    add(P95, report.metrics.latency_ms.as_ref().map(|ms| ms.p95));
    add(OFFERED, report.run.rate);
    add("failed_requests", Some(report.totals.failed as f64));
    for node in report.utilization().iter().flat_map(|usage| &usage.nodes) {
        add(&busy_key(node.node), node.workers_busy.map(|busy| busy * 100.0));
    }
    let mut elections: Vec<&ElectionResult> = Vec::new();
    for failure in &report.failures {
        add("sync_entries", failure.recovery.as_ref().map(|sync| sync.entries as f64));
        add("sync_ms", failure.recovery.as_ref().map(|sync| sync.took_ms as f64));
        let Some(failover) = failure.timed_failover() else { continue };
        let result = report
            .elections
            .iter()
            .map(|election| &election.result)
            .find(|result| result.coordinator == failover.coordinator);
        let election_ms = result.map(|result| result.took_micros as f64 / 1000.0);
        add(FAILOVER, Some(failover.took_ms));
        add("election_ms", election_ms);
        add("detection_ms", election_ms.map(|ms| failover.took_ms - ms));
        let messages = report.added.election_messages.get(&failover.coordinator.term.0);
        add("election_messages", messages.map(|counts| counts.values().map(|count| *count as f64).sum()));
        elections.extend(result);
    }
    if report.failures.is_empty() {
        elections.extend(report.elections.first().map(|election| &election.result));
    }
    let winners = elections.into_iter().filter_map(|result| {
        let node = result.handed_over_to.unwrap_or(result.coordinator.node);
        let mut candidates = result
            .standings
            .iter()
            .filter(|standing| result.vacancy.is_none_or(|old| old.node != standing.member.node));
        let load = candidates.clone().find(|standing| standing.member.node == node)?.load;
        add(WINNER_LOAD, Some(load.into()));
        Some(Winner { node, was_least_loaded: candidates.all(|standing| standing.load >= load) })
    });
    let winners = winners.collect();
    let measured = samples.into_iter().filter(|(_, values)| !values.is_empty());
    (measured.map(|(key, values)| (key, values.iter().sum::<f64>() / values.len() as f64)).collect(), winners)
}
