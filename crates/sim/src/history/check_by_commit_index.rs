//! A single-pass linearizability checker for long histories. Each response carries its commit index and revision, which
//! fixes the order. The checker verifies that this order respects real time and explains every response.
//!
//! Calls with an unknown outcome (indeterminate calls) have no position in that order. However, every change creates
//! exactly one revision, so a gap in the observed revisions must come from indeterminate calls. The checker only has to
//! search within those gaps.
//!
//! The checker replays the completed calls on a sequential store, the *model*. At each gap, it *places* one
//! indeterminate write, the *candidate*, and continues. If the model later contradicts a response, the search is at a
//! *dead end* and backtracks. The *conflict keys* of a dead end are the keys whose state caused it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use image_cloud_base::protocol::ledger::KvOperation;

use super::infer_writes::InferredWriteConstraints;
use super::reference_store::ReferenceKvStore;
use super::{KvRequest, KvResponse, KvResponsePayload, LinearizabilityError, NEVER, RecordedKvCall, VersionedValue};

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
    /// Whether the search has placed the write in a gap.
    is_placed: bool,
}

impl IndeterminateWrite<'_> {
    /// Whether the write could have created `revision`, in a log entry no later than `max_commit`.
    fn could_create(&self, revision: u64, max_commit: u64) -> bool {
        self.after_commit < max_commit && self.revision.is_none_or(|known| known == revision)
    }
}

/// A dead end in the search, given the writes chosen so far.
struct LinearizationDeadEnd {
    /// The position reached in the completed calls.
    position: usize,
    error: LinearizabilityError,
    /// The keys that caused the conflict. Any choice that leaves their history unchanged reaches the same conflict.
    conflict_keys: BTreeSet<Bytes>,
}

impl LinearizationDeadEnd {
    /// The dead end of a candidate that fails right at its gap. It has no message, because `fill_gap` reports a
    /// candidate's message only if the replay got past the gap.
    fn at_gap(position: usize, conflict_keys: BTreeSet<Bytes>) -> LinearizationDeadEnd {
        LinearizationDeadEnd { position, error: LinearizabilityError(String::new()), conflict_keys }
    }
}

/// A conflict that depends on which candidate was chosen.
struct DependentConflict {
    candidate_keys: BTreeSet<Bytes>,
    /// The candidate's keys, plus the conflict keys of its dead end.
    blamed_keys: BTreeSet<Bytes>,
}

/// The conflicts of the candidates that failed to fill one gap.
#[derive(Default)]
struct GapConflicts {
    /// The conflict keys of each dead end whose candidate touched none of those keys. The candidate made no difference,
    /// so any other write that leaves those keys alone reaches the same dead end.
    independent: Vec<BTreeSet<Bytes>>,
    /// The candidates that touched a conflict key of their dead end, or that are placed in an earlier gap.
    dependent: Vec<DependentConflict>,
}

impl GapConflicts {
    /// Records that a write to `keys` led to a conflict on `conflict_keys`.
    fn record(&mut self, keys: BTreeSet<Bytes>, conflict_keys: BTreeSet<Bytes>) {
        if conflict_keys.is_disjoint(&keys) {
            self.independent.push(conflict_keys);
        } else {
            let blamed_keys = conflict_keys.union(&keys).cloned().collect();
            self.dependent.push(DependentConflict { candidate_keys: keys, blamed_keys });
        }
    }

    /// Whether a write to `keys` is certain to hit one of the independent conflicts.
    fn rules_out(&self, keys: &BTreeSet<Bytes>) -> bool {
        self.independent.iter().any(|conflict_keys| conflict_keys.is_disjoint(keys))
    }

    /// Returns the keys that explain why every candidate failed: those of the independent conflicts, and those of each
    /// dependent conflict whose candidate the independent conflicts do not already rule out.
    fn responsible_keys(&self) -> BTreeSet<Bytes> {
        let mut keys = BTreeSet::new();
        for conflict in &self.dependent {
            if !self.rules_out(&conflict.candidate_keys) {
                keys.extend(conflict.blamed_keys.iter().cloned());
            }
        }
        keys.extend(self.independent.iter().flatten().cloned());
        keys
    }
}

/// Replays the completed calls on the reference store, and backtracks over the writes that could fill each gap.
struct HistoryReplaySearch<'a> {
    constraints: InferredWriteConstraints,
    completed: Vec<CompletedKvCall<'a>>,
    indeterminate: Vec<IndeterminateWrite<'a>>,
    attempts: usize,
    /// Hashes of known dead-end states ("nogoods"), indexed by revision and key set.
    nogoods: BTreeMap<u64, BTreeMap<BTreeSet<Bytes>, HashSet<u64>>>,
}

