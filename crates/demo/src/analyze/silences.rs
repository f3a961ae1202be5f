//! Decides what a node's silence means: that the node failed, that only the load generator could not reach it, or that
//! nobody can tell.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::cluster::history::{HeartbeatGap, MAX_HEARTBEAT_GAP_MS, Silence};
use crate::load::request_record::LoadRequestRecord;

/// Minimum time without any response that is reported. A healthy node on a busy machine may pause for less.
pub(crate) const MIN_SILENCE_MS: u64 = 2000;
/// A shorter gap between heartbeats does not show when a node went down.
const MIN_HEARTBEAT_GAP_MS: u64 = 200;
/// How long a response can still be on its way after its node has failed.
const MAX_TRANSIT_MS: u64 = 1000;
/// The default interval between heartbeats.
const HEARTBEAT_INTERVAL_MS: u64 = 20;
/// How many of a node's latest silences a response can narrow.
const MAX_OVERLAPPING: usize = 32;

/// A period in which the load generator could not reach a node. Times are seconds since the load started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConnectionLoss {
    pub node: NodeId,
    pub from_s: f64,
    /// `None` if the run ended first.
    pub until_s: Option<f64>,
    /// Whether the node's peers kept receiving its heartbeats. If `false`, it is unknown whether the node or the link
    /// failed.
    pub was_running: bool,
}

/// A silence, narrowed to its longest part in which the node returned no response to a request either.
#[derive(Clone, Copy)]
pub(super) struct QuietPeriod {
    pub silence: Silence,
    pub from_ms: u64,
    pub until_ms: Option<u64>,
}

/// When a node was down, according to a quiet period.
#[derive(Clone, Copy)]
pub(super) struct Downtime {
    pub from_ms: u64,
    /// The largest possible error of `from_ms`, or `None` if that is only the latest possible time.
    pub error_ms: Option<u64>,
    /// The node was still running at this time.
    pub running_ms: u64,
    /// The gap in its heartbeats, if that gave `from_ms`.
    pub gap: Option<HeartbeatGap>,
    /// When its heartbeats resumed, if that was long before it responded again.
    pub resumed_ms: Option<u64>,
}

impl QuietPeriod {
    /// Returns the node's downtime if there is evidence that it failed. The observation ended at `end_ms`.
    pub fn downtime(&self, end_ms: u64) -> Option<Downtime> {
        let Silence { restarted_ms, is_down, was_refused, heartbeat_gap, had_heartbeats, missed_ms, .. } = self.silence;
        let until_ms = self.until_ms.unwrap_or(end_ms);
        let gap = heartbeat_gap.filter(|gap| {
            gap.length_ms >= MIN_HEARTBEAT_GAP_MS && gap.from_ms < until_ms && gap.end_ms() > self.from_ms
        });
        let has_lost_peers = gap.is_some_and(|gap| gap.length_ms > MAX_HEARTBEAT_GAP_MS)
            && (was_refused || until_ms >= self.from_ms + MIN_SILENCE_MS);
        if !(has_lost_peers || restarted_ms.is_some() || (is_down && !had_heartbeats)) {
            return None;
        }
        // A refusal is no evidence of a failure, but it dates one.
        let is_down = is_down || was_refused;
        let has_responded = self.silence.from_ms < missed_ms;
        let gap = gap.filter(|gap| gap.from_ms + MAX_TRANSIT_MS >= self.from_ms || !has_responded);
        let resumed_ms =
            gap.filter(|gap| gap.has_ended && gap.end_ms() + MIN_SILENCE_MS < until_ms).map(HeartbeatGap::end_ms);
        if let Some(HeartbeatGap { from_ms, .. }) = gap {
            return Some(Downtime {
                from_ms,
                error_ms: Some(HEARTBEAT_INTERVAL_MS),
                running_ms: from_ms,
                gap,
                resumed_ms,
            });
        }
        let running_ms = self.silence.from_ms.max(self.from_ms.saturating_sub(MAX_TRANSIT_MS));
        // If nothing but the restart shows the failure, the link may have been down first.
        let (from_ms, error_ms) = match restarted_ms.filter(|at_ms| !is_down && *at_ms > missed_ms + MIN_SILENCE_MS) {
            Some(restarted_ms) => (restarted_ms, None),
            None => {
                let latest_ms = restarted_ms.filter(|_| !is_down).unwrap_or(missed_ms);
                (self.from_ms, Some(latest_ms.abs_diff(self.from_ms).max(self.from_ms - self.silence.from_ms)))
            }
        };
        Some(Downtime { from_ms, error_ms, running_ms, gap, resumed_ms })
    }
}

/// A silence that is being split at each response.
struct SplitSilence {
    silence: Silence,
    /// The start of the part that no response has ended yet.
    open_ms: u64,
    /// The start and end of the longest earlier part.
    longest: Option<(u64, u64)>,
}

/// Narrows silences to quiet periods, in one pass over the requests.
pub(super) struct SilenceNarrower {
    start_ms: u64,
    /// Each node's silences, in order.
    by_node: BTreeMap<NodeId, Vec<SplitSilence>>,
}

impl SilenceNarrower {
    pub fn new(silences: &[Silence], start_ms: u64) -> SilenceNarrower {
        let mut by_node: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for &silence in silences {
            by_node.entry(silence.node).or_default().push(SplitSilence {
                silence,
                open_ms: silence.from_ms,
                longest: None,
            });
        }
        by_node.values_mut().for_each(|splits| splits.sort_by_key(|split| split.silence.from_ms));
        SilenceNarrower { start_ms, by_node }
    }

    pub fn add(&mut self, record: &LoadRequestRecord) {
        let Some(splits) = record.successful_node().and_then(|node| self.by_node.get_mut(&node)) else { return };
        let at_ms = self.start_ms + record.finished.as_millis() as u64;
        let begun = splits.partition_point(|split| split.silence.from_ms < at_ms);
        // Only the silences of merged runs overlap, and then no more of them than there were load generators.
        for SplitSilence { silence, open_ms, longest } in splits[..begun].iter_mut().rev().take(MAX_OVERLAPPING) {
            if at_ms > *open_ms && silence.until_ms.is_none_or(|until_ms| at_ms < until_ms) {
                *longest = longest.filter(|(from, until)| until - from > at_ms - *open_ms).or(Some((*open_ms, at_ms)));
                *open_ms = at_ms;
            }
        }
    }

    /// Returns the periods in order of node and time. A silence that never ended lasts at least until `end_ms`.
    pub fn finish(self, end_ms: u64) -> Vec<QuietPeriod> {
        let narrow = |SplitSilence { silence, open_ms, longest }| {
            let last_ms = silence.until_ms.unwrap_or(end_ms).saturating_sub(open_ms);
            match longest.filter(|(from, until)| until - from > last_ms) {
                Some((from_ms, until_ms)) => QuietPeriod { silence, from_ms, until_ms: Some(until_ms) },
                None => QuietPeriod { silence, from_ms: open_ms, until_ms: silence.until_ms },
            }
        };
        self.by_node.into_values().flatten().map(narrow).collect()
    }
}
