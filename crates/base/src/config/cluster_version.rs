//! The highest cluster version that this binary supports.

use image_cloud_protocol::cluster_version::ClusterVersion;

/// Returns the highest supported cluster version. In debug builds, `CLOUD_NEWEST` overrides it so that tests can
/// simulate another release.
pub fn max_supported_version() -> ClusterVersion {
    #[cfg(debug_assertions)]
    if let Some(version) = std::env::var("CLOUD_NEWEST").ok().and_then(|text| text.parse().ok()) {
        return ClusterVersion(version);
    }
    ClusterVersion::NEWEST
}
