//! A map from ID to cached result. The newest results are in a memtable; the rest are in compact runs that use a fifth
//! of the memory.
//!
//! A full memtable is flushed into a sorted, immutable *run*. Runs form *groups* that share a Bloom filter, and groups
//! are merged as they accumulate, so that a lookup checks only a few filters.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::bloom_filter::{BloomFilter, RequestIdHash};
use super::compact_run::SortedDedupRun;
use super::{CachedWriteResult, DedupId};

/// Number of results per run. It may differ between replicas, because neither snapshots nor equality depend on run
/// boundaries.
const RUN_LENGTH: usize = if cfg!(test) { 4 } else { 1 << 11 };

/// Cached results by unique ID.
#[derive(Clone, Debug, Default)]
pub(super) struct DedupResultStore {
    /// Each group has more runs than the next, which keeps the number of groups small.
    groups: Vec<Arc<DedupRunGroup>>,
    /// Results not yet flushed to a run. This B-tree uses five times the memory of a run, because sequential request
    /// IDs leave its nodes half empty.
    memtable: OrdMap<DedupId, CachedWriteResult>,
    size_bytes: u64,
}

/// Runs that share a Bloom filter. A single filter lookup rules out almost every new ID.
#[derive(Debug)]
struct DedupRunGroup {
    runs: Vec<Arc<SortedDedupRun>>,
    filter: BloomFilter,
}

/// How far back a merge reaches, starting from the last group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MergeScope {
    /// Stops at a group with more runs than have been merged so far. This works like the carry in a binary counter, so
    /// the number of groups grows only logarithmically.
    UntilLargerGroup,
    AllGroups,
}

impl DedupRunGroup {
    fn new(runs: Vec<Arc<SortedDedupRun>>) -> Arc<DedupRunGroup> {
        let ids = || runs.iter().flat_map(|run| run.ids());
        let filter = BloomFilter::new(ids().count(), ids().map(RequestIdHash::new));
        Arc::new(DedupRunGroup { runs, filter })
    }

    fn get(&self, id: &DedupId, hash: RequestIdHash) -> Option<CachedWriteResult> {
        if !self.filter.may_contain(hash) {
            return None;
        }
        self.runs.iter().find_map(|run| run.get(id))
    }
}

impl DedupResultStore {
    pub fn get(&self, id: &DedupId, hash: RequestIdHash) -> Option<CachedWriteResult> {
        if let Some(result) = self.memtable.get(id) {
            return Some(result.clone());
        }
        self.groups.iter().find_map(|group| group.get(id, hash))
    }

    /// Inserts a result. `id` must not already be in the table.
    pub fn insert(&mut self, id: DedupId, result: CachedWriteResult) {
        debug_assert!(self.get(&id, RequestIdHash::new(&id)).is_none(), "duplicate ID in result table");
        self.size_bytes += result.size_bytes();
        self.memtable.insert(id, result);
        if self.memtable.len() >= RUN_LENGTH {
            self.flush_memtable();
            self.merge_groups(MergeScope::UntilLargerGroup);
        }
    }

    /// Merges all results into one group. Called after the last insert.
    pub fn close(&mut self) {
        self.flush_memtable();
        self.merge_groups(MergeScope::AllGroups);
    }

    /// Flushes the memtable into a new run.
    fn flush_memtable(&mut self) {
        if !self.memtable.is_empty() {
            let memtable = std::mem::take(&mut self.memtable);
            let entries: Vec<(DedupId, CachedWriteResult)> = memtable.into_iter().collect();
            let run = Arc::new(SortedDedupRun::from_sorted(&entries));
            self.groups.push(DedupRunGroup::new(vec![run]));
        }
    }

