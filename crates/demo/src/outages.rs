//! Pure reconstruction of a run's elections and failures from node events, unresponsive periods and request records.
//!
//! Two metrics measure the impact of a failure:
//! * *Cluster window*: the longest interval without any successful response, between the start of the failure and the
//!   node becoming Active again. It measures total unavailability.
//! * *Longest wait*: the longest time until an affected request succeeded on another node. A request is affected if one
//!   of its attempts failed on the node while it was down. The time is measured from the start of the failure or the
//!   send time, whichever is later. It measures the worst delay for a single user.

use std::collections::BTreeSet;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::NodeState;
use serde::Serialize;

use crate::request_record::{LoadRequestRecord, RequestSample};

/// A confirmed election. Times are seconds since the load started, so the first election's time is negative.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Election {
    /// When Raft confirmed the election.
    pub at_s: f64,
    /// The winner, initiator, cause, node loads, votes and duration.
    #[serde(flatten)]
    pub result: ElectionResult,
}

impl Election {
    /// Returns the winner.
    pub fn coordinator(&self) -> NodeId {
        self.result.coordinator.node
    }
}

/// How a node became unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeUnavailabilityKind {
    /// The demo or an operator killed the node or injected a simulated failure.
    Failed,
    /// The node was partitioned from all its peers.
    CutOff,
    /// The node stopped responding without an explanatory event, e.g. because it was killed externally.
    Silent,
}

impl NodeUnavailabilityKind {
    /// Returns the verb phrase for a sentence such as "node 1 failed".
    pub const fn verb(self) -> &'static str {
        match self {
            NodeUnavailabilityKind::Failed => "failed",
            NodeUnavailabilityKind::CutOff => "was partitioned",
            NodeUnavailabilityKind::Silent => "stopped responding",
        }
    }
}

/// One failure of one node. Times are seconds since the load started.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeFailureReport {
    /// The node that failed.
    pub node: NodeId,
    /// The kind of failure.
    pub loss: NodeUnavailabilityKind,
    /// Whether the node was the coordinator when it failed.
    pub was_coordinator: bool,
    /// The reason reported by the node. It includes the requested duration, although the failure may have ended sooner.
    pub why: String,
    pub from_s: f64,
    /// When the node started recovering. `None` if the run ended first.
    pub until_s: Option<f64>,
    /// When the node became Active again.
    pub active_again_s: Option<f64>,
    /// The cluster window. `None` if the node failed after the load ended.
    pub cluster_window_ms: Option<f64>,
    /// Number of affected requests.
    pub touched: u64,
    /// Number of affected requests that ultimately failed.
    pub touched_and_failed: u64,
    /// The longest wait. `None` if no affected request succeeded.
    pub longest_wait_ms: Option<f64>,
    /// How the node caught up.
    pub recovery: Option<NodeCatchUpStats>,
}

/// How a node caught up after a failure.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeCatchUpStats {
    /// The node that served the `StateSync`.
    pub from: Option<NodeId>,
    /// Number of log entries the node had missed.
    pub entries: u64,
    /// Time from the end of the failure until the node was Active.
    pub took_ms: u64,
}

/// Converts a wall-clock time to seconds since the load started. Negative before the load.
pub fn seconds_since(start_unix_ms: u64, at_unix_ms: u64) -> f64 {
    (at_unix_ms as f64 - start_unix_ms as f64) / 1000.0
}

/// A period during which a node did not respond to the observer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsivePeriod {
    pub node: NodeId,
    /// Time of the last response before the period, in Unix milliseconds.
    pub from_unix_ms: u64,
    /// Time of the first response after the period, if any.
    pub until_unix_ms: Option<u64>,
}

