//! Decides what a node's silence means: that the node failed, that only the load generator could not reach it, or that
//! the cause is unknown.
//!
//! A silence is a period in which a node did not respond to status polls. The node may still have served requests, so
//! `SilenceNarrower` first narrows each silence to a `QuietPeriod`, in which it did not do that either. If there is
//! evidence that the node failed, the quiet period then yields a `Downtime`.
//!
//! A silence has two start times: `from_ms` is the last poll that the node answered, and `missed_ms` is the first poll
//! that it missed. Its `is_down` flag means that the node had accepted a command to simulate a failure.
//!
//! A *gap* is a period in which the node's peers received no heartbeats from it.

use std::collections::BTreeMap;

use image_cloud_protocol::id::NodeId;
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
/// How many of a node's latest silences a response can narrow. Silences overlap only in merged runs, where each load
/// generator records its own.
const MAX_OVERLAPPING_SILENCES: usize = 32;

/// A period in which the load generator could not reach a node. Times are seconds since the load started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConnectionLoss {
    pub(crate) node: NodeId,
    pub(crate) from_s: f64,
    /// `None` if the run ended first.
    pub(crate) until_s: Option<f64>,
    /// Whether the node's peers kept receiving its heartbeats. If `false`, it is unknown whether the node or the link
    /// failed.
    pub(crate) was_running: bool,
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
    /// The largest possible error of `from_ms`. `None` means that the node may have failed much earlier than `from_ms`.
    pub error_ms: Option<u64>,
    /// The node was still running at this time.
    pub last_running_ms: u64,
    /// The gap in the node's heartbeats, if `from_ms` was taken from it.
    pub gap: Option<HeartbeatGap>,
    /// When its heartbeats resumed, unless it responded again soon afterward.
    pub resumed_ms: Option<u64>,
}

impl QuietPeriod {
    /// Returns the node's downtime if there is evidence that it failed.
    pub fn downtime(&self, observation_end_ms: u64) -> Option<Downtime> {
        let until_ms = self.until_ms.unwrap_or(observation_end_ms);
        let gap = self.heartbeat_gap(until_ms);
        if !self.shows_failure(gap, until_ms) {
            return None;
        }

        if let Some(gap) = gap
            && self.gap_starts_at_failure(gap)
        {
            let responded_soon = self.until_ms.is_some_and(|until_ms| until_ms <= gap.end_ms() + MIN_SILENCE_MS);
            let resumed_early = gap.has_ended && !responded_soon;
            return Some(Downtime {
                from_ms: gap.from_ms,
                error_ms: Some(HEARTBEAT_INTERVAL_MS),
                last_running_ms: gap.from_ms,
                gap: Some(gap),
                resumed_ms: resumed_early.then(|| gap.end_ms()),
            });
        }
        Some(self.downtime_from_polls())
    }

    /// Returns the gap in the node's heartbeats, if it is long enough and overlaps this period.
    fn heartbeat_gap(&self, until_ms: u64) -> Option<HeartbeatGap> {
        let gap = self.silence.heartbeat_gap?;
        if gap.length_ms < MIN_HEARTBEAT_GAP_MS {
            return None;
        }
        let overlaps = gap.from_ms < until_ms && gap.end_ms() > self.from_ms;
        overlaps.then_some(gap)
    }

    /// Whether the node restarted, failed on command, or was unreachable for both its peers and the load generator.
    fn shows_failure(&self, gap: Option<HeartbeatGap>, until_ms: u64) -> bool {
        let silence = &self.silence;
        // The command explains the silence only if the node's heartbeats stopped too.
        let failed_on_command = silence.is_down && !silence.had_heartbeats;
        if failed_on_command || silence.restarted_ms.is_some() {
            return true;
        }
        let has_lost_peers = gap.is_some_and(|gap| gap.length_ms > MAX_HEARTBEAT_GAP_MS);
        if !has_lost_peers {
            return false;
        }
        silence.was_refused || until_ms >= self.from_ms + MIN_SILENCE_MS
    }

    /// Whether a heartbeat gap shows when the node failed. It does not if the node still responded well into the gap.
    fn gap_starts_at_failure(&self, gap: HeartbeatGap) -> bool {
        // For a node that never answered a poll, both start times of the silence are equal.
        let has_ever_responded = self.silence.from_ms < self.silence.missed_ms;
        let responded_during_gap = has_ever_responded && self.from_ms > gap.from_ms + MAX_TRANSIT_MS;
        !responded_during_gap
    }

