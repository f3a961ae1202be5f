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

use super::inference::Clues;
use super::model::Model;
use super::{Answer, Call, NEVER, NotLinearizable, Question, Told};

/// Call counts for a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub changes: usize,
    pub refusals: usize,
    pub reads: usize,
    /// Number of indeterminate writes, and how many of them were applied.
    pub unknown: usize,
    pub unknown_done: usize,
}

/// Search budget: the maximum number of attempts to place an indeterminate write in a gap.
const TRIES: usize = 1_000_000;

struct Known<'a> {
    call: &'a Call,
    answer: &'a Answer,
}

/// A write whose outcome is unknown.
struct Unknown<'a> {
    operations: &'a [KvOperation],
    keys: BTreeSet<Bytes>,
    /// Exclusive lower bound on the write's commit index: this entry was acknowledged before the call started.
    behind: u64,
    /// The revision that the write created, if known because a read returned a value that only this write puts.
    made: Option<u64>,
    used: bool,
}

/// A dead end in the search, given the writes chosen so far.
struct Conflict {
    /// The position reached in the completed calls.
    at: usize,
    why: NotLinearizable,
    /// The keys that caused the conflict. Any choice that leaves their history unchanged reaches the same conflict.
    keys: BTreeSet<Bytes>,
}

/// A write that failed to fill a gap.
struct InVain {
    keys: BTreeSet<Bytes>,
    /// The write's keys, plus those of the resulting conflict.
    to_blame: BTreeSet<Bytes>,
}

struct Replay<'a> {
    clues: Clues,
    known: Vec<Known<'a>>,
    unknown: Vec<Unknown<'a>>,
    tries: usize,
    /// Hashes of known dead-end states, indexed by revision and key set.
    hopeless: BTreeMap<u64, BTreeMap<BTreeSet<Bytes>, HashSet<u64>>>,
}

/// Checks whether a history is linearizable.
pub fn check(history: &[Call]) -> Result<Summary, NotLinearizable> {
    let behind = real_time(history)?;
    let mut known: Vec<_> =
        history.iter().filter_map(|call| call.answer.as_ref().map(|answer| Known { call, answer })).collect();
    // Order the writes within an entry by revision. A no-op write follows the change that created its revision. Reads
    // observe whole entries, so they come last.
    known.sort_by_key(|Known { call, answer }| {
        (answer.commit, call.question.is_a_read(), answer.revision, !answer.told.is_a_change())
    });
    one_revision_in_each_place(&known)?;
    let lost: Vec<_> = history
        .iter()
        .zip(behind)
        .filter_map(|(call, behind)| match &call.question {
            Question::Write(operations) if call.answer.is_none() && !operations.is_empty() => {
                Some((operations.as_slice(), behind))
            }
            _ => None,
        })
        .collect();
    let mut summary = Summary { unknown: lost.len(), ..Summary::default() };
    for Known { call, answer } in &known {
        match (call.question.is_a_read(), answer.told.is_a_change()) {
            (true, _) => summary.reads += 1,
            (false, true) => summary.changes += 1,
            (false, false) => summary.refusals += 1,
        }
    }
    let writes: Vec<_> = lost.iter().map(|(operations, _)| *operations).collect();
    let clues = Clues::gather(known.iter().map(|known| (known.call, known.answer)), &writes);
    let unknown = lost.into_iter().map(|(operations, behind)| {
        let keys = operations.iter().map(|operation| operation.key().clone()).collect();
        Unknown { operations, keys, behind, made: clues.made_by(operations, &writes), used: false }
    });
    let unknown = unknown.collect();
    let mut replay = Replay { clues, known, unknown, tries: 0, hopeless: BTreeMap::new() };
    match replay.go(0, Model::default()) {
        Ok(()) => {
            summary.unknown_done = replay.unknown.iter().filter(|unknown| unknown.used).count();
            Ok(summary)
        }
        Err(Conflict { why, .. }) if replay.tries <= TRIES => Err(why),
        Err(Conflict { why, .. }) => Err(NotLinearizable(format!("undecided after {TRIES} tries: {}", why.0))),
    }
}

