//! Rate-limited warnings about inbound connections. A rejected peer retries each of its connections several times per
//! second, and an unauthenticated client may retry indefinitely. Neither should flood the log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::{self, MonotonicTime};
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

impl WarningLimiter {
    /// Logs that `node` closed an inbound connection. Warnings are deduplicated by remote IP address and `kind`.
    pub fn warn_closed(&self, node: NodeId, remote: SocketAddr, kind: String, connection: &str, reason: &dyn Display) {
        match self.check(time::now(), remote.ip(), kind) {
            Some(0) => log::warn!("node {node}: closed {connection} from {remote}: {reason}"),
            Some(suppressed) => {
                log::warn!(
                    "node {node}: closed {connection} from {remote} (suppressed repeats: {suppressed}): {reason}"
                );
            }
            None => {}
        }
    }

    /// Records one occurrence of a warning. Returns the number of suppressed repeats if the warning should be logged,
    /// or `None` to suppress it.
    fn check(&self, now: MonotonicTime, remote: IpAddr, kind: String) -> Option<u64> {
        let mut entries = self.0.lock();
        let key = (remote, kind);
        if let Some(entry) = entries.get_mut(&key) {
            if now.since(entry.logged_at) < SUPPRESSION_WINDOW {
                entry.suppressed += 1;
                return None;
            }
            entry.logged_at = now;
            return Some(std::mem::take(&mut entry.suppressed));
        }
        if entries.len() >= MAX_DISTINCT_WARNINGS {
            entries.retain(|_, entry| now.since(entry.logged_at) < SUPPRESSION_WINDOW);
        }
        if entries.len() >= MAX_DISTINCT_WARNINGS {
            return None;
        }
        entries.insert(key, WarningRepeatState { logged_at: now, suppressed: 0 });
        Some(0)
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
        let check =
            |after_ms: u64, kind: &str| limiter.check(start + Duration::from_millis(after_ms), peer, kind.to_owned());
        assert_eq!(check(0, "refused"), Some(0));
        assert_eq!((check(40, "refused"), check(80, "refused")), (None, None));
        assert_eq!(check(80, "mute"), Some(0), "a different kind of warning should be logged immediately");
        assert_eq!(check(10_000, "refused"), Some(2));
        let logged = (0..1_000).filter(|i| check(10_001, &format!("kind {i}")).is_some()).count();
        assert!(logged < MAX_DISTINCT_WARNINGS, "{logged}");
        assert_eq!(check(30_000, "later"), Some(0));
    }
}