    /// Estimates when the node failed from the load generator's own observations.
    fn downtime_from_polls(&self) -> Downtime {
        let silence = &self.silence;
        // The node was running when it answered its last poll, and when it sent its last response to a request. That
        // response may have been in transit for a while.
        let last_poll_ms = silence.from_ms;
        let last_response_ms = self.from_ms;
        let last_running_ms = last_poll_ms.max(last_response_ms.saturating_sub(MAX_TRANSIT_MS));

        // A command to fail or a refused connection shows that the node was down by the first missed poll. Otherwise,
        // the link may have failed first, and the node at any time up to its restart.
        let was_down_at_missed_poll = silence.is_down || silence.was_refused;
        let latest_failure_ms =
            if was_down_at_missed_poll { silence.missed_ms } else { silence.restarted_ms.unwrap_or(silence.missed_ms) };

        // If the restart came much later, the time of the failure is unknown. Report the latest possible time.
        if latest_failure_ms.saturating_sub(silence.missed_ms) > MIN_SILENCE_MS {
            return Downtime {
                from_ms: latest_failure_ms,
                error_ms: None,
                last_running_ms,
                gap: None,
                resumed_ms: None,
            };
        }

        // The estimate is the time of the last response. The node failed between the last poll that it answered and
        // `latest_failure_ms`, so the error is the distance to the farther of these two times.
        let since_last_poll_ms = last_response_ms - last_poll_ms;
        let to_latest_failure_ms = latest_failure_ms.abs_diff(last_response_ms);
        let error_ms = to_latest_failure_ms.max(since_last_poll_ms);
        Downtime { from_ms: last_response_ms, error_ms: Some(error_ms), last_running_ms, gap: None, resumed_ms: None }
    }
}

/// Narrows silences to quiet periods, in one pass over the requests.
pub(super) struct SilenceNarrower {
    /// The start of the load, from which the times of requests count.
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
                current_part_from_ms: silence.from_ms,
                longest_ended_part: None,
            });
        }
        for splits in by_node.values_mut() {
            splits.sort_by_key(|split| split.silence.from_ms);
        }
        SilenceNarrower { start_ms, by_node }
    }

    /// Splits the silences of the responding node at the time of a successful response.
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let Some(node) = record.successful_node() else { return };
        let Some(splits) = self.by_node.get_mut(&node) else { return };
        let at_ms = self.start_ms + record.finished.as_millis() as u64;
        let started_count = splits.partition_point(|split| split.silence.from_ms < at_ms);
        for split in splits[..started_count].iter_mut().rev().take(MAX_OVERLAPPING_SILENCES) {
            split.record_response(at_ms);
        }
    }

    /// Returns the periods in order of node and time. An ongoing silence is measured up to `observation_end_ms`.
    pub fn finish(self, observation_end_ms: u64) -> Vec<QuietPeriod> {
        self.by_node.into_values().flatten().map(|split| split.longest_part(observation_end_ms)).collect()
    }
}

/// A silence that is being split at each response.
struct SplitSilence {
    silence: Silence,
    /// The start of the part that no response has ended yet.
    current_part_from_ms: u64,
    /// The start and end of the longest earlier part.
    longest_ended_part: Option<(u64, u64)>,
}

impl SplitSilence {
    fn record_response(&mut self, at_ms: u64) {
        let is_in_current_part =
            at_ms > self.current_part_from_ms && self.silence.until_ms.is_none_or(|until_ms| at_ms < until_ms);
        if !is_in_current_part {
            return;
        }
        let length_ms = at_ms - self.current_part_from_ms;
        if self.longest_ended_part.is_none_or(|(from_ms, until_ms)| length_ms >= until_ms - from_ms) {
            self.longest_ended_part = Some((self.current_part_from_ms, at_ms));
        }
        self.current_part_from_ms = at_ms;
    }

    fn longest_part(self, observation_end_ms: u64) -> QuietPeriod {
        let silence = self.silence;
        let last_length_ms = silence.until_ms.unwrap_or(observation_end_ms).saturating_sub(self.current_part_from_ms);
        match self.longest_ended_part {
            Some((from_ms, until_ms)) if until_ms - from_ms > last_length_ms => {
                QuietPeriod { silence, from_ms, until_ms: Some(until_ms) }
            }
            _ => QuietPeriod { silence, from_ms: self.current_part_from_ms, until_ms: silence.until_ms },
        }
    }
}

#[cfg(test)]
mod tests;
