//! Clock access and timestamp formatting. This is the only module that reads the system clocks.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use image_cloud_protocol::time::{ClockReading, MonotonicTime, format_timestamp};
use jiff::tz::TimeZone;

use crate::platform::clock;

#[expect(clippy::disallowed_methods, reason = "only this module may read the clock")]
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the current monotonic time.
pub fn now() -> MonotonicTime {
    MonotonicTime(ORIGIN.elapsed().as_micros() as u64)
}

pub(crate) fn to_instant(time: MonotonicTime) -> Instant {
    *ORIGIN + Duration::from_micros(time.0)
}

/// Returns this machine's wall-clock time in Unix milliseconds, which may be wrong.
///
/// Use it for display, reports, and data that only this machine signs or stores. Elections never depend on it, and
/// nodes check signatures, expiry and leases against the ledger's `MajorityClock`.
#[expect(clippy::disallowed_methods, reason = "only this module may read the clock")]
pub fn unix_millis() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_millis() as u64)
}

/// Reads the clocks that keep running while the computer sleeps. The clock of [`now`] may stop during sleep.
pub fn now_with_sleep() -> ClockReading {
    let uptime = clock::uptime().unwrap_or_else(|| ORIGIN.elapsed());
    ClockReading::new(uptime, unix_millis())
}

/// Formats a timestamp in the local time zone, e.g. `2026-11-21 18:49:09 CET`.
pub fn format_local(unix_ms: u64) -> String {
    format_timestamp(unix_ms, "%Y-%m-%d %H:%M:%S %Z", local_zone())
}

/// Formats a timestamp in the local time zone with milliseconds, e.g. `2026-11-21 18:49:09.123 CET`.
pub fn format_local_millis(unix_ms: u64) -> String {
    format_timestamp(unix_ms, "%Y-%m-%d %H:%M:%S%.3f %Z", local_zone())
}

/// Formats the local time of day, e.g. `18:49:09.123 CET`.
pub fn format_local_time(unix_ms: u64) -> String {
    format_timestamp(unix_ms, "%H:%M:%S%.3f %Z", local_zone())
}

/// Formats a timestamp in UTC for a file name, e.g. `20261121-174909`.
pub fn format_utc_compact(unix_ms: u64) -> String {
    format_timestamp(unix_ms, "%Y%m%d-%H%M%S", TimeZone::UTC)
}

fn local_zone() -> TimeZone {
    // Containers may have no time zone configured.
    TimeZone::try_system().unwrap_or(TimeZone::UTC)
}
