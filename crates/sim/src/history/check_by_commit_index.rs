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
//!
//! Trying every combination of candidates would take too long. Only a write to a conflict key can avoid a dead end, so
//! the search skips the other candidates. It also remembers each dead end, and gives up early if it gets there again.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use image_cloud_protocol::ledger::KvOperation;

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

/// The keys whose state caused a dead end. Any choice of candidates that leaves the history of these keys unchanged
/// reaches the same dead end.
type ConflictKeys = BTreeSet<Bytes>;

/// A replay that did not reach the end of the history.
struct ReplayFailure {
    /// The furthest call that the replay reached.
    furthest: UnexplainedCall,
    cause: FailureCause,
}

enum FailureCause {
    DeadEnd(ConflictKeys),
    /// The search has used up [`MAX_ATTEMPTS`], so it stops without a verdict.
    OutOfAttempts,
}

/// A call whose response the model could not reproduce.
struct UnexplainedCall {
    /// The index among the completed calls.
    position: usize,
    message: String,
}

/// The conflicts of the candidates that failed to fill one gap.
///
/// For example, a later read found `x = 2`, but the model has `x = 1`. The conflict key is `x`.
///
/// - If the candidate was `put y`, it had no effect on `x`: the conflict is *independent* of the candidate. `put z`
///   would fail in the same way, so every write that does not touch `x` is ruled out.
/// - If the candidate was `put x = 1`, it may have caused the conflict: the conflict is *dependent*, and rules out no
///   other write.
#[derive(Default)]
struct GapConflicts {
    independent: Vec<ConflictKeys>,
    dependent: Vec<DependentConflict>,
}

struct DependentConflict {
    candidate_keys: BTreeSet<Bytes>,
    conflict_keys: ConflictKeys,
}

impl GapConflicts {
    /// Records that a write to `candidate_keys` led to a dead end.
    fn record(&mut self, candidate_keys: BTreeSet<Bytes>, conflict_keys: ConflictKeys) {
        if conflict_keys.is_disjoint(&candidate_keys) {
            self.independent.push(conflict_keys);
        } else {
            self.dependent.push(DependentConflict { candidate_keys, conflict_keys });
        }
    }

    /// Records a write that could have filled this gap, had it not been placed in an earlier one. Its own keys count as
    /// the conflict keys, so that the search reconsiders that earlier choice.
    fn record_already_placed(&mut self, candidate_keys: BTreeSet<Bytes>) {
        let conflict_keys = candidate_keys.clone();
        self.dependent.push(DependentConflict { candidate_keys, conflict_keys });
    }

    /// Whether a write is certain to hit an independent conflict, because it touches none of that conflict's keys.
    fn rules_out(&self, candidate_keys: &BTreeSet<Bytes>) -> bool {
        self.independent.iter().any(|conflict_keys| conflict_keys.is_disjoint(candidate_keys))
    }

    /// Returns the conflict keys of the whole gap, which explain why every candidate failed. A dependent conflict is
    /// left out if its candidate would have hit an independent conflict anyway.
    fn combined(&self) -> ConflictKeys {
        let mut combined = ConflictKeys::new();
        for DependentConflict { candidate_keys, conflict_keys } in &self.dependent {
            if !self.rules_out(candidate_keys) {
                combined.extend(conflict_keys.union(candidate_keys).cloned());
            }
        }
        combined.extend(self.independent.iter().flatten().cloned());
        combined
    }
}

/// For each set of conflict keys, the hashes of those keys' states that have led to a dead end.
type DeadEndStates = BTreeMap<ConflictKeys, HashSet<u64>>;

/// Replays the completed calls on the model, and backtracks over the writes that could fill each gap.
struct HistoryReplaySearch<'a> {
    constraints: InferredWriteConstraints,
    completed: Vec<CompletedKvCall<'a>>,
    indeterminate: Vec<IndeterminateWrite<'a>>,
    attempts: usize,
    /// The dead ends found so far, by the revision of their gap.
    known_dead_ends: BTreeMap<u64, DeadEndStates>,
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
        let is_no_op = !response.payload.is_change();
        (response.commit, call.request.is_read(), response.revision, is_no_op)
    });
    check_one_revision_per_commit(&completed)?;

    let mut indeterminate = find_indeterminate_writes(history, lower_bounds);
    let mut stats = CallHistoryStats { unknown: indeterminate.len(), ..count_completed_calls(&completed) };

    let writes: Vec<_> = indeterminate.iter().map(|write| write.operations).collect();
    let constraints = InferredWriteConstraints::from_history(
        completed.iter().map(|completed| (completed.call, completed.response)),
        &writes,
    );
    for write in &mut indeterminate {
        write.revision = constraints.infer_revision(write.operations, &writes);
    }

    let mut replay =
        HistoryReplaySearch { constraints, completed, indeterminate, attempts: 0, known_dead_ends: BTreeMap::new() };
    if let Err(ReplayFailure { furthest, cause }) = replay.replay_from(0, ReferenceKvStore::default()) {
        let message = match cause {
            FailureCause::DeadEnd(_) => furthest.message,
            FailureCause::OutOfAttempts => format!("undecided after {MAX_ATTEMPTS} attempts: {}", furthest.message),
        };
        return Err(LinearizabilityError(message));
    }
    stats.unknown_applied = replay.indeterminate.iter().filter(|write| write.is_placed).count();
    Ok(stats)
}

