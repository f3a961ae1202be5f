//! How the lessons write and read keys and values.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use image_cloud_base::protocol::kv::{Batch, BatchOperation, Written};
use image_cloud_client::api::fresh_id;
use image_cloud_client::{ClientError, Cluster, Consistency};

/// Keys, each with the revision of its last write.
pub type Revisions = BTreeMap<String, u64>;

/// How many keys to list at most. No lesson writes that many.
const PAGE: usize = 1000;

/// Performs these operations as one write: all of them or none.
///
/// # Errors
/// The errors of [`Cluster::write`].
pub async fn write(cluster: &Cluster, operations: Vec<BatchOperation>) -> Result<Written, ClientError> {
    cluster.write(fresh_id(), &Batch { operations }).await
}

/// The operation that sets a key.
pub fn put(key: &str, value: &str) -> BatchOperation {
    BatchOperation::Put { key: key.to_owned(), value: Some(value.to_owned()), value_base64: None, expires_in_ms: None }
}

/// The latest value of a key, as text.
///
/// # Errors
/// No node answers, or there is no such key.
pub async fn get(cluster: &Cluster, key: &str) -> Result<String> {
    let value = cluster.get_key(key, Consistency::Linearizable).await?;
    let value = value.with_context(|| format!("there is no key {key}"))?;
    Ok(String::from_utf8_lossy(&value.bytes).into_owned())
}

/// The keys that begin with `prefix`, each with the revision of its last write.
///
/// # Errors
/// No node answers.
pub async fn list(cluster: &Cluster, prefix: &str) -> Result<Revisions> {
    let listed = cluster.list_keys(prefix, None, PAGE, Consistency::Linearizable).await?;
    Ok(listed.items.into_iter().map(|item| (item.key, item.mod_revision)).collect())
}

/// Returns the acknowledged keys that the cluster does not have, or has with another revision. All of them begin with `prefix`.
///
/// # Errors
/// No node answers.
pub async fn missing(cluster: &Cluster, prefix: &str, acknowledged: &Revisions) -> Result<Vec<String>> {
    let there = list(cluster, prefix).await?;
    let is_missing = |(key, revision): &(&String, &u64)| there.get(*key) != Some(*revision);
    Ok(acknowledged.iter().filter(is_missing).map(|(key, _)| key.clone()).collect())
}
