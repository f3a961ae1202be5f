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
use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::status::NodeState;
use serde::Serialize;

use crate::record::Record;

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
pub enum Loss {
    /// The demo or an operator killed the node or injected a simulated failure.
    Failed,
    /// The node was partitioned from all its peers.
    CutOff,
    /// The node stopped responding without an explanatory event, e.g. because it was killed externally.
    Silent,
}

impl Loss {
    /// Returns the verb phrase for a sentence such as "node 1 failed".
    pub const fn verb(self) -> &'static str {
        match self {
            Loss::Failed => "failed",
            Loss::CutOff => "was cut off from the others",
            Loss::Silent => "stopped answering",
        }
    }
}

/// One failure of one node. Times are seconds since the load started.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Failure {
    /// The node that failed.
    pub node: NodeId,
    /// The kind of failure.
    pub loss: Loss,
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
    pub recovery: Option<Recovery>,
}

/// How a node caught up after a failure.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Recovery {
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
pub struct Silence {
    pub node: NodeId,
    /// Time of the last response before the period, in Unix milliseconds.
    pub from_unix_ms: u64,
    /// Time of the first response after the period, if any.
    pub until_unix_ms: Option<u64>,
}

/// Returns the run's elections, oldest first. Of those before the load, only the last is kept, since it determined the
/// initial coordinator.
pub fn elections(events: &[Event], start_unix_ms: u64) -> Vec<Election> {
    let mut elections: Vec<Election> = events
        .iter()
        .filter_map(|event| match &event.what {
            EventKind::Elected(result) => {
                Some(Election { at_s: seconds_since(start_unix_ms, event.at_unix_ms), result: result.clone() })
            }
            _ => None,
        })
        .collect();
    elections.sort_by(|left, right| {
        left.at_s.total_cmp(&right.at_s).then(left.result.coordinator.cmp(&right.result.coordinator))
    });
    let before = elections.partition_point(|election| election.at_s < 0.0);
    elections.split_off(before.saturating_sub(1))
}

/// Returns the run's failures, oldest first. Most come from node events; the rest are inferred from unresponsive
/// periods.
pub fn failures(events: &[Event], silences: &[Silence], records: &[Record], start_unix_ms: u64) -> Vec<Failure> {
    let mut sorted: Vec<&Event> = events.iter().collect();
    sorted.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
    let mut absences: Vec<Absence> = sorted.iter().filter_map(|event| reported_failure(event, &sorted)).collect();
    absences.extend(isolations(&sorted));
    let is_unexplained = |silence: &&Silence| {
        let ends = silence.until_unix_ms.unwrap_or(u64::MAX);
        let explains = |absence: &Absence| {
            let until = absence.active_again.unwrap_or(u64::MAX);
            absence.node == silence.node && absence.from <= ends && silence.from_unix_ms <= until
        };
        !absences.iter().any(explains)
    };
    let silent: Vec<Absence> =
        silences.iter().filter(is_unexplained).map(|silence| silent_failure(*silence, &sorted)).collect();
    absences.extend(silent);
    absences.retain(|absence| absence.active_again.is_none_or(|at| at > start_unix_ms));
    absences.sort_by_key(|absence| (absence.from, absence.node));

    let load = AnswerTimes::of(records);
    absences.into_iter().map(|absence| measure(absence, &sorted, &load, records, start_unix_ms)).collect()
}

/// A period during which a node was unavailable. Times are Unix milliseconds.
struct Absence {
    node: NodeId,
    loss: Loss,
    why: String,
    from: u64,
    until: Option<u64>,
    active_again: Option<u64>,
    recovery: Option<Recovery>,
}

/// Reconstructs the outage that starts at `begin` from the failed node's events. Returns `None` if `begin` is not a
/// failure.
fn reported_failure(begin: &Event, sorted: &[&Event]) -> Option<Absence> {
    let EventKind::StateChanged { to: NodeState::Failed, why, .. } = &begin.what else { return None };
    // Order by time first: sequence numbers restart after a node is killed.
    let order = |event: &Event| (event.at_unix_ms, event.seq);
    let later = || sorted.iter().filter(|event| event.node == begin.node && order(event) > order(begin));
    let fails = |event: &Event| matches!(event.what, EventKind::StateChanged { to: NodeState::Failed, .. });
    let within = || later().take_while(|event| !fails(event));
    let change_to = |wanted: NodeState| {
        let changes = |event: &Event| matches!(event.what, EventKind::StateChanged { to, .. } if to == wanted);
        within().find(|event| changes(event)).map(|event| event.at_unix_ms)
    };
    let recovery = within().find_map(|event| match event.what {
        EventKind::Recovered { from, entries, took_ms } => Some(Recovery { from, entries, took_ms }),
        _ => None,
    });
    // Failing again before becoming Active ends this outage and starts a new one.
    let next = later().find(|event| fails(event)).map(|event| event.at_unix_ms);
    let active_again = change_to(NodeState::Active).or(next);
    Some(Absence {
        node: begin.node,
        loss: Loss::Failed,
        why: why.clone(),
        from: begin.at_unix_ms,
        // A killed node restarts in the Recovering state without emitting an event, so fall back to when it became
        // Active.
        until: change_to(NodeState::Recovering).or(active_again),
        active_again,
        recovery,
    })
}

