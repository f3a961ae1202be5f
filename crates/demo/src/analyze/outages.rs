//! Reconstructs a run's failures from two sources: the nodes' own events, and the quiet periods in which the load
//! generator received nothing from a node.
//!
//! Events take precedence. Quiet periods add the outages that a node could not report, e.g. because it was killed or
//! unplugged. A part of a quiet period in which the node is not known to have been down is a connection loss.
//!
//! Four types lead to the result:
//! - A `Silence` is a period in which a node did not respond to status polls.
//! - A [`QuietPeriod`] is the longest part of a silence in which the node did not complete any request either.
//! - A [`Downtime`] estimates when the node was down in a quiet period, e.g. from a gap in its heartbeats to its peers.
//! - An [`Outage`] combines events and downtimes. Each outage that ends after the load starts is reported as a failure.
//!
//! Times are milliseconds on the load generator's clock. `start_ms` is the start of the load, and `end_ms` the end of
//! the observation.

mod failover;

use std::collections::BTreeMap;
use std::ops::Range;

use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::status::NodeState;

use self::failover::failure_report;
use super::failure::{NO_REASON, NodeCatchUpStats, NodeFailureReport, NodeUnavailabilityKind};
use super::leadership::TermHistory;
use super::silences::{ConnectionLoss, Downtime, MIN_SILENCE_MS, QuietPeriod};
use crate::format::seconds_since;
use crate::record::manifest::RunManifest;

/// How long after a poll found a node Active the node's own event for that recovery may be timestamped.
const MAX_RECOVERY_LAG_MS: u64 = 1000;
/// How far a node's own time for a failure may lag behind the time that its peers observed.
const MAX_DISAGREEMENT_MS: u64 = 500;
/// A state sync belongs to a recovery if it started at most this long after the node became Active.
const MAX_SYNC_START_LAG_MS: u64 = 100;

/// A period during which a node was unavailable. The node is down from `from` to `down_until`, and then recovers until
/// `active_again`. An end that was not observed is `None`.
#[derive(Clone, Default)]
struct Outage {
    kind: NodeUnavailabilityKind,
    why: String,
    from: u64,
    /// The largest possible error of `from`, apart from that of the node's clock. `None` if `from` is only the latest
    /// possible time.
    start_error: Option<u64>,
    /// The node is known to have still been running at this time.
    running_at: u64,
    /// The node's term when it failed, if the node reported the failure itself.
    term: Option<Term>,
    /// When the node started to recover.
    down_until: Option<u64>,
    /// When the recovery ended.
    active_again: Option<u64>,
    recovery: Option<NodeCatchUpStats>,
}

impl Outage {
    fn reported(event: &NodeEvent, kind: NodeUnavailabilityKind, why: &str) -> Outage {
        let from = event.at_unix_ms;
        Outage {
            kind,
            why: why.to_owned(),
            from,
            start_error: Some(0),
            running_at: from,
            term: Some(event.term),
            ..Outage::default()
        }
    }

    fn partition(event: &NodeEvent) -> Outage {
        Outage::reported(event, NodeUnavailabilityKind::CutOff, "partitioned from all other nodes")
    }

    fn is_partition(&self) -> bool {
        self.kind == NodeUnavailabilityKind::CutOff
    }

    fn has_unknown_start(&self) -> bool {
        self.start_error.is_none()
    }

    /// Returns the tolerance for comparing `from` with other times.
    fn start_margin(&self) -> u64 {
        if self.has_unknown_start() { MAX_DISAGREEMENT_MS } else { 0 }
    }

    /// Ends the outage at `at`, unless it has ended earlier. Preserves `from <= down_until <= active_again`.
    fn end(&mut self, at: u64) {
        let end = at.max(self.from);
        let active_again = match self.active_again {
            Some(earlier_end) if earlier_end < end => earlier_end,
            _ => end,
        };
        self.active_again = Some(active_again);

        let started_recovering_earlier = self.down_until.is_some_and(|until| until < active_again);
        if !started_recovering_earlier {
            self.down_until = Some(active_again);
        }
    }
}

/// What was observed of one node.
#[derive(Default)]
struct NodeEvidence<'a> {
    events: Vec<&'a NodeEvent>,
    quiet_periods: Vec<&'a QuietPeriod>,
}

