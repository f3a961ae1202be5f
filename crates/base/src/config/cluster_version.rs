//! The newest level at which this program can work.

use crate::protocol::cluster_version::Level;

/// The newest level that this program knows. In a debug build `CLOUD_NEWEST` can name another level, so that tests can imitate another
/// release.
pub fn newest_level() -> Level {
    #[cfg(debug_assertions)]
    if let Some(level) = std::env::var("CLOUD_NEWEST").ok().and_then(|text| text.parse().ok()) {
        return Level(level);
    }
    Level::NEWEST
}
