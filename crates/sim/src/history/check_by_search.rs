//! A search-based linearizability checker for short histories, using only call times and responses. It looks for a
//! total order that respects real time and in which a sequential store returns the same responses (J. Wing and C. Gong,
//! "Testing and Verifying Concurrent Objects", 1993, with the memoization from G. Lowe, "Testing for Linearizability",
//! 2017).
//!
//! Calls on unrelated keys cannot affect each other, so the history is split into *partitions* that share no key, and
//! each is checked alone. The search ignores revisions and commit indexes, so it does not trust the order that the
//! ledger reports.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use image_cloud_protocol::ledger::KvOperation;

use super::reference_store::ReferenceKvStore;
use super::{KvRequest, KvResponsePayload, LinearizabilityError, NEVER, RecordedKvCall, VersionedValue};

/// Maximum number of calls in one partition of related keys.
pub const MAX_CALLS: usize = 128;

/// Maximum number of states that one search may visit.
const MAX_STATES: usize = 2_000_000;

/// Checks a history with at most [`MAX_CALLS`] calls per partition of related keys.
pub fn check(history: &[RecordedKvCall]) -> Result<(), LinearizabilityError> {
    for partition in partition_by_key(history) {
        LinearizationSearch::new(partition).run()?;
    }
    Ok(())
}

/// Splits a history into partitions with disjoint key sets.
fn partition_by_key(history: &[RecordedKvCall]) -> Vec<Vec<&RecordedKvCall>> {
    let partition_of = group_related_keys(history);
    let mut partitions: BTreeMap<usize, Vec<&RecordedKvCall>> = BTreeMap::new();
    // The calls that touch no key, such as a list call in a history without keys, form a partition of their own.
    let mut keyless_calls = Vec::new();
    for call in history {
        // All keys of a call are in the same partition, so its first key identifies that partition.
        let partition = match keys_of(&call.request) {
            TouchedKeys::Only(keys) => keys.first().map(|key| partition_of[*key]),
            // This call relates all keys, so there is only one partition.
            TouchedKeys::All => partition_of.values().next().copied(),
        };
        match partition {
            Some(partition) => partitions.entry(partition).or_default().push(call),
            None => keyless_calls.push(call),
        }
    }
    let mut partitions: Vec<_> = partitions.into_values().collect();
    if !keyless_calls.is_empty() {
        partitions.push(keyless_calls);
    }
    partitions
}

/// Gives each key a partition number. Keys that appear in the same call get the same number.
fn group_related_keys(history: &[RecordedKvCall]) -> BTreeMap<&Bytes, usize> {
    let mut keys: Vec<&Bytes> = Vec::new();
    for call in history {
        if let TouchedKeys::Only(touched) = keys_of(&call.request) {
            keys.extend(touched);
        }
    }
    keys.sort();
    keys.dedup();

    // Each key starts in its own partition. Each call then merges the partitions of its keys.
    let mut partition_of: BTreeMap<&Bytes, usize> =
        keys.iter().enumerate().map(|(partition, key)| (*key, partition)).collect();
    for call in history {
        let linked: Vec<usize> = match keys_of(&call.request) {
            TouchedKeys::Only(keys) => keys.iter().map(|key| partition_of[*key]).collect(),
            TouchedKeys::All => partition_of.values().copied().collect(),
        };
        let Some(&merged) = linked.first() else { continue };
        for partition in partition_of.values_mut().filter(|partition| linked.contains(partition)) {
            *partition = merged;
        }
    }
    partition_of
}

/// The keys that a call reads or writes.
enum TouchedKeys<'a> {
    Only(Vec<&'a Bytes>),
    All,
}

fn keys_of(request: &KvRequest) -> TouchedKeys<'_> {
    match request {
        KvRequest::Write(operations) => TouchedKeys::Only(operations.iter().map(KvOperation::key).collect()),
        KvRequest::Get(key) => TouchedKeys::Only(vec![key]),
        KvRequest::List => TouchedKeys::All,
    }
}

/// Store contents as (key, value, version) tuples.
type KvStoreContents = Vec<(Bytes, Bytes, u64)>;

/// A set of calls as a bitset: bit `i` stands for the call at index `i`.
type CallSet = u128;

const NO_CALLS: CallSet = 0;

fn with_call(calls: CallSet, index: usize) -> CallSet {
    calls | (1 << index)
}

fn has_call(calls: CallSet, index: usize) -> bool {
    calls & (1 << index) != 0
}

/// A depth-first search that appends ("linearizes") one call at a time to the order.
struct LinearizationSearch<'a> {
    calls: Vec<&'a RecordedKvCall>,
    /// Visited states: a bitset of linearized calls and the resulting store contents.
    visited: HashSet<(CallSet, KvStoreContents)>,
    /// The largest set of calls linearized so far, for the error message.
    best_prefix: CallSet,
}

