//! Clock access and timestamp formatting. This is the only module that reads the system clocks.

use std::ops::{Add, Sub};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// A point on this process's monotonic clock, in microseconds since its first reading. Values from different processes
/// are not comparable, so no decision depends on one sent by another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Moment(pub u64);

impl Moment {
    /// Creates a time `milliseconds` after the origin, for tests and simulations.
    pub const fn from_millis(milliseconds: u64) -> Self {
        Moment(milliseconds * 1000)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(duration.as_micros() as u64))
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;

    fn sub(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_sub(duration.as_micros() as u64))
    }
}

/// Returns the current monotonic time.
#[expect(clippy::disallowed_methods, reason = "this file is where the clock is read")]
pub fn now() -> Moment {
    static START: OnceLock<Instant> = OnceLock::new();
    Moment(START.get_or_init(Instant::now).elapsed().as_micros() as u64)
}

/// Returns this machine's wall-clock time in Unix milliseconds, which may be wrong.
///
/// Use it for display, reports, and data that only this machine signs or stores. Elections never depend on it, and
/// nodes check signatures, expiry and leases against the [`MajorityClock`](image_cloud_core::ledger::MajorityClock).
#[expect(clippy::disallowed_methods, reason = "this file is where the clock is read")]
pub fn unix_millis() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Formats a timestamp in the local time zone, e.g. `2026-11-21 18:49:09 CET`.
pub fn local_date(unix_ms: u64) -> String {
    formatted(unix_ms, "%Y-%m-%d %H:%M:%S %Z", local_zone())
}

/// Formats a timestamp in the local time zone with milliseconds, e.g. `2026-11-21 18:49:09.123 CET`.
pub fn local_moment(unix_ms: u64) -> String {
    formatted(unix_ms, "%Y-%m-%d %H:%M:%S%.3f %Z", local_zone())
}

/// Formats the local time of day, e.g. `18:49:09.123 CET`.
pub fn local_time_of_day(unix_ms: u64) -> String {
    formatted(unix_ms, "%H:%M:%S%.3f %Z", local_zone())
}

/// Formats a timestamp in UTC, for users who may be in another time zone, e.g. `2026-11-21 17:49:09 UTC`.
pub fn utc_date(unix_ms: u64) -> String {
    formatted(unix_ms, "%Y-%m-%d %H:%M:%S %Z", TimeZone::UTC)
}

fn local_zone() -> TimeZone {
    // Containers may have no time zone configured.
    TimeZone::try_system().unwrap_or(TimeZone::UTC)
}

fn formatted(unix_ms: u64, form: &str, zone: TimeZone) -> String {
    let moment = i64::try_from(unix_ms).ok().and_then(|at| Timestamp::from_millisecond(at).ok());
    moment.map_or_else(|| "beyond the year 9999".to_owned(), |moment| moment.to_zoned(zone).strftime(form).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_name_their_time_zone() {
        let berlin = || TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let date = |at, zone| formatted(at, "%Y-%m-%d %H:%M:%S %Z", zone);
        assert_eq!(date(1_700_000_000_123, berlin()), "2023-11-14 23:13:20 CET");
        assert_eq!(date(1_690_000_000_000, berlin()), "2023-07-22 06:26:40 CEST");
        assert_eq!(date(u64::MAX, berlin()), "beyond the year 9999");
        assert_eq!(utc_date(1_700_000_000_123), "2023-11-14 22:13:20 UTC");
        assert_eq!(formatted(3_723_004, "%H:%M:%S%.3f %Z", TimeZone::UTC), "01:02:03.004 UTC");
    }
}
