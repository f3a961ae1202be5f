//! Reads the limits of image sizes from the configuration.

use std::env;
use std::path::{Path, PathBuf};

use image_cloud_base::config::{ClusterConfig, expand_tilde};
use image_cloud_image::ImageSizeLimits;

/// Returns the image limits in `config`, or else in the configuration that `client` uses without options. If that is
/// missing or invalid, returns the defaults.
pub fn configured_limits(config: Option<&Path>) -> ImageSizeLimits {
    let from_env = env::var_os("CLOUD_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from).map(expand_tilde);
    let limits = ClusterConfig::load(config.or(from_env.as_deref())).unwrap_or_default().limits;
    ImageSizeLimits::from_config(limits.original_mib, limits.sealed_mib, limits.megapixels, limits.side)
}