/// Returns the run's elections, oldest first. Of those before the load, only the last is kept, since it determined the
/// initial coordinator.
pub fn extract_elections(events: &[NodeEvent], start_unix_ms: u64) -> Vec<Election> {
    let mut elections: Vec<Election> = events
        .iter()
        .filter_map(|event| match &event.what {
            NodeEventKind::Elected(result) => {
                Some(Election { at_s: seconds_since(start_unix_ms, event.at_unix_ms), result: result.clone() })
            }
            _ => None,
        })
        .collect();
    elections.sort_by(|left, right| {
        left.at_s.total_cmp(&right.at_s).then(left.result.coordinator.cmp(&right.result.coordinator))
    });
    let before_load = elections.partition_point(|election| election.at_s < 0.0);
    elections.split_off(before_load.saturating_sub(1))
}

/// Returns the run's failures, oldest first. Most come from node events; the rest are inferred from unresponsive
/// periods.
pub fn extract_failures(
    events: &[NodeEvent],
    unresponsive: &[UnresponsivePeriod],
    records: &[LoadRequestRecord],
    start_unix_ms: u64,
) -> Vec<NodeFailureReport> {
    measure_failures(events, unresponsive, RequestSample::in_completion_order(records), start_unix_ms)
}

/// Like [`extract_failures`], in one pass over a stream of requests in order of completion.
pub fn measure_failures(
    events: &[NodeEvent],
    unresponsive: &[UnresponsivePeriod],
    samples: impl IntoIterator<Item = RequestSample>,
    start_unix_ms: u64,
) -> Vec<NodeFailureReport> {
    let mut sorted: Vec<&NodeEvent> = events.iter().collect();
    sorted.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
    let mut outages: Vec<NodeOutage> = sorted.iter().filter_map(|event| reported_outage(event, &sorted)).collect();
    outages.extend(partition_outages(&sorted));
    let is_unexplained = |period: &&UnresponsivePeriod| {
        let period_end = period.until_unix_ms.unwrap_or(u64::MAX);
        let overlaps_period = |outage: &NodeOutage| {
            let until = outage.active_again.unwrap_or(u64::MAX);
            outage.node == period.node && outage.from <= period_end && period.from_unix_ms <= until
        };
        !outages.iter().any(overlaps_period)
    };
    let unexplained: Vec<NodeOutage> =
        unresponsive.iter().filter(is_unexplained).map(|period| unreported_outage(*period, &sorted)).collect();
    outages.extend(unexplained);
    outages.retain(|outage| outage.active_again.is_none_or(|at| at > start_unix_ms));
    outages.sort_by_key(|outage| (outage.from, outage.node));

    let failures = outages.into_iter().map(|outage| describe_outage(outage, &sorted, start_unix_ms)).collect();
    measure_impact(failures, samples)
}

/// A period during which a node was unavailable. Times are Unix milliseconds.
struct NodeOutage {
    node: NodeId,
    kind: NodeUnavailabilityKind,
    reason: String,
    from: u64,
    until: Option<u64>,
    active_again: Option<u64>,
    recovery: Option<NodeCatchUpStats>,
}

/// Reconstructs the outage that starts at `start` from the failed node's events. Returns `None` if `start` is not a
/// failure.
fn reported_outage(start: &NodeEvent, sorted: &[&NodeEvent]) -> Option<NodeOutage> {
    let NodeEventKind::StateChanged { to: NodeState::Failed, why, .. } = &start.what else { return None };
    // Order by time first: sequence numbers restart after a node is killed.
    let order = |event: &NodeEvent| (event.at_unix_ms, event.seq);
    let later = || sorted.iter().filter(|event| event.node == start.node && order(event) > order(start));
    let is_failure =
        |event: &NodeEvent| matches!(event.what, NodeEventKind::StateChanged { to: NodeState::Failed, .. });
    let during_outage = || later().take_while(|event| !is_failure(event));
    let change_to = |state: NodeState| {
        let is_transition =
            |event: &NodeEvent| matches!(event.what, NodeEventKind::StateChanged { to, .. } if to == state);
        during_outage().find(|event| is_transition(event)).map(|event| event.at_unix_ms)
    };
    let recovery = during_outage().find_map(|event| match event.what {
        NodeEventKind::Recovered { from, entries, took_ms } => Some(NodeCatchUpStats { from, entries, took_ms }),
        _ => None,
    });
    // Failing again before becoming Active ends this outage and starts a new one.
    let next_failure = later().find(|event| is_failure(event)).map(|event| event.at_unix_ms);
    let active_again = change_to(NodeState::Active).or(next_failure);
    Some(NodeOutage {
        node: start.node,
        kind: NodeUnavailabilityKind::Failed,
        reason: why.clone(),
        from: start.at_unix_ms,
        // A killed node restarts in the Recovering state without emitting an event, so fall back to when it became
        // Active.
        until: change_to(NodeState::Recovering).or(active_again),
        active_again,
        recovery,
    })
}

