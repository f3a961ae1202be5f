//! Cluster wall-clock time: the latest time that the clocks of a majority of voters have reached. The leader records it
//! in each entry.
//!
//! Anything that has expired by an entry's timestamp is removed permanently, so no single clock may determine that
//! timestamp. Each heartbeat carries the sender's wall-clock time, which the receiver extrapolates with its own
//! monotonic clock. Every node therefore knows the cluster time, not just the leader.
//!
//! Cluster time normally never decreases. A clock that is far behind is treated as faulty and excluded; if fewer than a
//! majority remain, the earliest of them is used. The exception is when a majority of clocks is far behind: then the
//! cluster time itself was wrong and is moved back. Otherwise no signature would be accepted until the clocks caught
//! up.
//!
//! Each entry has two timestamps. Cluster time is used for signatures and image expiry. Ledger time (`leader_clock.rs`)
//! measures durations, and can be a day behind after a day without a leader.
//!
//! Moving cluster time back makes expired images valid again, but their records of spent views are gone. Tombstones
//! (`tombstones.rs`) keep those views from being granted again. Before cluster version 9 there are no tombstones, so
//! expiry is checked against the highest timestamp of any entry, which never moves back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::status::ClockSkew;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::{MAX_SIGNATURE_SKEW_MS, UnixMillis};

/// Offset from cluster time beyond which a clock is considered skewed, in milliseconds. It is half the offset at which
/// signatures are rejected, so operators are warned first. Healthy clocks differ by less than a second, including
/// heartbeat delays.
const MAX_SKEW_MS: u64 = MAX_SIGNATURE_SKEW_MS / 2;

/// How long a clock reading stays valid after the last heartbeat. An unreachable node is down or partitioned, and its
/// clock may differ when it returns.
const READING_TTL: Duration = Duration::from_secs(10);

/// How long a clock must be skewed before it is reported. A single delayed heartbeat makes a clock appear to be behind.
const SKEW_REPORT_DELAY: Duration = Duration::from_secs(1);

/// One node's view of the members' wall clocks.
#[derive(Clone, Debug, Default)]
pub struct MajorityClock {
    readings: BTreeMap<MemberId, PeerClockReading>,
    /// The last cluster time computed from a majority of readings.
    last_quorum_reading: Option<PeerClockReading>,
    /// The last cluster time returned.
    last_returned: UnixMillis,
    /// Members with skewed clocks, and when the skew was first observed.
    skewed_since: BTreeMap<MemberId, MonotonicTime>,
}

/// A wall-clock reading and the local monotonic time at which it was received.
#[derive(Clone, Copy, Debug)]
struct PeerClockReading {
    wall_time: UnixMillis,
    received_at: MonotonicTime,
}

impl PeerClockReading {
    /// Extrapolates the reading to `now`, assuming that the clock has not been adjusted.
    fn extrapolate(self, now: MonotonicTime) -> UnixMillis {
        UnixMillis(self.wall_time.0.saturating_add(now.since(self.received_at).as_millis() as u64))
    }
}

impl MajorityClock {
    /// Records a member's wall-clock reading. The local clock is recorded the same way.
    pub fn observe(&mut self, member: MemberId, wall_time: UnixMillis, received_at: MonotonicTime) {
        self.readings.insert(member, PeerClockReading { wall_time, received_at });
    }

