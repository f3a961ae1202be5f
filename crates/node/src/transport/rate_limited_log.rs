//! Rate-limited warnings about inbound connections. A rejected peer retries each of its connections several times per
//! second, and an unauthenticated client may retry indefinitely. Neither should flood the log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;

/// How long repeats of a warning are suppressed. The next warning reports the suppressed count.
const SUPPRESSION_WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of distinct warnings, by address and kind, per `SUPPRESSION_WINDOW`. Further warnings are dropped.
const MAX_DISTINCT_WARNINGS: usize = 64;

/// Tracks when each warning was last logged and how many repeats have been suppressed since.
#[derive(Default)]
pub(super) struct WarningLimiter(Mutex<BTreeMap<(IpAddr, String), WarningRepeatState>>);

struct WarningRepeatState {
    logged_at: MonotonicTime,
    suppressed: u64,
}

enum Verdict {
    Log,
    LogWithRepeatCount(u64),
    Suppress,
}

impl WarningLimiter {
    /// Logs that `node` closed an inbound connection. Warnings are deduplicated by remote IP address and `kind`.
    pub fn warn_closed(&self, node: NodeId, remote: SocketAddr, kind: String, connection: &str, reason: &dyn Display) {
        match self.record_warning(time::now(), remote.ip(), kind) {
            Verdict::Log => log::warn!("node {node}: closed {connection} from {remote}: {reason}"),
            Verdict::LogWithRepeatCount(suppressed) => {
                log::warn!(
                    "node {node}: closed {connection} from {remote} (suppressed repeats: {suppressed}): {reason}"
                );
            }
            Verdict::Suppress => {}
        }
    }

    /// Records one occurrence of a warning, and decides whether to log it.
    fn record_warning(&self, now: MonotonicTime, remote: IpAddr, kind: String) -> Verdict {
        let mut entries = self.0.lock();
        let key = (remote, kind);
        if let Some(entry) = entries.get_mut(&key) {
            if now.since(entry.logged_at) < SUPPRESSION_WINDOW {
                entry.suppressed += 1;
                return Verdict::Suppress;
            }
            entry.logged_at = now;
            let suppressed = std::mem::take(&mut entry.suppressed);
            return if suppressed == 0 { Verdict::Log } else { Verdict::LogWithRepeatCount(suppressed) };
        }

        // The warning is new. If the table is full, try to make room by removing the expired entries.
        if entries.len() >= MAX_DISTINCT_WARNINGS {
            entries.retain(|_, entry| now.since(entry.logged_at) < SUPPRESSION_WINDOW);
        }
        let has_room = entries.len() < MAX_DISTINCT_WARNINGS;
        if !has_room {
            return Verdict::Suppress;
        }
        entries.insert(key, WarningRepeatState { logged_at: now, suppressed: 0 });
        Verdict::Log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Log volume and memory use stay bounded regardless of peer behavior.
    #[test]
    fn repeated_warning_is_suppressed_and_counted() {
        let limiter = WarningLimiter::default();
        let start = time::now();
        let peer = IpAddr::from([127, 0, 0, 1]);
        // Returns the repeat count of the logged line, if there is one.
        let check = |after_ms: u64, kind: &str| {
            let now = start + Duration::from_millis(after_ms);
            match limiter.record_warning(now, peer, kind.to_owned()) {
                Verdict::Log => Some(0),
                Verdict::LogWithRepeatCount(suppressed) => Some(suppressed),
                Verdict::Suppress => None,
            }
        };
        assert_eq!(check(0, "refused"), Some(0));
        assert_eq!((check(40, "refused"), check(80, "refused")), (None, None));
        assert_eq!(check(80, "mute"), Some(0), "a different kind of warning should be logged immediately");
        assert_eq!(check(10_000, "refused"), Some(2));
        let logged = (0..1_000).filter(|i| check(10_001, &format!("kind {i}")).is_some()).count();
        assert!(logged < MAX_DISTINCT_WARNINGS, "{logged}");
        assert_eq!(check(30_000, "later"), Some(0));
    }

    #[test]
    fn each_window_has_room_for_the_full_number_of_warnings() {
        let limiter = WarningLimiter::default();
        let peer = IpAddr::from([127, 0, 0, 1]);
        for window in 0..3 {
            let now = MonotonicTime(0) + SUPPRESSION_WINDOW * window;
            for number in 0..=MAX_DISTINCT_WARNINGS {
                let verdict = limiter.record_warning(now, peer, format!("{window}/{number}"));
                assert_eq!(matches!(verdict, Verdict::Log), number < MAX_DISTINCT_WARNINGS, "{window}/{number}");
            }
        }
    }
}
