//! Points in time, and their formatting. `image_cloud_base::time` reads the clocks.

use std::ops::{Add, Sub};
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// A point on this process's monotonic clock, in microseconds since its first reading. Values from different processes
/// are not comparable, so no decision depends on one sent by another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MonotonicTime(pub u64);

impl MonotonicTime {
    /// Creates a time `milliseconds` after the origin, for tests and simulations.
    pub const fn from_millis(milliseconds: u64) -> Self {
        MonotonicTime(milliseconds * 1000)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: MonotonicTime) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// Returns the first later time that is a whole number of periods after the origin.
    pub fn next_multiple_of(self, period: Duration) -> MonotonicTime {
        let period_micros = (period.as_micros() as u64).max(1);
        let earliest_micros = self.0 + 1;
        MonotonicTime(earliest_micros.next_multiple_of(period_micros))
    }
}

impl Add<Duration> for MonotonicTime {
    type Output = MonotonicTime;

    fn add(self, duration: Duration) -> MonotonicTime {
        MonotonicTime(self.0.saturating_add(duration.as_micros() as u64))
    }
}

impl Sub<Duration> for MonotonicTime {
    type Output = MonotonicTime;

    fn sub(self, duration: Duration) -> MonotonicTime {
        MonotonicTime(self.0.saturating_sub(duration.as_micros() as u64))
    }
}

/// A point in time for measuring how old something may be, even if the computer has slept in between.
///
/// Neither of its two clocks suffices alone: the wall clock can be set back, and the uptime of a paused virtual machine
/// stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    uptime: Duration,
    unix_ms: u64,
}

impl ClockReading {
    /// `uptime` must include sleep.
    pub const fn new(uptime: Duration, unix_ms: u64) -> ClockReading {
        ClockReading { uptime, unix_ms }
    }

    /// Returns the time since `earlier` on whichever clock has advanced more.
    pub fn since(self, earlier: ClockReading) -> Duration {
        let on_wall_clock = Duration::from_millis(self.unix_ms.saturating_sub(earlier.unix_ms));
        self.uptime_since(earlier).max(on_wall_clock)
    }

    pub fn uptime_since(self, earlier: ClockReading) -> Duration {
        self.uptime.saturating_sub(earlier.uptime)
    }
}

/// Formats a timestamp in UTC, for users who may be in another time zone, e.g. `2026-11-21 17:49:09 UTC`.
pub fn format_utc(unix_ms: u64) -> String {
    format_timestamp(unix_ms, "%Y-%m-%d %H:%M:%S %Z", TimeZone::UTC)
}

/// Formats a timestamp with a `strftime` pattern.
pub fn format_timestamp(unix_ms: u64, pattern: &str, zone: TimeZone) -> String {
    let timestamp = i64::try_from(unix_ms).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    match timestamp {
        Some(timestamp) => timestamp.to_zoned(zone).strftime(pattern).to_string(),
        None => "beyond the year 9999".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_include_time_zone() {
        let berlin = || TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let format_in = |millis, zone| format_timestamp(millis, "%Y-%m-%d %H:%M:%S %Z", zone);
        assert_eq!(format_in(1_700_000_000_123, berlin()), "2023-11-14 23:13:20 CET");
        assert_eq!(format_in(1_690_000_000_000, berlin()), "2023-07-22 06:26:40 CEST");
        assert_eq!(format_in(u64::MAX, berlin()), "beyond the year 9999");
        assert_eq!(format_utc(1_700_000_000_123), "2023-11-14 22:13:20 UTC");
        assert_eq!(format_timestamp(3_723_004, "%H:%M:%S%.3f %Z", TimeZone::UTC), "01:02:03.004 UTC");
    }
}
