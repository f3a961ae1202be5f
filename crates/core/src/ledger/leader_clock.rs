//! The leader's clock for timestamping log entries.
//!
//! Ledger time measures durations, not calendar time. Regardless of the wall clocks, a key lives for at least 99% of
//! its TTL and a cached result is retained for at least [`DEDUP_TTL_MS`](super::DEDUP_TTL_MS). Ledger time therefore
//! never runs more than 1% faster than real time. It follows the current leader's monotonic clock. A new leader resumes
//! from the ledger's last timestamp, because the age of that timestamp is unknown. The wall clock sets the time only
//! for an empty ledger; after that, ledger time *slews* (runs slightly fast or slow) toward the wall clock, to correct
//! a wrong initial value.
//!
//! The trade-off is that ledger time can lag. It stops while there is no leader, and a leader change loses the time
//! since the last entry, which is at most [`IDLE_TICK_INTERVAL_MS`] if any expiry is pending. Keys may outlive their
//! TTL by that much until ledger time catches up with the wall clock.

use image_cloud_protocol::id::Term;
use image_cloud_protocol::ledger::LedgerTime;
use image_cloud_protocol::time::MonotonicTime;

/// Limits slewing toward the wall clock to one part in this many (1%).
const MAX_DRIFT_DIVISOR: u64 = 100;

/// Interval at which an idle leader appends an entry just to advance ledger time, in milliseconds. Applies only while
/// keys or cached results are waiting to expire.
pub const IDLE_TICK_INTERVAL_MS: u64 = 10_000;

/// Returns how far ledger time must advance to guarantee that `duration_ms` milliseconds of real time have elapsed.
pub(super) const fn with_drift_margin(duration_ms: u64) -> u64 {
    duration_ms + duration_ms.div_ceil(MAX_DRIFT_DIVISOR)
}

/// The clock that this node uses to timestamp entries while it is leader.
#[derive(Clone, Debug, Default)]
pub struct LeaderClock {
    last: Option<LeaderClockReading>,
}

/// The most recent clock reading.
#[derive(Clone, Copy, Debug)]
struct LeaderClockReading {
    /// The leader term in which the reading was taken.
    term: Term,
    read_at: MonotonicTime,
    /// Ledger time in microseconds, so that frequent reads do not accumulate rounding errors.
    micros: u64,
}

impl LeaderClock {
    /// Returns the timestamp for an entry appended now by the leader of `term`. `wall_time` is the wall-clock time and
    /// `ledger_time` is the last applied timestamp.
    pub fn stamp(
        &mut self,
        term: Term,
        now: MonotonicTime,
        wall_time: LedgerTime,
        ledger_time: LedgerTime,
    ) -> LedgerTime {
        let last = match self.last {
            Some(last) if last.term == term => last,
            // This is the first reading of the term.
            _ => {
                let is_ledger_empty = ledger_time == LedgerTime::default();
                let start = if is_ledger_empty { wall_time } else { ledger_time };
                LeaderClockReading { term, read_at: now, micros: to_micros(start) }
            }
        };

        // Advance by the elapsed time, and move toward the wall clock by at most 1% of it.
        let elapsed = now.since(last.read_at).as_micros() as u64;
        let expected = last.micros.saturating_add(elapsed);
        let max_drift = elapsed / MAX_DRIFT_DIVISOR;
        let earliest = expected - max_drift;
        let latest = expected.saturating_add(max_drift);
        let corrected = to_micros(wall_time).clamp(earliest, latest);

        // A new leader may still be applying its predecessor's entries, whose timestamps can be later than its own.
        let micros = corrected.max(to_micros(ledger_time));
        // If `now` precedes the last reading, keep the later time, so that no interval is counted twice.
        let read_at = last.read_at.max(now);
        self.last = Some(LeaderClockReading { term, read_at, micros });
        LedgerTime(micros / 1000)
    }
}