    /// Merges the last group with the groups before it.
    fn merge_groups(&mut self, scope: MergeScope) {
        let Some(last) = self.groups.pop() else { return };
        let mut runs = last.runs.clone();
        while let Some(previous) = self.groups.last() {
            if scope == MergeScope::UntilLargerGroup && previous.runs.len() > runs.len() {
                break;
            }
            runs.extend(previous.runs.iter().cloned());
            self.groups.pop();
        }
        // If nothing was merged, the last group is reused, which saves rebuilding its filter.
        let has_merged = runs.len() > last.runs.len();
        let group = if has_merged { DedupRunGroup::new(runs) } else { last };
        self.groups.push(group);
    }

    fn runs(&self) -> impl Iterator<Item = &SortedDedupRun> {
        self.groups.iter().flat_map(|group| &group.runs).map(Arc::as_ref)
    }

    pub fn len(&self) -> usize {
        self.runs().map(|run| run.ids().len()).sum::<usize>() + self.memtable.len()
    }

    /// Approximate size of the results in bytes. Identical on every replica.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    #[cfg(test)]
    pub fn group_and_run_counts(&self) -> (usize, usize) {
        (self.groups.len(), self.runs().count())
    }

    /// Iterates over all results in ID order. Results in runs are decoded lazily.
    fn iter_sorted(&self) -> impl ExactSizeIterator<Item = (&DedupId, CachedWriteResult)> {
        let mut locations = Vec::with_capacity(self.len());
        for run in self.runs() {
            for index in 0..run.ids().len() {
                locations.push(DedupResultLocation::InRun { run, index });
            }
        }
        for (id, result) in &self.memtable {
            locations.push(DedupResultLocation::InMemtable { id, result });
        }
        locations.sort_unstable_by_key(|location| location.id());
        locations.into_iter().map(|location| (location.id(), location.result()))
    }
}

/// Where a result is stored.
enum DedupResultLocation<'a> {
    InRun { run: &'a SortedDedupRun, index: usize },
    InMemtable { id: &'a DedupId, result: &'a CachedWriteResult },
}

impl<'a> DedupResultLocation<'a> {
    fn id(&self) -> &'a DedupId {
        match self {
            DedupResultLocation::InRun { run, index } => &run.ids()[*index],
            DedupResultLocation::InMemtable { id, .. } => id,
        }
    }

    fn result(&self) -> CachedWriteResult {
        match self {
            DedupResultLocation::InRun { run, index } => run.result_at(*index),
            DedupResultLocation::InMemtable { result, .. } => (*result).clone(),
        }
    }
}

impl PartialEq for DedupResultStore {
    fn eq(&self, other: &DedupResultStore) -> bool {
        self.iter_sorted().eq(other.iter_sorted())
    }
}

impl Eq for DedupResultStore {}

/// Serialized as a single map in ID order, independent of run boundaries.
impl Serialize for DedupResultStore {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter_sorted())
    }
}

impl<'de> Deserialize<'de> for DedupResultStore {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DedupResultStore, D::Error> {
        struct DedupStoreVisitor;
        impl<'de> Visitor<'de> for DedupStoreVisitor {
            type Value = DedupResultStore;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a map of cached results sorted by ID")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<DedupResultStore, A::Error> {
                let mut runs = Vec::new();
                let mut next_run = Vec::new();
                let mut last_id = None;
                let mut size_bytes = 0;
                while let Some((id, result)) = access.next_entry::<DedupId, CachedWriteResult>()? {
                    if last_id.is_some_and(|last_id| last_id >= id) {
                        return Err(A::Error::custom("cached results are not sorted by ID"));
                    }
                    last_id = Some(id);
                    size_bytes += result.size_bytes();
                    next_run.push((id, result));
                    if next_run.len() >= RUN_LENGTH {
                        runs.push(Arc::new(SortedDedupRun::from_sorted(&next_run)));
                        next_run.clear();
                    }
                }
                if !next_run.is_empty() {
                    runs.push(Arc::new(SortedDedupRun::from_sorted(&next_run)));
                }
                let groups = if runs.is_empty() { Vec::new() } else { vec![DedupRunGroup::new(runs)] };
                Ok(DedupResultStore { groups, memtable: OrdMap::new(), size_bytes })
            }
        }
        deserializer.deserialize_map(DedupStoreVisitor)
    }
}
