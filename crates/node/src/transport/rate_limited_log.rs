//! Rate-limited warnings about inbound connections. A rejected peer retries each of its connections several times per
//! second, and an unauthenticated client may retry indefinitely. Neither should flood the log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::{self, Moment};
use parking_lot::Mutex;

/// How long repeats of a warning are suppressed. The next warning reports the suppressed count.
const REPEAT_PAUSE: Duration = Duration::from_secs(10);

/// Maximum number of distinct warnings, by address and kind, per `REPEAT_PAUSE`. Further warnings are dropped.
const KINDS_LIMIT: usize = 64;

/// Tracks when each warning was last logged and how many repeats have been suppressed since.
#[derive(Default)]
pub(super) struct Warnings(Mutex<BTreeMap<(IpAddr, String), LoggedWarning>>);

struct LoggedWarning {
    at: Moment,
    held_back: u64,
}

impl Warnings {
    /// Logs that `node` closed an inbound connection. Warnings are deduplicated by remote IP address and `kind`.
    pub fn closed(&self, node: NodeId, from: SocketAddr, kind: String, connection: &str, why: &dyn Display) {
        match self.is_due(time::now(), from.ip(), kind) {
            Some(0) => log::warn!("node {node}: closed {connection} from {from}: {why}"),
            Some(held_back) => {
                log::warn!("node {node}: closed {connection} from {from}: {why} (and {held_back} times before)");
            }
            None => {}
        }
    }

    /// Returns the number of suppressed repeats if the warning should be logged, or `None` to suppress it.
    fn is_due(&self, now: Moment, from: IpAddr, kind: String) -> Option<u64> {
        let mut all = self.0.lock();
        let key = (from, kind);
        if let Some(said) = all.get_mut(&key) {
            if now.since(said.at) < REPEAT_PAUSE {
                said.held_back += 1;
                return None;
            }
            said.at = now;
            return Some(std::mem::take(&mut said.held_back));
        }
        if all.len() >= KINDS_LIMIT {
            all.retain(|_, said| now.since(said.at) < REPEAT_PAUSE);
        }
        if all.len() >= KINDS_LIMIT {
            return None;
        }
        all.insert(key, LoggedWarning { at: now, held_back: 0 });
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Log volume and memory use stay bounded regardless of peer behavior.
    #[test]
    fn a_repeated_warning_is_logged_once_and_then_counted() {
        let warnings = Warnings::default();
        let start = time::now();
        let peer = IpAddr::from([127, 0, 0, 1]);
        let due =
            |after_ms: u64, what: &str| warnings.is_due(start + Duration::from_millis(after_ms), peer, what.to_owned());
        assert_eq!(due(0, "refused"), Some(0));
        assert_eq!((due(40, "refused"), due(80, "refused")), (None, None));
        assert_eq!(due(80, "mute"), Some(0), "a warning of another kind is logged at once");
        assert_eq!(due(10_000, "refused"), Some(2));
        let said = (0..1_000).filter(|number| due(10_001, &format!("kind {number}")).is_some()).count();
        assert!(said < KINDS_LIMIT, "{said}");
        assert_eq!(due(30_000, "later"), Some(0));
    }
}
