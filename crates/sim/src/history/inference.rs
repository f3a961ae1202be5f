//! Constraints that a history's completed calls impose on its indeterminate writes, used to prune the search.

use std::collections::BTreeMap;

use bytes::Bytes;
use image_cloud_base::protocol::ledger::KvOperation;

use super::model::Model;
use super::{Answer, Call, Question, Seen, Told};

/// Returns the keys that these operations set.
fn puts(operations: &[KvOperation]) -> impl Iterator<Item = &Bytes> {
    operations.iter().filter_map(|operation| match operation {
        KvOperation::Put { key, .. } | KvOperation::Add { key, .. } => Some(key),
        _ => None,
    })
}

/// Returns the keys that these operations delete.
fn deletes(operations: &[KvOperation]) -> impl Iterator<Item = &Bytes> {
    operations.iter().filter_map(|operation| match operation {
        KvOperation::Delete { key } => Some(key),
        _ => None,
    })
}

/// The known history of one key, in ascending revision order.
#[derive(Default)]
struct OfKey {
    /// The key's state at each revision where it was read.
    seen: BTreeMap<u64, Option<Seen>>,
    /// Revisions at which completed writes put the key (one per put) or deleted it.
    puts: Vec<u64>,
    deletes: Vec<u64>,
}

pub struct Clues {
    /// Revisions not created by any completed call.
    gaps: Vec<u64>,
    /// Maximum number of puts to one key within a single indeterminate write.
    puts_at_once: usize,
    keys: BTreeMap<Bytes, OfKey>,
}

/// Counts the revisions that are greater than `after` and at most `until`.
fn between(revisions: &[u64], after: u64, until: u64) -> usize {
    let not_after = |revision| revisions.partition_point(|other| *other <= revision);
    not_after(until).saturating_sub(not_after(after))
}

impl Clues {
    /// Builds the constraints from the completed calls, in revision order, and the indeterminate writes.
    pub fn gather<'a>(known: impl Iterator<Item = (&'a Call, &'a Answer)>, unknown: &[&[KvOperation]]) -> Clues {
        let puts_of = |operations, key| puts(operations).filter(|other| *other == key).count();
        let at_once = unknown.iter().flat_map(|operations| puts(operations).map(|key| puts_of(operations, key)));
        let mut clues = Clues { gaps: Vec::new(), puts_at_once: at_once.max().unwrap_or(0), keys: BTreeMap::new() };
        let mut last = 0;
        for (call, answer) in known {
            let revision = answer.revision;
            clues.gaps.extend(last + 1..revision + u64::from(!answer.told.is_a_change()));
            last = last.max(revision);
            match (&call.question, &answer.told) {
                (Question::Write(operations), told) if told.is_a_change() => {
                    puts(operations).for_each(|key| clues.key(key).puts.push(revision));
                    deletes(operations).for_each(|key| clues.key(key).deletes.push(revision));
                }
                (question, Told::Found(found)) => {
                    if let Question::Get(key) = question {
                        clues.key(key).seen.insert(revision, None);
                    }
                    for (key, seen) in found {
                        clues.key(key).seen.insert(revision, Some(seen.clone()));
                    }
                }
                _ => {}
            }
        }
        clues
    }

    fn key(&mut self, key: &Bytes) -> &mut OfKey {
        self.keys.entry(key.clone()).or_default()
    }

    /// Returns the revision that an indeterminate write created, if a read returned a value that no other indeterminate
    /// write puts.
    pub fn made_by(&self, operations: &[KvOperation], all: &[&[KvOperation]]) -> Option<u64> {
        operations.iter().find_map(|operation| {
            let KvOperation::Put { key, value, .. } = operation else { return None };
            let seen = self.keys.get(key)?.seen.values().flatten().find(|seen| seen.value == value)?;
            let may_put = |other: &KvOperation| {
                other == operation || matches!(other, KvOperation::Add { key: other, .. } if other == key)
            };
            let writers = all.iter().filter(|operations| operations.iter().any(may_put)).count();
            (writers == 1 && self.gaps.binary_search(&seen.mod_revision).is_ok()).then_some(seen.mod_revision)
        })
    }

    /// Finds a key that can no longer reach the state observed by its next read, even if the remaining indeterminate
    /// writes are applied before that read.
    pub fn broken<'a>(&self, model: &Model, left: impl Iterator<Item = &'a [KvOperation]> + Clone) -> Option<&Bytes> {
        let since = model.revision;
        let is_broken = |(key, of_key): &(&Bytes, &OfKey)| {
            let Some((seen_in, next)) = of_key.seen.range(since..).next() else { return false };
            let created = next.as_ref().map(|next| next.create_revision);
            match (model.get(key), next) {
                // The key is absent, but the next read shows that it already existed at this revision.
                (None, _) => created.is_some_and(|created| created <= since),
                (Some(now), Some(next)) if next.mod_revision <= since => now != next,
                // Each put increments the version.
                (Some(now), Some(next)) if next.create_revision <= since => {
                    let least = between(&of_key.puts, since, next.mod_revision);
                    let most = least + self.puts_at_once * between(&self.gaps, since, next.mod_revision);
                    let more = next.version.checked_sub(now.version);
                    now.create_revision != next.create_revision
                        || more.is_none_or(|more| !(least..=most).contains(&(more as usize)))
                }
                // The key must be deleted, and possibly recreated, before the next read.
                (Some(_), _) => {
                    let gone_by = created.unwrap_or(*seen_in);
                    let is_deleted = between(&of_key.deletes, since, gone_by) > 0;
                    let may_be = || {
                        between(&self.gaps, since, gone_by) > 0
                            && left.clone().flat_map(deletes).any(|other| other == *key)
                    };
                    !is_deleted && !may_be()
                }
            }
        };
        self.keys.iter().find(is_broken).map(|(key, _)| key)
    }
}