/// Returns the outages of nodes partitioned from all peers. Such an outage ends when the first link is restored.
fn partition_outages(sorted: &[&NodeEvent]) -> Vec<NodeOutage> {
    let nodes: BTreeSet<NodeId> = sorted.iter().map(|event| event.node).collect();
    let mut outages: Vec<NodeOutage> = Vec::new();
    for event in sorted {
        let cut = match &event.what {
            NodeEventKind::LinkFaults { faults } => faults.iter().filter(|fault| fault.is_cut()).count(),
            // A restarted process has no link faults and emits no event for that.
            NodeEventKind::StateChanged { to: NodeState::Active, .. } => 0,
            _ => continue,
        };
        let is_isolated = nodes.len() > 2 && cut + 1 >= nodes.len();
        let ongoing = outages.iter_mut().find(|outage| outage.node == event.node && outage.until.is_none());
        match (ongoing, is_isolated) {
            (Some(outage), false) => {
                (outage.until, outage.active_again) = (Some(event.at_unix_ms), Some(event.at_unix_ms));
            }
            (None, true) => outages.push(NodeOutage {
                node: event.node,
                kind: NodeUnavailabilityKind::CutOff,
                reason: "partitioned from all other nodes".to_owned(),
                from: event.at_unix_ms,
                until: None,
                active_again: None,
                recovery: None,
            }),
            _ => {}
        }
    }
    outages
}

/// Builds the outage of a node that stopped responding without an explanatory event.
fn unreported_outage(period: UnresponsivePeriod, sorted: &[&NodeEvent]) -> NodeOutage {
    let becomes_active = |event: &&&NodeEvent| {
        let is_same_node_later = event.node == period.node && event.at_unix_ms >= period.from_unix_ms;
        is_same_node_later && matches!(event.what, NodeEventKind::StateChanged { to: NodeState::Active, .. })
    };
    let active = sorted.iter().find(becomes_active).map(|event| event.at_unix_ms);
    NodeOutage {
        node: period.node,
        kind: NodeUnavailabilityKind::Silent,
        reason: "stopped responding".to_owned(),
        from: period.from_unix_ms,
        until: period.until_unix_ms,
        active_again: period.until_unix_ms.map(|until| active.unwrap_or(until).max(until)),
        recovery: None,
    }
}

/// Converts an outage to a report without its impact on requests.
fn describe_outage(outage: NodeOutage, sorted: &[&NodeEvent], start_unix_ms: u64) -> NodeFailureReport {
    let seconds = |at: u64| seconds_since(start_unix_ms, at);
    let NodeOutage { node, kind: loss, reason: why, from, until, active_again, recovery } = outage;
    let (from_s, active_again_s) = (seconds(from), active_again.map(seconds));
    NodeFailureReport {
        node,
        loss,
        was_coordinator: coordinator_at(sorted, from) == Some(node),
        why,
        from_s,
        until_s: until.map(seconds),
        active_again_s,
        cluster_window_ms: None,
        touched: 0,
        touched_and_failed: 0,
        longest_wait_ms: None,
        recovery,
    }
}

