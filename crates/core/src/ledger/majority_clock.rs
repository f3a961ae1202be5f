//! Cluster wall-clock time: the latest time that the clocks of a majority of voters have reached. The leader records it
//! in each entry.
//!
//! Anything that has expired by an entry's timestamp stays expired, so no single clock may determine it. Each heartbeat
//! carries the sender's wall-clock time, which the receiver extrapolates with its own monotonic clock. Every node
//! therefore knows the cluster time, not just the leader.
//!
//! Cluster time normally never decreases. A clock that is far behind is treated as faulty and excluded; if fewer than a
//! majority remain, the earliest of them is used. The exception is when a majority of clocks is far behind: then the
//! cluster time itself was wrong and is moved back. Otherwise no signature would be accepted until the clocks caught
//! up.
//!
//! Each entry has two timestamps. Cluster time is used for signatures and image expiry. Ledger time (`clock.rs`)
//! measures durations, and can be a day behind after a day without a leader. Because cluster time can move back, expiry
//! is checked against the highest timestamp of any entry; otherwise an expired image could be opened again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::WrongClock;
use image_cloud_base::protocol::user::{Date, SIGNED_WITHIN_MS};
use image_cloud_base::time::Moment;

/// Offset from cluster time beyond which a clock is considered skewed, in milliseconds. It is half the offset at which
/// signatures are rejected, so operators are warned first. Healthy clocks differ by less than a second, including
/// heartbeat delays.
const FAR_OFF_MS: u64 = SIGNED_WITHIN_MS / 2;

/// How long a clock reading stays valid after the last heartbeat. An unreachable node is down or partitioned, and its
/// clock may differ when it returns.
const HEARD_WITHIN: Duration = Duration::from_secs(10);

/// How long a clock must be skewed before it is reported. A single delayed heartbeat makes a clock appear to be behind.
const WRONG_FOR: Duration = Duration::from_secs(1);

/// One node's view of the members' wall clocks.
#[derive(Clone, Debug, Default)]
pub struct MajorityClock {
    heard: BTreeMap<MemberId, Reading>,
    /// The last cluster time computed from a majority of readings.
    agreed: Option<Reading>,
    /// The last cluster time returned.
    last: Date,
    /// Members with skewed clocks, and when the skew was first observed.
    wrong: BTreeMap<MemberId, Moment>,
}

/// A wall-clock reading and the local monotonic time at which it was received.
#[derive(Clone, Copy, Debug)]
struct Reading {
    shown: Date,
    at: Moment,
}

impl Reading {
    /// Extrapolates the reading to `now`, assuming that the clock has not been adjusted.
    fn at(self, now: Moment) -> Date {
        Date(self.shown.0.saturating_add(now.since(self.at).as_millis() as u64))
    }
}

impl MajorityClock {
    /// Records a member's wall-clock reading. The local clock is recorded the same way.
    pub fn hear(&mut self, member: MemberId, shown: Date, at: Moment) {
        self.heard.insert(member, Reading { shown, at });
    }

    /// Returns the current cluster time, or `None` if there have not yet been readings from a majority since startup.
    /// If the majority is lost later, the time advances with the local monotonic clock. `ledger` is the timestamp of
    /// the last applied entry.
    pub fn date(&mut self, now: Moment, voters: &BTreeSet<MemberId>, ledger: Date) -> Option<Date> {
        self.heard.retain(|_, reading| now.since(reading.at) < HEARD_WITHIN);
        let last = self.last.max(ledger);
        let expected = self.agreed.map_or(last, |agreed| agreed.at(now).max(last));
        let mut clocks: Vec<Date> = voters.iter().filter_map(|voter| Some(self.heard.get(voter)?.at(now))).collect();
        clocks.sort_unstable_by(|one, other| other.cmp(one));
        let majority = majority(voters.len());
        if clocks.len() < majority {
            self.agreed?;
            self.last = expected;
            return Some(expected);
        }
        let behind = clocks.iter().filter(|shown| is_far_behind(**shown, expected)).count();
        if behind < majority {
            clocks.truncate(clocks.len() - behind);
        }
        let reached = clocks[majority.min(clocks.len()) - 1];
        let date = if is_far_behind(reached, last) { reached } else { reached.max(last) };
        (self.agreed, self.last) = (Some(Reading { shown: date, at: now }), date);
        Some(date)
    }

    /// Returns the members whose clocks have been skewed relative to `date` for a second. Must be called regularly. For
    /// hysteresis, a skewed clock clears only at half the threshold, so that a borderline clock is not reported
    /// repeatedly.
    pub fn wrong(&mut self, now: Moment, date: Date) -> Vec<WrongClock> {
        let ahead_ms = |reading: &Reading| reading.at(now).0.checked_signed_diff(date.0).unwrap_or(i64::MAX);
        let bound = |member: &MemberId| if self.wrong.contains_key(member) { FAR_OFF_MS / 2 } else { FAR_OFF_MS };
        let all = self.heard.iter().map(|(member, reading)| (*member, ahead_ms(reading)));
        let far: Vec<_> = all.filter(|(member, ahead_ms)| ahead_ms.unsigned_abs() > bound(member)).collect();
        let since = |member| self.wrong.get(&member).copied().unwrap_or(now);
        self.wrong = far.iter().map(|(member, _)| (*member, since(*member))).collect();
        let reported = far.into_iter().filter(|(member, _)| now.since(self.wrong[member]) >= WRONG_FOR);
        reported.map(|(member, ahead_ms)| WrongClock { node: member.node, ahead_ms }).collect()
    }
}

fn is_far_behind(clock: Date, date: Date) -> bool {
    clock.0.saturating_add(FAR_OFF_MS) < date.0
}

#[cfg(test)]
mod tests;
