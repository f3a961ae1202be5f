//! The leader's clock for timestamping log entries.
//!
//! Ledger time measures durations, not calendar time. Regardless of the wall clocks, a key lives for at least 99% of
//! its TTL and a cached result is retained for at least [`ANSWERS_KEPT_MS`](super::ANSWERS_KEPT_MS). Ledger time
//! therefore never runs more than 1% faster than real time. It follows the current leader's monotonic clock. A new
//! leader resumes from the ledger's last timestamp, because the age of that timestamp is unknown. The wall clock sets
//! the time only for an empty ledger; after that, ledger time slews toward the wall clock to correct a wrong initial
//! value.
//!
//! The trade-off is that ledger time can lag. It stops while there is no leader, and a leader change loses the time
//! since the last entry, which is at most [`IDLE_MS`] if any expiry is pending. Keys may outlive their TTL by that much
//! until ledger time catches up with the wall clock.

use image_cloud_base::id::Term;
use image_cloud_base::protocol::ledger::Stamp;
use image_cloud_base::time::Moment;

/// Limits slewing toward the wall clock to one part in this many (1%).
const DRIFT: u64 = 100;

/// Interval at which an idle leader appends an entry just to advance ledger time, in milliseconds. Applies only while
/// keys or cached results are waiting to expire.
pub const IDLE_MS: u64 = 10_000;

/// Returns how far ledger time must advance to guarantee that `span` milliseconds of real time have elapsed.
pub(super) const fn at_least(span: u64) -> u64 {
    span + span.div_ceil(DRIFT)
}

/// The clock that this node uses to timestamp entries while it is leader.
#[derive(Clone, Debug, Default)]
pub struct LeaderClock {
    last: Option<ClockReading>,
}

/// The most recent clock reading.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    /// The leader term in which the reading was taken.
    term: Term,
    at: Moment,
    /// Ledger time in microseconds, so that frequent reads do not accumulate rounding errors.
    micros: u64,
}

impl LeaderClock {
    /// Returns the timestamp for an entry appended now by the leader of `term`. `wall` is the wall-clock time and
    /// `ledger` is the last applied timestamp.
    pub fn stamp(&mut self, term: Term, now: Moment, wall: Stamp, ledger: Stamp) -> Stamp {
        let start = if ledger == Stamp::default() { wall } else { ledger };
        let first = ClockReading { term, at: now, micros: micros(start) };
        let last = self.last.filter(|last| last.term == term).unwrap_or(first);
        let passed = now.since(last.at).as_micros() as u64;
        let (expected, drift) = (last.micros.saturating_add(passed), passed / DRIFT);
        let corrected = micros(wall).clamp(expected - drift, expected.saturating_add(drift));
        // A new leader may still be applying its predecessor's entries, whose timestamps can be later than its own.
        let reading = ClockReading { term, at: last.at.max(now), micros: corrected.max(micros(ledger)) };
        self.last = Some(reading);
        Stamp(reading.micros / 1000)
    }
}

