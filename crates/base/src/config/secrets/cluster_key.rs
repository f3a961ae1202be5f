//! The cluster key file: a version header followed by 32 hex-encoded bytes.

use std::fmt;
use std::path::Path;

use data_encoding::HEXLOWER_PERMISSIVE;
use image_cloud_protocol::id::KeyId;

use super::SecretsError;
use super::files::{self, SecretDirectory};

/// File name of the cluster key.
pub const CLUSTER_KEY_FILE: &str = "cluster.key";
const FILE_HEADER: &str = "image-cloud cluster key 1";

/// The 32 secret bytes of a cluster key. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKeyBytes(pub [u8; 32]);

impl ClusterKeyBytes {
    /// Returns the key's public identifier.
    pub fn id(&self) -> KeyId {
        KeyId::from_key(&self.0)
    }
}

impl fmt::Debug for ClusterKeyBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KeyBytes(secret)")
    }
}

/// Reads a cluster key file.
///
/// # Errors
/// Fails if the file is missing, too permissive or malformed.
pub fn read_cluster_key(path: &Path) -> Result<ClusterKeyBytes, SecretsError> {
    let text = files::read(path)?;
    let key = parse(&text).ok_or_else(|| SecretsError::Damaged { path: path.to_owned() })?;
    Ok(ClusterKeyBytes(key))
}

pub(super) fn read(directory: &SecretDirectory) -> Result<ClusterKeyBytes, SecretsError> {
    read_cluster_key(&directory.existing_path(CLUSTER_KEY_FILE)?)
}

/// Generates a random key and returns its file contents.
pub(super) fn generate() -> Result<String, SecretsError> {
    Ok(render(&files::random_bytes()?))
}

pub(super) fn render(key: &[u8; 32]) -> String {
    format!("{FILE_HEADER}\n{}\n", files::encode_hex(key))
}

pub(super) fn parse(text: &str) -> Option<[u8; 32]> {
    from_hex(text.strip_prefix(FILE_HEADER)?.trim())
}

pub(super) fn from_hex(digits: &str) -> Option<[u8; 32]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?;
    bytes.try_into().ok()
}
