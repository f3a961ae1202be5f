//! The time that a leader stamps on its entries.
//!
//! The ledger's time is for spans, not for dates: a key lives as long as was asked for, less 1 % at most, and an answer is stored for at
//! least [`ANSWERS_KEPT_MS`](super::ANSWERS_KEPT_MS), whatever the wall clocks say. So the ledger's time never runs faster than real time,
//! except for that 1 %. While a node leads, the time follows that leader's monotonic clock. A new leader continues from the last stamp in
//! the ledger, because nobody knows for certain how old that stamp is. The wall clock sets the time only in an empty ledger. Afterwards the
//! ledger's time drifts slowly towards the wall clock, so that a wrong start is corrected.
//!
//! The price is that the ledger's time can fall behind. While there is no leader, it stands still. At a change of leader it loses the time
//! since the last entry, which is at most [`IDLE_MS`] if anything waits for the ledger's time. Keys may live longer by that much, until the
//! ledger's time has caught up with the wall clock.

use image_cloud_base::id::Term;
use image_cloud_base::protocol::ledger::Stamp;
use image_cloud_base::time::Moment;

/// The wall clock may speed the ledger's time up or slow it down by one part in this many: 1 %.
const DRIFT: u64 = 100;

/// How often a leader without writes adds an entry only for its stamp, in milliseconds. It does so while keys wait to expire, or answers to
/// be forgotten.
pub const IDLE_MS: u64 = 10_000;

/// How far the ledger's time must advance, in milliseconds, so that at least `span` milliseconds have really passed.
pub(super) const fn at_least(span: u64) -> u64 {
    span + span.div_ceil(DRIFT)
}

/// The clock by which this node stamps entries while it leads.
#[derive(Clone, Debug, Default)]
pub struct LeaderClock {
    last: Option<ClockReading>,
}

/// What the clock showed when it was last read.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    /// The term in which this node led then.
    term: Term,
    at: Moment,
    /// The time in microseconds, so that a clock that is read often loses nothing by rounding.
    micros: u64,
}

impl LeaderClock {
    /// The stamp for an entry that this node adds now, as the leader of `term`. `wall` is the date by the wall clocks, `ledger` the last
    /// stamp that was applied.
    pub fn stamp(&mut self, term: Term, now: Moment, wall: Stamp, ledger: Stamp) -> Stamp {
        let start = if ledger == Stamp::default() { wall } else { ledger };
        let first = ClockReading { term, at: now, micros: micros(start) };
        let last = self.last.filter(|last| last.term == term).unwrap_or(first);
        let passed = now.since(last.at).as_micros() as u64;
        let (expected, drift) = (last.micros.saturating_add(passed), passed / DRIFT);
        let corrected = micros(wall).clamp(expected - drift, expected.saturating_add(drift));
        // A new leader may still be applying entries of its predecessor, whose stamps can be later than its own.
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

    /// Reads the clock every 100 ms for a while, and returns the last stamp. The wall clock is ahead by `ahead`.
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

    /// Otherwise a leader whose clock is an hour ahead would let keys expire too early.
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

    /// Its last reading is from an older term. Only the leader in between knows how much time has passed since.
    #[test]
    fn a_leader_that_returns_does_not_count_the_time_of_another_leader() {
        let mut clock = LeaderClock::default();
        let ledger = run(&mut clock, 1, 0, 1_000, 0, Stamp(0));
        let by_another = Stamp(ledger.0 + 2_000);
        assert_eq!(clock.stamp(Term(3), at(HOUR), Stamp(START + HOUR), by_another), by_another);
    }

    /// Entries of the previous leader may be applied after the new leader's first stamp. Later stamps must not be earlier than theirs.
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