/// Returns the failures without their impact on requests, and the connection losses. Both are in order of time.
pub(super) fn find_failures(
    manifest: &RunManifest,
    events: &[NodeEvent],
    quiet_periods: &[QuietPeriod],
    end_ms: u64,
) -> (Vec<NodeFailureReport>, Vec<ConnectionLoss>) {
    let start_ms = manifest.run.started_unix_ms;
    let mut by_node: BTreeMap<NodeId, NodeEvidence<'_>> =
        manifest.cluster.nodes.iter().map(|row| (row.node, NodeEvidence::default())).collect();
    for event in events {
        by_node.entry(event.node).or_default().events.push(event);
    }
    for period in quiet_periods {
        by_node.entry(period.silence.node).or_default().quiet_periods.push(period);
    }

    let terms = TermHistory::from_events(events);
    let node_count = by_node.len();
    let mut failures = Vec::new();
    let mut losses = Vec::new();
    for (node, mut evidence) in by_node {
        evidence.events.sort_by_key(|event| event.at_unix_ms);
        let outages = node_outages(&evidence, node_count, start_ms, end_ms);
        for period in evidence.quiet_periods {
            losses.extend(connection_losses(period, &outages, manifest, end_ms));
        }

        // The node counts as Active from time 0 until its first outage.
        let mut active_since = 0;
        for outage in outages {
            let outage_end = outage.active_again.unwrap_or(u64::MAX);
            if outage_end > start_ms {
                failures.push(failure_report(node, outage, active_since, &terms, manifest));
            }
            active_since = outage_end;
        }
    }

    failures.sort_by(|left, right| left.from_s.total_cmp(&right.from_s));
    losses.sort_by(|left, right| left.from_s.total_cmp(&right.from_s));
    (failures, losses)
}

/// Combines the outages that a node reported with those that its quiet periods show.
fn node_outages(evidence: &NodeEvidence<'_>, node_count: usize, start_ms: u64, end_ms: u64) -> Vec<Outage> {
    let mut outages = reported_outages(&evidence.events, node_count);
    let reported_count = outages.len();
    for period in &evidence.quiet_periods {
        let ended_before_load = period.until_ms.is_some_and(|until| until <= start_ms);
        if ended_before_load {
            continue;
        }
        let Some(downtime) = period.downtime(end_ms) else { continue };

        // Look for reported outages in the part of the quiet period in which the node may have been down.
        let has_known_start = downtime.error_ms.is_some();
        let from = if has_known_start { downtime.from_ms.max(period.from_ms) } else { period.from_ms };
        let until = downtime.resumed_ms.or(period.until_ms).unwrap_or(u64::MAX);
        let matching = overlapping_indices(&outages[..reported_count], from, until);
        if matching.is_empty() {
            outages.push(silent_outage(&downtime, period, &evidence.events));
        } else {
            extend_to_heartbeat_gap(&mut outages[matching], &downtime, period);
        }
    }
    merge_overlapping(outages)
}

/// Finds the outages in which a node was down at some time from `from` to `until`, in a sorted list.
fn overlapping_indices(outages: &[Outage], from: u64, until: u64) -> Range<usize> {
    let first = outages.partition_point(|outage| outage.down_until.is_some_and(|end| end <= from));
    let count = outages[first..].partition_point(|outage| outage.from <= until);
    first..first + count
}

/// Extends reported outages to cover the gap in the node's heartbeats. The gap is longer if the node was also down for
/// a reason that it could not report, e.g. because it was killed during a simulated failure. Partitions keep their
/// reported times.
fn extend_to_heartbeat_gap(outages: &mut [Outage], downtime: &Downtime, period: &QuietPeriod) {
    let Some(gap) = downtime.gap else { return };

    // If the heartbeats stopped well before the reported start, the event does not describe the real start.
    if let Some(first) = outages.first_mut()
        && !first.is_partition()
        && gap.from_ms + MAX_DISAGREEMENT_MS < first.from
    {
        first.from = gap.from_ms;
        first.start_error = downtime.error_ms;
        first.running_at = gap.from_ms;
        first.term = None;
    }

    // If the heartbeats were still missing well after the reported end, that recovery was not the final one.
    if let Some(last) = outages.last_mut()
        && !last.is_partition()
        && last.down_until.is_some_and(|until| until + MIN_SILENCE_MS < gap.end_ms())
    {
        last.down_until = downtime.resumed_ms.or(period.until_ms);
        last.active_again = last.down_until;
        last.recovery = None;
    }
}

