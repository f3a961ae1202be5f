//! Caps the file descriptors used by HTTP connections, so that the node can always open its next log segment.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the log, snapshots, peer connections and the runtime.
const RESERVED: u64 = 768;

/// Raises the open file limit to the hard limit. Returns the maximum number of connections, at most `wanted`.
pub fn connections(wanted: u32) -> u32 {
    let limit = getrlimit(Resource::Nofile);
    // On failure, the current soft limit applies.
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum }).is_ok();
    let available = if raised { limit.maximum } else { limit.current };
    let allowed = allowed(wanted, available);
    if allowed < wanted {
        log::warn!(
            "the system allows {} open files: {allowed} connections instead of {wanted}; raise it with ulimit -Hn, or lower \
             http.connections",
            available.unwrap_or_default()
        );
    }
    allowed
}

fn allowed(wanted: u32, available: Option<u64>) -> u32 {
    // Under a low limit, connections get at least half, so that neither use is starved.
    let available = available.map_or(u64::MAX, |available| available.saturating_sub(RESERVED).max(available / 2));
    wanted.min(u32::try_from(available).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_keeps_descriptors_for_itself() {
        assert_eq!(allowed(12_288, None), 12_288);
        assert_eq!(allowed(12_288, Some(1 << 20)), 12_288);
        assert_eq!(allowed(12_288, Some(4096)), 4096 - RESERVED as u32);
        assert_eq!(allowed(12_288, Some(1024)), 512);
    }
}
