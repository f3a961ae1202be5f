//! Says what a slow disk is, and pauses the election timeouts while such disks sync votes (rule E9 in `mod.rs`).
//!
//! A *sync* is an fsync of the Raft log. Each node samples how long its current sync has been pending, and reports that
//! in its heartbeats. An idle disk reports zero however slow it is, so [`SyncHistory`] and [`SlowEntry`] also remember
//! earlier samples.
//!
//! | A disk | if its current sync has taken | What follows |
//! |---|---|---|
//! | has a *latency* | 100 ms, now or in the last 10 s | If every quorum has such a disk, the timeouts allow for it. |
//! | is *slow* | half of `disk_stall_ms` (250 ms) | The transfer policy does not choose its node. |
//! | is *stalled* | `disk_stall_ms` (500 ms) | A coordinator that depends on this disk transfers leadership, if a ready peer is faster (`transfer_policy.rs`). |
//! | is *hung* | more than 5 s | Nothing waits for it any longer, and its node counts as unreachable. |
//!
//! # The pause
//!
//! An election takes three consecutive syncs: the candidate's vote, a voter's vote, and the winner's record of its
//! victory. A timeout that fires meanwhile starts a new term and discards all three, so no election would ever finish.
//! While a disk on which the quorum depends is syncing, the election therefore pauses:
//!
//! - Nominations and transfers do not time out, and a leader keeps waiting for Raft's acknowledgments (E8).
//! - No campaign starts, except for the first one after a majority has found the coordinator gone.
//! - The elections that Raft starts on its own timeouts are suspended.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_protocol::id::LogPosition;
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::time::MonotonicTime;

use super::{Election, ElectionSettings};

/// Shorter syncs do not count toward a disk's latency, because the normal timeouts cover them.
const MIN_LATENCY: Duration = Duration::from_millis(100);

/// A longer sync means that the disk is hung, which keeps every wait bounded. It equals the timeout of a write.
const MAX_LATENCY: Duration = Duration::from_secs(5);

/// How long a sync counts toward a disk's latency.
const LATENCY_WINDOW: Duration = Duration::from_secs(10);

/// How long a [`SlowEntry`] is remembered. In an idle cluster, no later sync shows that the disk has recovered.
const SLOW_ENTRY_TTL: Duration = Duration::from_mins(5);

/// How long a pause outlasts a sync. It bridges the gap to the election's next sync, which this node notices only after
/// one round trip plus [`MIN_LATENCY`].
const RESUME_DELAY: Duration = Duration::from_millis(400);

/// The number of consecutive syncs in an election. A commit takes at most as many.
const CONSECUTIVE_SYNCS: u32 = 3;

/// One disk's current and recent sync times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SyncHistory {
    /// How long the current sync has taken, according to the latest sample.
    current_sync_time: Duration,
    /// The samples of at least [`MIN_LATENCY`] in the last [`LATENCY_WINDOW`], oldest first. A new sample evicts all
    /// that are not longer than it, so the first one is always the longest.
    long_samples: VecDeque<SyncSample>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SyncSample {
    taken_at: MonotonicTime,
    /// How long the sync had been running by then.
    duration: Duration,
}

impl SyncHistory {
    /// Whether the disk may be about to stall. Heartbeats report it late, so the threshold lies well below a stall.
    pub fn is_slow(&self, settings: &ElectionSettings) -> bool {
        self.current_sync_time >= settings.disk_stall / 2
    }

    pub fn is_stalled(&self, settings: &ElectionSettings) -> bool {
        self.current_sync_time >= settings.disk_stall
    }

    pub fn is_hung(&self) -> bool {
        self.current_sync_time > MAX_LATENCY
    }

    /// Whether each recent sync of this disk took less than half as long as the current sync of `other`.
    pub fn is_twice_as_fast_as(&self, other: &SyncHistory) -> bool {
        2 * self.latency() < other.current_sync_time
    }

    /// Returns the duration of the longest recent sync, or zero if all were shorter than [`MIN_LATENCY`].
    fn latency(&self) -> Duration {
        self.long_samples.front().map_or(Duration::ZERO, |longest| longest.duration)
    }