/// Returns the parts of a quiet period that no outage explains, if they are worth reporting.
fn connection_losses(
    period: &QuietPeriod,
    outages: &[Outage],
    manifest: &RunManifest,
    end_ms: u64,
) -> Vec<ConnectionLoss> {
    let start_ms = manifest.run.started_unix_ms;
    // Even a short quiet period matters if it outlasts the run, because it may be the start of a failure. It also
    // matters if connections were refused although the node is not known to have failed.
    let outlasts_run = period.until_ms.is_none();
    let has_unexplained_rejection = period.silence.was_refused && period.downtime(end_ms).is_none();
    let matters_if_short = outlasts_run || has_unexplained_rejection;

    let mut losses = Vec::new();
    for (from, until) in unexplained_parts(period, outages, end_ms) {
        let length_ms = until.saturating_sub(from);
        // Time in which the load generator itself was paused says nothing about the connection.
        let observed_ms = length_ms.saturating_sub(paused_ms(&manifest.pauses_ms, from, until));
        let is_whole_period = from == period.from_ms && until == period.until_ms.unwrap_or(end_ms);
        let is_notable = observed_ms >= MIN_SILENCE_MS || (matters_if_short && is_whole_period);
        if is_notable && until > start_ms {
            let is_ongoing = outlasts_run && until >= end_ms;
            losses.push(ConnectionLoss {
                node: period.silence.node,
                from_s: seconds_since(start_ms, from),
                until_s: if is_ongoing { None } else { Some(seconds_since(start_ms, until)) },
                was_running: period.silence.had_heartbeats,
            });
        }
    }
    losses
}

/// Returns the start and end of each part of a quiet period in which the node was not down. A part is empty if its end
/// is not after its start.
fn unexplained_parts(period: &QuietPeriod, outages: &[Outage], end_ms: u64) -> Vec<(u64, u64)> {
    let mut from = period.from_ms;
    let until = period.until_ms.unwrap_or(end_ms);
    let mut parts = Vec::new();
    for outage in &outages[overlapping_indices(outages, from, until)] {
        parts.push((from, outage.from));
        from = outage.down_until.unwrap_or(until);
    }
    parts.push((from, until));
    parts
}

/// Returns how much of a period the load generator's pauses cover. The pauses are in order.
fn paused_ms(pauses: &[(u64, u64)], from: u64, until: u64) -> u64 {
    let first = pauses.partition_point(|(_, end)| *end < from);
    let overlapping = pauses[first..].iter().take_while(|(start, _)| *start < until);
    let mut total_ms = 0;
    for &(pause_start, pause_end) in overlapping {
        let overlap_start = pause_start.max(from);
        let overlap_end = pause_end.min(until);
        total_ms += overlap_end.saturating_sub(overlap_start);
    }
    total_ms
}

/// Returns the outages that a node's own events describe, in order.
fn reported_outages(events: &[&NodeEvent], node_count: usize) -> Vec<Outage> {
    let mut tracker = OutageTracker::default();
    for event in events {
        match &event.what {
            NodeEventKind::StateChanged { to, why, .. } => match to {
                NodeState::Failed => tracker.on_down(event, NodeUnavailabilityKind::Failed, why),
                // The report has no separate kind for an orderly stop. Only `why` tells it from a silent failure.
                NodeState::Stopping => tracker.on_down(event, NodeUnavailabilityKind::Silent, why),
                NodeState::Recovering => tracker.on_recovering(event),
                NodeState::Active => tracker.on_active(event),
            },
            NodeEventKind::LinkFaults { faults } => {
                let cut_links = faults.iter().filter(|fault| fault.is_cut()).count();
                // With only two nodes, a cut link does not single out either of them.
                let is_isolated = node_count > 2 && cut_links >= node_count - 1;
                if is_isolated {
                    tracker.on_isolated(event);
                } else {
                    tracker.on_connected(event);
                }
            }
            _ => {}
        }
    }

    let mut outages = tracker.outages;
    for outage in outages.iter_mut().filter(|outage| !outage.is_partition()) {
        outage.recovery = outage.active_again.and_then(|at| recovery_at(events, at));
    }
    outages
}

/// Starts and ends a node's outages as its events are replayed in order.
#[derive(Default)]
struct OutageTracker {
    outages: Vec<Outage>,
    /// Whether injected link faults cut the node off from all its peers.
    is_isolated: bool,
}

impl OutageTracker {
    fn ongoing(&mut self) -> Option<&mut Outage> {
        self.outages.last_mut().filter(|outage| outage.active_again.is_none())
    }