fn micros(stamp: Stamp) -> u64 {
    stamp.0.saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const START: u64 = 1_700_000_000_000;

    fn at(milliseconds: u64) -> Moment {
        Moment::from_millis(milliseconds)
    }

    /// Reads the clock every 100 ms over the given range and returns the last timestamp. The wall clock is offset by
    /// `ahead`.
    fn run(clock: &mut LeaderClock, term: u64, from: u64, until: u64, ahead: i64, mut ledger: Stamp) -> Stamp {
        for now in (from..=until).step_by(100) {
            let wall = Stamp((START + now).saturating_add_signed(ahead));
            let stamp = clock.stamp(Term(term), at(now), wall, ledger);
            assert!(stamp >= ledger, "it never goes back");
            ledger = stamp;
        }
        ledger
    }

    #[test]
    fn an_empty_ledger_takes_its_time_from_the_wall_clock() {
        let mut clock = LeaderClock::default();
        assert_eq!(clock.stamp(Term(1), at(5), Stamp(START), Stamp(0)), Stamp(START));
        assert_eq!(clock.stamp(Term(1), at(1_005), Stamp(START + 1_000), Stamp(START)), Stamp(START + 1_000));
    }

    #[test]
    fn a_wall_clock_that_jumps_moves_the_time_by_one_part_in_a_hundred_at_most() {
        for ahead in [HOUR as i64, -(HOUR as i64)] {
            let mut clock = LeaderClock::default();
            let ledger = run(&mut clock, 1, 0, 60_000, 0, Stamp(0));
            assert_eq!(ledger, Stamp(START + 60_000));
            let later = run(&mut clock, 1, 60_100, 120_000, ahead, ledger);
            let passed = later.0 - ledger.0;
            assert_eq!(passed, if ahead > 0 { 60_600 } else { 59_400 }, "{ahead}");
        }
    }

    #[test]
    fn the_time_drifts_until_it_equals_the_wall_clock() {
        let mut clock = LeaderClock::default();
        let ledger = run(&mut clock, 1, 0, 1_000, 0, Stamp(0));
        for ahead in [5_000, -5_000] {
            let mut clock = clock.clone();
            let later = run(&mut clock, 1, 1_100, 1_000_000, ahead, ledger);
            assert_eq!(later, Stamp((START + 1_000_000).saturating_add_signed(ahead)));
        }
    }

    /// Otherwise a leader whose clock is an hour ahead would expire keys early.
    #[test]
    fn a_new_leader_goes_on_from_the_ledgers_time_whatever_its_clock_says() {
        let ledger = Stamp(START + 60_000);
        for ahead in [HOUR as i64, -(HOUR as i64)] {
            let mut clock = LeaderClock::default();
            let first = run(&mut clock, 2, 500, 500, ahead, ledger);
            assert_eq!(first, ledger);
            let later = run(&mut clock, 2, 600, 10_500, ahead, first);
            assert!((9_900..=10_100).contains(&(later.0 - ledger.0)), "{later:?}");
        }
    }

    /// The reelected leader's last reading is from an older term. Only the intervening leader knows how much time has
    /// elapsed since.
    #[test]
    fn a_leader_that_returns_does_not_count_the_time_of_another_leader() {
        let mut clock = LeaderClock::default();
        let ledger = run(&mut clock, 1, 0, 1_000, 0, Stamp(0));
        let by_another = Stamp(ledger.0 + 2_000);
        assert_eq!(clock.stamp(Term(3), at(HOUR), Stamp(START + HOUR), by_another), by_another);
    }

    /// The previous leader's entries may be applied after the new leader's first timestamp. Later timestamps must not
    /// precede them.
    #[test]
    fn a_stamp_is_never_earlier_than_an_applied_one() {
        let mut clock = LeaderClock::default();
        assert_eq!(clock.stamp(Term(2), at(0), Stamp(START), Stamp(START)), Stamp(START));
        let applied = Stamp(START + 700);
        assert_eq!(clock.stamp(Term(2), at(100), Stamp(START), applied), applied);
        assert_eq!(clock.stamp(Term(2), at(1_100), Stamp(START + 1_100), applied), Stamp(START + 1_690));
    }

    #[test]
    fn an_idle_leader_loses_no_time() {
        let mut clock = LeaderClock::default();
        let ledger = clock.stamp(Term(1), at(0), Stamp(START), Stamp(0));
        assert_eq!(clock.stamp(Term(1), at(HOUR), Stamp(START + HOUR), ledger), Stamp(START + HOUR));
    }

    #[test]
    fn at_least_covers_a_span_even_at_the_highest_speed() {
        let mut clock = LeaderClock::default();
        let ledger = run(&mut clock, 1, 0, 100, 0, Stamp(0));
        let fastest = run(&mut clock, 1, 200, 60_100, HOUR as i64, ledger);
        assert!(fastest.0 - ledger.0 <= at_least(60_000));
    }
}
