//! Reconstructs a run's failures. The nodes' own events come first; silences only fill the gaps that they leave, such
//! as a node that was killed or unplugged. Times are milliseconds on the run's clock.

use std::collections::BTreeMap;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::ElectionCause;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::NodeState;

use super::failure::{Failover, NO_REASON, NodeCatchUpStats, NodeFailureReport, NodeRole, NodeUnavailabilityKind};
use super::leadership::{TermHistory, TermStart};
use super::silences::{ConnectionLoss, Downtime, MIN_SILENCE_MS, QuietPeriod};
use crate::format::seconds_since;
use crate::record::manifest::RunManifest;

/// How long a node that has transferred leadership for a planned stop may keep running to finish its jobs.
const MAX_STOP_MS: u64 = 35_000;
/// How much later than a poll a node may date the same recovery.
const MAX_RECOVERY_LAG_MS: u64 = 1000;
/// How much later than its peers a node may date the same failure.
const MAX_DISAGREEMENT_MS: u64 = 500;

/// A period during which a node was unavailable.
#[derive(Clone, Default)]
struct Outage {
    kind: NodeUnavailabilityKind,
    why: String,
    from: u64,
    /// The largest possible error of `from`, apart from that of the node's clock. `None` if `from` is only the latest
    /// possible time.
    error: Option<u64>,
    /// The node was still running at this time, and had reached this term.
    running: (u64, Option<Term>),
    until: Option<u64>,
    active_again: Option<u64>,
    recovery: Option<NodeCatchUpStats>,
}

impl Outage {
    fn reported(event: &NodeEvent, kind: NodeUnavailabilityKind, why: &str) -> Outage {
        let (from, why) = (event.at_unix_ms, why.to_owned());
        Outage { kind, why, from, error: Some(0), running: (from, Some(event.term)), ..Outage::default() }
    }

    fn partition(event: &NodeEvent) -> Outage {
        Outage::reported(event, NodeUnavailabilityKind::CutOff, "partitioned from all other nodes")
    }

    /// Ends the outage at `at`, unless it has already ended.
    fn end(&mut self, at: u64) {
        let at = at.max(self.from);
        self.active_again = Some(self.active_again.unwrap_or(at).min(at));
        self.until = self.until.into_iter().chain(self.active_again).min();
    }
}

/// Returns the failures without their impact on requests, and the connection losses. Both are in order of time.
pub(super) fn find_failures(
    manifest: &RunManifest,
    events: &[NodeEvent],
    quiet_periods: &[QuietPeriod],
    end_ms: u64,
) -> (Vec<NodeFailureReport>, Vec<ConnectionLoss>) {
    let start_ms = manifest.run.started_unix_ms;
    let seconds = |at_ms: u64| seconds_since(start_ms, at_ms);
    let mut by_node: BTreeMap<NodeId, (Vec<&NodeEvent>, Vec<&QuietPeriod>)> =
        manifest.cluster.nodes.iter().map(|row| (row.node, Default::default())).collect();
    events.iter().for_each(|event| by_node.entry(event.node).or_default().0.push(event));
    quiet_periods.iter().for_each(|period| by_node.entry(period.silence.node).or_default().1.push(period));
    let (terms, node_count) = (TermHistory::from_events(events), by_node.len());
    let (mut failures, mut losses) = (Vec::new(), Vec::new());
    for (node, (mut events, periods)) in by_node {
        events.sort_by_key(|event| event.at_unix_ms);
        let mut outages = reported_outages(&events, node_count);
        let reported = outages.len();
        for period in periods.iter().filter(|period| period.until_ms.is_none_or(|until| until > start_ms)) {
            let Some(downtime) = period.downtime(end_ms) else { continue };
            let until = downtime.resumed_ms.or(period.until_ms).unwrap_or(u64::MAX);
            let from = downtime.error_ms.map_or(period.from_ms, |_| downtime.from_ms.max(period.from_ms));
            match overlapping(&mut outages[..reported], from, until) {
                [] => outages.push(silent_outage(&downtime, period, &events)),
                explained => widen(explained, &downtime, period),
            }
        }
        let mut outages = disjoint(outages);
        for period in periods {
            let unexplained = unexplained_parts(period, &mut outages, end_ms).into_iter().filter(|(from, until)| {
                let observed =
                    until.saturating_sub(*from).saturating_sub(paused_ms(&manifest.pauses_ms, *from, *until));
                // A silence that outlasts the run may be the start of a failure.
                let is_notable =
                    period.until_ms.is_none() || (period.silence.was_refused && period.downtime(end_ms).is_none());
                let is_whole = (*from, *until) == (period.from_ms, period.until_ms.unwrap_or(end_ms));
                *until > start_ms && (observed >= MIN_SILENCE_MS || (is_notable && is_whole))
            });
            losses.extend(unexplained.map(|(from, until)| ConnectionLoss {
                node,
                from_s: seconds(from),
                until_s: (period.until_ms.is_some() || until < end_ms).then(|| seconds(until)),
                was_running: period.silence.had_heartbeats,
            }));
        }
        let mut previous_end = 0;
        for outage in outages {
            let (role, failover) = find_role(node, &outage, previous_end, &terms, manifest);
            previous_end = outage.active_again.unwrap_or(u64::MAX);
            if previous_end > start_ms {
                failures.push(NodeFailureReport {
                    node,
                    loss: outage.kind,
                    was_coordinator: role == NodeRole::Coordinator,
                    role,
                    failover: failover.map(|(failover, _)| failover),
                    has_unknown_start: outage.error.is_none(),
                    why: outage.why,
                    from_s: seconds(
                        failover.filter(|_| outage.error.is_none()).map_or(outage.from, |(_, at)| at.min(outage.from)),
                    ),
                    until_s: outage.until.map(seconds),
                    active_again_s: outage.active_again.map(seconds),
                    recovery: outage.recovery,
                    ..NodeFailureReport::default()
                });
            }
        }
    }
    failures.sort_by(|left, right| left.from_s.total_cmp(&right.from_s));
    losses.sort_by(|left, right| left.from_s.total_cmp(&right.from_s));
    (failures, losses)
}