    fn on_down(&mut self, event: &NodeEvent, kind: NodeUnavailabilityKind, why: &str) {
        if let Some(outage) = self.ongoing() {
            // A node that is stopped during a simulated failure just stays down.
            let is_already_down = outage.down_until.is_none() && !outage.is_partition();
            if is_already_down {
                return;
            }
            outage.end(event.at_unix_ms);
        }
        self.outages.push(Outage::reported(event, kind, why));
    }

    fn on_recovering(&mut self, event: &NodeEvent) {
        if let Some(outage) = self.ongoing()
            && outage.down_until.is_none()
        {
            outage.down_until = Some(event.at_unix_ms);
        }
    }

    fn on_active(&mut self, event: &NodeEvent) {
        let was_recovering = self.ongoing().is_some_and(|outage| outage.down_until.is_some());
        if let Some(outage) = self.ongoing() {
            outage.end(event.at_unix_ms);
        }
        if !was_recovering {
            // A node that becomes Active without a Recovering event has restarted, which clears its link faults.
            self.is_isolated = false;
        } else if self.is_isolated {
            // The node has recovered, but its links are still cut.
            self.outages.push(Outage::partition(event));
        }
    }

    fn on_isolated(&mut self, event: &NodeEvent) {
        if self.is_isolated {
            return;
        }
        self.is_isolated = true;
        if self.ongoing().is_none() {
            self.outages.push(Outage::partition(event));
        }
    }

    fn on_connected(&mut self, event: &NodeEvent) {
        self.is_isolated = false;
        if let Some(outage) = self.ongoing()
            && outage.is_partition()
        {
            outage.end(event.at_unix_ms);
        }
    }
}

/// Returns the state sync of the recovery that made a node Active at `active_ms`. A slow sync can end long after that
/// time, so it is matched by its start.
fn recovery_at(events: &[&NodeEvent], active_ms: u64) -> Option<NodeCatchUpStats> {
    let first = events.partition_point(|event| event.at_unix_ms < active_ms);
    for event in &events[first..] {
        if let NodeEventKind::Recovered { from, entries, took_ms } = event.what {
            let sync_start = event.at_unix_ms.saturating_sub(took_ms);
            let is_same_recovery = sync_start <= active_ms + MAX_SYNC_START_LAG_MS;
            return is_same_recovery.then_some(NodeCatchUpStats { from, entries, took_ms });
        }
    }
    None
}

/// Returns the outage of a node that went down without an event.
fn silent_outage(downtime: &Downtime, period: &QuietPeriod, events: &[&NodeEvent]) -> Outage {
    let silence = &period.silence;
    // Use the best evidence of the node's return: its restart, else its heartbeats, else its next response.
    let until = silence.restarted_ms.or(downtime.resumed_ms).or(period.until_ms);
    let mut outage = Outage {
        kind: NodeUnavailabilityKind::Silent,
        why: NO_REASON.to_owned(),
        from: downtime.from_ms,
        start_error: downtime.error_ms,
        running_at: downtime.last_running_ms,
        down_until: until.map(|until| until.max(downtime.from_ms)),
        ..Outage::default()
    };

    // If a successful request ended the quiet period before a poll did, the node was already Active by then.
    let was_ended_by_request = period.until_ms != silence.until_ms;
    let first_active_response = if was_ended_by_request { period.until_ms } else { silence.active_ms };
    let Some(observed_active) = downtime.resumed_ms.or(first_active_response) else { return outage };

    // Prefer the time of the node's own event, if there is one.
    match reported_active_time(events, &outage, observed_active) {
        Some(at) => {
            outage.end(at);
            outage.recovery = recovery_at(events, at);
        }
        None => outage.end(observed_active),
    }
    outage
}

/// Returns when the node last reported becoming Active, between the start of an outage and its observed end.
fn reported_active_time(events: &[&NodeEvent], outage: &Outage, observed_active: u64) -> Option<u64> {
    let first = events.partition_point(|event| event.at_unix_ms + outage.start_margin() <= outage.from);
    let deadline = observed_active.saturating_add(MAX_RECOVERY_LAG_MS);
    events[first..]
        .iter()
        .take_while(|event| event.at_unix_ms <= deadline)
        .filter(|event| matches!(event.what, NodeEventKind::StateChanged { to: NodeState::Active, .. }))
        .map(|event| event.at_unix_ms)
        .last()
}

