//! A single-pass linearizability checker for long histories. Each response carries its commit index and revision, which
//! fixes the order. The checker verifies that this order respects real time and explains every response.
//!
//! Calls with an unknown outcome (indeterminate calls) have no position in that order. However, every change creates
//! exactly one revision, so a gap in the observed revisions must come from indeterminate calls. The checker only has to
//! search within those gaps.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use image_cloud_base::protocol::ledger::KvOperation;

use super::infer_writes::InferredWriteConstraints;
use super::reference_store::ReferenceKvStore;
use super::{KvRequest, KvResponse, KvResponsePayload, LinearizabilityError, NEVER, RecordedKvCall};

/// Call counts for a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallHistoryStats {
    pub changes: usize,
    pub rejections: usize,
    pub reads: usize,
    /// Number of indeterminate writes, and how many of them were applied.
    pub unknown: usize,
    pub unknown_applied: usize,
}

/// Search budget: the maximum number of attempts to place an indeterminate write in a gap.
const MAX_ATTEMPTS: usize = 1_000_000;

struct CompletedKvCall<'a> {
    call: &'a RecordedKvCall,
    response: &'a KvResponse,
}

/// A write whose outcome is unknown.
struct IndeterminateWrite<'a> {
    operations: &'a [KvOperation],
    keys: BTreeSet<Bytes>,
    /// Exclusive lower bound on the write's commit index: this entry was acknowledged before the call started.
    after_commit: u64,
    /// The revision that the write created, if known because a read returned a value that only this write puts.
    revision: Option<u64>,
    is_used: bool,
}

/// A dead end in the search, given the writes chosen so far.
struct LinearizationDeadEnd {
    /// The position reached in the completed calls.
    position: usize,
    error: LinearizabilityError,
    /// The keys that caused the conflict. Any choice that leaves their history unchanged reaches the same conflict.
    keys: BTreeSet<Bytes>,
}

/// A write that failed to fill a gap.
struct RejectedWriteCandidate {
    keys: BTreeSet<Bytes>,
    /// The write's keys, plus those of the resulting conflict.
    conflict_keys: BTreeSet<Bytes>,
}

struct HistoryReplaySearch<'a> {
    constraints: InferredWriteConstraints,
    completed: Vec<CompletedKvCall<'a>>,
    indeterminate: Vec<IndeterminateWrite<'a>>,
    attempts: usize,
    /// Hashes of known dead-end states, indexed by revision and key set.
    nogoods: BTreeMap<u64, BTreeMap<BTreeSet<Bytes>, HashSet<u64>>>,
}

/// Checks whether a history is linearizable.
pub fn check(history: &[RecordedKvCall]) -> Result<CallHistoryStats, LinearizabilityError> {
    let lower_bounds = check_real_time_order(history)?;
    let mut completed: Vec<_> = history
        .iter()
        .filter_map(|call| call.response.as_ref().map(|response| CompletedKvCall { call, response }))
        .collect();
    // Order the writes within an entry by revision. A no-op write follows the change that created its revision. Reads
    // observe whole entries, so they come last.
    completed.sort_by_key(|CompletedKvCall { call, response }| {
        (response.commit, call.request.is_read(), response.revision, !response.payload.is_change())
    });
    check_one_revision_per_commit(&completed)?;
    let indeterminate_writes: Vec<_> = history
        .iter()
        .zip(lower_bounds)
        .filter_map(|(call, after_commit)| match &call.request {
            KvRequest::Write(operations) if call.response.is_none() && !operations.is_empty() => {
                Some((operations.as_slice(), after_commit))
            }
            _ => None,
        })
        .collect();
    let mut summary = CallHistoryStats { unknown: indeterminate_writes.len(), ..CallHistoryStats::default() };
    for CompletedKvCall { call, response } in &completed {
        match (call.request.is_read(), response.payload.is_change()) {
            (true, _) => summary.reads += 1,
            (false, true) => summary.changes += 1,
            (false, false) => summary.rejections += 1,
        }
    }
    let writes: Vec<_> = indeterminate_writes.iter().map(|(operations, _)| *operations).collect();
    let constraints = InferredWriteConstraints::from_history(
        completed.iter().map(|completed| (completed.call, completed.response)),
        &writes,
    );
    let indeterminate = indeterminate_writes.into_iter().map(|(operations, after_commit)| {
        let keys = operations.iter().map(|operation| operation.key().clone()).collect();
        IndeterminateWrite {
            operations,
            keys,
            after_commit,
            revision: constraints.infer_revision(operations, &writes),
            is_used: false,
        }
    });
    let indeterminate = indeterminate.collect();
    let mut replay =
        HistoryReplaySearch { constraints, completed, indeterminate, attempts: 0, nogoods: BTreeMap::new() };
    match replay.replay_from(0, ReferenceKvStore::default()) {
        Ok(()) => {
            summary.unknown_applied = replay.indeterminate.iter().filter(|write| write.is_used).count();
            Ok(summary)
        }
        Err(LinearizationDeadEnd { error, .. }) if replay.attempts <= MAX_ATTEMPTS => Err(error),
        Err(LinearizationDeadEnd { error, .. }) => {
            Err(LinearizabilityError(format!("undecided after {MAX_ATTEMPTS} attempts: {}", error.0)))
        }
    }
}

