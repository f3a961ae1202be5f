//! Pure ordering of the lines that the demo prints while it runs. Events arrive out of order: each node is polled
//! separately, and a failed node reports its own failure only after it recovers.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::narration;
use image_cloud_base::protocol::status::NodeState;

use crate::format::{format_ms, printable, seconds_since};

/// Holds lines back until no earlier line can arrive from a reachable node.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    pending: Vec<PendingLine>,
    /// The nodes whose failure has been shown, with its time if that is known.
    down: BTreeMap<NodeId, Option<u64>>,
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

impl EventLog {
    /// Adds a line without its timestamp.
    pub(crate) fn add(&mut self, at_unix_ms: u64, text: String) {
        self.pending.push(PendingLine { at_unix_ms, text, has_waited: false });
    }

    /// Adds a failure that the demo has injected. The node's own report of it is then omitted.
    pub(crate) fn add_failure(&mut self, at_unix_ms: u64, node: NodeId) {
        // An earlier suspicion may have been wrong.
        self.down.retain(|other, since| *other != node || since.is_some());
        if let Some(text) = self.mark_down(node, Some(at_unix_ms), "failed (simulated)") {
            self.add(at_unix_ms, text);
        }
    }

    /// Returns the line for a failure, unless it has been shown.
    fn mark_down(&mut self, node: NodeId, since: Option<u64>, what: &str) -> Option<String> {
        let role = if self.coordinator == Some(node) { "; it was the coordinator" } else { "" };
        let is_new = !self.down.contains_key(&node);
        let known = self.down.entry(node).or_default();
        *known = since.or(*known);
        is_new.then(|| format!("node {node} {what}{role}"))
    }

    /// Adds the events of one poll.
    pub(crate) fn add_events(&mut self, events: &[NodeEvent]) {
        for event in events {
            if let Some(text) = self.describe(event, events) {
                self.add(event.at_unix_ms, text);
            }
        }
    }

    /// Describes an event without its time. Returns `None` if it is minor, or if another line says the same.
    pub(crate) fn describe(&mut self, event: &NodeEvent, polled: &[NodeEvent]) -> Option<String> {
        use NodeEventKind::{
            Administered, CoordinatorKnown, Elected, HandedOver, PeerBack, PeerSilent, Recovered, StateChanged,
            Suspected,
        };
        let (node, elapsed) = (event.node, |since: u64| event.at_unix_ms.saturating_sub(since) as f64);
        match &event.what {
            StateChanged { to: NodeState::Failed, why, .. } => {
                // The reason states the planned length, but the demo may end a failure earlier.
                let why = if why.starts_with("simulated") { "simulated" } else { why };
                self.mark_down(node, Some(event.at_unix_ms), &format!("failed ({})", printable(why)))
            }
            StateChanged { to: NodeState::Stopping, .. } => self.mark_down(node, None, "is stopping"),
            StateChanged { to: NodeState::Recovering, .. } => {
                let length =
                    self.down.remove(&node).flatten().map(|since| format!(" after {} down", format_ms(elapsed(since))));
                Some(format!("node {node} is recovering{}", length.unwrap_or_default()))
            }
            StateChanged { to: NodeState::Active, why, .. } => {
                self.down.remove(&node);
                let is_synced = polled.iter().any(|next| {
                    next.node == node
                        && next.at_unix_ms.abs_diff(event.at_unix_ms) < 100
                        && matches!(next.what, Recovered { .. })
                });
                (!is_synced).then(|| format!("node {node} is active: {}", printable(why)))
            }
            _ if event.state == NodeState::Failed => None,
            Recovered { from, entries, took_ms } => Some(narration::recovery(node, *from, *entries, *took_ms)),
            Elected(result) => {
                let previous = result.vacancy.map(|vacancy| vacancy.node).or(self.coordinator.replace(node));
                // The report has the exact time, from the failed node's own events.
                let failed_at = previous.and_then(|previous| *self.down.get(&previous)?);
                let after = failed_at
                    .map(|since| format!(" after about {}", format_ms((elapsed(since) / 10.0).round() * 10.0)));
                Some(narration::election(result, &after.unwrap_or_default()))
            }
            PeerSilent { peer, .. } => self.mark_down(*peer, None, "stopped responding"),
            PeerBack { peer } if self.down.get(peer) == Some(&None) => {
                self.down.remove(peer).map(|_| event.what.to_string())
            }
            Suspected { coordinator, .. } => self.mark_down(coordinator.node, None, "stopped responding"),
            // The node or its coordinator was only cut off or slow.
            CoordinatorKnown { coordinator } if event.state == NodeState::Active => {
                let node = [node, coordinator.node].into_iter().find(|node| self.down.get(node) == Some(&None))?;
                self.down.remove(&node).map(|_| format!("node {node} is reachable again"))
            }
            PeerBack { .. } | CoordinatorKnown { .. } | HandedOver { .. } | Administered { .. } => None,
            kind => Some(printable(&format!("node {node}: {kind}"))),
        }
    }

    /// Returns, in order, the lines up to `polled_unix_ms`, which is when the last poll started.
    pub(crate) fn release(&mut self, polled_unix_ms: u64, start_unix_ms: u64) -> Vec<String> {
        self.pending.sort_by_key(|line| line.at_unix_ms);
        let last_due = self.pending.iter().rposition(|line| line.has_waited || line.at_unix_ms <= polled_unix_ms);
        let due = self.pending.drain(..last_due.map_or(0, |index| index + 1));
        let lines = due.map(|line| format_line(start_unix_ms, line.at_unix_ms, &line.text)).collect();
        self.pending.iter_mut().for_each(|line| line.has_waited = true);
        lines
    }
}

/// Puts the time since the start of the load in front of `text`.
pub(crate) fn format_line(start_unix_ms: u64, at_unix_ms: u64, text: &str) -> String {
    let seconds = seconds_since(start_unix_ms, at_unix_ms);
    narration::align(&if seconds < 0.0 { "start".to_owned() } else { format!("{seconds:.1} s") }, text, 80)
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Term;
    use image_cloud_base::protocol::status::ElectedCoordinator;

    use super::*;
    use crate::test_fixtures::{self, START_UNIX_MS as START};

    #[test]
    fn each_event_has_one_line_however_the_polls_divide_them() {
        let (failed_node, others): (Vec<_>, Vec<_>) =
            test_fixtures::events().into_iter().skip(1).partition(|event| event.node == NodeId(1));
        for split in 0..=2 {
            let mut log = EventLog { coordinator: Some(NodeId(1)), ..EventLog::default() };
            log.add_failure(START + 2000, NodeId(1));
            assert_eq!(log.release(START + 1900, START), [""; 0], "an earlier event may still arrive");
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
            assert_eq!(log.release(START + 4200, START).join("\n"), expected);
        }
    }

    #[test]
    fn wrong_suspicion_is_retracted_and_hides_no_later_one() {
        let elected = |node| ElectedCoordinator { term: Term(1), node: NodeId(node) };
        let mut log = EventLog::default();
        let mut describe = |node, kind| log.describe(&test_fixtures::event(node, 1, 0, kind), &[]);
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
        assert_eq!(log.release(START, START), [""; 0]);
        assert_eq!(log.release(START + 200, START), ["  60.0 s  ahead"]);
    }
}
