//! The date that a leader stamps on its entries: the latest date that the clocks of a majority of the voters have reached.
//!
//! What has expired by the date of an entry stays expired, so no single clock may set that date. Each heartbeat carries the clock of its
//! sender. The receiver adds the time that has passed since, by its own monotonic clock. So every node knows the date, not only the leader.
//!
//! The date does not go back. A clock that is far behind the date is taken for wrong and left out. If fewer clocks than a majority remain,
//! the earliest of them counts. There is one exception: if a majority of the clocks is far behind the date, the date itself was wrong, and
//! it goes back. Otherwise nobody's signature would be accepted until the clocks had reached the date.
//!
//! An entry has both a date and a stamp. The date is for signatures and for the expiry of images. The stamp (`clock.rs`) is for spans of
//! time, and may be a day behind after a day without a leader. Since the date can go back, expiry is compared with the latest date of any
//! entry. Otherwise an expired image could be opened again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::WrongClock;
use image_cloud_base::protocol::user::{Date, SIGNED_WITHIN_MS};
use image_cloud_base::time::Moment;

/// From this difference to the date on, a clock is far off, in milliseconds. It is half of the difference at which signatures are refused,
/// so that people hear of a wrong clock before that happens. The clocks of healthy nodes differ by less than a second, late heartbeats
/// included.
const FAR_OFF_MS: u64 = SIGNED_WITHIN_MS / 2;

/// How long a clock counts after its last heartbeat. A silent node is down or cut off, and may return with another clock.
const HEARD_WITHIN: Duration = Duration::from_secs(10);

/// How long a clock must be far off before it is reported as wrong. After a single delayed heartbeat, a clock only seems to be behind.
const WRONG_FOR: Duration = Duration::from_secs(1);

/// The clocks of the members, as one node hears them.
#[derive(Clone, Debug, Default)]
pub struct MajorityClock {
    heard: BTreeMap<MemberId, Reading>,
    /// The date that was found when the clocks of a majority were last known.
    agreed: Option<Reading>,
    /// The date that was last returned.
    last: Date,
    /// The members whose clocks are far off the date, and since when.
    wrong: BTreeMap<MemberId, Moment>,
}

/// What a clock showed, and when that was by this node's monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    shown: Date,
    at: Moment,
}

impl Reading {
    /// What the clock shows now, if nobody has set it since.
    fn at(self, now: Moment) -> Date {
        Date(self.shown.0.saturating_add(now.since(self.at).as_millis() as u64))
    }
}

impl MajorityClock {
    /// Notes that a member's clock showed this date. The node's own clock is noted like any other.
    pub fn hear(&mut self, member: MemberId, shown: Date, at: Moment) {
        self.heard.insert(member, Reading { shown, at });
    }

    /// The date now; `None` until the clocks of a majority have been heard since the start. If fewer are heard later, the date follows this
    /// node's monotonic clock. `ledger` is the date of the last entry that was applied.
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

    /// The members whose clocks have been far off `date` for a second. Must be called regularly. A wrong clock counts as right again only
    /// when it is off by half as much. Otherwise a clock at the limit would be reported again and again.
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
