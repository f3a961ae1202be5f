//! A sequential reference model of the ledger's key-value store.

use std::collections::BTreeMap;

use bytes::Bytes;
use image_cloud_protocol::ledger::{KvOperation, KvOperationResult, KvPrecondition, LedgerError};

use super::{KvRequest, KvResponsePayload, VersionedValue};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReferenceKvStore {
    /// The number of writes that have changed the store.
    pub revision: u64,
    keys: BTreeMap<Bytes, VersionedValue>,
}

impl ReferenceKvStore {
    /// Executes a request, which may modify the store.
    pub fn execute(&mut self, request: &KvRequest) -> KvResponsePayload {
        match request {
            KvRequest::Write(operations) => KvResponsePayload::from_write(self.write(operations)),
            KvRequest::Get(key) => KvResponsePayload::from_get(key, self.get(key).cloned()),
            KvRequest::List => {
                KvResponsePayload::Found(self.keys.iter().map(|(key, entry)| (key.clone(), entry.clone())).collect())
            }
        }
    }

    pub fn get(&self, key: &[u8]) -> Option<&VersionedValue> {
        self.keys.get(key)
    }

    /// Applies all operations atomically.
    pub fn write(&mut self, operations: &[KvOperation]) -> Result<Vec<KvOperationResult>, LedgerError> {
        // A single operation needs no rollback, because it changes nothing if it fails.
        let backup = (operations.len() > 1).then(|| self.keys.clone());
        let mut results = Vec::with_capacity(operations.len());
        for operation in operations {
            match self.apply_operation(operation) {
                Ok(result) => results.push(result),
                Err(error) => {
                    if let Some(backup) = backup {
                        self.keys = backup;
                    }
                    return Err(error);
                }
            }
        }
        if KvResponsePayload::Applied(results.clone()).is_change() {
            self.revision += 1;
        }
        Ok(results)
    }

    fn apply_operation(&mut self, operation: &KvOperation) -> Result<KvOperationResult, LedgerError> {
        let current = self.keys.get(operation.key());
        match operation {
            KvOperation::Put { key, value, expires_in_ms } => {
                assert!(expires_in_ms.is_none(), "the model does not support expiry");
                self.put(key, value.clone());
                Ok(KvOperationResult::Put)
            }
            KvOperation::Delete { key } => Ok(KvOperationResult::Deleted(self.keys.remove(key).is_some())),
            KvOperation::Require { expect, .. } => {
                let is_met = match expect {
                    KvPrecondition::Absent => current.is_none(),
                    KvPrecondition::Present => current.is_some(),
                    KvPrecondition::ModRevision(revision) => {
                        current.is_some_and(|entry| entry.mod_revision == *revision)
                    }
                    KvPrecondition::Value(value) => current.is_some_and(|entry| entry.value == value),
                };
                let mod_revision = current.map(|entry| entry.mod_revision);
                if is_met {
                    Ok(KvOperationResult::AsExpected)
                } else {
                    Err(LedgerError::NotAsExpected { mod_revision })
                }
            }
            KvOperation::Add { key, by, floor } => {
                let value = match current {
                    None => 0,
                    Some(entry) => {
                        let text = std::str::from_utf8(&entry.value).map_err(|_| LedgerError::NotANumber)?;
                        text.parse::<i64>().map_err(|_| LedgerError::NotANumber)?
                    }
                };
                let sum = value.checked_add(*by).ok_or(LedgerError::Overflow)?;
                match floor {
                    Some(floor) if sum < *floor => Err(LedgerError::BelowFloor { value, floor: *floor }),
                    _ => {
                        self.put(key, Bytes::from(sum.to_string()));
                        Ok(KvOperationResult::Sum(sum))
                    }
                }
            }
        }
    }

    fn put(&mut self, key: &Bytes, value: Bytes) {
        // All operations of a write share the next revision. `write` advances to it once they have all succeeded.
        let mod_revision = self.revision + 1;
        let (create_revision, version) = match self.keys.get(key) {
            Some(old) => (old.create_revision, old.version + 1),
            None => (mod_revision, 1),
        };
        self.keys.insert(key.clone(), VersionedValue { value, create_revision, mod_revision, version });
    }

    /// Returns the contents without revisions, which depend on the order of calls on unrelated keys.
    pub fn without_revisions(&self) -> Vec<(Bytes, Bytes, u64)> {
        self.keys.iter().map(|(key, entry)| (key.clone(), entry.value.clone(), entry.version)).collect()
    }
}
