//! The key-value table.
//!
//! A write is a list of operations that succeed or fail together. Each key records the revisions that created and last
//! modified it, so that a write can require it to be unchanged. A key may have a TTL, which is measured in ledger time
//! (`leader_clock.rs`). The *revision* is a counter that advances with every change to the table.

use bytes::Bytes;
use image_cloud_protocol::ledger::{
    KvOperation, KvOperationResult, KvPrecondition, LedgerCommandRejection, LedgerError, LedgerTime, VersionedKeyValue,
};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// Maximum total size of the keys and values in one list page (1 MiB). A page always contains at least one key.
pub(crate) const MAX_PAGE_BYTES: usize = 1 << 20;

/// Maximum number of expired keys removed per log entry, to bound apply latency. Later entries remove the rest. Expired
/// keys are hidden even before they are removed.
pub(super) const MAX_KEY_EXPIRIES_PER_ENTRY: usize = 1024;

/// The key-value table. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "KvTableSnapshot")]
pub(super) struct KvTable {
    values: OrdMap<Bytes, VersionedValue>,
    /// Expiry index: keys with a TTL, ordered by expiry time.
    by_expiry: OrdSet<(LedgerTime, Bytes)>,
    /// Total size of all keys and values, in bytes.
    size_bytes: u64,
    /// Total size of the keys duplicated in `by_expiry`, in bytes.
    #[serde(skip_serializing)]
    expiry_index_bytes: u64,
}

/// The snapshot representation of the table.
#[derive(Deserialize)]
#[serde(rename = "StoredTable")]
struct KvTableSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<snapshot_serde::SnapshotKvKey, _, _, _>")]
    values: OrdMap<Bytes, VersionedValue>,
    #[serde(deserialize_with = "snapshot_serde::set::<snapshot_serde::KvExpiryIndexEntry, _, _>")]
    #[serde(rename = "due")]
    by_expiry: OrdSet<(LedgerTime, Bytes)>,
    size_bytes: u64,
}

impl From<KvTableSnapshot> for KvTable {
    fn from(KvTableSnapshot { values, by_expiry, size_bytes }: KvTableSnapshot) -> KvTable {
        let expiry_index_bytes = by_expiry.iter().map(|(_, key)| key.len() as u64).sum();
        KvTable { values, by_expiry, size_bytes, expiry_index_bytes }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Value")]
struct VersionedValue {
    #[serde(deserialize_with = "snapshot_serde::bytes")]
    value: Bytes,
    create_revision: u64,
    mod_revision: u64,
    /// How often the key has been written since it was created, counting from 1.
    version: u64,
    expires: Option<LedgerTime>,
}

impl VersionedValue {
    fn is_live(&self, now: LedgerTime) -> bool {
        self.expires.is_none_or(|expires| expires > now)
    }

    fn to_key_value(&self, key: &Bytes) -> VersionedKeyValue {
        let VersionedValue { value, create_revision, mod_revision, version, expires } = self.clone();
        VersionedKeyValue { key: key.clone(), value, create_revision, mod_revision, version, expires }
    }
}

/// One page of a key listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvPage {
    /// The keys and values, in order.
    pub items: Vec<VersionedKeyValue>,
    /// Whether more keys follow the last one.
    pub more: bool,
}

impl KvTable {
    /// Applies the operations atomically. The keys that they modify are marked with `revision`.
    pub fn apply(
        &mut self,
        operations: &[KvOperation],
        now: LedgerTime,
        revision: u64,
    ) -> Result<Vec<KvOperationResult>, LedgerCommandRejection> {
        // Take a cheap clone for rollback. A single operation needs none, because it fails before modifying anything.
        let checkpoint = if operations.len() > 1 { Some(self.clone()) } else { None };
        let mut results = Vec::with_capacity(operations.len());
        for (index, operation) in operations.iter().enumerate() {
            match self.apply_operation(operation, now, revision) {
                Ok(result) => results.push(result),
                Err(reason) => {
                    if let Some(checkpoint) = checkpoint {
                        *self = checkpoint;
                    }
                    return Err(LedgerCommandRejection { operation: index as u32, why: reason });
                }
            }
        }
        Ok(results)
    }

    fn apply_operation(
        &mut self,
        operation: &KvOperation,
        now: LedgerTime,
        revision: u64,
    ) -> Result<KvOperationResult, LedgerError> {
        match operation {
            KvOperation::Put { key, value, expires_in_ms } => {
                let expires = expires_in_ms.map(|ttl_ms| LedgerTime(now.0.saturating_add(ttl_ms)));
                self.put(key, value.clone(), expires, now, revision);
                Ok(KvOperationResult::Put)
            }
            KvOperation::Delete { key } => {
                let existed = self.get_live(key, now).is_some();
                // Only a live key is removed here. An expired one is left for `expire` to remove, so that the clients
                // that watch the key are notified of its expiry.
                if existed {
                    self.remove(key);
                }
                Ok(KvOperationResult::Deleted(existed))
            }
            KvOperation::Require { key, expect } => {
                let current = self.get_live(key, now);
                if is_satisfied(expect, current) {
                    Ok(KvOperationResult::AsExpected)
                } else {
                    Err(LedgerError::NotAsExpected { mod_revision: current.map(|value| value.mod_revision) })
                }
            }
            KvOperation::Add { key, by: increment, floor } => {
                let current = self.get_live(key, now);
                let expires = current.and_then(|value| value.expires);
                let value = match current {
                    Some(current) => parse_integer(&current.value).ok_or(LedgerError::NotANumber)?,
                    None => 0,
                };
                let sum = value.checked_add(*increment).ok_or(LedgerError::Overflow)?;
                if let Some(floor) = *floor
                    && sum < floor
                {
                    return Err(LedgerError::BelowFloor { value, floor });
                }
                self.put(key, Bytes::from(sum.to_string()), expires, now, revision);
                Ok(KvOperationResult::Sum(sum))
            }
        }
    }

