//! Two simple functions under common names: encrypting an image means sealing it, and decrypting it means opening the seal.

use crate::buffer_pool::Scratch;
use crate::error::ImageError;
use crate::keys::ClusterKey;
use crate::limits::Limits;
use crate::seal::{SealKeys, SealOptions, seal};
use crate::unseal::{Unsealed, unseal};

/// Seals a picture with the default options: no owner, compact form, and the Access Denied banner. See [`seal`].
///
/// # Errors
/// As [`seal`].
pub fn encrypt_image(original: &[u8], name: &str, keys: &SealKeys, limits: &Limits) -> Result<Vec<u8>, ImageError> {
    seal(original, name, keys, &SealOptions::default(), limits, &mut Scratch::new(0))
}

/// Opens a sealed picture. See [`unseal`].
///
/// # Errors
/// As [`unseal`].
pub fn decrypt_image(png: &[u8], cluster_key: &ClusterKey, limits: &Limits) -> Result<Unsealed, ImageError> {
    unseal(png, cluster_key, limits)
}
