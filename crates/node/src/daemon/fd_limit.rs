//! Caps the file descriptors used by HTTP connections, so that the node can always open its next log segment.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the log, snapshots, peer connections and the runtime.
const RESERVED_FDS: u64 = 768;

/// Each connection has its socket, and a duplicate that enforces its maximum age.
const FDS_PER_CONNECTION: u64 = 2;

/// Raises the open file limit to the hard limit. Returns the maximum number of connections, at most `requested`.
pub fn connection_limit(requested: u32) -> u32 {
    let limit = getrlimit(Resource::Nofile);
    // On failure, the current soft limit applies.
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum }).is_ok();
    let available = if raised { limit.maximum } else { limit.current };
    let allowed = clamp_connections(requested, available);
    if allowed < requested {
        log::warn!(
            "the open file limit of {} allows only {allowed} of {requested} connections; raise it with `ulimit -Hn` or \
             lower http.connections",
            available.unwrap_or_default()
        );
    }
    allowed
}

fn clamp_connections(requested: u32, available: Option<u64>) -> u32 {
    // Under a low limit, connections get at least half, so that neither use is starved.
    let available = available.map_or(u64::MAX, |available| available.saturating_sub(RESERVED_FDS).max(available / 2));
    requested.min(u32::try_from(available / FDS_PER_CONNECTION).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_the_node() {
        assert_eq!(clamp_connections(12_288, None), 12_288);
        assert_eq!(clamp_connections(12_288, Some(1 << 20)), 12_288);
        assert_eq!(clamp_connections(12_288, Some(4096)), (4096 - RESERVED_FDS as u32) / 2);
        assert_eq!(clamp_connections(12_288, Some(1024)), 256);
    }
}