/// Returns the outages of nodes partitioned from all peers. Such an outage ends when the first link is restored.
fn isolations(sorted: &[&Event]) -> Vec<Absence> {
    let nodes: BTreeSet<NodeId> = sorted.iter().map(|event| event.node).collect();
    let mut absences: Vec<Absence> = Vec::new();
    for event in sorted {
        let cut = match &event.what {
            EventKind::LinkFaults { faults } => faults.iter().filter(|fault| fault.is_cut()).count(),
            // A restarted process has no link faults and emits no event for that.
            EventKind::StateChanged { to: NodeState::Active, .. } => 0,
            _ => continue,
        };
        let is_alone = nodes.len() > 2 && cut + 1 >= nodes.len();
        let open = absences.iter_mut().find(|absence| absence.node == event.node && absence.until.is_none());
        match (open, is_alone) {
            (Some(absence), false) => {
                (absence.until, absence.active_again) = (Some(event.at_unix_ms), Some(event.at_unix_ms));
            }
            (None, true) => absences.push(Absence {
                node: event.node,
                loss: Loss::CutOff,
                why: "its links to all other nodes were cut".to_owned(),
                from: event.at_unix_ms,
                until: None,
                active_again: None,
                recovery: None,
            }),
            _ => {}
        }
    }
    absences
}

/// Builds the outage of a node that stopped responding without an explanatory event.
fn silent_failure(silence: Silence, sorted: &[&Event]) -> Absence {
    let becomes_active = |event: &&&Event| {
        let is_it = event.node == silence.node && event.at_unix_ms >= silence.from_unix_ms;
        is_it && matches!(event.what, EventKind::StateChanged { to: NodeState::Active, .. })
    };
    let active = sorted.iter().find(becomes_active).map(|event| event.at_unix_ms);
    Absence {
        node: silence.node,
        loss: Loss::Silent,
        why: "it did not answer any more".to_owned(),
        from: silence.from_unix_ms,
        until: silence.until_unix_ms,
        active_again: silence.until_unix_ms.map(|until| active.unwrap_or(until).max(until)),
        recovery: None,
    }
}

/// Computes the impact of an outage on requests.
fn measure(absence: Absence, sorted: &[&Event], load: &AnswerTimes, records: &[Record], start_unix_ms: u64) -> Failure {
    let seconds = |at: u64| seconds_since(start_unix_ms, at);
    let Absence { node, loss, why, from, until, active_again, recovery } = absence;
    let (from_s, active_again_s) = (seconds(from), active_again.map(seconds));
    let mut failure = Failure {
        node,
        loss,
        was_coordinator: coordinator_at(sorted, from) == Some(node),
        why,
        from_s,
        until_s: until.map(seconds),
        active_again_s,
        cluster_window_ms: load.longest_gap_ms(from_s, active_again_s.unwrap_or(f64::INFINITY)),
        touched: 0,
        touched_and_failed: 0,
        longest_wait_ms: None,
        recovery,
    };
    count_touched(&mut failure, records);
    failure
}

/// Returns the coordinator with the highest term in all events up to the given time, including the failed node's
/// events.
fn coordinator_at(sorted: &[&Event], at_unix_ms: u64) -> Option<NodeId> {
    sorted
        .iter()
        .take_while(|event| event.at_unix_ms <= at_unix_ms)
        .filter_map(|event| match &event.what {
            EventKind::Elected(result) => Some(result.coordinator),
            EventKind::CoordinatorKnown { coordinator } => Some(*coordinator),
            _ => None,
        })
        .max_by_key(|leadership| leadership.term)
        .map(|leadership| leadership.node)
}

/// Completion times of successful requests, in seconds since the load started.
pub struct AnswerTimes {
    /// Sorted in ascending order.
    at: Vec<f64>,
    /// When the last request succeeded or failed.
    pub end: f64,
}