    /// Whether a sync between [`MIN_LATENCY`] and `max_sync_time` is in progress or has just ended.
    fn is_in_long_sync(&self, now: MonotonicTime, max_sync_time: Duration) -> bool {
        let Some(latest) = self.long_samples.back() else { return false };
        now.since(latest.taken_at) < RESUME_DELAY && latest.duration <= max_sync_time
    }

    /// Records a sample: the current sync has been running for `current_sync_time`.
    pub fn record(&mut self, now: MonotonicTime, current_sync_time: Duration) {
        self.current_sync_time = current_sync_time;
        self.long_samples
            .retain(|sample| sample.duration > current_sync_time && now.since(sample.taken_at) < LATENCY_WINDOW);
        if current_sync_time >= MIN_LATENCY {
            self.long_samples.push_back(SyncSample { taken_at: now, duration: current_sync_time });
            debug_assert!(self.latency() >= current_sync_time, "the first sample is the longest");
        }
    }
}

/// The last log entry that a peer was slow to sync, if any. It tells whether the peer's latest sync was slow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum SlowEntry {
    #[default]
    None,
    Seen {
        at: MonotonicTime,
        entry: LogPosition,
    },
}

impl SlowEntry {
    /// Whether the peer has a slow entry, and has acknowledged no later entry.
    pub fn was_latest_sync_slow(self, last_acked: Option<&LogPosition>) -> bool {
        match self {
            SlowEntry::None => false,
            SlowEntry::Seen { entry, .. } => last_acked.is_none_or(|last_acked| *last_acked <= entry),
        }
    }

    /// Records the state of the peer's disk while its log ends at `entry`.
    pub fn record(&mut self, now: MonotonicTime, disk: &SyncHistory, entry: LogPosition, settings: &ElectionSettings) {
        if disk.is_slow(settings) {
            *self = SlowEntry::Seen { at: now, entry };
        } else if let SlowEntry::Seen { at, .. } = *self
            && now.since(at) >= SLOW_ENTRY_TTL
        {
            *self = SlowEntry::None;
        }
    }
}

impl Election {
    /// Starts, continues or ends the pause. Time spent in it is added to the deadlines of the nomination and candidacy.
    pub(super) fn update_disk_pause(&mut self, now: MonotonicTime) {
        if let Some(previous_step) = self.last_paused_step {
            let time_paused = now.since(previous_step);
            self.extend_nomination(time_paused);
            self.extend_candidacy(time_paused);
        }

        // Ignore a disk that is more than twice as slow as the fastest quorum, because that quorum can vote without it.
        // If a quorum has fast disks, its latency is zero, so no disk causes a pause.
        let max_sync_time = (2 * self.quorum_sync_latency()).min(MAX_LATENCY);
        let is_in_long_sync = self.reachable_disks().any(|disk| disk.is_in_long_sync(now, max_sync_time));
        self.last_paused_step = is_in_long_sync.then_some(now);
    }

    /// Whether the election timeouts are paused, because a disk on which the quorum depends is in a long sync.
    pub(super) fn is_waiting_for_slow_disk(&self) -> bool {
        self.last_paused_step.is_some()
    }

    /// Returns the time that slow disks add to an election or a commit. Zero if a quorum has fast disks.
    pub(super) fn slow_disk_delay(&self) -> Duration {
        let time_per_sync = self.quorum_sync_latency().min(MAX_LATENCY);
        CONSECUTIVE_SYNCS * time_per_sync
    }

    /// Returns the latency of the slowest disk in the fastest reachable quorum, or zero if there is no such quorum.
    fn quorum_sync_latency(&self) -> Duration {
        // Usually all disks are fast, and there is no need to sort them.
        if self.reachable_disks().all(|disk| disk.latency().is_zero()) {
            return Duration::ZERO;
        }
        let mut latencies: Vec<Duration> = self.reachable_disks().map(SyncHistory::latency).collect();
        latencies.sort_unstable();
        let slowest_in_quorum = majority(self.nodes().len()) - 1;
        latencies.get(slowest_in_quorum).copied().unwrap_or_default()
    }

    fn reachable_disks(&self) -> impl Iterator<Item = &SyncHistory> {
        self.trusted_peers().map(|report| &report.disk).chain([&self.disk])
    }
}
