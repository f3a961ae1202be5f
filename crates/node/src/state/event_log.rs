//! A thread-safe ring buffer of this node's recent events.

use std::collections::VecDeque;

use image_cloud_base::time;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::status::NodeState;
use parking_lot::Mutex;

/// Number of events retained. Clients detect evicted events by a gap in the sequence numbers.
const CAPACITY: usize = 1024;

#[derive(Debug)]
pub(crate) struct EventLog {
    node: NodeId,
    ring: Mutex<EventRingBuffer>,
}

#[derive(Debug)]
struct EventRingBuffer {
    next_seq: u64,
    events: VecDeque<NodeEvent>,
}

impl EventLog {
    pub fn new(node: NodeId) -> Self {
        EventLog { node, ring: Mutex::new(EventRingBuffer { next_seq: 1, events: VecDeque::new() }) }
    }

    pub fn push(&self, term: Term, state: NodeState, kind: NodeEventKind) {
        let mut ring = self.ring.lock();
        let event =
            NodeEvent { seq: ring.next_seq, at_unix_ms: time::unix_millis(), node: self.node, term, state, what: kind };
        ring.next_seq += 1;
        if ring.events.len() == CAPACITY {
            ring.events.pop_front();
        }
        ring.events.push_back(event);
    }

    /// Returns the retained events with a sequence number of at least `since`, oldest first.
    pub fn since(&self, since: u64) -> Vec<NodeEvent> {
        let ring = self.ring.lock();
        ring.events.iter().filter(|event| event.seq >= since).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_is_bounded_and_evicts_oldest_events() {
        let events = EventLog::new(NodeId(1));
        for number in 0..CAPACITY + 5 {
            events.push(Term(1), NodeState::Active, NodeEventKind::Alarm { text: number.to_string() });
        }
        let retained = events.since(0);
        assert_eq!((retained.len(), retained[0].seq), (CAPACITY, 6));
        assert_eq!(events.since(CAPACITY as u64 + 5).len(), 1);
    }
}