/// Returns the outages in which a node was down at some time from `from` to `until`, out of a sorted list.
fn overlapping(outages: &mut [Outage], from: u64, until: u64) -> &mut [Outage] {
    let first = outages.partition_point(|outage| outage.until.is_some_and(|end| end <= from));
    let count = outages[first..].partition_point(|outage| outage.from <= until);
    &mut outages[first..first + count]
}

/// Extends reported outages to the gap in the node's heartbeats, if it was already or still down for another reason.
fn widen(outages: &mut [Outage], downtime: &Downtime, period: &QuietPeriod) {
    let Some(gap) = downtime.gap else { return };
    let is_widenable = |outage: &&mut Outage| outage.kind != NodeUnavailabilityKind::CutOff;
    if let Some(first) =
        outages.first_mut().filter(is_widenable).filter(|first| gap.from_ms + MAX_DISAGREEMENT_MS < first.from)
    {
        (first.from, first.error, first.running) = (gap.from_ms, downtime.error_ms, (gap.from_ms, None));
    }
    let ends_early = |last: &&mut Outage| last.until.is_some_and(|until| until + MIN_SILENCE_MS < gap.end_ms());
    if let Some(last) = outages.last_mut().filter(is_widenable).filter(ends_early) {
        last.until = downtime.resumed_ms.or(period.until_ms);
        (last.active_again, last.recovery) = (last.until, None);
    }
}

/// Returns the parts of a quiet period in which the node was not down.
fn unexplained_parts(period: &QuietPeriod, outages: &mut [Outage], end_ms: u64) -> Vec<(u64, u64)> {
    let (mut from, until, mut parts) = (period.from_ms, period.until_ms.unwrap_or(end_ms), Vec::new());
    for outage in overlapping(outages, from, until) {
        parts.push((from, outage.from));
        from = outage.until.unwrap_or(until);
    }
    parts.push((from, until));
    parts
}

/// Returns how much of a period the load generator's pauses cover. The pauses are in order.
fn paused_ms(pauses: &[(u64, u64)], from: u64, until: u64) -> u64 {
    let overlapping =
        pauses[pauses.partition_point(|(_, end)| *end < from)..].iter().take_while(|(start, _)| *start < until);
    overlapping.map(|(start, end)| until.min(*end).saturating_sub(from.max(*start))).sum()
}

