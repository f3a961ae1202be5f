//! Pure ordering of the lines that the demo prints while it runs. Events arrive out of order: each node is polled
//! separately, and a failed node reports its own failure only after it recovers.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::NodeState;

use crate::format::{format_offset, seconds_since};

/// Holds lines back until no earlier line can arrive from a reachable node.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    pending: Vec<PendingLine>,
    /// Time of the last line that was released.
    released_unix_ms: u64,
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

    /// Adds the events of one poll. What a node recorded during a failure becomes part of the line that ends it.
    pub(crate) fn add_events(&mut self, events: &[NodeEvent], start_unix_ms: u64) {
        let mut failures = BTreeMap::<NodeId, String>::new();
        for (index, event) in events.iter().enumerate() {
            let Some(text) = describe_event(event) else { continue };
            let ends_failure = |other: &NodeEvent| {
                other.node == event.node
                    && matches!(other.what, NodeEventKind::StateChanged { from: NodeState::Failed, .. })
            };
            if ends_failure(event) {
                self.add(event.at_unix_ms, text + &failures.remove(&event.node).unwrap_or_default());
            } else if let Some(details) = failures.get_mut(&event.node) {
                *details += &format!("\n    {}", event.what);
            } else if let NodeEventKind::StateChanged { to: NodeState::Failed, why, .. } = &event.what
                && events[index..].iter().any(ends_failure)
            {
                let since = format_offset(seconds_since(start_unix_ms, event.at_unix_ms));
                failures.insert(event.node, format!("\n    down since {since}: {why}"));
            } else {
                self.add(event.at_unix_ms, text);
            }
        }
    }

    /// Returns, in order, the lines up to `polled_unix_ms`, which is when the last poll started.
    pub(crate) fn release(&mut self, polled_unix_ms: u64, start_unix_ms: u64) -> Vec<String> {
        self.pending.sort_by_key(|line| line.at_unix_ms);
        let last_due = self.pending.iter().rposition(|line| line.has_waited || line.at_unix_ms <= polled_unix_ms);
        let mut lines = Vec::new();
        let offset = |at_unix_ms| format_offset(seconds_since(start_unix_ms, at_unix_ms));
        for PendingLine { at_unix_ms, text, .. } in self.pending.drain(..last_due.map_or(0, |index| index + 1)) {
            let is_late = at_unix_ms < self.released_unix_ms;
            self.released_unix_ms = self.released_unix_ms.max(at_unix_ms);
            let note = if is_late {
                format!("\n    reported late; happened at {}", offset(at_unix_ms))
            } else {
                String::new()
            };
            lines.push(format!("{}  {}{note}", offset(self.released_unix_ms), text.trim_end()));
        }
        self.pending.iter_mut().for_each(|line| line.has_waited = true);
        lines
    }
}

/// Describes an event without its time, or returns `None` for a minor event.
pub(crate) fn describe_event(event: &NodeEvent) -> Option<String> {
    match &event.what {
        NodeEventKind::Elected(result) => Some(result.to_string()),
        NodeEventKind::Suspected { .. }
        | NodeEventKind::CoordinatorKnown { .. }
        | NodeEventKind::HandedOver { .. }
        | NodeEventKind::Recovered { .. } => None,
        kind => Some(format!("node {}: {kind}", event.node)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{self, START_UNIX_MS as START};

    #[test]
    fn lines_are_released_in_order() {
        let (failed_node, others): (Vec<_>, Vec<_>) =
            test_fixtures::events().into_iter().skip(1).partition(|event| event.node == NodeId(1));
        let mut log = EventLog::default();
        log.add(START + 2300, "ending the failure".to_owned());
        assert_eq!(log.release(START + 2100, START), [""; 0], "an earlier event may still arrive");
        log.add_events(&others, START);
        let mut lines = log.release(START + 2400, START);
        log.add_events(&failed_node, START);
        lines.extend(log.release(START + 4200, START));
        let times: Vec<&str> = lines.iter().map(|line| &line[2..7]).collect();
        assert_eq!(times, ["+2.18", "+2.30", "+4.00", "+4.14"]);
        assert!(lines[2].contains("Failed → Recovering") && lines[2].ends_with("down since t=+2.00 s: commanded"));
    }

    #[test]
    fn skewed_clocks_neither_hold_lines_back_nor_reverse_time() {
        let mut log = EventLog::default();
        log.add(START + 60_000, "ahead".to_owned());
        assert_eq!(log.release(START, START), [""; 0]);
        assert_eq!(log.release(START + 200, START), ["t=+60.00 s  ahead"]);
        log.add(START + 300, "behind".to_owned());
        assert_eq!(log.release(START + 400, START), ["t=+60.00 s  behind\n    reported late; happened at t=+0.30 s"]);
    }
}