impl AnswerTimes {
    pub fn of(records: &[Record]) -> AnswerTimes {
        let answered = records.iter().filter(|record| record.answered_by().is_some());
        let mut at: Vec<f64> = answered.map(|record| record.finished.as_secs_f64()).collect();
        at.sort_by(f64::total_cmp);
        let end = records.iter().map(|record| record.finished.as_secs_f64()).fold(0.0, f64::max);
        AnswerTimes { at, end }
    }

    /// Returns the longest gap between responses from `from_s` to `until_s` or the end of the load, whichever is
    /// earlier. Returns `None` if the load ended before `from_s`.
    pub fn longest_gap_ms(&self, from_s: f64, until_s: f64) -> Option<f64> {
        let until_s = until_s.min(self.end);
        if from_s >= until_s {
            return None;
        }
        let within = self.at.iter().copied().filter(|at| (from_s..until_s).contains(at));
        let mut previous = from_s;
        let mut longest: f64 = 0.0;
        for at in within.chain([until_s]) {
            longest = longest.max(at - previous);
            previous = at;
        }
        Some(longest * 1000.0)
    }
}

fn count_touched(failure: &mut Failure, records: &[Record]) {
    let until = failure.until_s.unwrap_or(f64::INFINITY);
    for record in records {
        let (sent, finished) = (record.sent.as_secs_f64(), record.finished.as_secs_f64());
        let overlaps = sent <= until && finished >= failure.from_s;
        let failed_at_node =
            record.attempts.iter().any(|attempt| attempt.node == Some(failure.node) && attempt.failure.is_some());
        if !overlaps || !failed_at_node {
            continue;
        }
        failure.touched += 1;
        if record.answered_by().is_some() {
            let wait_ms = (finished - sent.max(failure.from_s)) * 1000.0;
            failure.longest_wait_ms = Some(failure.longest_wait_ms.unwrap_or(0.0).max(wait_ms));
        } else {
            failure.touched_and_failed += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::election::Cause;
    use image_cloud_base::protocol::network_faults::LinkFault;
    use image_cloud_client::PlacedBy;

    use super::*;
    use crate::fixture::{self, START_UNIX_MS};

    fn close(left: Option<f64>, right: f64) -> bool {
        left.is_some_and(|value| (value - right).abs() < 1e-6)
    }

    #[test]
    fn elections_come_in_order_with_their_times() {
        let elections = elections(&fixture::events(), START_UNIX_MS);
        let found: Vec<_> = elections.iter().map(|election| (election.at_s, election.coordinator().0)).collect();
        assert_eq!(found, [(-0.4, 1), (2.18, 2)]);
    }

    #[test]
    fn a_failure_has_a_span_a_window_touched_requests_and_a_recovery() {
        // Responses arrive every 100 ms until the failure at 2.0 s, pause until 2.35 s, then resume until 5 s.
        let mut records: Vec<Record> =
            (0..20).map(|turn| fixture::answered(turn, 1, turn * 100, turn * 100 + 50)).collect();
        records.extend((0..27).map(|turn| fixture::answered(20 + turn, 2, 2300 + turn * 100, 2350 + turn * 100)));
        // Two requests were in flight on node 1 when it failed. One succeeded on node 3 at 3.2 s; the other timed out.
        let mut saved = fixture::answered(90, 3, 1900, 3200);
        saved.attempts.insert(0, fixture::attempt(Some(1), PlacedBy::Coordinator, Some("timeout")));
        records.push(saved);
        records.push(fixture::failed(91, "timeout", 1950, 3300));
        let failures = failures(&fixture::events(), &[], &records, START_UNIX_MS);
        assert_eq!(failures.len(), 1);
        let failure = &failures[0];
        assert!(failure.was_coordinator);
        assert_eq!(
            (failure.node, failure.from_s, failure.until_s, failure.active_again_s),
            (NodeId(1), 2.0, Some(4.0), Some(4.14))
        );
        assert!(close(failure.cluster_window_ms, 350.0), "{:?}", failure.cluster_window_ms);
        assert_eq!((failure.touched, failure.touched_and_failed), (2, 1));
        assert!(close(failure.longest_wait_ms, 1200.0), "{:?}", failure.longest_wait_ms);
        assert_eq!(failure.recovery, Some(Recovery { from: Some(NodeId(2)), entries: 12, took_ms: 140 }));
    }

    #[test]
    fn events_of_a_restarted_node_may_repeat_sequence_numbers() {
        use NodeState::{Active, Failed, Recovering};
        let events = [
            fixture::state_change(1, 2, -800, Recovering, Active),
            fixture::state_change(1, 0, 1000, Active, Failed),
            fixture::state_change(1, 2, 3200, Recovering, Active),
        ];
        let failures = failures(&events, &[], &[], START_UNIX_MS);
        let Failure { from_s, until_s, active_again_s, .. } = failures[0];
        assert_eq!((from_s, until_s, active_again_s), (1.0, Some(3.2), Some(3.2)));
    }

    #[test]
    fn a_failure_during_recovery_counts_as_a_second_failure() {
        use NodeState::{Active, Failed, Recovering};
        let events = [
            fixture::state_change(1, 1, 1000, Active, Failed),
            fixture::state_change(1, 2, 2000, Failed, Recovering),
            fixture::state_change(1, 3, 2100, Recovering, Failed),
            fixture::state_change(1, 4, 3000, Recovering, Active),
        ];
        let found = failures(&events, &[], &[], START_UNIX_MS);
        let spans: Vec<_> = found.iter().map(|failure| (failure.from_s, failure.active_again_s)).collect();
        assert_eq!(spans, [(1.0, Some(2.1)), (2.1, Some(3.0))]);
    }

    #[test]
    fn a_failure_after_the_load_has_no_window_and_no_end_if_the_run_ends_first() {
        let events = &fixture::events()[..2];
        let failures = failures(events, &[], &[fixture::answered(0, 1, 0, 50)], START_UNIX_MS);
        assert_eq!(
            (failures[0].until_s, failures[0].active_again_s, failures[0].cluster_window_ms),
            (None, None, None)
        );
    }

    #[test]
    fn a_window_ends_with_the_recovery_or_with_the_load() {
        let gap = |at: &[f64], end, until| AnswerTimes { at: at.to_vec(), end }.longest_gap_ms(2.0, until);
        assert!(close(gap(&[1.0, 9.0], 9.0, 4.0), 2000.0));
        assert!(close(gap(&[1.0, 2.5, 3.0, 9.0], 9.0, 4.0), 1000.0));
        assert_eq!(gap(&[1.0], 1.0, 4.0), None);
        // Requests kept failing for 30 s after the last successful response.
        assert!(close(gap(&[1.0, 2.1], 32.1, f64::INFINITY), 30_000.0));
    }

    #[test]
    fn only_the_coordinator_at_the_time_of_the_failure_is_marked() {
        let mut events = fixture::events();
        events.push(fixture::state_change(3, 1, 5000, NodeState::Active, NodeState::Failed));
        let failures = failures(&events, &[], &[], START_UNIX_MS);
        assert_eq!(
            failures.iter().map(|failure| (failure.node.0, failure.was_coordinator)).collect::<Vec<_>>(),
            [(1, true), (3, false)]
        );
    }

    #[test]
    fn nodes_killed_or_cut_off_from_outside_count_as_failed() {
        let cut = |peers: &[u16]| {
            let fault = |peer: &u16| LinkFault { cut_in: true, cut_out: true, ..LinkFault::none(NodeId(*peer)) };
            EventKind::LinkFaults { faults: peers.iter().map(fault).collect() }
        };
        let (wall, active) = (|ms: i64| START_UNIX_MS.saturating_add_signed(ms), NodeState::Active);
        let events = [
            fixture::elected(1, 1, -90_000, 1, Cause::FirstStart),
            fixture::elected(2, 1, 1200, 2, Cause::ConnectionRefused),
            fixture::state_change(1, 1, 5000, NodeState::Recovering, active),
            fixture::event(2, 2, 7000, cut(&[1, 3])),
            fixture::event(1, 2, 7000, cut(&[2])),
            fixture::event(3, 1, 7000, cut(&[2])),
            fixture::event(2, 3, 9000, cut(&[])),
        ];
        let silence = |node, from, until| Silence {
            node: NodeId(node),
            from_unix_ms: wall(from),
            until_unix_ms: Some(wall(until)),
        };
        let silences = [silence(1, 1000, 4800), silence(3, -9000, -4000)];
        let found = failures(&events, &silences, &[], START_UNIX_MS);
        let found: Vec<_> = found
            .iter()
            .map(|failure| {
                (failure.node.0, failure.loss, failure.was_coordinator, failure.from_s, failure.active_again_s)
            })
            .collect();
        assert_eq!(
            found,
            [(1, Loss::Silent, true, 1.0, Some(5.0)), (2, Loss::CutOff, true, 7.0, Some(9.0))],
            "a silence before the load does not count"
        );
    }
}
