//! Caps the file descriptors used by HTTP connections, so that the node can always open its next log segment.

use image_cloud_base::config::HttpConfig;
use image_cloud_base::platform::process::{OPEN_FILE_LIMIT_SETTING, raise_open_file_limit};

/// File descriptors reserved for the log, snapshots, peer connections and the runtime.
const RESERVED_FDS: u64 = 768;

/// Each connection has its socket, and a duplicate through which it is closed when it gets too old.
const FDS_PER_CONNECTION: u64 = 2;

/// Fewer connections than this deserve a warning even with the default settings.
const DEFAULT_WARNING_THRESHOLD: u32 = 1024;

/// Raises the open file limit to the hard limit. Returns the maximum number of connections, at most `requested`.
pub fn connection_limit(requested: u32) -> u32 {
    let fd_limit = raise_open_file_limit();
    let allowed = clamp_connections(requested, fd_limit);
    // Common file limits allow fewer connections than the default, and most clusters need fewer too. So with the
    // default, warn only if few are allowed. With a configured number, warn of any shortfall.
    let warning_threshold =
        if requested == HttpConfig::default().connections { DEFAULT_WARNING_THRESHOLD } else { requested };
    if allowed < warning_threshold {
        log::warn!(
            "the open file limit of {fd_limit} allows only {allowed} of {requested} connections; raise it with \
             `{OPEN_FILE_LIMIT_SETTING}` or lower http.connections"
        );
    }
    allowed
}

fn clamp_connections(requested: u32, fd_limit: u64) -> u32 {
    let unreserved_fds = fd_limit.saturating_sub(RESERVED_FDS);
    // Under a low limit, the reserve would leave too little for connections, so they get at least half.
    let connection_fds = unreserved_fds.max(fd_limit / 2);
    let max_connections = u32::try_from(connection_fds / FDS_PER_CONNECTION).unwrap_or(u32::MAX);
    requested.min(max_connections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_the_node() {
        assert_eq!(clamp_connections(12_288, u64::MAX), 12_288);
        assert_eq!(clamp_connections(12_288, 1 << 20), 12_288);
        assert_eq!(clamp_connections(12_288, 4096), (4096 - RESERVED_FDS as u32) / 2);
        assert_eq!(clamp_connections(12_288, 1024), 256);
    }
}