impl<'a> LinearizationSearch<'a> {
    fn new(calls: Vec<&'a RecordedKvCall>) -> Self {
        // A read without a response imposes no constraint.
        let mut calls: Vec<_> = calls
            .into_iter()
            .filter(|call| call.response.is_some() || matches!(call.request, KvRequest::Write(_)))
            .collect();
        calls.sort_by_key(|call| call.start);
        assert!(calls.len() <= MAX_CALLS, "too many calls to search: {}", calls.len());
        LinearizationSearch { calls, visited: HashSet::new(), best_prefix: NO_CALLS }
    }

    fn run(mut self) -> Result<(), LinearizabilityError> {
        // The order must include every call with a response. The other calls may never have been applied.
        let mut required = NO_CALLS;
        for (index, call) in self.calls.iter().enumerate() {
            if call.response.is_some() {
                required = with_call(required, index);
            }
        }
        let count_required = |calls: CallSet| (calls & required).count_ones();

        let mut stack: Vec<(CallSet, ReferenceKvStore)> = vec![(NO_CALLS, ReferenceKvStore::default())];
        while let Some((linearized, store)) = stack.pop() {
            let has_all_required = (linearized & required) == required;
            if has_all_required {
                return Ok(());
            }
            if count_required(linearized) > count_required(self.best_prefix) {
                self.best_prefix = linearized;
            }
            if self.visited.len() > MAX_STATES {
                return Err(LinearizabilityError(format!(
                    "undecided after visiting {MAX_STATES} states for {} calls",
                    self.calls.len()
                )));
            }
            for index in self.next_candidates(linearized) {
                let call = self.calls[index];
                let mut next_store = store.clone();
                let replayed = next_store.execute(&call.request);
                let is_match =
                    call.response.as_ref().is_none_or(|response| eq_ignoring_revisions(&replayed, &response.payload));
                if !is_match {
                    continue;
                }
                let next_linearized = with_call(linearized, index);
                let is_new_state = self.visited.insert((next_linearized, next_store.without_revisions()));
                if is_new_state {
                    stack.push((next_linearized, next_store));
                }
            }
        }
        Err(self.describe_failure())
    }

    /// Returns the indexes of the calls that are not in `linearized`.
    fn pending(&self, linearized: CallSet) -> impl Iterator<Item = usize> {
        (0..self.calls.len()).filter(move |index| !has_call(linearized, *index))
    }

    /// Returns the indexes of the calls that real time allows to come next, latest end first.
    fn next_candidates(&self, linearized: CallSet) -> Vec<usize> {
        // A call that started after another one finished must be ordered after it.
        let first_end = self.pending(linearized).map(|index| self.calls[index].end).min().unwrap_or(NEVER);
        let mut candidates: Vec<usize> =
            self.pending(linearized).filter(|index| self.calls[*index].start <= first_end).collect();
        // `run` pushes the candidates on a stack, so it explores the last one first: the call that finished earliest.
        // Calls that never finished are tried only if no other fits.
        candidates.sort_by_key(|index| std::cmp::Reverse(self.calls[*index].end));
        candidates
    }

    fn describe_failure(&self) -> LinearizabilityError {
        let remaining = self.pending(self.best_prefix).map(|index| self.calls[index]);
        LinearizabilityError(format!(
            "the longest valid order has {} calls, and none of these can follow it: {:#?}",
            self.best_prefix.count_ones(),
            remaining.take(4).collect::<Vec<_>>()
        ))
    }
}

/// Returns `true` if two responses are equal, ignoring revisions.
fn eq_ignoring_revisions(left: &KvResponsePayload, right: &KvResponsePayload) -> bool {
    match (left, right) {
        (KvResponsePayload::Found(left), KvResponsePayload::Found(right)) => {
            entries_without_revisions(left) == entries_without_revisions(right)
        }
        (KvResponsePayload::Rejected(left), KvResponsePayload::Rejected(right)) => {
            reason_without_revision(left) == reason_without_revision(right)
        }
        (left, right) => left == right,
    }
}

/// Strips the revision from the message of a failed comparison.
fn reason_without_revision(reason: &str) -> &str {
    reason.split(" at revision ").next().unwrap_or(reason)
}

fn entries_without_revisions(entries: &[(Bytes, VersionedValue)]) -> KvStoreContents {
    entries.iter().map(|(key, entry)| (key.clone(), entry.value.clone(), entry.version)).collect()
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::ledger_error::LedgerError;

    use super::*;

    /// Guards `reason_without_revision`, which depends on the wording of the error.
    #[test]
    fn failed_comparisons_differ_only_by_key_existence() {
        let rejected =
            |mod_revision| KvResponsePayload::Rejected(LedgerError::NotAsExpected { mod_revision }.to_string());
        assert!(eq_ignoring_revisions(&rejected(Some(7)), &rejected(Some(9))));
        assert!(!eq_ignoring_revisions(&rejected(Some(7)), &rejected(None)));
    }
}
