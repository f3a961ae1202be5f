//! Caps the file descriptors used by HTTP connections, so that the node can always open its next log segment.

use image_cloud_base::config::HttpConfig;
use image_cloud_base::platform::process::{OPEN_FILE_LIMIT_SETTING, raise_open_file_limit};

/// File descriptors reserved for the log, snapshots, peer connections and the runtime.
const RESERVED_FDS: u64 = 768;

/// Each connection has its socket, and a duplicate that enforces its maximum age.
const FDS_PER_CONNECTION: u64 = 2;

/// Fewer connections than this deserve a warning even with the default settings.
const DEFAULT_WARNING_THRESHOLD: u32 = 1024;

/// Raises the open file limit to the hard limit. Returns the maximum number of connections, at most `requested`.
pub fn connection_limit(requested: u32) -> u32 {
    let available = raise_open_file_limit();
    let allowed = clamp_connections(requested, available);
    // The default exceeds what common file limits allow and most clusters need, so falling short of it is normal.
    let warning_threshold =
        if requested == HttpConfig::default().connections { DEFAULT_WARNING_THRESHOLD } else { requested };
    if allowed < warning_threshold {
        log::warn!(
            "the open file limit of {available} allows only {allowed} of {requested} connections; raise it with \
             `{OPEN_FILE_LIMIT_SETTING}` or lower http.connections"
        );
    }
    allowed
}

fn clamp_connections(requested: u32, available: u64) -> u32 {
    // Under a low limit, connections get at least half, so that neither use is starved.
    let connection_fds = available.saturating_sub(RESERVED_FDS).max(available / 2);
    requested.min(u32::try_from(connection_fds / FDS_PER_CONNECTION).unwrap_or(u32::MAX))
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
