//! The highest cluster version that this binary supports.

use crate::protocol::cluster_version::Level;

/// Returns the highest supported cluster version. In debug builds, `CLOUD_NEWEST` overrides it so that tests can
/// simulate another release.
pub fn newest_level() -> Level {
    #[cfg(debug_assertions)]
    if let Some(level) = std::env::var("CLOUD_NEWEST").ok().and_then(|text| text.parse().ok()) {
        return Level(level);
    }
    Level::NEWEST
}