/// Checks whether a history is linearizable.
pub fn check(history: &[RecordedKvCall]) -> Result<CallHistoryStats, LinearizabilityError> {
    let lower_bounds = check_real_time_order(history)?;
    let mut completed: Vec<_> = history
        .iter()
        .filter_map(|call| call.response.as_ref().map(|response| CompletedKvCall { call, response }))
        .collect();
    // Sort by log entry. Within an entry, writes precede reads, because a read observes the whole entry. The writes are
    // sorted by revision, and the change that created a revision precedes the no-op writes that observed it.
    completed.sort_by_key(|CompletedKvCall { call, response }| {
        (response.commit, call.request.is_read(), response.revision, !response.payload.is_change())
    });
    check_one_revision_per_commit(&completed)?;

    let mut indeterminate = find_indeterminate_writes(history, lower_bounds);
    let mut summary = CallHistoryStats { unknown: indeterminate.len(), ..count_completed_calls(&completed) };

    let writes: Vec<_> = indeterminate.iter().map(|write| write.operations).collect();
    let constraints = InferredWriteConstraints::from_history(
        completed.iter().map(|completed| (completed.call, completed.response)),
        &writes,
    );
    for write in &mut indeterminate {
        write.revision = constraints.infer_revision(write.operations, &writes);
    }

    let mut replay =
        HistoryReplaySearch { constraints, completed, indeterminate, attempts: 0, nogoods: BTreeMap::new() };
    match replay.replay_from(0, ReferenceKvStore::default()) {
        Ok(()) => {
            summary.unknown_applied = replay.indeterminate.iter().filter(|write| write.is_placed).count();
            Ok(summary)
        }
        Err(LinearizationDeadEnd { error, .. }) if replay.attempts <= MAX_ATTEMPTS => Err(error),
        Err(LinearizationDeadEnd { error, .. }) => {
            Err(LinearizabilityError(format!("undecided after {MAX_ATTEMPTS} attempts: {}", error.0)))
        }
    }
}

fn count_completed_calls(completed: &[CompletedKvCall<'_>]) -> CallHistoryStats {
    let mut summary = CallHistoryStats::default();
    for CompletedKvCall { call, response } in completed {
        if call.request.is_read() {
            summary.reads += 1;
        } else if response.payload.is_change() {
            summary.changes += 1;
        } else {
            summary.rejections += 1;
        }
    }
    summary
}

/// Returns the writes without a response. `lower_bounds` has the lower bound on each call's commit index.
fn find_indeterminate_writes(history: &[RecordedKvCall], lower_bounds: Vec<u64>) -> Vec<IndeterminateWrite<'_>> {
    let mut writes = Vec::new();
    for (call, after_commit) in history.iter().zip(lower_bounds) {
        let KvRequest::Write(operations) = &call.request else { continue };
        if call.response.is_none() && !operations.is_empty() {
            let keys = operations.iter().map(|operation| operation.key().clone()).collect();
            writes.push(IndeterminateWrite { operations, keys, after_commit, revision: None, is_placed: false });
        }
    }
    writes
}