/// Fills in the impact of each failure on requests.
fn measure_impact(
    mut failures: Vec<NodeFailureReport>,
    samples: impl IntoIterator<Item = RequestSample>,
) -> Vec<NodeFailureReport> {
    if failures.is_empty() {
        return failures;
    }
    let new_meter = |failure: &NodeFailureReport| {
        ResponseGapMeter::new(failure.from_s, failure.active_again_s.unwrap_or(f64::INFINITY))
    };
    let mut meters: Vec<ResponseGapMeter> = failures.iter().map(new_meter).collect();
    let mut end_s: f64 = 0.0;
    for sample in samples {
        let finished_s = sample.finished.as_secs_f64();
        end_s = end_s.max(finished_s);
        if sample.successful_node.is_some() {
            meters.iter_mut().for_each(|meter| meter.record(finished_s));
        }
        if !sample.failed_nodes.is_empty() {
            failures.iter_mut().for_each(|failure| count_if_affected(failure, &sample));
        }
    }
    for (failure, meter) in failures.iter_mut().zip(meters) {
        failure.cluster_window_ms = meter.longest_ms(end_s);
    }
    failures
}

/// Returns the coordinator with the highest term in all events up to the given time, including the failed node's
/// events.
fn coordinator_at(sorted: &[&NodeEvent], at_unix_ms: u64) -> Option<NodeId> {
    sorted
        .iter()
        .take_while(|event| event.at_unix_ms <= at_unix_ms)
        .filter_map(|event| match &event.what {
            NodeEventKind::Elected(result) => Some(result.coordinator),
            NodeEventKind::CoordinatorKnown { coordinator } => Some(*coordinator),
            _ => None,
        })
        .max_by_key(|leadership| leadership.term)
        .map(|leadership| leadership.node)
}

/// Completion times of successful requests, in seconds since the load started.
pub struct ResponseTimestamps {
    /// Sorted in ascending order.
    timestamps: Vec<f64>,
    /// When the last request succeeded or failed.
    pub end: f64,
}

impl ResponseTimestamps {
    pub fn from_records(records: &[LoadRequestRecord]) -> ResponseTimestamps {
        let successful = records.iter().filter(|record| record.successful_node().is_some());
        let mut timestamps: Vec<f64> = successful.map(|record| record.finished.as_secs_f64()).collect();
        timestamps.sort_by(f64::total_cmp);
        let end = records.iter().map(|record| record.finished.as_secs_f64()).fold(0.0, f64::max);
        ResponseTimestamps { timestamps, end }
    }

    /// Returns the longest gap between responses from `from_s` to `until_s` or the end of the load, whichever is
    /// earlier. Returns `None` if the load ended before `from_s`.
    pub fn longest_gap_ms(&self, from_s: f64, until_s: f64) -> Option<f64> {
        let mut meter = ResponseGapMeter::new(from_s, until_s);
        self.timestamps.iter().for_each(|at| meter.record(*at));
        meter.longest_ms(self.end)
    }
}

/// Measures the longest gap between responses in a time range. Times are seconds since the load started.
pub(crate) struct ResponseGapMeter {
    from_s: f64,
    until_s: f64,
    previous_s: f64,
    longest_s: f64,
}

impl ResponseGapMeter {
    pub fn new(from_s: f64, until_s: f64) -> ResponseGapMeter {
        ResponseGapMeter { from_s, until_s, previous_s: from_s, longest_s: 0.0 }
    }

    /// Records a response. Responses must be recorded in order of arrival.
    pub fn record(&mut self, at_s: f64) {
        if (self.previous_s..self.until_s).contains(&at_s) {
            self.longest_s = self.longest_s.max(at_s - self.previous_s);
            self.previous_s = at_s;
        }
    }

    /// Returns the longest gap before the load ended at `end_s`, or `None` if it ended before the range.
    pub fn longest_ms(&self, end_s: f64) -> Option<f64> {
        let until_s = self.until_s.min(end_s);
        (self.from_s < until_s).then(|| self.longest_s.max(until_s - self.previous_s) * 1000.0)
    }
}