/// Sorts a node's outages and makes them disjoint.
///
/// An outage that starts while the node is down is a duplicate: if a run has several load generators, each observes the
/// same failure. An outage that starts during a recovery ends that recovery.
fn merge_overlapping(mut outages: Vec<Outage>) -> Vec<Outage> {
    outages.sort_by_key(|outage| outage.from);
    let mut merged: Vec<Outage> = Vec::new();
    for next in outages {
        let Some(previous) = merged.last_mut() else {
            merged.push(next);
            continue;
        };
        let is_duplicate = previous.down_until.is_none_or(|until| next.from < until + next.start_margin());
        if !is_duplicate {
            previous.end(next.from);
            merged.push(next);
        } else if previous.down_until.is_none() {
            // The earlier record has no end, so take the end from its duplicate.
            previous.down_until = next.down_until;
            previous.active_again = next.active_again;
            previous.recovery = next.recovery;
        }
    }
    merged
}

#[cfg(test)]
mod overlap_tests;

#[cfg(test)]
mod tests {
    use image_cloud_client::JobPlacementSource;
    use image_cloud_protocol::election::ElectionCause;
    use image_cloud_protocol::network_faults::NetworkLinkFault;

    use super::*;
    use crate::analyze::leadership::extract_elections;
    use crate::analyze::run_analysis::analyze;
    use crate::cluster::history::Silence;
    use crate::load::request_record::LoadRequestRecord;
    use crate::test_fixtures::{self, START_UNIX_MS};

    fn approx_eq(left: Option<f64>, right: f64) -> bool {
        left.is_some_and(|value| (value - right).abs() < 1e-6)
    }

    #[test]
    fn sync_may_end_after_the_node_accepts_jobs() {
        for (took_ms, is_same_recovery) in [(3000, true), (50, false)] {
            let synced =
                crate::test_fixtures::event(1, 1, 1000, NodeEventKind::Recovered { from: None, entries: 7, took_ms });
            assert_eq!(recovery_at(&[&synced], synced.at_unix_ms - 1000).is_some(), is_same_recovery);
        }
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
        let failures = test_fixtures::failures(&test_fixtures::events(), &[], &records);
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
    fn restart_during_a_lost_connection_has_an_unknown_start() {
        let (at, mut manifest) = (|ms| START_UNIX_MS + ms, test_fixtures::manifest());
        let period = Silence::of_failure(NodeId(1), at(1000), Some(at(9000)));
        manifest.cluster.silences = vec![Silence { is_down: false, restarted_ms: Some(at(6000)), ..period }];
        let events = [0, 2].map(|index| test_fixtures::events().remove(index));
        let story = analyze(&manifest, &events, &Vec::new()).story.join(" ");
        let expected = "lost contact with node 1 at 1.0 s for 5.0 s. Whether the node or the link failed is unknown; check its log. Node 1, \
            the coordinator, stopped responding at an unknown time before 2.2 s, and restarted at 6.0 s. Node 2 took \
            over after an unknown time";
        assert!(story.contains(expected), "{story}");
    }

    #[test]
    fn restarted_node_may_reuse_sequence_numbers() {
        use NodeState::{Active, Failed, Recovering};
        let events = [
            test_fixtures::state_change(1, 2, -800, Recovering, Active),
            test_fixtures::state_change(1, 0, 1000, Active, Failed),
            test_fixtures::state_change(1, 2, 3200, Recovering, Active),
        ];
        let failures = test_fixtures::failures(&events, &[], &[]);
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
        let actual = test_fixtures::failures(&events, &[], &[]);
        let spans: Vec<_> = actual.iter().map(|failure| (failure.from_s, failure.active_again_s)).collect();
        assert_eq!(spans, [(1.0, Some(2.1)), (2.1, Some(3.0))]);
    }

    #[test]
    fn unfinished_failure_after_load_has_no_window_or_end() {
        let events = &test_fixtures::events()[..2];
        let failures = test_fixtures::failures(events, &[], &[test_fixtures::success_record(0, 1, 0, 50)]);
        assert_eq!(
            (failures[0].until_s, failures[0].active_again_s, failures[0].cluster_window_ms),
            (None, None, None)
        );
    }

    #[test]
    fn was_coordinator_reflects_time_of_failure() {
        let mut events = test_fixtures::events();
        events.push(test_fixtures::state_change(3, 1, 5000, NodeState::Active, NodeState::Failed));
        let failures = test_fixtures::failures(&events, &[], &[]);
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
        let period = |node, from, until| Silence::of_failure(NodeId(node), unix_ms(from), Some(unix_ms(until)));
        let silences = [period(1, 1000, 4800), period(3, -9000, -4000)];
        let actual = test_fixtures::failures(&events, &silences, &[]);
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
