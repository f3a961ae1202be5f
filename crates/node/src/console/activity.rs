//! Limits the rate of console lines about jobs. This module does no I/O.
//!
//! An event is a job that this node finished, or that it placed on a node as the coordinator. The first few events in
//! each one-second window get their own lines, and the rest share one summary. After a busy window, all are summarized.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::time::MonotonicTime;
use image_cloud_base::units::format::pluralize;

const WINDOW: Duration = Duration::from_secs(1);
/// The most lines per window. Ten let a coordinator show five jobs (`client 1 5`) as both placed and finished.
const MAX_LINES: u64 = 10;

/// The events of the current window.
#[derive(Default)]
pub struct Activity {
    window_end: MonotonicTime,
    events: u64,
    /// Whether the previous window had too many events to show.
    follows_busy_window: bool,
    /// The number of finished jobs that have not been shown.
    finished: u64,
    /// The number of placed jobs that have not been shown, by node.
    placed: BTreeMap<NodeId, u64>,
}

impl Activity {
    /// Records a job that was placed on a node, or that finished here if `placed_on` is `None`. Returns whether the job
    /// gets its own line.
    pub fn record(&mut self, placed_on: Option<NodeId>) -> bool {
        self.events += 1;
        let is_shown = !self.follows_busy_window && self.events <= MAX_LINES;
        if !is_shown {
            match placed_on {
                Some(node) => *self.placed.entry(node).or_default() += 1,
                None => self.finished += 1,
            }
        }
        is_shown
    }

    /// Returns the summary of a window that has ended, unless all of its events had their own lines.
    pub fn summarize(&mut self, now: MonotonicTime, load: NodeLoad) -> Option<String> {
        // An idle window is postponed, so that it starts with its first event.
        if self.events == 0 && !self.follows_busy_window {
            self.window_end = now + WINDOW;
        }
        if now < self.window_end {
            return None;
        }

        let next =
            Activity { window_end: now + WINDOW, follows_busy_window: self.events > MAX_LINES, ..Activity::default() };
        let Activity { finished, placed, .. } = std::mem::replace(self, next);
        if finished == 0 && placed.is_empty() {
            return None;
        }

        let nodes = placed.keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let counts = placed.values().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let placements = match placed.len() {
            0 => String::new(),
            1 => format!("; placed {counts} on node {nodes}"),
            _ => format!("; placed {counts} on nodes {nodes}"),
        };
        Some(format!("finished {}, load {load}{placements}", pluralize(finished, "job", "jobs")))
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
            let summary = activity.summarize(MonotonicTime::from_millis(1000 * second), NodeLoad::default());
            assert_eq!(summary, (jobs > own_lines).then(|| format!("finished {} jobs, load 0.00", jobs - own_lines)));
        }
    }
}
