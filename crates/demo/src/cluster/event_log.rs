//! Turns the nodes' events into the lines that the demo prints while it runs, in order and without duplicates.
//!
//! Events arrive out of order: each node is polled separately, and a failed node reports its own failure only after it
//! recovers. Several nodes may also report the same failure, so the log remembers which nodes it has shown as down.

use std::collections::BTreeMap;

use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::narration;
use image_cloud_protocol::status::NodeState;

use super::clock_offset::Exchange;
use crate::format::{format_ms, format_ms_with_error, printable, seconds_since};

/// A node's `Recovered` event and its change to Active belong to the same recovery if they are closer than this.
const SAME_RECOVERY_MS: u64 = 100;
const LINE_WIDTH: usize = 80;

/// Holds lines back until no earlier line can arrive from a reachable node.
///
/// Each `on_*` method handles one kind of event: it updates the state, and returns the text to announce, if any.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    pending: Vec<PendingLine>,
    shown_outages: BTreeMap<NodeId, Outage>,
    /// The coordinator at the previous poll.
    pub coordinator: Option<NodeId>,
}

#[derive(Debug)]
struct PendingLine {
    at_unix_ms: u64,
    text: String,
    /// Whether the line has already waited for one poll.
    has_waited: bool,
}

/// What is known about a node that has been shown as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// The node is stopping, or does not respond to a peer. It may turn out to be running.
    Unconfirmed,
    /// The node is known to have failed at this time, give or take `error_ms`.
    Confirmed { since_ms: u64, error_ms: u64 },
}

impl EventLog {
    /// Adds a line without its timestamp.
    pub(crate) fn add(&mut self, at_unix_ms: u64, text: String) {
        self.pending.push(PendingLine { at_unix_ms, text, has_waited: false });
    }

    /// Adds a failure that the demo has injected. The node's own report of it is then omitted.
    pub(crate) fn add_failure(&mut self, command: Exchange, node: NodeId) {
        // The node failed at some point between the command and its response.
        let at_unix_ms = command.sent_ms.midpoint(command.received_ms);
        let error_ms = command.received_ms - at_unix_ms;
        // An unconfirmed outage may have been a false alarm, so it must not suppress this line.
        if self.has_unconfirmed_outage(node) {
            self.shown_outages.remove(&node);
        }
        let line = self.on_outage(node, Outage::Confirmed { since_ms: at_unix_ms, error_ms }, "failed (simulated)");
        if let Some(text) = line {
            self.add(at_unix_ms, text);
        }
    }

    /// Adds the events of one poll.
    pub(crate) fn add_events(&mut self, events: &[NodeEvent]) {
        for event in events {
            if let Some(text) = self.apply_event(event, events) {
                self.add(event.at_unix_ms, text);
            }
        }
    }

    /// Updates which nodes are down, and returns the text to announce, without its time. Returns `None` if the event is
    /// minor, or if another line says the same. `poll_events` holds all events of the same poll.
    pub(crate) fn apply_event(&mut self, event: &NodeEvent, poll_events: &[NodeEvent]) -> Option<String> {
        // A failed node's changes of state are shown, but nothing else that it records.
        let is_state_change = matches!(event.what, NodeEventKind::StateChanged { .. });
        if event.state == NodeState::Failed && !is_state_change {
            return None;
        }

        let node = event.node;
        match &event.what {
            NodeEventKind::StateChanged { to, why, .. } => match to {
                NodeState::Failed => self.on_failed(event, why),
                NodeState::Stopping => self.on_outage(node, Outage::Unconfirmed, "is stopping"),
                NodeState::Recovering => Some(self.on_recovering(event)),
                NodeState::Active => self.on_active(event, why, poll_events),
            },
            NodeEventKind::Recovered { from, entries, took_ms } => {
                Some(narration::recovery(node, *from, *entries, *took_ms))
            }
            NodeEventKind::Elected(result) => Some(self.on_elected(event, result)),
            NodeEventKind::PeerSilent { peer, .. } => self.on_outage(*peer, Outage::Unconfirmed, "stopped responding"),
            NodeEventKind::PeerBack { peer } => self.on_peer_back(event, *peer),
            NodeEventKind::Suspected { coordinator, .. } => {
                self.on_outage(coordinator.node, Outage::Unconfirmed, "stopped responding")
            }
            NodeEventKind::CoordinatorKnown { coordinator } => self.on_coordinator_known(event, coordinator.node),
            NodeEventKind::Transferred { .. } | NodeEventKind::Administered { .. } => None,
            kind => Some(printable(&format!("node {node}: {kind}"))),
        }
    }

