//! Chooses the figures that a sweep shows, depending on which options it varies. A figure is one number per run, such
//! as the throughput or the failover time.

use std::collections::BTreeSet;

use image_cloud_protocol::id::NodeId;

use super::axis::Axis;
use super::measurements::{
    FAILOVER, LINEAR, OFFERED, P95, RunMeasurements, THROUGHPUT, WINNER_LOAD, busy_key, share_key,
};
use super::plan::SweepPlan;
use crate::format::format_value;

/// Every chart that a sweep may write.
pub const CHART_NAMES: [&str; 10] = [
    "sweep",
    "throughput",
    "p95",
    "utilization",
    "winner-load",
    "failover",
    "messages",
    "failed",
    "sync-entries",
    "sync-time",
];

/// The chart that only a comparison writes.
pub const SHARES_CHART: &str = "shares";

/// Related figures, which share a chart.
pub struct FigureGroup {
    /// The chart is written to `<file_stem>.svg`.
    pub file_stem: &'static str,
    pub title: &'static str,
    pub unit: &'static str,
    /// The name of each figure in JSON and CSV, and its label.
    pub figures: Vec<(String, String)>,
}

impl FigureGroup {
    pub fn format(&self, value: f64) -> String {
        if matches!(self.unit, "count" | "entries" | "%") { format!("{value:.0}") } else { format_value(value) }
    }

    /// Explains why finished runs can lack all of the group's figures.
    pub fn reason_for_no_data(&self) -> &'static str {
        match self.file_stem {
            "utilization" => "utilization was not measured, so repeat the runs for a few seconds each",
            "winner-load" | "failover" | "messages" => "no failover was measured",
            "sync-entries" | "sync-time" => "no state sync was measured",
            _ => "no request succeeded",
        }
    }
}

/// Returns the groups to show. The first two are the throughput and P95.
pub fn choose_groups(plan: &SweepPlan, runs: &[&RunMeasurements]) -> Vec<FigureGroup> {
    let mut throughput = vec![(THROUGHPUT, "Achieved")];
    if plan.varies(Axis::RATE) {
        throughput.push((OFFERED, "Offered"));
    }
    if plan.varies(Axis::NODES) {
        throughput.push((LINEAR, "Linear scaling"));
    }
    let mut groups = vec![
        new_group("throughput", "Throughput", "req/s", &throughput),
        new_group("p95", "P95 latency", "ms", &[(P95, "P95")]),
    ];

    let nodes: BTreeSet<NodeId> = runs.iter().flat_map(|run| run.nodes.iter().copied()).collect();
    if plan.varies(Axis::DIRECTORY) {
        let figures = nodes.iter().map(|node| (share_key(*node), format!("Node {node}"))).collect();
        groups.push(FigureGroup { file_stem: SHARES_CHART, title: "Share of the responses", unit: "%", figures });
    }
    if plan.varies(Axis::PLACEMENT) || plan.varies(Axis::DIRECTORY) {
        let figures = nodes.into_iter().map(|node| (busy_key(node), format!("Node {node} busy"))).collect();
        groups.push(FigureGroup { file_stem: "utilization", title: "Utilization of the workers", unit: "%", figures });
    }
    if plan.varies(Axis::ELECTION) {
        groups.push(new_group(
            "winner-load",
            "Load of the new coordinator",
            "jobs/worker",
            &[(WINNER_LOAD, "Winner's load")],
        ));
    }
    if runs.iter().any(|run| run.plans_failures) {
        let parts = [(FAILOVER, "Failover"), ("detection_ms", "Detection"), ("election_ms", "Election")];
        groups.push(new_group("failover", "Failover time", "ms", &parts));
        groups.push(new_group("messages", "Messages per election", "count", &[("election_messages", "Messages")]));
        if !plan.varies(Axis::ELECTION) {
            groups.push(new_group("failed", "Failed requests", "count", &[("failed_requests", "Failed requests")]));
            groups.push(new_group("sync-entries", "State sync", "entries", &[("sync_entries", "State sync")]));
            groups.push(new_group("sync-time", "State sync", "ms", &[("sync_ms", "State sync")]));
        }
    }
    debug_assert!(groups.iter().all(|group| CHART_NAMES.contains(&group.file_stem) || group.file_stem == SHARES_CHART));
    groups
}

fn new_group(
    file_stem: &'static str,
    title: &'static str,
    unit: &'static str,
    figures: &[(&str, &str)],
) -> FigureGroup {
    let figures = figures.iter().map(|&(key, label)| (key.to_owned(), label.to_owned())).collect();
    FigureGroup { file_stem, title, unit, figures }
}
