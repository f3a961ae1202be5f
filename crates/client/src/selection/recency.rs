//! Records when a cluster was last started here or joined, so that the most recent one can be selected. A new timestamp
//! is always later than those of the other known clusters, even if the clock was set back.
//!
//! This computer *administers* a joined cluster if it has the admin token, which a join code provides. An *invitation*
//! provides none, and the key store records the times of invitations separately.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{CA_CERT_FILE, SecretDirectory, SecretsError};
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::id::ClusterId;

use crate::keystore::KeyStore;

/// The file with the timestamp, in Unix milliseconds. It is stored with the cluster's secrets, and deleted with them.
const TIMESTAMP_FILE: &str = "selected";

/// Returns the timestamp of the cluster whose secrets are in `directory`, or else the time at which they were stored.
pub fn selected_at(directory: &Path) -> u64 {
    if let Ok(text) = fs::read_to_string(directory.join(TIMESTAMP_FILE))
        && let Ok(timestamp) = text.trim().parse()
    {
        return timestamp;
    }
    secrets_stored_at(directory).unwrap_or(0)
}

/// Makes the cluster in this data directory the most recent one.
pub fn record_start(config: &ClusterConfig, store: Option<&KeyStore>) -> Result<(), SecretsError> {
    let directory = config.secrets_directory();
    let last_joined_at = store.map_or(0, latest_join_timestamp);
    // Record nothing if the configuration names a secrets bundle from `cloud-node init`, which may be read-only.
    if config.secrets.is_some() {
        return Ok(());
    }
    // The first start is about to create the secrets, and `selected_at` falls back to their modification time. That
    // makes this cluster the most recent one without a timestamp file, unless a join is dated in the future.
    let is_first_start = !directory.exists();
    let is_fallback_enough = is_first_start && last_joined_at <= unix_millis();
    if is_fallback_enough {
        return Ok(());
    }
    write_timestamp_after(&directory, last_joined_at)
}

/// Makes a joined cluster the most recent one, or the most recent invitation if this computer does not administer it.
pub fn record_join(store: &KeyStore, cluster: ClusterId, local: &ClusterConfig) -> Result<(), SecretsError> {
    let latest = latest_join_timestamp(store).max(selected_at(&local.secrets_directory()));
    match store.admin_directory(cluster) {
        Some(directory) => write_timestamp_after(&directory, latest),
        None => store.record_invitation(cluster),
    }
}

fn secrets_stored_at(directory: &Path) -> Option<u64> {
    let metadata = fs::metadata(directory.join(CA_CERT_FILE)).ok()?;
    let modified = metadata.modified().ok()?;
    let since_epoch = modified.duration_since(UNIX_EPOCH).ok()?;
    Some(since_epoch.as_millis() as u64)
}

/// Returns the latest timestamp of the joined clusters that this computer administers, or 0 if there are none.
fn latest_join_timestamp(store: &KeyStore) -> u64 {
    let clusters = store.clusters().unwrap_or_default();
    let directories = clusters.iter().filter_map(|joined| store.admin_directory(joined.cluster));
    directories.map(|directory| selected_at(&directory)).max().unwrap_or(0)
}

/// Writes the current time as the timestamp, raised if necessary so that it is later than `previous`.
fn write_timestamp_after(directory: &Path, previous: u64) -> Result<(), SecretsError> {
    let directory = SecretDirectory::create(directory)?;
    let _lock = directory.lock()?;
    let timestamp = unix_millis().max(previous.saturating_add(1));
    directory.write(TIMESTAMP_FILE, &timestamp.to_string())
}
