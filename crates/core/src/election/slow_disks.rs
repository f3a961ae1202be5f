//! Slow disks (E9): estimates each voter's sync latency, and pauses the election timeouts while slow disks sync votes.
//!
//! An election takes three consecutive syncs: the candidate's vote, a voter's vote, and the winner's record of its
//! victory. A timeout that fires meanwhile starts a new term and discards all three, so no election would ever finish.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::protocol::membership::majority;
use image_cloud_base::time::MonotonicTime;

use super::Election;

/// Shorter syncs are ignored, because the normal timeouts cover them.
const MIN_SLOW_SYNC: Duration = Duration::from_millis(100);

/// A longer sync no longer pauses the election, which keeps every wait bounded.
const MAX_SLOW_SYNC: Duration = Duration::from_secs(5);

/// How long a slow sync counts toward a disk's latency.
const LATENCY_WINDOW: Duration = Duration::from_secs(10);

/// How long a pause outlasts a slow sync. The next sync is noticed after one round trip plus [`MIN_SLOW_SYNC`].
const RESUME_DELAY: Duration = Duration::from_millis(400);

/// Number of consecutive syncs in an election, and at most in a commit.
const CONSECUTIVE_SYNCS: u32 = 3;

/// One disk's recent sync times, derived from samples of its pending sync. A single sample says little, because a slow
/// disk reports zero between syncs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SyncHistory {
    /// The latest sample.
    pub pending: Duration,
    /// A sliding window maximum: each slow sample that no later sample has exceeded, oldest and longest first.
    slow_samples: VecDeque<(MonotonicTime, Duration)>,
}

impl SyncHistory {
    pub fn record(&mut self, now: MonotonicTime, pending: Duration) {
        self.pending = pending;
        self.slow_samples.retain(|(at, sample)| *sample > pending && now.since(*at) < LATENCY_WINDOW);
        if pending >= MIN_SLOW_SYNC {
            self.slow_samples.push_back((now, pending));
        }
    }

    /// Returns the duration of the longest recent sync, or zero if none was slow.
    pub fn latency(&self) -> Duration {
        self.slow_samples.front().map_or(Duration::ZERO, |(_, sample)| *sample)
    }

    /// Whether the current sync has outlasted all that the election allows for.
    pub fn is_stalled(&self) -> bool {
        self.pending > MAX_SLOW_SYNC
    }

    /// Whether a slow sync of at most `limit` is in progress or has just ended.
    fn is_syncing(&self, now: MonotonicTime, limit: Duration) -> bool {
        self.slow_samples.back().is_some_and(|(at, sample)| now.since(*at) < RESUME_DELAY && *sample <= limit)
    }
}

impl Election {
    /// Starts, continues or ends the pause. Time spent in it is added to the deadlines of the nomination and candidacy.
    pub(super) fn pause_for_slow_disks(&mut self, now: MonotonicTime) {
        if let Some(paused_at) = self.paused_at {
            self.extend_nomination(now.since(paused_at));
            self.extend_candidacy(now.since(paused_at));
        }
        // A quorum does not depend on a disk that is much slower than its own disks.
        let limit = MAX_SLOW_SYNC.min(2 * self.quorum_sync_latency());
        let is_syncing = self.reachable_disks().any(|disk| disk.is_syncing(now, limit));
        self.paused_at = is_syncing.then_some(now);
    }

    /// Whether the election timeouts are paused, because a quorum depends on slow disks and one of them is syncing.
    pub(super) fn is_paused(&self) -> bool {
        self.paused_at.is_some()
    }

    /// Returns the time that slow disks add to an election or a commit. Zero if a quorum has fast disks.
    pub(super) fn slow_disk_delay(&self) -> Duration {
        CONSECUTIVE_SYNCS * self.quorum_sync_latency().min(MAX_SLOW_SYNC)
    }

    /// Returns the latency of the slowest disk in the fastest reachable quorum, or zero if there is no such quorum.
    fn quorum_sync_latency(&self) -> Duration {
        if self.reachable_disks().all(|disk| disk.latency().is_zero()) {
            return Duration::ZERO;
        }
        let mut latencies: Vec<Duration> = self.reachable_disks().map(SyncHistory::latency).collect();
        latencies.sort_unstable();
        latencies.get(majority(self.nodes().len()) - 1).copied().unwrap_or_default()
    }

    fn reachable_disks(&self) -> impl Iterator<Item = &SyncHistory> {
        self.trusted_peers().map(|report| &report.disk).chain([&self.disk])
    }
}
