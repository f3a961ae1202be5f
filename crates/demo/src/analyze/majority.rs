//! Infers from a run's failures when the cluster had no coordinator, and what that meant for the placement of jobs.

use std::collections::BTreeSet;

use image_cloud_base::id::NodeId;
use image_cloud_client::jobs::PlacementPolicy;

use super::narrative::coordinator_at;
use super::report::LoadTestReport;

/// The run is examined at this many moments, which gives its shares to the nearest percent.
const SAMPLES: u32 = 100;

fn nodes_down_at(report: &LoadTestReport, at_s: f64) -> BTreeSet<NodeId> {
    let started = report.failures.iter().filter(|failure| failure.from_s <= at_s);
    started.filter(|failure| failure.until_s.is_none_or(|until_s| at_s < until_s)).map(|failure| failure.node).collect()
}

/// Returns a clause such as `1 of 2 nodes is not a majority`, unless a majority was up.
pub(super) fn describe_missing_majority(report: &LoadTestReport, at_s: f64) -> Option<String> {
    let total = report.nodes.len();
    let up = total.saturating_sub(nodes_down_at(report, at_s).len());
    let verb = if up == 1 { "is" } else { "are" };
    (total > 1 && 2 * up <= total).then(|| format!("{up} of {total} nodes {verb} not a majority"))
}

fn lacks_coordinator(report: &LoadTestReport, at_s: f64) -> bool {
    let is_down = |coordinator| nodes_down_at(report, at_s).contains(&coordinator);
    describe_missing_majority(report, at_s).is_some() || coordinator_at(&report.elections, at_s).is_some_and(is_down)
}

/// Returns a clause that follows the clients' number of decisions. It is empty unless they made most decisions.
pub(crate) fn explain_client_decisions(report: &LoadTestReport) -> String {
    let decisions = &report.load_balancing.decisions;
    if decisions.by_clients <= decisions.by_coordinator {
        return String::new();
    }
    let policy = &report.conditions.placement;
    if !policy.is_empty() && policy != PlacementPolicy::Load.as_str() {
        return format!(", because {policy} placement does not ask the coordinator");
    }
    let moments = (0..SAMPLES).map(|sample| report.totals.duration_s * (f64::from(sample) + 0.5) / f64::from(SAMPLES));
    let percent = moments.filter(|at_s| lacks_coordinator(report, *at_s)).count() as u64;
    // The missing coordinator is the reason if it accounts for at least half of the clients' share.
    if 2 * percent * decisions.total >= 100 * decisions.by_clients {
        return format!(", because there was no coordinator for {percent}% of the run");
    }
    ", which choose by the same rule when asking would delay a job".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analyze::narrative::summarize;
    use crate::test_fixtures::sample_report;

    /// The sample's coordinator, node 1, fails at 2 s for 2 s.
    fn report_without_successor(nodes: usize) -> LoadTestReport {
        let mut report = sample_report();
        report.nodes.truncate(nodes);
        report.elections.truncate(1);
        report.failures[0].failover = None;
        report
    }

    #[test]
    fn summary_names_a_missing_majority() {
        let story = |nodes| summarize(&report_without_successor(nodes)).join(" ");
        assert!(story(2).contains("No other node took over, because 1 of 2 nodes is not a majority."), "{}", story(2));
        assert!(!story(3).contains("majority") && !story(1).contains("majority"));
    }

    #[test]
    fn client_decisions_are_explained_only_if_they_are_the_most() {
        for (by_clients, policy, duration_s, expected) in [
            (50, "load", 4.0, ""),
            (100, "round-robin", 4.0, ", because round-robin placement does not ask the coordinator"),
            (60, "load", 4.0, ", because there was no coordinator for 50% of the run"),
            (60, "load", 40.0, ", which choose by the same rule when asking would delay a job"),
        ] {
            let mut report = report_without_successor(2);
            report.totals.duration_s = duration_s;
            report.conditions.placement = policy.to_owned();
            let decisions = &mut report.load_balancing.decisions;
            (decisions.total, decisions.by_clients, decisions.by_coordinator) = (100, by_clients, 100 - by_clients);
            assert_eq!(explain_client_decisions(&report), expected);
        }
    }
}
