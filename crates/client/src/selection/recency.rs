//! Records when a cluster was last started here or joined, so that the most recent one can be selected. A new timestamp
//! is always later than those of the other known clusters, even if the clock was set back.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{CA_CERT_FILE, SecretDirectory, SecretsError};
use image_cloud_base::id::ClusterId;
use image_cloud_base::time::unix_millis;

use crate::keystore::KeyStore;

/// The file with the timestamp, in Unix milliseconds. It is stored with the cluster's secrets, and deleted with them.
const FILE: &str = "selected";

/// Returns the timestamp of the cluster whose secrets are in `directory`, or else the time at which they were stored.
pub fn selected_at(directory: &Path) -> u64 {
    if let Ok(text) = fs::read_to_string(directory.join(FILE))
        && let Ok(timestamp) = text.trim().parse()
    {
        return timestamp;
    }
    secrets_stored_at(directory).unwrap_or(0)
}

/// Makes the cluster in this data directory the most recent one.
pub fn record_start(config: &ClusterConfig, store: Option<&KeyStore>) -> Result<(), SecretsError> {
    let directory = config.secrets_directory();
    let last_joined_at = store.map_or(0, last_join);
    // Record nothing if the configuration names a secrets bundle from `cloud-node init`, which may be read-only.
    if config.secrets.is_some() {
        return Ok(());
    }
    // The first start creates the secrets, whose modification time serves as the timestamp. That is enough unless a
    // join is dated in the future.
    let is_first_start = !directory.exists();
    if is_first_start && last_joined_at <= unix_millis() {
        return Ok(());
    }
    record(&directory, last_joined_at)
}

/// Makes a joined cluster the most recent one, or the most recent invitation if this computer does not administer it.
pub fn record_join(store: &KeyStore, cluster: ClusterId, local: &ClusterConfig) -> Result<(), SecretsError> {
    let latest = last_join(store).max(selected_at(&local.secrets_directory()));
    match store.admin_directory(cluster) {
        Some(directory) => record(&directory, latest),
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
fn last_join(store: &KeyStore) -> u64 {
    let clusters = store.clusters().unwrap_or_default();
    let directories = clusters.iter().filter_map(|joined| store.admin_directory(joined.cluster));
    directories.map(|directory| selected_at(&directory)).max().unwrap_or(0)
}

/// Writes the current time as the timestamp, raised if necessary so that it is later than `after`.
fn record(directory: &Path, after: u64) -> Result<(), SecretsError> {
    let directory = SecretDirectory::create(directory)?;
    let _lock = directory.lock()?;
    let timestamp = unix_millis().max(after.saturating_add(1));
    directory.write(FILE, &timestamp.to_string())
}
