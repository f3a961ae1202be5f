//! Pure comparison of each node's share of the requests with its share of the cluster's capacity. Equal counts are not
//! the goal: placement sends fewer jobs to a slow node on purpose.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{NodeId, NodeLoad};

use crate::analyze::report::RunReport;

/// Shares that differ by no more than this are considered equal.
const SHARE_TOLERANCE: f64 = 0.1;
/// With fewer requests, a single one shifts a share by more than half the tolerance, and could decide the verdict.
const MIN_REQUESTS: f64 = 2.0 / SHARE_TOLERANCE;

/// A node's fractions of the cluster's totals.
pub(crate) struct NodeShare {
    pub node: NodeId,
    /// The share of the successful responses.
    pub response_share: f64,
    /// The share of all requests, including those that failed on the node.
    request_share: f64,
    /// The number of requests that failed on the node.
    failed_count: u64,
    /// `None` if the nodes' speeds are unknown, e.g. because the demo did not start them.
    pub capacity_share: Option<f64>,
}

impl NodeShare {
    /// Returns how far the node's share of the requests is above its share of the capacity.
    fn excess(&self) -> Option<f64> {
        Some(self.request_share - self.capacity_share?)
    }
}

/// Returns one entry per row of `report.nodes`.
pub(crate) fn node_shares(report: &RunReport) -> Vec<NodeShare> {
    let capacities: Option<Vec<f64>> = report.nodes.iter().map(|row| capacity_in_jobs(report, row.node)).collect();
    let total_capacity: f64 = capacities.iter().flatten().sum();
    let total_failed: f64 = (0..report.nodes.len()).map(|index| failed_requests(report, index) as f64).sum();
    let total_requests = report.totals.successful as f64 + total_failed;

    let mut shares = Vec::new();
    for (index, row) in report.nodes.iter().enumerate() {
        let failed_count = failed_requests(report, index);
        shares.push(NodeShare {
            node: row.node,
            response_share: row.responses as f64 / report.totals.successful.max(1) as f64,
            request_share: (row.responses as f64 + failed_count as f64) / total_requests.max(1.0),
            failed_count,
            capacity_share: match &capacities {
                Some(capacities) if total_capacity > 0.0 => Some(capacities[index] / total_capacity),
                _ => None,
            },
        });
    }
    shares
}

fn failed_requests(report: &RunReport, node_index: usize) -> u64 {
    let Some(usage) = report.utilization() else { return 0 };
    usage.nodes.get(node_index).map_or(0, |node| node.failed_requests)
}

/// Estimates how many jobs a node could have completed: its workers × its uptime ÷ the time per job. Returns `None` if
/// links are emulated, because the estimate ignores the network, and for attached nodes, whose computers may differ.
fn capacity_in_jobs(report: &RunReport, node: NodeId) -> Option<f64> {
    let has_emulated_links = !report.conditions.latency_ms.is_empty() || !report.conditions.bandwidth_mbit.is_empty();
    if has_emulated_links || !report.run.attached.is_empty() {
        return None;
    }
    let conditions = report.conditions.nodes.iter().find(|conditions| conditions.node == node)?;
    let simulated_delay_ms = conditions.delay_ms? as f64;
    let job_ms = simulated_delay_ms + work_ms(report)?.max(1.0);
    let workers = worker_limit(report, node).unwrap_or(conditions.workers);
    Some(f64::from(workers) * uptime_s(report, node) * 1000.0 / job_ms)
}

fn worker_limit(report: &RunReport, node: NodeId) -> Option<u32> {
    report.utilization()?.nodes.iter().find(|usage| usage.node == node)?.worker_limit
}

/// Estimates the real work of a job, which is the same on all local nodes. The fastest response did not wait in a queue,
/// so its latency is about that work plus the node's simulated delay.
fn work_ms(report: &RunReport) -> Option<f64> {
    let estimates = report.conditions.nodes.iter().filter_map(|conditions| {
        let latency = report.by_node.get(&conditions.node)?.latency_ms.as_ref()?;
        Some(latency.min - conditions.delay_ms? as f64)
    });
    estimates.reduce(f64::min)
}

fn uptime_s(report: &RunReport, node: NodeId) -> f64 {
    let end_s = report.totals.duration_s;
    let mut down_s = 0.0;
    for failure in report.failures.iter().filter(|failure| failure.node == node) {
        // Clip the failure to the load, which runs from 0 to `end_s`.
        let from_s = failure.from_s.max(0.0);
        let until_s = failure.active_again_s.unwrap_or(end_s).min(end_s);
        down_s += (until_s - from_s).max(0.0);
    }
    (end_s - down_s).max(0.0)
}

pub(crate) fn format_share(share: f64) -> String {
    if share > 0.0 && share < 0.01 { "<1%".to_owned() } else { format!("{:.0}%", share * 100.0) }
}

