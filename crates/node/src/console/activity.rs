//! Limits the rate of console lines about jobs. This module does no I/O.
//!
//! An event is a job that this node finished, or that it placed on a node as the coordinator. The first few events in
//! each one-second window get their own lines, and the rest share one summary. A window with too many events is *busy*.
//! In the window that follows it, no event gets its own line.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::pluralize;

const WINDOW: Duration = Duration::from_secs(1);
/// The most lines per window. A coordinator may show a job twice, as placed and as finished, so this allows five jobs.
const MAX_LINES: u64 = 10;

/// The events of the current window.
#[derive(Default)]
pub struct Activity {
    window_end: MonotonicTime,
    event_count: u64,
    /// Whether the previous window had too many events to show.
    follows_busy_window: bool,
    unshown_finished: u64,
    unshown_placements: BTreeMap<NodeId, u64>,
}

impl Activity {
    /// Records a job that was placed on a node, or that finished here if `placed_on` is `None`. Returns whether the job
    /// gets its own line.
    pub fn record(&mut self, placed_on: Option<NodeId>) -> bool {
        self.event_count += 1;
        let is_shown = !self.follows_busy_window && self.event_count <= MAX_LINES;
        if !is_shown {
            match placed_on {
                Some(node) => *self.unshown_placements.entry(node).or_default() += 1,
                None => self.unshown_finished += 1,
            }
        }
        is_shown
    }

    /// If the window has ended, starts the next one, and returns a summary of any events that were not shown.
    pub fn take_summary(&mut self, now: MonotonicTime, load: NodeLoad) -> Option<String> {
        // An idle window is postponed, so that it starts with its first event.
        if self.event_count == 0 && !self.follows_busy_window {
            self.window_end = now + WINDOW;
        }
        if now < self.window_end {
            return None;
        }

        let next = Activity {
            window_end: now + WINDOW,
            follows_busy_window: self.event_count > MAX_LINES,
            ..Activity::default()
        };
        let Activity { unshown_finished, unshown_placements, .. } = std::mem::replace(self, next);
        if unshown_finished == 0 && unshown_placements.is_empty() {
            return None;
        }

        let nodes = unshown_placements.keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let counts = unshown_placements.values().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let placements = match unshown_placements.len() {
            0 => String::new(),
            1 => format!("; clients sent {counts} to node {nodes}"),
            _ => format!("; clients sent {counts} to nodes {nodes}"),
        };
        Some(format!("finished {}, load {load}{placements}", pluralize(unshown_finished, "job", "jobs")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_job_is_shown_once_in_a_bounded_number_of_lines() {
        let mut activity = Activity::default();
        for (second, (jobs, own_lines)) in (0..).zip([(5, 5), (500, 10), (500, 0), (3, 0), (3, 3), (0, 0)]) {
            assert_eq!((0..jobs).filter(|_| activity.record(None)).count(), own_lines);
            let summary = activity.take_summary(MonotonicTime::from_millis(1000 * second), NodeLoad::default());
            assert_eq!(summary, (jobs > own_lines).then(|| format!("finished {} jobs, load 0.00", jobs - own_lines)));
        }
    }

    #[test]
    fn summary_counts_the_unshown_placements_of_each_node() {
        let summarize = |nodes: &[u16]| {
            let mut activity = Activity::default();
            for _ in 0..MAX_LINES + 4 {
                activity.record(None);
            }
            for node in nodes {
                activity.record(Some(NodeId(*node)));
            }
            activity.take_summary(MonotonicTime::from_millis(1000), NodeLoad::from_hundredths(125)).unwrap()
        };
        assert_eq!(summarize(&[7, 7]), "finished 4 jobs, load 1.25; clients sent 2 to node 7");
        assert_eq!(summarize(&[7, 5, 6, 5, 7, 5]), "finished 4 jobs, load 1.25; clients sent 3, 1, 2 to nodes 5, 6, 7");
    }
}
