//! Infers from a run's failures when the cluster had no coordinator, and what that meant for the placement of jobs.

use image_cloud_protocol::id::NodeId;

use super::leadership::Election;
use super::report::RunReport;

/// Returns the coordinator at the given time.
pub(super) fn coordinator_at(elections: &[Election], at_s: f64) -> Option<NodeId> {
    elections.iter().rfind(|election| election.at_s <= at_s).map(Election::coordinator)
}

fn is_down(report: &RunReport, node: NodeId, at_s: f64) -> bool {
    let mut failures = report.failures.iter().filter(|failure| failure.node == node);
    failures.any(|failure| (failure.from_s..failure.until_s.unwrap_or(f64::INFINITY)).contains(&at_s))
}

/// Returns a clause such as `1 of 2 nodes is not a majority`, unless a majority was up.
pub(super) fn describe_missing_majority(report: &RunReport, at_s: f64) -> Option<String> {
    let total = report.nodes.len();
    let up = report.nodes.iter().filter(|row| !is_down(report, row.node, at_s)).count();
    (total > 1 && 2 * up <= total).then(|| format!("{up} of {total} nodes is not a majority"))
}

/// Returns a clause that follows the clients' number of decisions. It is empty unless they made most decisions.
pub(crate) fn explain_client_decisions(report: &RunReport) -> String {
    let lacks_coordinator = |at_s: &f64| {
        let has_failed = coordinator_at(&report.elections, *at_s).is_some_and(|node| is_down(report, node, *at_s));
        has_failed || describe_missing_majority(report, *at_s).is_some()
    };
    let moments = (0..100).map(|percent| report.totals.duration_s * f64::from(percent) / 100.0);
    let percent = moments.filter(lacks_coordinator).count() as u64;
    let decisions = &report.load_balancing.decisions;
    // The time without a coordinator is the reason if it covers half of the clients' share of the decisions.
    let explains_half = 2 * percent * decisions.total >= 100 * decisions.by_clients;
    // Older reports have an empty policy.
    match report.conditions.placement.as_str() {
        _ if decisions.by_clients <= decisions.by_coordinator => String::new(),
        "load" | "" | "coordinator" if explains_half => {
            format!(", because there was no coordinator for {percent}% of the run")
        }
        "load" | "" => ", which choose by load themselves when asking would delay a job".to_owned(),
        "coordinator" => ", because the coordinator did not respond in time or its choice was unavailable".to_owned(),
        policy => format!(", because {policy} placement does not ask the coordinator"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analyze::narrative::summarize;
    use crate::test_fixtures::sample_report;

    /// The sample's coordinator, node 1, fails at 2 s for 2 s.
    fn report_without_successor(nodes: usize) -> RunReport {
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
            (60, "coordinator", 4.0, ", because there was no coordinator for 50% of the run"),
            (
                60,
                "coordinator",
                40.0,
                ", because the coordinator did not respond in time or its choice was unavailable",
            ),
            (60, "load", 40.0, ", which choose by load themselves when asking would delay a job"),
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
