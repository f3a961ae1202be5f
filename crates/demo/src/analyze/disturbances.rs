//! Finds what disturbed a run without being a part of its plan. Comparisons and sweeps show it beside their verdicts.
//!
//! A disturbance does not withhold a verdict, because it may be the experiment: a user can unplug a node on purpose.

use std::collections::BTreeSet;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::format_list;

use super::failure::NodeFailureReport;
use super::report::RunReport;
use crate::record::condition_list::NONE;

#[derive(Clone, Debug, Default)]
pub(crate) struct Disturbances {
    /// The nodes that were unavailable during the load, although no option asked for that.
    pub failed_nodes: BTreeSet<NodeId>,
    /// Whether the load generator was suspended or stalled.
    was_paused: bool,
}

impl Disturbances {
    pub fn of(report: &RunReport) -> Disturbances {
        let during_load = report.failures.iter().filter(|failure| failure.from_s < report.totals.duration_s);
        let unplanned = during_load.filter(|failure| !is_planned(failure, report));
        Disturbances { failed_nodes: unplanned.map(|failure| failure.node).collect(), was_paused: report.was_paused() }
    }

    /// Returns a phrase for each disturbance, e.g. `unplanned failure of node 2`.
    pub fn describe(&self) -> Vec<String> {
        let mut phrases = Vec::new();
        if !self.failed_nodes.is_empty() {
            let noun = if self.failed_nodes.len() == 1 { "node" } else { "nodes" };
            phrases.push(format!("unplanned failure of {noun} {}", format_list(&self.failed_nodes)));
        }
        if self.was_paused {
            phrases.push("demo suspended or stalled".to_owned());
        }
        phrases
    }
}

/// Returns whether the options of a run, or the settings of its nodes, asked for any failures.
pub(crate) fn plans_failures(report: &RunReport) -> bool {
    let mode = report.effective_conditions.text("failures");
    // A merged run can have several modes.
    keeps_nodes_down(report) || mode.contains("scenario") || mode.contains("random")
}

fn keeps_nodes_down(report: &RunReport) -> bool {
    report.effective_conditions.text("down") != NONE
}

fn is_planned(failure: &NodeFailureReport, report: &RunReport) -> bool {
    // The options cause only simulated failures, and never a crash, a shutdown or a partition.
    if !failure.is_injected() {
        return false;
    }
    let has_random_failures = report.effective_conditions.text("failures").contains("random");
    if keeps_nodes_down(report) && !has_random_failures {
        // `--down` fails its nodes before the load, and renews their failures in a long run.
        let mut before_load = report.failures.iter().take_while(|other| other.from_s < 0.0);
        return before_load.any(|other| other.node == failure.node);
    }
    plans_failures(report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analyze::failure::NodeUnavailabilityKind::{CutOff, Failed, Silent};
    use crate::analyze::report::RunReport;

    #[test]
    fn only_simulated_failures_that_an_option_asked_for_are_planned() {
        let failures = [(1, Failed, -1.0), (1, Failed, 2.0), (2, Failed, 3.0), (3, Silent, 4.0), (4, CutOff, 5.0)];
        let after_load = (5, Silent, 11.0);
        let mut report = RunReport::default();
        report.totals.duration_s = 10.0;
        for (node, loss, from_s) in failures.into_iter().chain([after_load]) {
            report.failures.push(NodeFailureReport { node: NodeId(node), loss, from_s, ..Default::default() });
        }
        for (mode, down, nodes) in
            [("none", 0, "1, 2, 3"), ("none", 1, "2, 3"), ("scenario", 0, "3"), ("random", 0, "3"), ("random", 1, "3")]
        {
            report.run.failures = mode.to_owned();
            report.conditions.down = down;
            assert_eq!(
                Disturbances::of(&report.clone().with_derived_conditions()).describe(),
                [format!("unplanned failure of nodes {nodes} and 4")]
            );
        }
    }
}
