//! Records the nodes' counters over time: busy workers, processor time and election messages.
//!
//! A node reports totals since its process started. This module records the increases between polls, so that the
//! record continues across restarts.

use std::collections::BTreeMap;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::node_counters::{MessageCounts, NodeCounters};
use image_cloud_protocol::status::NodeStatus;
use serde::{Deserialize, Serialize};

/// [`BusyTime`] keeps its readings at least 1/`RESOLUTION` of the elapsed time apart. The spacing thus grows with the
/// run, and a whole day needs fewer than a thousand readings.
const RESOLUTION: u64 = 100;
const MAX_MESSAGE_SAMPLES: usize = 50_000;

/// A node in its first term that has run for less than this has sent only the messages of the first election.
const MAX_STARTUP_MS: u64 = 30_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterUsage {
    /// How long each node's workers were busy. Nodes that do not report their counters are missing.
    pub workers: BTreeMap<NodeId, BusyTime>,
    /// Each node's processor time.
    pub processors: BTreeMap<NodeId, BusyTime>,
    pub messages: Vec<MessageSample>,
    /// The totals in each node's last status.
    #[serde(skip)]
    last: BTreeMap<NodeId, NodeTotals>,
}

impl ClusterUsage {
    /// Records how much a node's counters have grown since its previous status.
    pub fn record(&mut self, at_ms: u64, status: &NodeStatus, counters: Option<NodeCounters>, has_restarted: bool) {
        let totals = NodeTotals { at_ms, cpu_ms: status.cpu_ms, counters: counters.clone().unwrap_or_default() };
        let previous = self.last.insert(status.node, totals);
        let has_previous = previous.is_some();
        let baseline = match previous {
            Some(previous) if !has_restarted => previous,
            // All totals were zero when the process started.
            _ => NodeTotals { at_ms: at_ms.saturating_sub(status.uptime_ms), ..NodeTotals::default() },
        };

        let cpu_increase_ms = status.cpu_ms.saturating_sub(baseline.cpu_ms);
        self.processors.entry(status.node).or_default().add(at_ms, cpu_increase_ms);

        let Some(counters) = counters else { return };
        let busy_increase_ms = counters.worker_busy_ms.saturating_sub(baseline.counters.worker_busy_ms);
        self.workers.entry(status.node).or_default().add(at_ms, busy_increase_ms);

        let mut counts = counters.election_messages;
        for (name, count) in &mut counts {
            let count_before = baseline.counters.election_messages.get(name).copied().unwrap_or(0);
            *count = count.saturating_sub(count_before);
        }
        counts.retain(|_, count| *count > 0);

        // The messages in a node's first status could be from any earlier election, unless the node has just started.
        let has_just_started = status.term.0 <= 1 && status.uptime_ms < MAX_STARTUP_MS;
        let is_period_known = has_previous || has_just_started;
        if is_period_known && !counts.is_empty() && self.messages.len() < MAX_MESSAGE_SAMPLES {
            self.messages.push(MessageSample { period_ms: [baseline.at_ms, at_ms], counts });
        }
    }

    /// Converts the record to another clock.
    pub fn shift(&mut self, by_ms: i64) {
        for busy_time in self.workers.values_mut().chain(self.processors.values_mut()) {
            busy_time.shift(by_ms);
        }
        for sample in &mut self.messages {
            for at_ms in &mut sample.period_ms {
                *at_ms = at_ms.saturating_add_signed(by_ms);
            }
        }
    }
}

/// The totals of one node at one time.
#[derive(Clone, Debug, Default)]
struct NodeTotals {
    at_ms: u64,
    cpu_ms: u64,
    counters: NodeCounters,
}

/// The election messages that a node sent between two polls.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MessageSample {
    /// The start and end of the period.
    pub period_ms: [u64; 2],
    pub counts: MessageCounts,
}

/// Readings of a growing total of busy time. Each is a pair of the time on the run's clock and the total by then, both
/// in milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BusyTime(Vec<(u64, u64)>);

impl BusyTime {
    /// Adds a reading that exceeds the last one by `increase_ms`. The first reading is the baseline, with a total of 0.
    pub fn add(&mut self, at_ms: u64, increase_ms: u64) {
        let total = match self.0.last() {
            Some((_, last_total)) => last_total.saturating_add(increase_ms),
            None => 0,
        };
        // To save memory, the new reading may replace the last one. Readings are totals, so that loses no busy time.
        if self.is_last_reading_too_close() {
            self.0.pop();
        }
        self.0.push((at_ms, total));
    }

    /// Returns whether the last reading follows the previous one too closely to be kept.
    fn is_last_reading_too_close(&self) -> bool {
        let [(first_ms, _), .., (previous_ms, _), (last_ms, _)] = self.0[..] else { return false };
        let min_spacing_ms = last_ms.abs_diff(first_ms) / RESOLUTION;
        last_ms.abs_diff(previous_ms) < min_spacing_ms
    }

    /// Returns the busy time in a period, and how much of the period the readings cover, both in milliseconds. The
    /// total is assumed to grow evenly between two readings.
    pub fn during(&self, from_ms: f64, until_ms: f64) -> (f64, f64) {
        let mut busy_ms = 0.0;
        let mut covered_ms = 0.0;
        for pair in self.0.windows(2) {
            let (start_ms, start_total) = pair[0];
            let (end_ms, end_total) = pair[1];
            let increase_ms = end_total.saturating_sub(start_total) as f64;
            let length_ms = (end_ms as f64 - start_ms as f64).max(1.0);

            let overlap_start_ms = f64::max(start_ms as f64, from_ms);
            let overlap_end_ms = f64::min(end_ms as f64, until_ms);
            let overlap_ms = (overlap_end_ms - overlap_start_ms).max(0.0);
            busy_ms += increase_ms * overlap_ms / length_ms;
            covered_ms += overlap_ms;
        }
        (busy_ms, covered_ms)
    }

    /// Converts the readings to another clock.
    pub fn shift(&mut self, by_ms: i64) {
        for (at_ms, _) in &mut self.0 {
            *at_ms = at_ms.saturating_add_signed(by_ms);
        }
    }
}