/// Checks that all reads at the same commit index see the same revision.
fn check_one_revision_per_commit(completed: &[CompletedKvCall<'_>]) -> Result<(), LinearizabilityError> {
    for pair in completed.windows(2) {
        let [before, after] = [&pair[0], &pair[1]];
        let both_are_reads = before.call.request.is_read() && after.call.request.is_read();
        if both_are_reads
            && before.response.commit == after.response.commit
            && before.response.revision != after.response.revision
        {
            let message =
                format!("{:?} and {:?} report different revisions at the same commit index", before.call, after.call);
            return Err(LinearizabilityError(message));
        }
    }
    Ok(())
}

/// Checks that a call that started after another one finished is ordered after it. Returns the lower bound on each
/// call's commit index.
fn check_real_time_order(history: &[RecordedKvCall]) -> Result<Vec<u64>, LinearizabilityError> {
    let mut by_end: Vec<_> = history.iter().filter(|call| call.end != NEVER).collect();
    by_end.sort_by_key(|call| call.end);
    let mut by_start: Vec<_> = (0..history.len()).collect();
    by_start.sort_by_key(|index| history[*index].start);
    let mut by_end = by_end.into_iter().peekable();
    let mut latest: Option<(&RecordedKvCall, u64)> = None;
    let mut lower_bounds = vec![0; history.len()];
    for index in by_start {
        let call = &history[index];
        while let Some(finished) = by_end.next_if(|finished| finished.end < call.start) {
            let commit = finished.response.as_ref().map_or(0, |response| response.commit);
            if latest.is_none_or(|(_, latest)| latest < commit) {
                latest = Some((finished, commit));
            }
        }
        let Some((before, commit)) = latest else { continue };
        lower_bounds[index] = commit;
        let Some(response) = &call.response else { continue };
        // Entries are acknowledged only once committed, so a write that starts later must get a later entry.
        if response.commit < commit || !call.request.is_read() && response.commit == commit {
            return Err(LinearizabilityError(format!(
                "{call:?} started after {before:?} finished but is ordered before it"
            )));
        }
    }
    Ok(lower_bounds)
}

impl HistoryReplaySearch<'_> {
    /// Replays the completed calls, starting at index `position`.
    fn replay_from(&mut self, mut position: usize, mut model: ReferenceKvStore) -> Result<(), LinearizationDeadEnd> {
        while let Some(CompletedKvCall { call, response }) = self.completed.get(position) {
            let revision_before = response.revision - u64::from(response.payload.is_change());
            if model.revision < revision_before {
                return self.fill_gap(position, &model);
            }
            let is_past_revision = model.revision > revision_before;
            let actual = model.execute(&call.request);
            if is_past_revision || actual != response.payload {
                let keys = if is_past_revision {
                    BTreeSet::new()
                } else {
                    find_conflict_keys(&call.request, &actual, &response.payload)
                };
                let message =
                    format!("{call:?}: at this position the model returns {actual:?} at revision {}", model.revision);
                return Err(LinearizationDeadEnd { position, error: LinearizabilityError(message), keys });
            }
            position += 1;
        }
        Ok(())
    }

    /// Fills a revision gap by searching for the indeterminate write that created the next revision.
    ///
    /// A wrong choice may surface much later. The search then retries only writes that touch the conflicting keys, and
    /// never revisits a dead end whose state differs only in other keys. These techniques are conflict-directed
    /// backjumping (Prosser, "Hybrid Algorithms for the Constraint Satisfaction Problem", 1993) and nogood learning
    /// (Dechter, "Enhancement Schemes for Constraint Processing", 1990).
    fn fill_gap(&mut self, position: usize, model: &ReferenceKvStore) -> Result<(), LinearizationDeadEnd> {
        let CompletedKvCall { call, response } = &self.completed[position];
        let commit = response.commit;
        let revision = model.revision + 1;
        let message = format!("{call:?}: no call in this history created the preceding revision {revision}");
        let mut conflict =
            LinearizationDeadEnd { position, error: LinearizabilityError(message), keys: BTreeSet::new() };
        let mut nogoods = self.nogoods.get(&revision).into_iter().flatten();
        if let Some((keys, _)) = nogoods.find(|(keys, hashes)| hashes.contains(&self.hash_state(model, keys))) {
            conflict.keys.clone_from(keys);
            return Err(conflict);
        }
        let mut tried: Vec<&[KvOperation]> = Vec::new();
        // Key sets of conflicts that were independent of the candidate. Any other write that does not touch these keys
        // hits the same conflict.
        let mut independent_conflicts: Vec<BTreeSet<Bytes>> = Vec::new();
        let mut failed_candidates: Vec<RejectedWriteCandidate> = Vec::new();
        for index in 0..self.indeterminate.len() {
            let IndeterminateWrite { operations, ref keys, after_commit, revision: known_revision, is_used } =
                self.indeterminate[index];
            let is_disjoint = |other: &BTreeSet<Bytes>| other.is_disjoint(keys);
            let has_other_revision = known_revision.is_some_and(|known_revision| known_revision != revision);
            if after_commit >= commit
                || has_other_revision
                || tried.contains(&operations)
                || independent_conflicts.iter().any(is_disjoint)
            {
                continue;
            }
            let keys = keys.clone();
            if is_used {
                // This write could have filled the gap if it had not been placed earlier.
                failed_candidates.push(RejectedWriteCandidate { conflict_keys: keys.clone(), keys });
                continue;
            }
            tried.push(operations);
            self.attempts += 1;
            if self.attempts > MAX_ATTEMPTS {
                // A conflict with no keys stops every caller from trying alternatives, which aborts the search.
                return Err(conflict);
            }
            self.indeterminate[index].is_used = true;
            let result = self.try_candidate(position, model, index);
            let Err(candidate_conflict) = result else { return Ok(()) };
            self.indeterminate[index].is_used = false;
            if candidate_conflict.keys.is_disjoint(&keys) {
                independent_conflicts.push(candidate_conflict.keys);
            } else {
                failed_candidates
                    .push(RejectedWriteCandidate { conflict_keys: &candidate_conflict.keys | &keys, keys });
            }
            if candidate_conflict.position > conflict.position {
                (conflict.position, conflict.error) = (candidate_conflict.position, candidate_conflict.error);
            }
        }
        failed_candidates.retain(|write| !independent_conflicts.iter().any(|keys| keys.is_disjoint(&write.keys)));
        conflict.keys = failed_candidates
            .into_iter()
            .map(|write| write.conflict_keys)
            .chain(independent_conflicts)
            .flatten()
            .collect();
        let state_hash = self.hash_state(model, &conflict.keys);
        self.nogoods.entry(revision).or_default().entry(conflict.keys.clone()).or_default().insert(state_hash);
        Err(conflict)
    }

    /// Continues the replay, assuming that write `index` created the next revision.
    fn try_candidate(
        &mut self,
        position: usize,
        model: &ReferenceKvStore,
        index: usize,
    ) -> Result<(), LinearizationDeadEnd> {
        let IndeterminateWrite { operations, ref keys, .. } = self.indeterminate[index];
        let mut next = model.clone();
        let keys = if next.write(operations).is_err() || next.revision == model.revision {
            keys.clone()
        } else {
            let remaining = self.indeterminate.iter().filter(|write| !write.is_used).map(|write| write.operations);
            match self.constraints.find_unsatisfiable_key(&next, remaining) {
                None => return self.replay_from(position, next),
                Some(key) => BTreeSet::from([key.clone()]),
            }
        };
        Err(LinearizationDeadEnd { position, error: LinearizabilityError(String::new()), keys })
    }

    /// Hashes the state of `keys` and the set of already placed writes that touch them.
    fn hash_state(&self, model: &ReferenceKvStore, keys: &BTreeSet<Bytes>) -> u64 {
        let mut hasher = DefaultHasher::new();
        for key in keys {
            model.get(key).hash(&mut hasher);
        }
        let is_relevant =
            |(_, write): &(usize, &IndeterminateWrite<'_>)| write.is_used && !write.keys.is_disjoint(keys);
        for (index, _) in self.indeterminate.iter().enumerate().filter(is_relevant) {
            index.hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Returns the keys responsible for a mismatched response. For a read, one differing key is enough.
fn find_conflict_keys(
    request: &KvRequest,
    actual: &KvResponsePayload,
    expected: &KvResponsePayload,
) -> BTreeSet<Bytes> {
    match (request, actual, expected) {
        (KvRequest::Write(operations), ..) => operations.iter().map(|operation| operation.key().clone()).collect(),
        (_, KvResponsePayload::Found(actual), KvResponsePayload::Found(expected)) => {
            let first_missing_key = |left: &[(Bytes, _)], right: &[(Bytes, _)]| {
                left.iter().find(|entry| !right.contains(entry)).map(|(key, _)| Bytes::clone(key))
            };
            first_missing_key(actual, expected).or_else(|| first_missing_key(expected, actual)).into_iter().collect()
        }
        _ => BTreeSet::new(),
    }
}