    /// Returns the current cluster time, or `None` if there have not yet been readings from a majority since startup.
    /// If the majority is lost later, the time advances with the local monotonic clock. `last_applied_timestamp` is the
    /// timestamp of the last applied entry.
    pub fn cluster_time(
        &mut self,
        now: MonotonicTime,
        voters: &BTreeSet<MemberId>,
        last_applied_timestamp: UnixMillis,
    ) -> Option<UnixMillis> {
        self.readings.retain(|_, reading| now.since(reading.received_at) < READING_TTL);

        let previous_time = self.last_returned.max(last_applied_timestamp);
        // What the cluster time should be by now if no clock was adjusted.
        let expected = match self.last_quorum_reading {
            Some(reading) => reading.extrapolate(now).max(previous_time),
            None => previous_time,
        };

        let clocks = self.voter_clocks_latest_first(now, voters);
        let quorum = majority(voters.len());
        if clocks.len() < quorum {
            let has_had_quorum = self.last_quorum_reading.is_some();
            if !has_had_quorum {
                return None;
            }
            self.last_returned = expected;
            return Some(expected);
        }

        let quorum_time = time_reached_by_quorum(&clocks, quorum, expected);

        // A small step back is ignored. A large one means that the earlier cluster time was wrong.
        let must_move_back = is_far_behind(quorum_time, previous_time);
        let time = if must_move_back { quorum_time } else { quorum_time.max(previous_time) };

        self.last_quorum_reading = Some(PeerClockReading { wall_time: time, received_at: now });
        self.last_returned = time;
        Some(time)
    }

    /// Returns the current wall-clock time of each voter for which there is a reading.
    fn voter_clocks_latest_first(&self, now: MonotonicTime, voters: &BTreeSet<MemberId>) -> Vec<UnixMillis> {
        let readings = voters.iter().filter_map(|voter| self.readings.get(voter));
        let mut clocks: Vec<UnixMillis> = readings.map(|reading| reading.extrapolate(now)).collect();
        clocks.sort_unstable_by(|a, b| b.cmp(a));
        clocks
    }

    /// Updates which clocks are skewed relative to the cluster time `time`, and returns those that have been skewed for
    /// a second. Must be called regularly.
    ///
    /// A skewed clock clears only at half the threshold, so that a borderline clock is not reported repeatedly.
    pub fn skewed_clocks(&mut self, now: MonotonicTime, time: UnixMillis) -> Vec<ClockSkew> {
        let previously_skewed = std::mem::take(&mut self.skewed_since);
        let mut reported = Vec::new();
        for (member, reading) in &self.readings {
            let member_time = reading.extrapolate(now);
            // A difference that does not fit in an `i64` counts as the largest possible skew.
            let ahead_ms = member_time.0.checked_signed_diff(time.0).unwrap_or(i64::MAX);
            let threshold_ms = if previously_skewed.contains_key(member) { MAX_SKEW_MS / 2 } else { MAX_SKEW_MS };
            if ahead_ms.unsigned_abs() <= threshold_ms {
                continue;
            }

            let skewed_since = previously_skewed.get(member).copied().unwrap_or(now);
            self.skewed_since.insert(*member, skewed_since);
            if now.since(skewed_since) >= SKEW_REPORT_DELAY {
                reported.push(ClockSkew { node: member.node, ahead_ms });
            }
        }
        reported
    }
}

/// Returns the latest time that `quorum` clocks have reached. `clocks` holds at least that many, latest first.
///
/// Clocks that are far behind `expected` are excluded as faulty, unless they form a quorum themselves. If too few
/// clocks remain, the earliest remaining one is used.
fn time_reached_by_quorum(clocks: &[UnixMillis], quorum: usize, expected: UnixMillis) -> UnixMillis {
    let lagging_count = clocks.iter().filter(|clock| is_far_behind(**clock, expected)).count();
    let trusted = if lagging_count >= quorum {
        clocks
    } else {
        // The lagging clocks are at the end of the list.
        &clocks[..clocks.len() - lagging_count]
    };
    // The list is sorted latest first, so the first `quorum` clocks have all reached the time of the last of them.
    if trusted.len() >= quorum { trusted[quorum - 1] } else { trusted[trusted.len() - 1] }
}

pub(super) fn is_far_behind(clock: UnixMillis, time: UnixMillis) -> bool {
    clock.0.saturating_add(MAX_SKEW_MS) < time.0
}

#[cfg(test)]
mod tests;
