//! Constraints that a history's completed calls impose on its indeterminate writes, used to prune the search.
//!
//! A write is indeterminate if its call got no response. A gap is a revision that no completed call created, so an
//! indeterminate write must have created it.
//!
//! The store's *revision* counts all changes. A key's *version* counts the puts since that key was created.

use std::collections::BTreeMap;

use bytes::Bytes;
use image_cloud_protocol::ledger::KvOperation;

use super::reference_store::ReferenceKvStore;
use super::{KvRequest, KvResponse, KvResponsePayload, RecordedKvCall, VersionedValue};

/// The known history of one key, in ascending revision order.
#[derive(Default)]
struct KeyHistory {
    /// The key's state at each revision where it was read. `None` means that the key was absent.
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

impl InferredWriteConstraints {
    /// Builds the constraints from the completed calls, in revision order, and the indeterminate writes.
    pub fn from_history<'a>(
        completed: impl Iterator<Item = (&'a RecordedKvCall, &'a KvResponse)>,
        indeterminate: &[&[KvOperation]],
    ) -> InferredWriteConstraints {
        let mut constraints = InferredWriteConstraints {
            gaps: Vec::new(),
            max_puts_per_write: max_puts_to_one_key(indeterminate),
            keys: BTreeMap::new(),
        };

        let mut last_revision = 0;
        for (call, response) in completed {
            let revision = response.revision;
            // The revisions between the previous call's and this call's are gaps. If this call changed nothing, it only
            // observed its revision, so the range includes that revision too. For example, after revision 3, a change
            // at revision 6 leaves the gaps 4 and 5, while a read at revision 6 leaves 4, 5 and 6.
            let gaps_end = if response.payload.is_change() { revision } else { revision + 1 };
            let gaps_start = last_revision + 1;
            constraints.gaps.extend(gaps_start..gaps_end);
            last_revision = last_revision.max(revision);
            constraints.record_in_key_histories(call, response);
        }
        constraints
    }

    fn record_in_key_histories(&mut self, call: &RecordedKvCall, response: &KvResponse) {
        let revision = response.revision;
        match (&call.request, &response.payload) {
            (KvRequest::Write(operations), payload) if payload.is_change() => {
                for key in put_keys(operations) {
                    self.key_history_mut(key).puts.push(revision);
                }
                for key in deleted_keys(operations) {
                    self.key_history_mut(key).deletes.push(revision);
                }
            }
            (request, KvResponsePayload::Found(entries)) => {
                // The requested key was absent, unless the loop below finds it among the entries.
                if let KvRequest::Get(key) = request {
                    self.key_history_mut(key).reads.insert(revision, None);
                }
                for (key, observed) in entries {
                    self.key_history_mut(key).reads.insert(revision, Some(observed.clone()));
                }
            }
            _ => {}
        }
    }

    fn key_history_mut(&mut self, key: &Bytes) -> &mut KeyHistory {
        self.keys.entry(key.clone()).or_default()
    }

    /// Returns the revision that an indeterminate write created, if a read returned a value that no other indeterminate
    /// write puts.
    pub fn infer_revision(&self, operations: &[KvOperation], indeterminate: &[&[KvOperation]]) -> Option<u64> {
        for operation in operations {
            let KvOperation::Put { key, value, .. } = operation else { continue };
            let Some(history) = self.keys.get(key) else { continue };
            let Some(observed) = history.reads.values().flatten().find(|read| read.value == value) else { continue };
            let writers = indeterminate.iter().filter(|write| may_write_same_value(write, operation)).count();
            let is_gap = self.gaps.binary_search(&observed.mod_revision).is_ok();
            if writers == 1 && is_gap {
                return Some(observed.mod_revision);
            }
        }
        None
    }

    /// Finds a key that can no longer reach the state observed by its next read, even if the remaining indeterminate
    /// writes are applied before that read. `model` is the store as far as the search has replayed the history.
    pub fn find_unsatisfiable_key<'a>(
        &self,
        model: &ReferenceKvStore,
        remaining: impl Iterator<Item = &'a [KvOperation]> + Clone,
    ) -> Option<&Bytes> {
        let model_revision = model.revision;
        for (key, history) in &self.keys {
            let Some((read_revision, next_read)) = history.reads.range(model_revision..).next() else { continue };
            let is_satisfiable = match (model.get(key), next_read) {
                (None, None) => true,
                // The key is absent now, so the next read must have found a key that was created later.
                (None, Some(next)) => next.create_revision > model_revision,
                // The key does not change before the next read.
                (Some(current), Some(next)) if next.mod_revision <= model_revision => current == next,
                // The key is overwritten, but not deleted, before the next read.
                (Some(current), Some(next)) if next.create_revision <= model_revision => {
                    self.can_reach_by_puts(history, model_revision, current, next)
                }
                // The key must be deleted, and possibly recreated, before the next read.
                (Some(_), _) => {
                    let delete_deadline = match next_read {
                        Some(recreated) => recreated.create_revision,
                        None => *read_revision,
                    };
                    let has_completed_delete = count_between(&history.deletes, model_revision, delete_deadline) > 0;
                    // An indeterminate write can also delete the key, but only in a gap.
                    let has_gap = || count_between(&self.gaps, model_revision, delete_deadline) > 0;
                    let has_remaining_delete =
                        || remaining.clone().flat_map(deleted_keys).any(|deleted| deleted == key);
                    has_completed_delete || (has_gap() && has_remaining_delete())
                }
            };
            if !is_satisfiable {
                return Some(key);
            }
        }
        None
    }

    /// Whether puts after `model_revision` can turn `current` into `next`. Each put increments the version.
    ///
    /// For example, going from version 2 to version 5 takes 3 puts. With 1 completed put and 2 gaps in between, and at
    /// most 1 put per write, the key gets 1 to 3 puts, so version 5 is reachable.
    fn can_reach_by_puts(
        &self,
        history: &KeyHistory,
        model_revision: u64,
        current: &VersionedValue,
        next: &VersionedValue,
    ) -> bool {
        let Some(needed_puts) = next.version.checked_sub(current.version) else { return false };
        // The completed puts certainly happened. Each gap may add the puts of one indeterminate write.
        let min_puts = count_between(&history.puts, model_revision, next.mod_revision);
        let max_puts =
            min_puts + self.max_puts_per_write * count_between(&self.gaps, model_revision, next.mod_revision);
        let is_recreated = current.create_revision != next.create_revision;
        !is_recreated && (min_puts..=max_puts).contains(&(needed_puts as usize))
    }
}

/// Returns the highest number of times that one of the writes puts the same key.
fn max_puts_to_one_key(writes: &[&[KvOperation]]) -> usize {
    let mut max_puts = 0;
    for operations in writes {
        for key in put_keys(operations) {
            let puts = put_keys(operations).filter(|other| *other == key).count();
            max_puts = max_puts.max(puts);
        }
    }
    max_puts
}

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

/// Counts the revisions that are greater than `after` and at most `until`.
fn count_between(revisions: &[u64], after: u64, until: u64) -> usize {
    let count_up_to = |revision| revisions.partition_point(|other| *other <= revision);
    count_up_to(until).saturating_sub(count_up_to(after))
}

/// Whether `operations` contain the same `put`, or an addition to its key, whose sum could be the same value.
fn may_write_same_value(operations: &[KvOperation], put: &KvOperation) -> bool {
    operations.iter().any(|operation| match operation {
        KvOperation::Add { key, .. } => key == put.key(),
        _ => operation == put,
    })
}