/// Checks that all reads at the same commit index see the same revision.
fn one_revision_in_each_place(known: &[Known<'_>]) -> Result<(), NotLinearizable> {
    for pair in known.windows(2) {
        let [before, after] = [&pair[0], &pair[1]];
        let both_read = before.call.question.is_a_read() && after.call.question.is_a_read();
        if both_read && before.answer.commit == after.answer.commit && before.answer.revision != after.answer.revision {
            let why = format!("{:?} and {:?} tell of two revisions in one place", before.call, after.call);
            return Err(NotLinearizable(why));
        }
    }
    Ok(())
}

/// Checks that a call that started after another one finished is ordered after it. Returns the lower bound on each
/// call's commit index.
fn real_time(history: &[Call]) -> Result<Vec<u64>, NotLinearizable> {
    let mut ends: Vec<_> = history.iter().filter(|call| call.ended != NEVER).collect();
    ends.sort_by_key(|call| call.ended);
    let mut begins: Vec<_> = (0..history.len()).collect();
    begins.sort_by_key(|index| history[*index].began);
    let mut ends = ends.into_iter().peekable();
    let mut latest: Option<(&Call, u64)> = None;
    let mut behind = vec![0; history.len()];
    for index in begins {
        let call = &history[index];
        while let Some(ended) = ends.next_if(|ended| ended.ended < call.began) {
            let commit = ended.answer.as_ref().map_or(0, |answer| answer.commit);
            if latest.is_none_or(|(_, latest)| latest < commit) {
                latest = Some((ended, commit));
            }
        }
        let Some((before, commit)) = latest else { continue };
        behind[index] = commit;
        let Some(answer) = &call.answer else { continue };
        // Entries are acknowledged only once committed, so a write that starts later must get a later entry.
        if answer.commit < commit || !call.question.is_a_read() && answer.commit == commit {
            return Err(NotLinearizable(format!("{call:?} began after {before:?} had ended, and stands before it")));
        }
    }
    Ok(behind)
}

impl Replay<'_> {
    /// Replays the completed calls, starting at index `at`.
    fn go(&mut self, mut at: usize, mut model: Model) -> Result<(), Conflict> {
        while let Some(Known { call, answer }) = self.known.get(at) {
            let revision_before = answer.revision - u64::from(answer.told.is_a_change());
            if model.revision < revision_before {
                return self.fill(at, &model);
            }
            let is_late = model.revision > revision_before;
            let told = model.answer(&call.question);
            if is_late || told != answer.told {
                let keys = if is_late { BTreeSet::new() } else { to_blame(&call.question, &told, &answer.told) };
                let why = format!("{call:?}: in this place the answer is {told:?} in revision {}", model.revision);
                return Err(Conflict { at, why: NotLinearizable(why), keys });
            }
            at += 1;
        }
        Ok(())
    }

    /// Fills a revision gap by searching for the indeterminate write that created the next revision.
    ///
    /// A wrong choice may surface much later. The search then retries only writes that touch the conflicting keys, and
    /// never revisits a dead end whose state differs only in other keys. These techniques are conflict-directed
    /// backjumping (Prosser, "Hybrid Algorithms for the Constraint Satisfaction Problem", 1993) and nogood learning
    /// (Dechter, "Enhancement Schemes for Constraint Processing", 1990).
    fn fill(&mut self, at: usize, model: &Model) -> Result<(), Conflict> {
        let Known { call, answer } = &self.known[at];
        let commit = answer.commit;
        let revision = model.revision + 1;
        let why = format!("{call:?}: revision {revision} before it was made by no call of this history");
        let mut conflict = Conflict { at, why: NotLinearizable(why), keys: BTreeSet::new() };
        let mut hopeless = self.hopeless.get(&revision).into_iter().flatten();
        if let Some((keys, _)) = hopeless.find(|(keys, pasts)| pasts.contains(&self.past(model, keys))) {
            conflict.keys.clone_from(keys);
            return Err(conflict);
        }
        let mut tried: Vec<&[KvOperation]> = Vec::new();
        // Key sets of conflicts that were independent of the candidate. Any other write that does not touch these keys
        // hits the same conflict.
        let mut lasting: Vec<BTreeSet<Bytes>> = Vec::new();
        let mut in_vain: Vec<InVain> = Vec::new();
        for index in 0..self.unknown.len() {
            let Unknown { operations, ref keys, behind, made, used } = self.unknown[index];
            let is_apart = |other: &BTreeSet<Bytes>| other.is_disjoint(keys);
            let is_elsewhere = made.is_some_and(|made| made != revision);
            if behind >= commit || is_elsewhere || tried.contains(&operations) || lasting.iter().any(is_apart) {
                continue;
            }
            let keys = keys.clone();
            if used {
                // This write could have filled the gap if it had not been placed earlier.
                in_vain.push(InVain { to_blame: keys.clone(), keys });
                continue;
            }
            tried.push(operations);
            self.tries += 1;
            if self.tries > TRIES {
                // A conflict with no keys stops every caller from trying alternatives, which aborts the search.
                return Err(conflict);
            }
            self.unknown[index].used = true;
            let result = self.take(at, model, index);
            let Err(found) = result else { return Ok(()) };
            self.unknown[index].used = false;
            if found.keys.is_disjoint(&keys) {
                lasting.push(found.keys);
            } else {
                in_vain.push(InVain { to_blame: &found.keys | &keys, keys });
            }
            if found.at > conflict.at {
                (conflict.at, conflict.why) = (found.at, found.why);
            }
        }
        in_vain.retain(|write| !lasting.iter().any(|lasting| lasting.is_disjoint(&write.keys)));
        conflict.keys = in_vain.into_iter().map(|write| write.to_blame).chain(lasting).flatten().collect();
        let past = self.past(model, &conflict.keys);
        self.hopeless.entry(revision).or_default().entry(conflict.keys.clone()).or_default().insert(past);
        Err(conflict)
    }

    /// Continues the replay, assuming that write `index` created the next revision.
    fn take(&mut self, at: usize, model: &Model, index: usize) -> Result<(), Conflict> {
        let Unknown { operations, ref keys, .. } = self.unknown[index];
        let mut next = model.clone();
        let keys = if next.write(operations).is_err() || next.revision == model.revision {
            keys.clone()
        } else {
            let left = self.unknown.iter().filter(|unknown| !unknown.used).map(|unknown| unknown.operations);
            match self.clues.broken(&next, left) {
                None => return self.go(at, next),
                Some(key) => BTreeSet::from([key.clone()]),
            }
        };
        Err(Conflict { at, why: NotLinearizable(String::new()), keys })
    }

    /// Hashes the state of `keys` and the set of already placed writes that touch them.
    fn past(&self, model: &Model, keys: &BTreeSet<Bytes>) -> u64 {
        let mut hasher = DefaultHasher::new();
        for key in keys {
            model.get(key).hash(&mut hasher);
        }
        let used = |(_, unknown): &(usize, &Unknown<'_>)| unknown.used && !unknown.keys.is_disjoint(keys);
        for (index, _) in self.unknown.iter().enumerate().filter(used) {
            index.hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Returns the keys responsible for a mismatched response. For a read, one differing key is enough.
fn to_blame(question: &Question, told: &Told, expected: &Told) -> BTreeSet<Bytes> {
    match (question, told, expected) {
        (Question::Write(operations), ..) => operations.iter().map(|operation| operation.key().clone()).collect(),
        (_, Told::Found(told), Told::Found(expected)) => {
            let differs = |one: &[(Bytes, _)], other: &[(Bytes, _)]| {
                one.iter().find(|found| !other.contains(found)).map(|(key, _)| Bytes::clone(key))
            };
            differs(told, expected).or_else(|| differs(expected, told)).into_iter().collect()
        }
        _ => BTreeSet::new(),
    }
}
