//! Estimates how far a node's clock is ahead of the run's clock, which is the clock of the load generator.
//!
//! A node reads its clock between the moment when a query is sent and the moment when the response arrives, so each
//! query bounds the offset. The bounds of all queries are intersected, which lets the fastest ones decide. Unlike an
//! average, the result holds on congested and asymmetric links.

use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};

/// Old bounds widen by this fraction of their age, because two clocks drift apart.
const MAX_DRIFT: f64 = 200e-6;

/// A node's wall clock, compared with the run's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeClock {
    pub(crate) node: NodeId,
    /// How far the node's clock is ahead, in milliseconds.
    pub(crate) offset_ms: i64,
    /// The largest possible error of `offset_ms`.
    pub(crate) error_ms: u64,
}

/// When a query was sent and when its response arrived, on the run's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exchange {
    pub sent_ms: u64,
    pub received_ms: u64,
}

/// Bounds on an offset in milliseconds, as of `at_ms`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OffsetBounds {
    low: f64,
    high: f64,
    at_ms: u64,
}

impl OffsetBounds {
    /// Narrows `previous` with a query in which the node's time was `clock_ms`.
    pub fn narrow(previous: Option<OffsetBounds>, exchange: Exchange, clock_ms: u64) -> OffsetBounds {
        // The offset is lowest if the node read its clock just as the response arrived, and highest if it did so just
        // as the query was sent. Each bound is widened by 1 ms, because both clocks round down to milliseconds.
        let low = clock_ms as f64 - exchange.received_ms as f64 - 1.0;
        let high = clock_ms as f64 - exchange.sent_ms as f64 + 1.0;
        let measured = OffsetBounds { low, high, at_ms: exchange.received_ms };
        let Some(previous) = previous else { return measured };

        let drift = measured.at_ms.saturating_sub(previous.at_ms) as f64 * MAX_DRIFT;
        let narrowed =
            OffsetBounds { low: low.max(previous.low - drift), high: high.min(previous.high + drift), ..measured };
        // The bounds contradict each other if a clock was set or a computer slept. Only the new ones are valid then.
        if narrowed.low <= narrowed.high { narrowed } else { measured }
    }

    /// Picks an offset within the bounds. Its error is the distance to the farther bound.
    pub fn estimate(self, node: NodeId) -> NodeClock {
        // Most clocks are synchronized, so assume no offset unless one was measured.
        let may_be_synchronized = (self.low..=self.high).contains(&0.0);
        let offset = if may_be_synchronized { 0.0 } else { self.low.midpoint(self.high).round() };
        let error = f64::max(offset - self.low, self.high - offset);
        NodeClock { node, offset_ms: offset as i64, error_ms: error.ceil() as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the offset and error after queries with the given send time, node time and arrival time.
    fn estimate(queries: &[(u64, u64, u64)]) -> (i64, u64) {
        let bounds = queries.iter().fold(None, |bounds, &(sent_ms, node_ms, received_ms)| {
            Some(OffsetBounds::narrow(bounds, Exchange { sent_ms, received_ms }, node_ms))
        });
        let clock = bounds.unwrap().estimate(NodeId(1));
        (clock.offset_ms, clock.error_ms)
    }

    #[test]
    fn fastest_path_in_each_direction_decides() {
        // The clock is 5 s ahead. The first response and the second query wait in a queue.
        assert_eq!(estimate(&[(0, 5002, 800)]), (4602, 401));
        assert_eq!(estimate(&[(0, 5002, 800), (1000, 6898, 1900)]), (5000, 4));
    }

    #[test]
    fn estimate_follows_a_clock_that_was_set() {
        assert_eq!(estimate(&[(0, 5002, 4), (200, 202, 204)]), (0, 3));
    }
}