    /// Removes and returns, in order, the lines up to `polled_unix_ms`, which is when the last poll started. A later
    /// line waits, because the next poll may still bring earlier events. It waits only once: otherwise, a line from a
    /// clock that is far ahead would be held back for a long time.
    pub(crate) fn take_due_lines(&mut self, polled_unix_ms: u64, start_unix_ms: u64) -> Vec<String> {
        self.pending.sort_by_key(|line| line.at_unix_ms);
        let last_due = self.pending.iter().rposition(|line| line.has_waited || line.at_unix_ms <= polled_unix_ms);
        let due_count = last_due.map_or(0, |index| index + 1);
        let due = self.pending.drain(..due_count);
        let lines = due.map(|line| format_line(start_unix_ms, line.at_unix_ms, &line.text)).collect();
        for line in &mut self.pending {
            line.has_waited = true;
        }
        lines
    }

    fn has_unconfirmed_outage(&self, node: NodeId) -> bool {
        self.shown_outages.get(&node) == Some(&Outage::Unconfirmed)
    }

    /// Records an outage and returns its line, unless the node has already been shown as down.
    fn on_outage(&mut self, node: NodeId, outage: Outage, description: &str) -> Option<String> {
        if let Some(known) = self.shown_outages.get_mut(&node) {
            if matches!(outage, Outage::Confirmed { .. }) {
                *known = outage;
            }
            return None;
        }
        self.shown_outages.insert(node, outage);
        let role = if self.coordinator == Some(node) { "; it was the coordinator" } else { "" };
        Some(format!("node {node} {description}{role}"))
    }

    fn on_failed(&mut self, event: &NodeEvent, why: &str) -> Option<String> {
        // The reason for a simulated failure states its planned length. Omit that, because the demo may end the failure
        // earlier.
        let why = if why.starts_with("simulated") { "simulated" } else { why };
        let outage = Outage::Confirmed { since_ms: event.at_unix_ms, error_ms: 0 };
        self.on_outage(event.node, outage, &format!("failed ({})", printable(why)))
    }

    fn on_active(&mut self, event: &NodeEvent, why: &str, poll_events: &[NodeEvent]) -> Option<String> {
        self.shown_outages.remove(&event.node);
        if has_recovered_event(event, poll_events) {
            return None;
        }
        Some(format!("node {} is active: {}", event.node, printable(why)))
    }

    /// Ends an unconfirmed outage. A confirmed outage ends only when the node itself reports its recovery.
    fn on_peer_back(&mut self, event: &NodeEvent, peer: NodeId) -> Option<String> {
        if !self.has_unconfirmed_outage(peer) {
            return None;
        }
        self.shown_outages.remove(&peer);
        Some(event.what.to_string())
    }

    /// An Active node that learns of a coordinator shows that both are running, which ends an unconfirmed outage.
    fn on_coordinator_known(&mut self, event: &NodeEvent, coordinator: NodeId) -> Option<String> {
        if event.state != NodeState::Active {
            return None;
        }
        let returned_node = [event.node, coordinator].into_iter().find(|id| self.has_unconfirmed_outage(*id))?;
        self.shown_outages.remove(&returned_node);
        Some(format!("node {returned_node} is reachable again"))
    }

    /// Ends the outage of the event's node, and returns the line for that.
    fn on_recovering(&mut self, event: &NodeEvent) -> String {
        let outage = self.shown_outages.remove(&event.node);
        let downtime_suffix = match outage {
            Some(Outage::Confirmed { since_ms, .. }) => {
                let down_ms = event.at_unix_ms.saturating_sub(since_ms) as f64;
                format!(" after {} down", format_ms(down_ms))
            }
            _ => String::new(),
        };
        format!("node {} is recovering{downtime_suffix}", event.node)
    }

    /// Records the event's node as the coordinator, and returns the text for its election.
    fn on_elected(&mut self, event: &NodeEvent, result: &ElectionResult) -> String {
        let predecessor = match result.vacancy {
            Some(replaced_coordinator) => Some(replaced_coordinator.node),
            None => self.coordinator,
        };
        self.coordinator = Some(event.node);

        let failover_suffix = match predecessor.and_then(|node| self.shown_outages.get(&node)) {
            Some(&Outage::Confirmed { since_ms, error_ms }) => {
                // The final report has the exact time, from the failed node's own events. It lies within this estimate.
                let failover_ms = event.at_unix_ms.saturating_sub(since_ms) as f64;
                format!(" after about {}", format_ms_with_error(failover_ms, error_ms as f64))
            }
            _ => String::new(),
        };
        narration::election(result, &failover_suffix)
    }
}

/// Returns whether a node's change to Active comes with a `Recovered` event, whose line already says that it is active.
fn has_recovered_event(activation: &NodeEvent, poll_events: &[NodeEvent]) -> bool {
    poll_events.iter().any(|event| {
        event.node == activation.node
            && event.at_unix_ms.abs_diff(activation.at_unix_ms) < SAME_RECOVERY_MS
            && matches!(event.what, NodeEventKind::Recovered { .. })
    })
}

