//! The system's uptime. On Linux and macOS, the standard library's monotonic clock stops while the computer sleeps.

use std::time::Duration;

/// Returns the time since boot, including sleep.
#[cfg(unix)]
pub fn uptime() -> Option<Duration> {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    // On macOS, this clock counts sleep. The standard library reads `CLOCK_UPTIME_RAW` instead.
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;

    clock_gettime(CLOCK).try_into().ok()
}

/// Returns `None`, because the standard library's monotonic clock already counts sleep on Windows.
#[cfg(windows)]
pub fn uptime() -> Option<Duration> {
    None
}
