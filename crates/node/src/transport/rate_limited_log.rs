//! Warnings about callers, limited in number. A refused peer calls again on each of its connections, several times a second, and a stranger
//! may go on for ever. Neither may fill the log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::{self, Moment};
use parking_lot::Mutex;

/// How long a repeated warning is held back. The next one says how often it has happened in the meantime.
const REPEAT_PAUSE: Duration = Duration::from_secs(10);

/// How many different warnings, by address and kind, are logged within `REPEAT_PAUSE`. Further ones are dropped.
const KINDS_LIMIT: usize = 64;

/// When each warning was last logged, and how often it has been held back since.
#[derive(Default)]
pub(super) struct Warnings(Mutex<BTreeMap<(IpAddr, String), LoggedWarning>>);

struct LoggedWarning {
    at: Moment,
    held_back: u64,
}

impl Warnings {
    /// Warns that `node` has closed a connection from the address `from`, and why. Warnings with the same address and `kind` count as
    /// repeated.
    pub fn closed(&self, node: NodeId, from: SocketAddr, kind: String, connection: &str, why: &dyn Display) {
        match self.is_due(time::now(), from.ip(), kind) {
            Some(0) => log::warn!("node {node}: closed {connection} from {from}: {why}"),
            Some(held_back) => {
                log::warn!("node {node}: closed {connection} from {from}: {why} (and {held_back} times before)");
            }
            None => {}
        }
    }

    /// Returns `None` to hold the warning back; to log it, how often it was held back before.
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

    /// Whatever callers do, and however often, the log stays bounded, and so does the memory for these warnings.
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