/// Puts the time since the start of the load in front of `text`.
pub(crate) fn format_line(start_unix_ms: u64, at_unix_ms: u64, text: &str) -> String {
    let seconds = seconds_since(start_unix_ms, at_unix_ms);
    let time = if seconds < 0.0 { "start".to_owned() } else { format!("{seconds:.1} s") };
    narration::align(&time, text, LINE_WIDTH)
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Term;
    use image_cloud_protocol::status::ElectedCoordinator;

    use super::*;
    use crate::test_fixtures::{self, START_UNIX_MS as START};

    fn command(sent_ms: u64, received_ms: u64) -> Exchange {
        Exchange { sent_ms: START + sent_ms, received_ms: START + received_ms }
    }

    #[test]
    fn failover_time_shows_the_error_of_a_slow_command() {
        // The node fails at 2000 ms, and its successor is elected 180 ms later.
        let elected = test_fixtures::events().remove(2);
        for (sent_ms, received_ms, expected) in
            [(1999, 2003, "179 ms:"), (2000, 2140, "110 ms (±70 ms):"), (1900, 2000, "230 ms (±50 ms):")]
        {
            let mut log = EventLog { coordinator: Some(NodeId(1)), ..EventLog::default() };
            log.add_failure(command(sent_ms, received_ms), NodeId(1));
            test_fixtures::assert_phrases(&log.apply_event(&elected, &[]).unwrap(), &[expected]);
        }
    }

    #[test]
    fn each_event_has_one_line_however_the_polls_divide_them() {
        let (failed_node, others): (Vec<_>, Vec<_>) =
            test_fixtures::events().into_iter().skip(1).partition(|event| event.node == NodeId(1));
        for split in 0..=2 {
            let mut log = EventLog { coordinator: Some(NodeId(1)), ..EventLog::default() };
            log.add_failure(command(2000, 2000), NodeId(1));
            assert_eq!(log.take_due_lines(START + 1900, START), [""; 0], "an earlier event may still arrive");
            [&others, &failed_node[..split], &failed_node[split..]]
                .into_iter()
                .for_each(|events| log.add_events(events));
            let expected = "   2.0 s  node 1 failed (simulated); it was the coordinator
   2.2 s  node 2 elected coordinator after about 180 ms: lowest load
            node 2   load  0.25   [COORDINATOR]
            node 1   load  0.51
            node 3   load  0.53
   4.0 s  node 1 is recovering after 2.0 s down
   4.1 s  node 1 is active: synced 12 log entries from node 2 in 140 ms";
            assert_eq!(log.take_due_lines(START + 4200, START).join("\n"), expected);
        }
    }

    #[test]
    fn wrong_suspicion_is_retracted_and_hides_no_later_one() {
        let elected = |node| ElectedCoordinator { term: Term(1), node: NodeId(node) };
        let mut log = EventLog::default();
        let mut describe = |node, kind| log.apply_event(&test_fixtures::event(node, 1, 0, kind), &[]);
        // A follower hears from node 1 again, or node 1 learns of its successor.
        for (witness, known) in [(2, 1), (1, 2), (2, 1)] {
            let suspicion = NodeEventKind::Suspected { coordinator: elected(1), why: String::new() };
            assert_eq!(describe(2, suspicion).unwrap(), "node 1 stopped responding");
            assert_eq!(describe(3, NodeEventKind::CoordinatorKnown { coordinator: elected(2) }), None);
            let line = describe(witness, NodeEventKind::CoordinatorKnown { coordinator: elected(known) });
            assert_eq!(line.unwrap(), "node 1 is reachable again");
        }
    }

    #[test]
    fn skewed_clocks_do_not_hold_lines_back() {
        let mut log = EventLog::default();
        log.add(START + 60_000, "ahead".to_owned());
        assert_eq!(log.take_due_lines(START, START), [""; 0]);
        assert_eq!(log.take_due_lines(START + 200, START), ["  60.0 s  ahead"]);
    }

    #[test]
    fn peer_ends_only_an_unconfirmed_outage() {
        let mut log = EventLog::default();
        log.on_outage(NodeId(1), Outage::Unconfirmed, "stopped responding");
        log.add_failure(command(0, 0), NodeId(2));
        let back = |peer| test_fixtures::event(3, 1, 0, NodeEventKind::PeerBack { peer: NodeId(peer) });
        assert_eq!(log.apply_event(&back(2), &[]), None);
        assert_eq!(log.apply_event(&back(1), &[]).unwrap(), "node 1 is reachable again");
        assert_eq!(log.apply_event(&back(1), &[]), None);
    }
}
