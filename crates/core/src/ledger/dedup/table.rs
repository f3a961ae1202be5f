//! A map from ID to cached result. The newest results are in a memtable; the rest are in compact runs that use a fifth
//! of the memory.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::bloom_filter::{Filter, Hash};
use super::compact_run::Run;
use super::{Id, StoredAnswer};

/// Number of results per run. It may differ between replicas, because neither snapshots nor equality depend on run
/// boundaries.
const RUN_LENGTH: usize = if cfg!(test) { 4 } else { 1 << 11 };

/// Cached results by unique ID.
#[derive(Clone, Debug, Default)]
pub(super) struct AnswerTable {
    /// Each group has more runs than the next, which keeps the number of groups small.
    groups: Vec<Arc<Group>>,
    /// Results not yet flushed to a run. This B-tree uses five times the memory of a run, because sequential request
    /// IDs leave its nodes half empty.
    latest: OrdMap<Id, StoredAnswer>,
    size_bytes: u64,
}

/// Runs that share a Bloom filter. A single filter lookup rules out almost every new ID.
#[derive(Debug)]
struct Group {
    runs: Vec<Arc<Run>>,
    filter: Filter,
}

impl Group {
    fn of(runs: Vec<Arc<Run>>) -> Arc<Group> {
        let ids = || runs.iter().flat_map(|run| run.ids());
        let filter = Filter::of(ids().count(), ids().map(Hash::of));
        Arc::new(Group { runs, filter })
    }

    fn get(&self, id: &Id, hash: Hash) -> Option<StoredAnswer> {
        if !self.filter.may_have(hash) {
            return None;
        }
        self.runs.iter().find_map(|run| run.get(id))
    }
}

impl AnswerTable {
    pub fn get(&self, id: &Id, hash: Hash) -> Option<StoredAnswer> {
        self.latest.get(id).cloned().or_else(|| self.groups.iter().find_map(|group| group.get(id, hash)))
    }

    /// Inserts a result. `id` must not already be in the table.
    pub fn insert(&mut self, id: Id, answer: StoredAnswer) {
        debug_assert!(self.get(&id, Hash::of(&id)).is_none(), "an id has two answers");
        self.size_bytes += answer.size_bytes();
        self.latest.insert(id, answer);
        if self.latest.len() >= RUN_LENGTH {
            self.end_run();
            self.merge_groups(|last, before| before <= last);
        }
    }

    /// Merges all results into one group. Called after the last insert.
    pub fn close(&mut self) {
        self.end_run();
        self.merge_groups(|_, _| true);
    }

    /// Flushes the memtable into a new run.
    fn end_run(&mut self) {
        if !self.latest.is_empty() {
            let answers: Vec<(Id, StoredAnswer)> = std::mem::take(&mut self.latest).into_iter().collect();
            self.groups.push(Group::of(vec![Arc::new(Run::of(&answers))]));
        }
    }

    /// Merges the last group with its predecessors while `may_merge` returns `true`. The predicate receives the number
    /// of runs merged so far and the number of runs in the preceding group.
    fn merge_groups(&mut self, may_merge: impl Fn(usize, usize) -> bool) {
        let Some(last) = self.groups.pop() else { return };
        let mut runs = last.runs.clone();
        while let Some(before) = self.groups.pop_if(|before| may_merge(runs.len(), before.runs.len())) {
            runs.extend(before.runs.iter().cloned());
        }
        self.groups.push(if runs.len() > last.runs.len() { Group::of(runs) } else { last });
    }

    fn runs(&self) -> impl Iterator<Item = &Run> {
        self.groups.iter().flat_map(|group| &group.runs).map(Arc::as_ref)
    }

    pub fn len(&self) -> usize {
        self.runs().map(|run| run.ids().len()).sum::<usize>() + self.latest.len()
    }

    /// Approximate size of the results in bytes. Identical on every replica.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    #[cfg(test)]
    pub fn groups_and_runs(&self) -> (usize, usize) {
        (self.groups.len(), self.runs().count())
    }

    /// Iterates over all results in ID order. Results in runs are decoded lazily.
    fn in_order(&self) -> impl ExactSizeIterator<Item = (&Id, StoredAnswer)> {
        let in_runs =
            self.runs().flat_map(|run| (0..run.ids().len()).map(move |index| AnswerLocation::InRun { run, index }));
        let latest = self.latest.iter().map(|(id, answer)| AnswerLocation::Latest { id, answer });
        let mut all: Vec<AnswerLocation<'_>> = in_runs.chain(latest).collect();
        all.sort_unstable_by_key(|location| location.id());
        all.into_iter().map(|location| (location.id(), location.answer()))
    }
}

/// Where a result is stored.
enum AnswerLocation<'a> {
    InRun { run: &'a Run, index: usize },
    Latest { id: &'a Id, answer: &'a StoredAnswer },
}

impl<'a> AnswerLocation<'a> {
    fn id(&self) -> &'a Id {
        match self {
            AnswerLocation::InRun { run, index } => &run.ids()[*index],
            AnswerLocation::Latest { id, .. } => id,
        }
    }

    fn answer(&self) -> StoredAnswer {
        match self {
            AnswerLocation::InRun { run, index } => run.answer(*index),
            AnswerLocation::Latest { answer, .. } => (*answer).clone(),
        }
    }
}

impl PartialEq for AnswerTable {
    fn eq(&self, other: &AnswerTable) -> bool {
        self.in_order().eq(other.in_order())
    }
}

impl Eq for AnswerTable {}

/// Serialized as a single map in ID order, independent of run boundaries.
impl Serialize for AnswerTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.in_order())
    }
}

impl<'de> Deserialize<'de> for AnswerTable {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<AnswerTable, D::Error> {
        struct Read;
        impl<'de> Visitor<'de> for Read {
            type Value = AnswerTable;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("answers in the order of their ids")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<AnswerTable, A::Error> {
                let (mut runs, mut run) = (Vec::new(), Vec::<(Id, StoredAnswer)>::new());
                let (mut last, mut size_bytes) = (None, 0);
                while let Some((id, answer)) = access.next_entry::<Id, StoredAnswer>()? {
                    if last.replace(id).is_some_and(|last| last >= id) {
                        return Err(A::Error::custom("ids of answers are out of order"));
                    }
                    size_bytes += answer.size_bytes();
                    run.push((id, answer));
                    if run.len() >= RUN_LENGTH {
                        runs.push(Arc::new(Run::of(&run)));
                        run.clear();
                    }
                }
                if !run.is_empty() {
                    runs.push(Arc::new(Run::of(&run)));
                }
                let groups = if runs.is_empty() { Vec::new() } else { vec![Group::of(runs)] };
                Ok(AnswerTable { groups, latest: OrdMap::new(), size_bytes })
            }
        }
        from.deserialize_map(Read)
    }
}
