//! Pure record of the nodes' counters over time: busy workers, processor time and election messages.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::node_counters::{MessageCounts, NodeCounters};
use image_cloud_base::protocol::status::NodeStatus;
use serde::{Deserialize, Serialize};

/// Points are at least this fraction of the elapsed time apart, so a day needs fewer than a thousand.
const RESOLUTION: u64 = 100;
const MAX_MESSAGE_SAMPLES: usize = 50_000;

/// A node in its first term that has run for less than this has sent only the messages of the first election.
const MAX_STARTUP_MS: u64 = 30_000;

/// Readings of a growing total: the time on the run's clock and the total, both in milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BusyTime(Vec<(u64, u64)>);

impl BusyTime {
    pub fn add(&mut self, at_ms: u64, increase_ms: u64) {
        let total = self.0.last().map_or(0, |(_, total)| total.saturating_add(increase_ms));
        if let [first, .., previous, last] = self.0[..]
            && last.0.abs_diff(previous.0) < last.0.abs_diff(first.0) / RESOLUTION
        {
            self.0.pop();
        }
        self.0.push((at_ms, total));
    }

    /// Returns the increase in a period, and how much of the period the readings cover.
    pub fn during(&self, from_ms: f64, until_ms: f64) -> (f64, f64) {
        self.0.windows(2).fold((0.0, 0.0), |(increase, covered), pair| {
            let (start, end) = (pair[0].0 as f64, pair[1].0 as f64);
            let overlap = (end.min(until_ms) - start.max(from_ms)).max(0.0);
            (
                increase + pair[1].1.saturating_sub(pair[0].1) as f64 * overlap / (end - start).max(1.0),
                covered + overlap,
            )
        })
    }

    /// Converts the readings to another clock.
    pub fn shift(&mut self, by_ms: i64) {
        self.0.iter_mut().for_each(|(at_ms, _)| *at_ms = at_ms.saturating_add_signed(by_ms));
    }
}

/// The election messages that a node sent between two polls.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MessageSample {
    pub period_ms: [u64; 2],
    pub counts: MessageCounts,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterUsage {
    /// Lacks the nodes that do not report their counters.
    pub workers: BTreeMap<NodeId, BusyTime>,
    pub processors: BTreeMap<NodeId, BusyTime>,
    pub messages: Vec<MessageSample>,
    /// The time, the processor time and the counters of each node's last status.
    #[serde(skip)]
    last: BTreeMap<NodeId, (u64, u64, NodeCounters)>,
}

impl ClusterUsage {
    pub fn record(&mut self, at_ms: u64, status: &NodeStatus, counters: Option<NodeCounters>, has_restarted: bool) {
        let last = self.last.insert(status.node, (at_ms, status.cpu_ms, counters.clone().unwrap_or_default()));
        let is_dated = last.is_some() || (status.term.0 <= 1 && status.uptime_ms < MAX_STARTUP_MS);
        let at_start = (at_ms.saturating_sub(status.uptime_ms), 0, NodeCounters::default());
        let (from_ms, cpu_ms, before) = last.filter(|_| !has_restarted).unwrap_or(at_start);
        self.processors.entry(status.node).or_default().add(at_ms, status.cpu_ms.saturating_sub(cpu_ms));
        let Some(NodeCounters { worker_busy_ms, election_messages: mut counts }) = counters else { return };
        self.workers.entry(status.node).or_default().add(at_ms, worker_busy_ms.saturating_sub(before.worker_busy_ms));
        counts.retain(|name, count| {
            *count = count.saturating_sub(before.election_messages.get(name).copied().unwrap_or(0));
            *count > 0
        });
        if is_dated && !counts.is_empty() && self.messages.len() < MAX_MESSAGE_SAMPLES {
            self.messages.push(MessageSample { period_ms: [from_ms, at_ms], counts });
        }
    }

    /// Converts the record to another clock.
    pub fn shift(&mut self, by_ms: i64) {
        self.workers.values_mut().chain(self.processors.values_mut()).for_each(|time| time.shift(by_ms));
        let times = self.messages.iter_mut().flat_map(|sample| &mut sample.period_ms);
        times.for_each(|at_ms| *at_ms = at_ms.saturating_add_signed(by_ms));
    }
}
