//! The latest events, for the live page. A run's record keeps its first events instead, and is eventually full.

use std::collections::VecDeque;

use image_cloud_protocol::event::NodeEvent;

/// An idle demo has about ten events per minute, so a reader can pause for eight hours without missing one.
const MAX_EVENTS: usize = 5000;

#[derive(Debug, Default)]
pub(crate) struct RecentEvents {
    events: VecDeque<NodeEvent>,
    dropped_count: usize,
}

impl RecentEvents {
    pub fn push(&mut self, event: NodeEvent) {
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
            self.dropped_count += 1;
        }
        self.events.push_back(event);
    }

    /// Returns the number of events so far, including the dropped ones.
    pub fn total_count(&self) -> usize {
        self.dropped_count + self.events.len()
    }

    /// Returns the retained events that were added since [`Self::total_count`] was `seen_count`.
    pub fn after(&self, seen_count: usize) -> Vec<NodeEvent> {
        let retained_seen_count = seen_count.saturating_sub(self.dropped_count);
        self.events.iter().skip(retained_seen_count).cloned().collect()
    }
}
