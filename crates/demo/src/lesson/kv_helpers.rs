//! Key-value helpers for the lessons.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use image_cloud_client::api::new_request_id;
use image_cloud_client::{ClientError, Cluster, ReadConsistency};
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation, KvWriteResponse};

/// Maps each key to the revision of its last write.
pub type RevisionsByKey = BTreeMap<String, u64>;

/// Page size for listing. No lesson writes this many keys.
const MAX_LISTED_KEYS: usize = 1000;

/// Applies `operations` as one atomic batch.
///
/// # Errors
/// See [`Cluster::write`].
pub async fn write(cluster: &Cluster, operations: Vec<KvBatchOperation>) -> Result<KvWriteResponse, ClientError> {
    cluster.write(new_request_id(), &KvAtomicBatch { operations }).await
}

/// Builds a put operation.
pub fn put(key: &str, value: &str) -> KvBatchOperation {
    KvBatchOperation::Put {
        key: key.to_owned(),
        value: Some(value.to_owned()),
        value_base64: None,
        expires_in_ms: None,
    }
}

/// Reads a key's value as text, using a linearizable read.
///
/// # Errors
/// Fails if no node responds or the key does not exist.
pub async fn get(cluster: &Cluster, key: &str) -> Result<String> {
    let value = cluster.get_key(key, ReadConsistency::Linearizable).await?;
    let value = value.with_context(|| format!("key {key} not found"))?;
    Ok(String::from_utf8_lossy(&value.bytes).into_owned())
}

/// Lists the keys that start with `prefix`, with their revisions.
pub async fn list(cluster: &Cluster, prefix: &str) -> Result<RevisionsByKey> {
    let resume_after = None;
    let page = cluster.list_keys(prefix, resume_after, MAX_LISTED_KEYS, ReadConsistency::Linearizable).await?;
    Ok(page.items.into_iter().map(|item| (item.key, item.mod_revision)).collect())
}

/// Returns the acknowledged keys that are missing or have a different revision. All keys must start with `prefix`.
pub async fn find_missing(cluster: &Cluster, prefix: &str, acknowledged: &RevisionsByKey) -> Result<Vec<String>> {
    let present = list(cluster, prefix).await?;
    let mut missing = Vec::new();
    for (key, revision) in acknowledged {
        if present.get(key) != Some(revision) {
            missing.push(key.clone());
        }
    }
    Ok(missing)
}