fn count_if_affected(failure: &mut NodeFailureReport, sample: &RequestSample) {
    let sent = sample.finished.saturating_sub(sample.service_time).as_secs_f64();
    let finished = sample.finished.as_secs_f64();
    let overlaps = sent <= failure.until_s.unwrap_or(f64::INFINITY) && finished >= failure.from_s;
    if !overlaps || !sample.failed_nodes.contains(&failure.node) {
        return;
    }
    failure.touched += 1;
    if sample.successful_node.is_some() {
        let wait_ms = (finished - sent.max(failure.from_s)) * 1000.0;
        failure.longest_wait_ms = Some(failure.longest_wait_ms.unwrap_or(0.0).max(wait_ms));
    } else {
        failure.touched_and_failed += 1;
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::election::ElectionCause;
    use image_cloud_base::protocol::network_faults::NetworkLinkFault;
    use image_cloud_client::JobPlacementSource;

    use super::*;
    use crate::test_fixtures::{self, START_UNIX_MS};

    fn approx_eq(left: Option<f64>, right: f64) -> bool {
        left.is_some_and(|value| (value - right).abs() < 1e-6)
    }

    #[test]
    fn elections_are_sorted_with_relative_times() {
        let elections = extract_elections(&test_fixtures::events(), START_UNIX_MS);
        let actual: Vec<_> = elections.iter().map(|election| (election.at_s, election.coordinator().0)).collect();
        assert_eq!(actual, [(-0.4, 1), (2.18, 2)]);
    }

    #[test]
    fn failure_reports_span_window_affected_requests_and_recovery() {
        // Responses arrive every 100 ms until the failure at 2.0 s, pause until 2.35 s, then resume until 5 s.
        let mut records: Vec<LoadRequestRecord> =
            (0..20).map(|index| test_fixtures::success_record(index, 1, index * 100, index * 100 + 50)).collect();
        records.extend(
            (0..27).map(|index| test_fixtures::success_record(20 + index, 2, 2300 + index * 100, 2350 + index * 100)),
        );
        // Two requests were in flight on node 1 when it failed. One succeeded on node 3 at 3.2 s; the other timed out.
        let mut retried = test_fixtures::success_record(90, 3, 1900, 3200);
        retried.attempts.insert(0, test_fixtures::attempt(Some(1), JobPlacementSource::Coordinator, Some("timeout")));
        records.push(retried);
        records.push(test_fixtures::failed_record(91, "timeout", 1950, 3300));
        let failures = extract_failures(&test_fixtures::events(), &[], &records, START_UNIX_MS);
        assert_eq!(failures.len(), 1);
        let failure = &failures[0];
        assert!(failure.was_coordinator);
        assert_eq!(
            (failure.node, failure.from_s, failure.until_s, failure.active_again_s),
            (NodeId(1), 2.0, Some(4.0), Some(4.14))
        );
        assert!(approx_eq(failure.cluster_window_ms, 350.0), "{:?}", failure.cluster_window_ms);
        assert_eq!((failure.touched, failure.touched_and_failed), (2, 1));
        assert!(approx_eq(failure.longest_wait_ms, 1200.0), "{:?}", failure.longest_wait_ms);
        assert_eq!(failure.recovery, Some(NodeCatchUpStats { from: Some(NodeId(2)), entries: 12, took_ms: 140 }));
    }

    #[test]
    fn restarted_node_may_reuse_sequence_numbers() {
        use NodeState::{Active, Failed, Recovering};
        let events = [
            test_fixtures::state_change(1, 2, -800, Recovering, Active),
            test_fixtures::state_change(1, 0, 1000, Active, Failed),
            test_fixtures::state_change(1, 2, 3200, Recovering, Active),
        ];
        let failures = extract_failures(&events, &[], &[], START_UNIX_MS);
        let NodeFailureReport { from_s, until_s, active_again_s, .. } = failures[0];
        assert_eq!((from_s, until_s, active_again_s), (1.0, Some(3.2), Some(3.2)));
    }

    #[test]
    fn failure_during_recovery_counts_separately() {
        use NodeState::{Active, Failed, Recovering};
        let events = [
            test_fixtures::state_change(1, 1, 1000, Active, Failed),
            test_fixtures::state_change(1, 2, 2000, Failed, Recovering),
            test_fixtures::state_change(1, 3, 2100, Recovering, Failed),
            test_fixtures::state_change(1, 4, 3000, Recovering, Active),
        ];
        let actual = extract_failures(&events, &[], &[], START_UNIX_MS);
        let spans: Vec<_> = actual.iter().map(|failure| (failure.from_s, failure.active_again_s)).collect();
        assert_eq!(spans, [(1.0, Some(2.1)), (2.1, Some(3.0))]);
    }

    #[test]
    fn unfinished_failure_after_load_has_no_window_or_end() {
        let events = &test_fixtures::events()[..2];
        let failures = extract_failures(events, &[], &[test_fixtures::success_record(0, 1, 0, 50)], START_UNIX_MS);
        assert_eq!(
            (failures[0].until_s, failures[0].active_again_s, failures[0].cluster_window_ms),
            (None, None, None)
        );
    }

    #[test]
    fn window_ends_at_recovery_or_end_of_load() {
        let gap =
            |at: &[f64], end, until| ResponseTimestamps { timestamps: at.to_vec(), end }.longest_gap_ms(2.0, until);
        assert!(approx_eq(gap(&[1.0, 9.0], 9.0, 4.0), 2000.0));
        assert!(approx_eq(gap(&[1.0, 2.5, 3.0, 9.0], 9.0, 4.0), 1000.0));
        assert_eq!(gap(&[1.0], 1.0, 4.0), None);
        // Requests kept failing for 30 s after the last successful response.
        assert!(approx_eq(gap(&[1.0, 2.1], 32.1, f64::INFINITY), 30_000.0));
    }

    #[test]
    fn was_coordinator_reflects_time_of_failure() {
        let mut events = test_fixtures::events();
        events.push(test_fixtures::state_change(3, 1, 5000, NodeState::Active, NodeState::Failed));
        let failures = extract_failures(&events, &[], &[], START_UNIX_MS);
        assert_eq!(
            failures.iter().map(|failure| (failure.node.0, failure.was_coordinator)).collect::<Vec<_>>(),
            [(1, true), (3, false)]
        );
    }

    #[test]
    fn externally_killed_or_partitioned_nodes_count_as_failed() {
        let cut = |peers: &[u16]| {
            let fault =
                |peer: &u16| NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(NodeId(*peer)) };
            NodeEventKind::LinkFaults { faults: peers.iter().map(fault).collect() }
        };
        let (unix_ms, active) = (|ms: i64| START_UNIX_MS.saturating_add_signed(ms), NodeState::Active);
        let events = [
            test_fixtures::election_event(1, 1, -90_000, 1, ElectionCause::FirstStart),
            test_fixtures::election_event(2, 1, 1200, 2, ElectionCause::ConnectionRefused),
            test_fixtures::state_change(1, 1, 5000, NodeState::Recovering, active),
            test_fixtures::event(2, 2, 7000, cut(&[1, 3])),
            test_fixtures::event(1, 2, 7000, cut(&[2])),
            test_fixtures::event(3, 1, 7000, cut(&[2])),
            test_fixtures::event(2, 3, 9000, cut(&[])),
        ];
        let period = |node, from, until| UnresponsivePeriod {
            node: NodeId(node),
            from_unix_ms: unix_ms(from),
            until_unix_ms: Some(unix_ms(until)),
        };
        let silences = [period(1, 1000, 4800), period(3, -9000, -4000)];
        let actual = extract_failures(&events, &silences, &[], START_UNIX_MS);
        let actual: Vec<_> = actual
            .iter()
            .map(|failure| {
                (failure.node.0, failure.loss, failure.was_coordinator, failure.from_s, failure.active_again_s)
            })
            .collect();
        assert_eq!(
            actual,
            [
                (1, NodeUnavailabilityKind::Silent, true, 1.0, Some(5.0)),
                (2, NodeUnavailabilityKind::CutOff, true, 7.0, Some(9.0))
            ],
            "an unresponsive period before the load should be ignored"
        );
    }
}
