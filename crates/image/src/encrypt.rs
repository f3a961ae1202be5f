//! Convenience wrappers that expose sealing and unsealing under the names encrypt and decrypt.

use crate::buffer_pool::BufferPool;
use crate::cluster_keys::ClusterKey;
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;
use crate::seal::{SealKeys, SealOptions, seal};
use crate::unseal::{UnsealedImage, unseal};

/// Seals an image with the default options: no owner, the compact format and the Access Denied banner.
///
/// # Errors
/// Same as [`seal`].
pub fn encrypt_image(
    original: &[u8],
    name: &str,
    keys: &SealKeys,
    limits: &ImageSizeLimits,
) -> Result<Vec<u8>, ImageError> {
    let mut no_pooling = BufferPool::new(0);
    seal(original, name, keys, &SealOptions::default(), limits, &mut no_pooling)
}

/// Unseals an image with the cluster key.
///
/// # Errors
/// Same as [`unseal`].
pub fn decrypt_image(
    png: &[u8],
    cluster_key: &ClusterKey,
    limits: &ImageSizeLimits,
) -> Result<UnsealedImage, ImageError> {
    unseal(png, cluster_key, limits)
}