/// Checks that all reads at the same commit index see the same revision.
fn check_one_revision_per_commit(completed: &[CompletedKvCall<'_>]) -> Result<(), LinearizabilityError> {
    for pair in completed.windows(2) {
        let (before, after) = (&pair[0], &pair[1]);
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
    // The finished call with the highest commit index so far, and that index.
    let mut latest: Option<(&RecordedKvCall, u64)> = None;
    let mut lower_bounds = vec![0; history.len()];
    for index in by_start {
        let call = &history[index];
        // Update `latest` with the calls that finished before this one started.
        while let Some(finished) = by_end.next_if(|finished| finished.end < call.start) {
            let commit = finished.response.as_ref().map_or(0, |response| response.commit);
            if latest.is_none_or(|(_, latest_commit)| latest_commit < commit) {
                latest = Some((finished, commit));
            }
        }
        let Some((before, commit)) = latest else { continue };
        lower_bounds[index] = commit;
        let Some(response) = &call.response else { continue };
        // Entries are acknowledged only once committed, so a write that starts later must get a later entry.
        let is_in_order = if call.request.is_read() { response.commit >= commit } else { response.commit > commit };
        if !is_in_order {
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
            let revision_before = if response.payload.is_change() { response.revision - 1 } else { response.revision };
            if model.revision < revision_before {
                return self.fill_gap(position, &model);
            }
            let is_model_ahead = model.revision > revision_before;
            let actual = model.execute(&call.request);
            if is_model_ahead || actual != response.payload {
                // The model's revision does not depend on which writes were placed, so no key can explain a wrong one.
                let conflict_keys = if is_model_ahead {
                    BTreeSet::new()
                } else {
                    find_conflict_keys(&call.request, &actual, &response.payload)
                };
                let message =
                    format!("{call:?}: at this position the model returns {actual:?} at revision {}", model.revision);
                return Err(LinearizationDeadEnd { position, error: LinearizabilityError(message), conflict_keys });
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
        let mut dead_end =
            LinearizationDeadEnd { position, error: LinearizabilityError(message), conflict_keys: BTreeSet::new() };
        if let Some(keys) = self.find_nogood(revision, model) {
            dead_end.conflict_keys.clone_from(keys);
            return Err(dead_end);
        }

        let mut tried: Vec<&[KvOperation]> = Vec::new();
        let mut conflicts = GapConflicts::default();
        for index in 0..self.indeterminate.len() {
            let write = &self.indeterminate[index];
            if !write.could_create(revision, commit) {
                continue;
            }
            let is_known_to_fail = tried.contains(&write.operations) || conflicts.rules_out(&write.keys);
            if is_known_to_fail {
                continue;
            }
            let keys = write.keys.clone();
            if write.is_placed {
                // This write could have filled the gap if it had not been placed earlier. Blame its keys, so that the
                // search reconsiders that earlier choice.
                conflicts.dependent.push(DependentConflict { blamed_keys: keys.clone(), candidate_keys: keys });
                continue;
            }

            tried.push(write.operations);
            self.attempts += 1;
            if self.attempts > MAX_ATTEMPTS {
                // Abort the search. This dead end has no keys, so it rules out every other candidate in earlier gaps.
                return Err(dead_end);
            }
            self.indeterminate[index].is_placed = true;
            let candidate_dead_end = match self.try_candidate(position, model, index) {
                Ok(()) => return Ok(()),
                Err(candidate_dead_end) => candidate_dead_end,
            };
            self.indeterminate[index].is_placed = false;

            conflicts.record(keys, candidate_dead_end.conflict_keys);
            // Report the error of the candidate that got furthest.
            if candidate_dead_end.position > dead_end.position {
                dead_end.position = candidate_dead_end.position;
                dead_end.error = candidate_dead_end.error;
            }
        }

        dead_end.conflict_keys = conflicts.responsible_keys();
        self.record_nogood(revision, model, &dead_end.conflict_keys);
        Err(dead_end)
    }

    /// Returns the keys of a known dead end at this revision, if `model` has those keys in the same state again.
    fn find_nogood(&self, revision: u64, model: &ReferenceKvStore) -> Option<&BTreeSet<Bytes>> {
        for (keys, hashes) in self.nogoods.get(&revision)? {
            if hashes.contains(&self.hash_state(model, keys)) {
                return Some(keys);
            }
        }
        None
    }

    fn record_nogood(&mut self, revision: u64, model: &ReferenceKvStore, keys: &BTreeSet<Bytes>) {
        let state_hash = self.hash_state(model, keys);
        let hashes_by_keys = self.nogoods.entry(revision).or_default();
        hashes_by_keys.entry(keys.clone()).or_default().insert(state_hash);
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
        let outcome = next.write(operations);
        let has_created_revision = outcome.is_ok() && next.revision != model.revision;
        if !has_created_revision {
            return Err(LinearizationDeadEnd::at_gap(position, keys.clone()));
        }

        let remaining = self.indeterminate.iter().filter(|write| !write.is_placed).map(|write| write.operations);
        if let Some(key) = self.constraints.find_unsatisfiable_key(&next, remaining) {
            return Err(LinearizationDeadEnd::at_gap(position, BTreeSet::from([key.clone()])));
        }
        self.replay_from(position, next)
    }

    /// Hashes the state of `keys` and the set of already placed writes that touch them.
    fn hash_state(&self, model: &ReferenceKvStore, keys: &BTreeSet<Bytes>) -> u64 {
        let mut hasher = DefaultHasher::new();
        for key in keys {
            model.get(key).hash(&mut hasher);
        }
        for (index, write) in self.indeterminate.iter().enumerate() {
            if write.is_placed && !write.keys.is_disjoint(keys) {
                index.hash(&mut hasher);
            }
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
            first_missing_key(actual, expected).or_else(|| first_missing_key(expected, actual)).into_iter().collect()
        }
        _ => BTreeSet::new(),
    }
}

/// Returns the key of the first entry in `left` that `right` lacks.
fn first_missing_key(left: &[(Bytes, VersionedValue)], right: &[(Bytes, VersionedValue)]) -> Option<Bytes> {
    left.iter().find(|entry| !right.contains(entry)).map(|(key, _)| Bytes::clone(key))
}
