//! Constraints that a history's completed calls impose on its indeterminate writes, used to prune the search.

use std::collections::BTreeMap;

use bytes::Bytes;
use image_cloud_base::protocol::ledger::KvOperation;

use super::reference_store::ReferenceKvStore;
use super::{KvRequest, KvResponse, KvResponsePayload, RecordedKvCall, VersionedValue};

/// Returns the keys that these operations set.
fn put_keys(operations: &[KvOperation]) -> impl Iterator<Item = &Bytes> {
    operations.iter().filter_map(|operation| match operation {
        KvOperation::Put { key, .. } | KvOperation::Add { key, .. } => Some(key),
        _ => None,
    })
}

/// Returns the keys that these operations delete.
fn deleted_keys(operations: &[KvOperation]) -> impl Iterator<Item = &Bytes> {
    operations.iter().filter_map(|operation| match operation {
        KvOperation::Delete { key } => Some(key),
        _ => None,
    })
}

/// The known history of one key, in ascending revision order.
#[derive(Default)]
struct KeyHistory {
    /// The key's state at each revision where it was read.
    reads: BTreeMap<u64, Option<VersionedValue>>,
    /// Revisions at which completed writes put the key (one per put) or deleted it.
    puts: Vec<u64>,
    deletes: Vec<u64>,
}

pub struct InferredWriteConstraints {
    /// Revisions not created by any completed call.
    gaps: Vec<u64>,
    /// Maximum number of puts to one key within a single indeterminate write.
    max_puts_per_write: usize,
    keys: BTreeMap<Bytes, KeyHistory>,
}

/// Counts the revisions that are greater than `after` and at most `until`.
fn count_between(revisions: &[u64], after: u64, until: u64) -> usize {
    let count_up_to = |revision| revisions.partition_point(|other| *other <= revision);
    count_up_to(until).saturating_sub(count_up_to(after))
}

impl InferredWriteConstraints {
    /// Builds the constraints from the completed calls, in revision order, and the indeterminate writes.
    pub fn from_history<'a>(
        completed: impl Iterator<Item = (&'a RecordedKvCall, &'a KvResponse)>,
        indeterminate: &[&[KvOperation]],
    ) -> InferredWriteConstraints {
        let count_puts = |operations, key| put_keys(operations).filter(|other| *other == key).count();
        let put_counts =
            indeterminate.iter().flat_map(|operations| put_keys(operations).map(|key| count_puts(operations, key)));
        let mut constraints = InferredWriteConstraints {
            gaps: Vec::new(),
            max_puts_per_write: put_counts.max().unwrap_or(0),
            keys: BTreeMap::new(),
        };
        let mut last = 0;
        for (call, response) in completed {
            let revision = response.revision;
            constraints.gaps.extend(last + 1..revision + u64::from(!response.payload.is_change()));
            last = last.max(revision);
            match (&call.request, &response.payload) {
                (KvRequest::Write(operations), payload) if payload.is_change() => {
                    put_keys(operations).for_each(|key| constraints.key_history_mut(key).puts.push(revision));
                    deleted_keys(operations).for_each(|key| constraints.key_history_mut(key).deletes.push(revision));
                }
                (request, KvResponsePayload::Found(entries)) => {
                    if let KvRequest::Get(key) = request {
                        constraints.key_history_mut(key).reads.insert(revision, None);
                    }
                    for (key, observed) in entries {
                        constraints.key_history_mut(key).reads.insert(revision, Some(observed.clone()));
                    }
                }
                _ => {}
            }
        }
        constraints
    }

    fn key_history_mut(&mut self, key: &Bytes) -> &mut KeyHistory {
        self.keys.entry(key.clone()).or_default()
    }

    /// Returns the revision that an indeterminate write created, if a read returned a value that no other indeterminate
    /// write puts.
    pub fn infer_revision(&self, operations: &[KvOperation], indeterminate: &[&[KvOperation]]) -> Option<u64> {
        operations.iter().find_map(|operation| {
            let KvOperation::Put { key, value, .. } = operation else { return None };
            let observed = self.keys.get(key)?.reads.values().flatten().find(|observed| observed.value == value)?;
            let may_put = |other: &KvOperation| {
                other == operation || matches!(other, KvOperation::Add { key: other, .. } if other == key)
            };
            let writers = indeterminate.iter().filter(|operations| operations.iter().any(may_put)).count();
            (writers == 1 && self.gaps.binary_search(&observed.mod_revision).is_ok()).then_some(observed.mod_revision)
        })
    }

    /// Finds a key that can no longer reach the state observed by its next read, even if the remaining indeterminate
    /// writes are applied before that read.
    pub fn find_unsatisfiable_key<'a>(
        &self,
        model: &ReferenceKvStore,
        remaining: impl Iterator<Item = &'a [KvOperation]> + Clone,
    ) -> Option<&Bytes> {
        let since = model.revision;
        let is_unsatisfiable = |(key, history): &(&Bytes, &KeyHistory)| {
            let Some((read_revision, next)) = history.reads.range(since..).next() else { return false };
            let created = next.as_ref().map(|next| next.create_revision);
            match (model.get(key), next) {
                // The key is absent, but the next read shows that it already existed at this revision.
                (None, _) => created.is_some_and(|created| created <= since),
                (Some(current), Some(next)) if next.mod_revision <= since => current != next,
                // Each put increments the version.
                (Some(current), Some(next)) if next.create_revision <= since => {
                    let min_puts = count_between(&history.puts, since, next.mod_revision);
                    let max_puts =
                        min_puts + self.max_puts_per_write * count_between(&self.gaps, since, next.mod_revision);
                    let version_delta = next.version.checked_sub(current.version);
                    current.create_revision != next.create_revision
                        || version_delta
                            .is_none_or(|version_delta| !(min_puts..=max_puts).contains(&(version_delta as usize)))
                }
                // The key must be deleted, and possibly recreated, before the next read.
                (Some(_), _) => {
                    let deleted_by = created.unwrap_or(*read_revision);
                    let is_deleted = count_between(&history.deletes, since, deleted_by) > 0;
                    let may_be_deleted = || {
                        count_between(&self.gaps, since, deleted_by) > 0
                            && remaining.clone().flat_map(deleted_keys).any(|other| other == *key)
                    };
                    !is_deleted && !may_be_deleted()
                }
            }
        };
        self.keys.iter().find(is_unsatisfiable).map(|(key, _)| key)
    }
}