fn to_micros(stamp: LedgerTime) -> u64 {
    stamp.0.saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const START: u64 = 1_700_000_000_000;

    fn at(milliseconds: u64) -> MonotonicTime {
        MonotonicTime::from_millis(milliseconds)
    }

    /// Reads the clock every 100 ms over the given range and returns the last timestamp. The wall clock is offset by
    /// `skew_ms`.
    fn run_clock(
        clock: &mut LeaderClock,
        term: u64,
        start_ms: u64,
        end_ms: u64,
        skew_ms: i64,
        mut ledger_time: LedgerTime,
    ) -> LedgerTime {
        for now in (start_ms..=end_ms).step_by(100) {
            let wall_time = LedgerTime((START + now).saturating_add_signed(skew_ms));
            let stamp = clock.stamp(Term(term), at(now), wall_time, ledger_time);
            assert!(stamp >= ledger_time, "ledger time must be monotonic");
            ledger_time = stamp;
        }
        ledger_time
    }

    #[test]
    fn empty_ledger_starts_at_wall_clock_time() {
        let mut clock = LeaderClock::default();
        assert_eq!(clock.stamp(Term(1), at(5), LedgerTime(START), LedgerTime(0)), LedgerTime(START));
        assert_eq!(
            clock.stamp(Term(1), at(1_005), LedgerTime(START + 1_000), LedgerTime(START)),
            LedgerTime(START + 1_000)
        );
    }

    #[test]
    fn wall_clock_jump_slews_time_by_at_most_one_percent() {
        for skew_ms in [HOUR as i64, -(HOUR as i64)] {
            let mut clock = LeaderClock::default();
            let ledger_time = run_clock(&mut clock, 1, 0, 60_000, 0, LedgerTime(0));
            assert_eq!(ledger_time, LedgerTime(START + 60_000));
            let later = run_clock(&mut clock, 1, 60_100, 120_000, skew_ms, ledger_time);
            let elapsed = later.0 - ledger_time.0;
            assert_eq!(elapsed, if skew_ms > 0 { 60_600 } else { 59_400 }, "{skew_ms}");
        }
    }

    #[test]
    fn ledger_time_converges_to_wall_clock() {
        let mut clock = LeaderClock::default();
        let ledger_time = run_clock(&mut clock, 1, 0, 1_000, 0, LedgerTime(0));
        for skew_ms in [5_000, -5_000] {
            let mut clock = clock.clone();
            let later = run_clock(&mut clock, 1, 1_100, 1_000_000, skew_ms, ledger_time);
            assert_eq!(later, LedgerTime((START + 1_000_000).saturating_add_signed(skew_ms)));
        }
    }

    /// Otherwise a leader whose clock is an hour ahead would expire keys early.
    #[test]
    fn new_leader_resumes_from_ledger_time_despite_clock_skew() {
        let ledger_time = LedgerTime(START + 60_000);
        for skew_ms in [HOUR as i64, -(HOUR as i64)] {
            let mut clock = LeaderClock::default();
            let first = run_clock(&mut clock, 2, 500, 500, skew_ms, ledger_time);
            assert_eq!(first, ledger_time);
            let later = run_clock(&mut clock, 2, 600, 10_500, skew_ms, first);
            assert!((9_900..=10_100).contains(&(later.0 - ledger_time.0)), "{later:?}");
        }
    }

    /// The reelected leader's last reading is from an older term. Only the intervening leader knows how much time has
    /// elapsed since.
    #[test]
    fn reelected_leader_discards_reading_from_old_term() {
        let mut clock = LeaderClock::default();
        let ledger_time = run_clock(&mut clock, 1, 0, 1_000, 0, LedgerTime(0));
        let other_leader_time = LedgerTime(ledger_time.0 + 2_000);
        assert_eq!(clock.stamp(Term(3), at(HOUR), LedgerTime(START + HOUR), other_leader_time), other_leader_time);
    }

    /// The previous leader's entries may be applied after the new leader's first timestamp. Later timestamps must not
    /// precede them.
    #[test]
    fn timestamp_never_precedes_applied_entry() {
        let mut clock = LeaderClock::default();
        assert_eq!(clock.stamp(Term(2), at(0), LedgerTime(START), LedgerTime(START)), LedgerTime(START));
        let applied = LedgerTime(START + 700);
        assert_eq!(clock.stamp(Term(2), at(100), LedgerTime(START), applied), applied);
        assert_eq!(clock.stamp(Term(2), at(1_100), LedgerTime(START + 1_100), applied), LedgerTime(START + 1_690));
    }

    #[test]
    fn idle_leader_loses_no_time() {
        let mut clock = LeaderClock::default();
        let ledger_time = clock.stamp(Term(1), at(0), LedgerTime(START), LedgerTime(0));
        assert_eq!(clock.stamp(Term(1), at(HOUR), LedgerTime(START + HOUR), ledger_time), LedgerTime(START + HOUR));
    }

    #[test]
    fn drift_margin_covers_maximum_slew() {
        let mut clock = LeaderClock::default();
        let ledger_time = run_clock(&mut clock, 1, 0, 100, 0, LedgerTime(0));
        let fastest = run_clock(&mut clock, 1, 200, 60_100, HOUR as i64, ledger_time);
        assert!(fastest.0 - ledger_time.0 <= with_drift_margin(60_000));
    }
}