/// Returns the outages that a node's own events describe, in order.
fn reported_outages(events: &[&NodeEvent], node_count: usize) -> Vec<Outage> {
    let mut outages: Vec<Outage> = Vec::new();
    let mut is_isolated = false;
    for event in events {
        let at = event.at_unix_ms;
        let open = outages.last_mut().filter(|outage| outage.active_again.is_none());
        match (&event.what, open) {
            // A node that is stopped during a simulated failure just stays down.
            (NodeEventKind::StateChanged { to: NodeState::Failed | NodeState::Stopping, .. }, Some(outage))
                if outage.until.is_none() && outage.kind != NodeUnavailabilityKind::CutOff => {}
            (NodeEventKind::StateChanged { to: to @ (NodeState::Failed | NodeState::Stopping), why, .. }, open) => {
                open.into_iter().for_each(|outage| outage.end(at));
                let is_failed = *to == NodeState::Failed;
                let kind = if is_failed { NodeUnavailabilityKind::Failed } else { NodeUnavailabilityKind::Silent };
                outages.push(Outage::reported(event, kind, why));
            }
            (NodeEventKind::StateChanged { to: NodeState::Recovering, .. }, Some(outage)) => {
                outage.until.get_or_insert(at);
            }
            // A restarted process has no link faults, and emits no event for that or for starting its recovery.
            (NodeEventKind::StateChanged { to: NodeState::Active, .. }, open) => {
                is_isolated &= open.as_ref().is_some_and(|outage| outage.until.is_some());
                open.into_iter().for_each(|outage| outage.end(at));
                outages.extend(is_isolated.then(|| Outage::partition(event)));
            }
            (NodeEventKind::LinkFaults { faults }, open) => {
                let cuts = faults.iter().filter(|fault| fault.is_cut()).count();
                let was_isolated = std::mem::replace(&mut is_isolated, node_count > 2 && cuts + 1 >= node_count);
                match open {
                    Some(outage) if outage.kind == NodeUnavailabilityKind::CutOff && !is_isolated => outage.end(at),
                    None if is_isolated && !was_isolated => outages.push(Outage::partition(event)),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    for outage in outages.iter_mut().filter(|outage| outage.kind != NodeUnavailabilityKind::CutOff) {
        outage.recovery = outage.active_again.and_then(|at| recovery_at(events, at));
    }
    outages
}

/// Returns how a node caught up, given when it became Active. A slow sync ends later, but began before that.
fn recovery_at(events: &[&NodeEvent], active_ms: u64) -> Option<NodeCatchUpStats> {
    let later = &events[events.partition_point(|event| event.at_unix_ms < active_ms)..];
    let (at_ms, sync) = later.iter().find_map(|event| match event.what {
        NodeEventKind::Recovered { from, entries, took_ms } => {
            Some((event.at_unix_ms, NodeCatchUpStats { from, entries, took_ms }))
        }
        _ => None,
    })?;
    (at_ms.saturating_sub(sync.took_ms) <= active_ms + 100).then_some(sync)
}

/// Completes the outage of a node that went down without an event.
fn silent_outage(downtime: &Downtime, period: &QuietPeriod, events: &[&NodeEvent]) -> Outage {
    let (silence, Downtime { from_ms: from, error_ms: error, running_ms, resumed_ms, .. }) =
        (&period.silence, *downtime);
    let outage = Outage { from, error, running: (running_ms, None), ..Outage::default() };
    let polled_active =
        resumed_ms.or(if period.until_ms == silence.until_ms { silence.active_ms } else { period.until_ms });
    let later = events
        [events.partition_point(|event| event.at_unix_ms + MAX_DISAGREEMENT_MS * u64::from(error.is_none()) <= from)..]
        .iter();
    let reported_active = later
        .take_while(|event| {
            polled_active.is_some_and(|polled| event.at_unix_ms <= polled.saturating_add(MAX_RECOVERY_LAG_MS))
        })
        .filter(|event| matches!(event.what, NodeEventKind::StateChanged { to: NodeState::Active, .. }))
        .map(|event| event.at_unix_ms)
        .last();
    let until = silence.restarted_ms.or(resumed_ms).or(period.until_ms).map(|until| until.max(outage.from));
    let mut outage = Outage { kind: NodeUnavailabilityKind::Silent, why: NO_REASON.to_owned(), until, ..outage };
    reported_active.or(polled_active).into_iter().for_each(|at| outage.end(at));
    Outage { recovery: reported_active.and_then(|at| recovery_at(events, at)), ..outage }
}

/// Sorts a node's outages. An outage that starts while the node is down is the same one, as seen by another load
/// generator. One that starts during a recovery ends that recovery.
fn disjoint(mut outages: Vec<Outage>) -> Vec<Outage> {
    outages.sort_by_key(|outage| outage.from);
    outages.dedup_by(|next, previous| {
        let margin = if next.error.is_none() { MAX_DISAGREEMENT_MS } else { 0 };
        let is_same = previous.until.is_none_or(|until| next.from < until + margin);
        if !is_same {
            previous.end(next.from);
        } else if previous.until.is_none() {
            (previous.until, previous.active_again, previous.recovery) =
                (next.until, next.active_again, next.recovery.take());
        }
        is_same
    });
    outages
}

/// Returns the node's role when it failed, and how and when it was replaced as coordinator. Terms and election records
/// decide. Times only select the records, with a margin for the errors of the clocks.
fn find_role(
    node: NodeId,
    outage: &Outage,
    active_since: u64,
    terms: &TermHistory<'_>,
    manifest: &RunManifest,
) -> (NodeRole, Option<(Failover, u64)>) {
    let clocks = &manifest.cluster.clocks;
    let clock_error = |node| clocks.iter().find(|clock| clock.node == node).map_or(0, |clock| clock.error_ms);
    let margin = 2 * clocks.iter().map(|clock| clock.error_ms).max().unwrap_or(0);
    let (running_ms, term) = outage.running;
    let (current, later) = terms.split(running_ms.saturating_sub(margin), term);
    let deadline = outage.active_again.unwrap_or(u64::MAX).saturating_add(margin);
    let later = &later[..later.partition_point(|start| start.at_ms <= deadline)];
    let vacated_by_node = |start: &TermStart<'_>, is_cause: fn(ElectionCause) -> bool| {
        start
            .election
            .is_some_and(|result| is_cause(result.cause) && result.vacancy.is_some_and(|vacancy| vacancy.node == node))
    };
    // The node may have exited before its Stopping event could be read.
    let planned_stop = current.filter(|start| {
        let is_recent = start.at_ms >= active_since.max(running_ms.saturating_sub(MAX_STOP_MS));
        term.is_none() && is_recent && vacated_by_node(start, |cause| cause == ElectionCause::PlannedStop)
    });
    let is_loss = |cause: ElectionCause| cause == ElectionCause::PlannedStop || !cause.is_leadership_transfer();
    // A node that knows its term at the failure cannot have led a later one.
    let mut candidates = later.iter().take(if term.is_some() { 1 } else { usize::MAX });
    let successor = planned_stop.or_else(|| candidates.find(|start| vacated_by_node(start, is_loss)));
    // Without such a record, the terms that began within the margin count too.
    let (current, later) =
        terms.split(if term.is_some() { running_ms.saturating_sub(margin) } else { running_ms }, term);
    let successor = match (successor, current) {
        (Some(successor), _) => Some(successor),
        (None, Some(current)) if current.coordinator.node == node => {
            later.first().filter(|start| start.at_ms <= deadline)
        }
        (None, Some(_)) => return (NodeRole::Follower, None),
        (None, None) => return (NodeRole::Unknown, None),
    };
    let failover = successor.filter(|start| start.coordinator.node != node).map(|start| {
        // The election began after the failure, so its duration is a lower bound that needs no second clock.
        let election_ms = start.election.map_or(0.0, |result| result.took_micros as f64 / 1000.0);
        let failover = Failover {
            coordinator: start.coordinator,
            took_ms: (start.at_ms.saturating_sub(outage.from) as f64).max(election_ms),
            error_ms: (outage.error.unwrap_or(outage.from.saturating_sub(running_ms))
                + clock_error(node)
                + clock_error(start.reporter)) as f64,
        };
        (failover, start.at_ms)
    });
    (NodeRole::Coordinator, failover)
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::network_faults::NetworkLinkFault;
    use image_cloud_client::JobPlacementSource;

    use super::*;
    use crate::analyze::in_memory::{ResponseTimestamps, UnresponsivePeriod, extract_failures};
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
    fn restart_during_a_lost_connection_has_an_unknown_start() {
        let (at, mut manifest) = (|ms| START_UNIX_MS + ms, test_fixtures::manifest());
        let period = UnresponsivePeriod { node: NodeId(1), from_unix_ms: at(1000), until_unix_ms: Some(at(9000)) };
        manifest.cluster.silences = vec![Silence { is_down: false, restarted_ms: Some(at(6000)), ..period.into() }];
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
        let gap = |at: &[f64], end, until| {
            let record = |at_s: &f64| test_fixtures::success_record(0, 1, 0, (at_s * 1000.0) as u64);
            let mut timestamps = ResponseTimestamps::from_records(&at.iter().map(record).collect::<Vec<_>>());
            timestamps.end = end;
            timestamps.longest_gap_ms(2.0, until)
        };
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