    fn put(&mut self, key: &Bytes, value: Bytes, expires: Option<LedgerTime>, now: LedgerTime, revision: u64) {
        let current = self.get_live(key, now);
        let create_revision = current.map_or(revision, |current| current.create_revision);
        let version = current.map_or(1, |current| current.version + 1);
        self.size_bytes += (key.len() + value.len()) as u64;
        let versioned = VersionedValue { value, create_revision, mod_revision: revision, version, expires };
        let replaced = self.values.insert(key.clone(), versioned);
        self.account_for_removal(key, replaced);
        if let Some(expires) = expires {
            self.by_expiry.insert((expires, key.clone()));
            self.expiry_index_bytes += key.len() as u64;
        }
    }

    fn remove(&mut self, key: &Bytes) {
        let old = self.values.remove(key);
        self.account_for_removal(key, old);
    }

    /// Updates the size counters and the expiry index after a value was removed or replaced.
    fn account_for_removal(&mut self, key: &Bytes, old: Option<VersionedValue>) {
        let Some(old) = old else { return };
        self.size_bytes -= (key.len() + old.value.len()) as u64;
        if let Some(expires) = old.expires {
            self.by_expiry.remove(&(expires, key.clone()));
            self.expiry_index_bytes -= key.len() as u64;
        }
    }

    fn get_live(&self, key: &[u8], now: LedgerTime) -> Option<&VersionedValue> {
        self.values.get(key).filter(|value| value.is_live(now))
    }

    /// Removes expired keys, at most [`MAX_KEY_EXPIRIES_PER_ENTRY`], and returns them.
    pub fn expire(&mut self, now: LedgerTime) -> Vec<Bytes> {
        let due_entries =
            self.by_expiry.iter().take_while(|(expires, _)| *expires <= now).take(MAX_KEY_EXPIRIES_PER_ENTRY);
        let expired: Vec<Bytes> = due_entries.map(|(_, key)| key.clone()).collect();
        for key in &expired {
            self.remove(key);
        }
        expired
    }

    pub fn has_expired_keys(&self, now: LedgerTime) -> bool {
        self.by_expiry.get_min().is_some_and(|(expires, _)| *expires <= now)
    }

    pub fn get(&self, key: &[u8], now: LedgerTime) -> Option<VersionedKeyValue> {
        let (key, value) = self.values.get_key_value(key)?;
        value.is_live(now).then(|| value.to_key_value(key))
    }

    /// Lists up to `limit` keys with `prefix`, starting after the key `after`.
    pub fn list(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize, now: LedgerTime) -> KvPage {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = match after {
            Some(after) if after >= prefix => Excluded(Bytes::copy_from_slice(after)),
            _ => Included(Bytes::copy_from_slice(prefix)),
        };
        let mut page = KvPage::default();
        let mut page_bytes = 0;
        let range = self.values.range::<_, Bytes>((start, Unbounded));
        for (key, versioned) in range {
            if !key.starts_with(prefix) {
                break;
            }
            if !versioned.is_live(now) {
                continue;
            }
            let size = key.len() + versioned.value.len();
            // The first key is exempt from the size limit, so that a listing can get past a large value.
            let exceeds_size_limit = !page.items.is_empty() && page_bytes + size > MAX_PAGE_BYTES;
            if page.items.len() == limit || exceeds_size_limit {
                page.more = true;
                break;
            }
            page_bytes += size;
            page.items.push(versioned.to_key_value(key));
        }
        page
    }

    pub fn len(&self) -> usize {
        self.values.len()
    }

    #[cfg(test)]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Approximate size of the table in bytes, given an overhead of `key_overhead` bytes per key. A key with a TTL
    /// counts twice, because it is also in `by_expiry`.
    pub fn footprint_bytes(&self, key_overhead: u64) -> u64 {
        let keys = (self.values.len() + self.by_expiry.len()) as u64;
        self.size_bytes + self.expiry_index_bytes + keys * key_overhead
    }

    /// Whether any key has a TTL.
    pub fn has_expiring_keys(&self) -> bool {
        !self.by_expiry.is_empty()
    }
}

/// Whether the precondition holds for a key with this value. `current` is `None` if the key is absent or expired.
fn is_satisfied(precondition: &KvPrecondition, current: Option<&VersionedValue>) -> bool {
    match precondition {
        KvPrecondition::Absent => current.is_none(),
        KvPrecondition::Present => current.is_some(),
        KvPrecondition::ModRevision(expected) => current.is_some_and(|current| current.mod_revision == *expected),
        KvPrecondition::Value(expected) => current.is_some_and(|current| current.value == *expected),
    }
}

fn parse_integer(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
