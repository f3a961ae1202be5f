//! A thread-safe ring buffer of this node's recent events.

use std::collections::VecDeque;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time;
use parking_lot::Mutex;

/// Number of events retained. Clients detect evicted events by a gap in the sequence numbers.
const CAPACITY: usize = 1024;

#[derive(Debug)]
pub struct Events {
    node: NodeId,
    ring: Mutex<Ring>,
}

#[derive(Debug)]
struct Ring {
    next: u64,
    kept: VecDeque<Event>,
}

impl Events {
    pub fn new(node: NodeId) -> Self {
        Events { node, ring: Mutex::new(Ring { next: 1, kept: VecDeque::new() }) }
    }

    pub fn push(&self, term: Term, state: NodeState, what: EventKind) {
        let mut ring = self.ring.lock();
        let event = Event { seq: ring.next, at_unix_ms: time::unix_millis(), node: self.node, term, state, what };
        ring.next += 1;
        if ring.kept.len() == CAPACITY {
            ring.kept.pop_front();
        }
        ring.kept.push_back(event);
    }

    /// Returns the retained events with a sequence number of at least `since`, oldest first.
    pub fn since(&self, since: u64) -> Vec<Event> {
        let ring = self.ring.lock();
        ring.kept.iter().filter(|event| event.seq >= since).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_is_bounded_and_drops_the_oldest_events() {
        let events = Events::new(NodeId(1));
        for number in 0..CAPACITY + 5 {
            events.push(Term(1), NodeState::Active, EventKind::Alarm { text: number.to_string() });
        }
        let kept = events.since(0);
        assert_eq!((kept.len(), kept[0].seq), (CAPACITY, 6));
        assert_eq!(events.since(CAPACITY as u64 + 5).len(), 1);
    }
}