fn count_completed_calls(completed: &[CompletedKvCall<'_>]) -> CallHistoryStats {
    let mut stats = CallHistoryStats::default();
    for CompletedKvCall { call, response } in completed {
        if call.request.is_read() {
            stats.reads += 1;
        } else if response.payload.is_change() {
            stats.changes += 1;
        } else {
            stats.rejections += 1;
        }
    }
    stats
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
    fn replay_from(&mut self, mut position: usize, mut model: ReferenceKvStore) -> Result<(), ReplayFailure> {
        while let Some(CompletedKvCall { call, response }) = self.completed.get(position) {
            let revision_before = if response.payload.is_change() { response.revision - 1 } else { response.revision };
            if model.revision < revision_before {
                return self.fill_gap(position, &model);
            }
            let is_model_ahead = model.revision > revision_before;
            let replayed = model.execute(&call.request);
            if is_model_ahead || replayed != response.payload {
                // The model's revision does not depend on which writes were placed, so no key can explain a wrong one.
                let conflict_keys = if is_model_ahead {
                    ConflictKeys::new()
                } else {
                    find_conflict_keys(&call.request, &replayed, &response.payload)
                };
                let message =
                    format!("{call:?}: at this position the model returns {replayed:?} at revision {}", model.revision);
                let furthest = UnexplainedCall { position, message };
                return Err(ReplayFailure { furthest, cause: FailureCause::DeadEnd(conflict_keys) });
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
    fn fill_gap(&mut self, position: usize, model: &ReferenceKvStore) -> Result<(), ReplayFailure> {
        let CompletedKvCall { call, response } = &self.completed[position];
        let commit = response.commit;
        let revision = model.revision + 1;
        let message = format!("{call:?}: no call in this history created the preceding revision {revision}");
        let mut furthest = UnexplainedCall { position, message };
        if let Some(conflict_keys) = self.find_known_dead_end(revision, model) {
            return Err(ReplayFailure { furthest, cause: FailureCause::DeadEnd(conflict_keys.clone()) });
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
            let candidate_keys = write.keys.clone();
            if write.is_placed {
                conflicts.record_already_placed(candidate_keys);
                continue;
            }

            tried.push(write.operations);
            self.attempts += 1;
            if self.attempts > MAX_ATTEMPTS {
                return Err(ReplayFailure { furthest, cause: FailureCause::OutOfAttempts });
            }
            self.indeterminate[index].is_placed = true;
            let cause = match self.model_after_candidate(model, index) {
                Err(conflict_keys) => FailureCause::DeadEnd(conflict_keys),
                Ok(next_model) => {
                    let Err(failure) = self.replay_from(position, next_model) else { return Ok(()) };
                    if failure.furthest.position > furthest.position {
                        furthest = failure.furthest;
                    }
                    failure.cause
                }
            };

            // The candidate has failed, so backtrack.
            self.indeterminate[index].is_placed = false;
            match cause {
                FailureCause::DeadEnd(conflict_keys) => conflicts.record(candidate_keys, conflict_keys),
                FailureCause::OutOfAttempts => return Err(ReplayFailure { furthest, cause }),
            }
        }

        let conflict_keys = conflicts.combined();
        self.record_dead_end(revision, model, &conflict_keys);
        Err(ReplayFailure { furthest, cause: FailureCause::DeadEnd(conflict_keys) })
    }

    /// Returns a copy of `model` with write `index` applied. Fails if the write creates no revision, or if a later read
    /// can no longer be satisfied.
    fn model_after_candidate(&self, model: &ReferenceKvStore, index: usize) -> Result<ReferenceKvStore, ConflictKeys> {
        let candidate = &self.indeterminate[index];
        let mut next_model = model.clone();
        let outcome = next_model.write(candidate.operations);
        let has_created_revision = outcome.is_ok() && next_model.revision != model.revision;
        if !has_created_revision {
            return Err(candidate.keys.clone());
        }

        let remaining = self.indeterminate.iter().filter(|write| !write.is_placed).map(|write| write.operations);
        if let Some(key) = self.constraints.find_unsatisfiable_key(&next_model, remaining) {
            return Err(ConflictKeys::from([key.clone()]));
        }
        Ok(next_model)
    }

    /// Returns the conflict keys of a known dead end at this revision, if `model` has them in the same state again.
    fn find_known_dead_end(&self, revision: u64, model: &ReferenceKvStore) -> Option<&ConflictKeys> {
        for (conflict_keys, hashes) in self.known_dead_ends.get(&revision)? {
            if hashes.contains(&self.hash_state(model, conflict_keys)) {
                return Some(conflict_keys);
            }
        }
        None
    }

    fn record_dead_end(&mut self, revision: u64, model: &ReferenceKvStore, conflict_keys: &ConflictKeys) {
        let state_hash = self.hash_state(model, conflict_keys);
        let states = self.known_dead_ends.entry(revision).or_default();
        states.entry(conflict_keys.clone()).or_default().insert(state_hash);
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

/// Returns the keys that make the model's response differ from the recorded one. For a read, one key is enough.
fn find_conflict_keys(request: &KvRequest, replayed: &KvResponsePayload, recorded: &KvResponsePayload) -> ConflictKeys {
    match (request, replayed, recorded) {
        (KvRequest::Write(operations), ..) => operations.iter().map(|operation| operation.key().clone()).collect(),
        (_, KvResponsePayload::Found(replayed), KvResponsePayload::Found(recorded)) => {
            first_missing_key(replayed, recorded)
                .or_else(|| first_missing_key(recorded, replayed))
                .into_iter()
                .collect()
        }
        _ => ConflictKeys::new(),
    }
}

/// Returns the key of the first entry in `left` that `right` lacks.
fn first_missing_key(left: &[(Bytes, VersionedValue)], right: &[(Bytes, VersionedValue)]) -> Option<Bytes> {
    left.iter().find(|entry| !right.contains(entry)).map(|(key, _)| Bytes::clone(key))
}