/// Describes how the responses were distributed. Returns `None` if there is nothing to compare.
pub(crate) fn describe_balance(report: &RunReport) -> Option<String> {
    // The "share" workload mostly views images. Views all go to the coordinator, so they are not balanced.
    if report.nodes.len() < 2 || report.totals.successful == 0 || report.run.is_sharing() {
        return None;
    }
    let shares = node_shares(report);
    let responses = shares.iter().map(|share| format_share(share.response_share)).collect::<Vec<_>>().join(", ");

    if shares.iter().any(|share| share.capacity_share.is_none()) {
        // The capacities are unknown, so the balance cannot be judged.
        return Some(format!("Responses by node: {responses}."));
    }
    if (report.totals.requests as f64) < MIN_REQUESTS {
        return Some(format!("Responses by node: {responses}; more requests would show the balance."));
    }
    let Some(outlier) = find_outlier(&shares) else {
        return Some(format!("Responses by node: {responses}, in line with capacity."));
    };

    let received = format_share(outlier.request_share);
    let capacity = format_share(outlier.capacity_share?);
    let failed =
        if outlier.failed_count > 0 { format!("; {} of them failed", outlier.failed_count) } else { String::new() };
    let imbalance =
        format!("Node {} received {received} of the requests with {capacity} of the capacity", outlier.node);
    Some(format!("{imbalance}{failed}. Responses by node: {responses}."))
}

/// Names the loads that the nodes had besides their jobs. Returns `None` if there were none.
pub(crate) fn describe_simulated_loads(loads: &BTreeMap<NodeId, NodeLoad>) -> Option<String> {
    if loads.is_empty() {
        return None;
    }
    let loads: Vec<String> = loads.iter().map(|(node, load)| format!("node {node} +{load}")).collect();
    Some(format!("Simulated and added load at the start: {}.", loads.join(", ")))
}

/// Returns a node that is outside the tolerance: the most overloaded one, because it slows requests down, or else the
/// most underused one.
fn find_outlier(shares: &[NodeShare]) -> Option<&NodeShare> {
    let mut by_excess: Vec<_> = shares.iter().filter_map(|share| Some((share, share.excess()?))).collect();
    by_excess.sort_by(|(_, left), (_, right)| left.total_cmp(right));
    let extremes = [*by_excess.last()?, *by_excess.first()?];
    let (share, _) = extremes.into_iter().find(|(_, excess)| excess.abs() > SHARE_TOLERANCE)?;
    Some(share)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::node_stats::NodeConditions;
    use crate::test_fixtures::{build_report, success_record};

    /// Describes a run in which the nodes, with delays of 50, 50 and 500 ms, served `counts` requests.
    fn describe(counts: [u64; 3], is_delay_known: bool) -> String {
        let nodes = [(1, 50), (2, 50), (3, 500)];
        let per_node = nodes.into_iter().zip(counts);
        let records: Vec<_> = per_node
            .flat_map(|((node, ms), count)| (0..count).map(move |index| success_record(index, node, 0, ms + 2)))
            .collect();
        let mut report = build_report(&[], &[], &records, None);
        let conditions =
            |(node, ms)| NodeConditions { node: NodeId(node), workers: 2, delay_ms: is_delay_known.then_some(ms) };
        report.conditions.nodes = nodes.map(conditions).into();
        describe_balance(&report).unwrap()
    }

    #[test]
    fn balance_is_judged_by_capacity() {
        assert_eq!(describe([48, 47, 5], true), "Responses by node: 48%, 47%, 5%, in line with capacity.");
        assert_eq!(
            describe([20, 20, 20], true),
            "Node 3 received 33% of the requests with 5% of the capacity. Responses by node: 33%, 33%, 33%."
        );
        assert!(describe([1, 0, 1], true).contains("more requests"));
        assert_eq!(describe([20, 20, 20], false), "Responses by node: 33%, 33%, 33%.");
    }

    #[test]
    fn named_node_is_outside_the_tolerance() {
        let capacity_percent = [47.5, 47.5, 4.9];
        for first in (20..=70).step_by(5) {
            for third in [1, 6, 12, 20] {
                let counts = [first, 100 - first - third, third];
                let text = describe(counts, true);
                let outliers: Vec<usize> =
                    (0..3).filter(|&index| (counts[index] as f64 - capacity_percent[index]).abs() > 10.0).collect();
                let names_outlier = outliers.iter().any(|index| text.starts_with(&format!("Node {}", index + 1)));
                assert_eq!(names_outlier, !outliers.is_empty(), "{counts:?}: {text}");
                assert_eq!(text.contains("in line"), outliers.is_empty(), "{counts:?}: {text}");
            }
        }
    }

    #[test]
    fn shares_allow_for_downtime_worker_limits_and_failed_requests() {
        let mut report = crate::test_fixtures::sample_report();
        report.totals.duration_s = 10.0;
        report.failures[0].from_s = -1.0;
        report.failures[0].active_again_s = Some(5.0);
        for (node, workers) in [(1, 2), (2, 9), (3, 6)] {
            report.conditions.nodes.push(NodeConditions { node: NodeId(node), workers, delay_ms: Some(0) });
        }
        let usage = &mut report.concurrency.as_mut().unwrap().utilization.nodes;
        usage[0].failed_requests = 40;
        usage[1].worker_limit = Some(3);
        // The nodes have 10, 30 and 60 worker-seconds, and each served 20 requests.
        let text = describe_balance(&report).unwrap();
        assert!(text.contains("1 received 60% of the requests with 10% of the capacity; 40 of them failed"), "{text}");
    }
}
