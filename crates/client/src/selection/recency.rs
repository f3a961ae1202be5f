//! Records when a cluster was last started here or joined. Each timestamp exceeds all earlier ones that its writer can
//! see, so correcting the clock does not reorder them.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{CA_CERT_FILE, SecretDirectory, SecretsError};
use image_cloud_base::id::ClusterId;
use image_cloud_base::time::unix_millis;

use crate::keystore::KeyStore;

/// The timestamp in Unix milliseconds. It is stored with the cluster's secrets, and disappears with them.
const FILE: &str = "selected";

/// Returns the timestamp of the cluster whose secrets are in `directory`, or else the time at which they were stored.
pub fn selected_at(directory: &Path) -> u64 {
    let stored_at =
        || fs::metadata(directory.join(CA_CERT_FILE)).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
    let recorded = fs::read_to_string(directory.join(FILE)).ok().and_then(|text| text.trim().parse().ok());
    recorded.unwrap_or_else(|| stored_at().map_or(0, |time| time.as_millis() as u64))
}

fn last_join(store: &KeyStore) -> Option<u64> {
    let directories = store.clusters().ok()?.into_iter().filter_map(|joined| store.admin_directory(joined.cluster));
    directories.map(|directory| selected_at(&directory)).max()
}

fn record(directory: &Path, after: Option<u64>) -> Result<(), SecretsError> {
    let directory = SecretDirectory::create(directory)?;
    let _lock = directory.lock()?;
    directory.write(FILE, &unix_millis().max(after.unwrap_or(0).saturating_add(1)).to_string())
}

/// Makes the cluster in this data directory the most recent one.
pub fn record_start(config: &ClusterConfig, store: Option<&KeyStore>) -> Result<(), SecretsError> {
    let (directory, last_join) = (config.secrets_directory(), store.and_then(last_join));
    // A bundle may be read-only, and a first start is dated by the secrets that it creates.
    let is_needed = config.secrets.is_none() && (directory.exists() || last_join > Some(unix_millis()));
    if is_needed { record(&directory, last_join) } else { Ok(()) }
}

/// Makes a joined cluster the most recent one, or the most recent invitation if this computer does not administer it.
pub fn record_join(store: &KeyStore, cluster: ClusterId, local: &ClusterConfig) -> Result<(), SecretsError> {
    let latest = last_join(store).max(Some(selected_at(&local.secrets_directory())));
    store
        .admin_directory(cluster)
        .map_or_else(|| store.record_invitation(cluster), |directory| record(&directory, latest))
}
