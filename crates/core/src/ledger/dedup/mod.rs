//! Request deduplication: caches write results so that a retried request returns its original result instead of being
//! applied again. The table is replicated state, so it survives leader changes and is included in snapshots.
//!
//! A busy cluster produces 1.5 million results within the one-minute retention period. At 190 bytes each in an ordered
//! map, they would exceed the 256 MiB limit and writes would be rejected. Only the newest results are therefore kept in
//! a map; the rest are stored in sorted runs (`compact_run.rs`) at 38 bytes each. Most requests are new, and Bloom
//! filters (`bloom_filter.rs`) rule out their IDs without searching the runs.

mod bloom_filter;
mod compact_run;
mod table;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::ledger::{Answer, Caller, Done, Expectation, KvOperation, KvResult, Refused, Stamp};
use image_cloud_base::protocol::rights::{ImageCommand, ImageDone};
use image_cloud_base::protocol::user::SIGNED_WITHIN_MS;
use serde::{Deserialize, Serialize};

use self::bloom_filter::Hash;
use self::table::AnswerTable;
use super::clock;

/// Minimum retention of a cached result, in milliseconds (60 s). A client that retries later must first check whether
/// its request was applied.
pub const ANSWERS_KEPT_MS: u64 = 60_000;

/// Minimum retention of the result of a command that was not added to an image's record, in milliseconds. Covers the
/// validity of the command's signature, whose timestamp may be two minutes ahead and is accepted for another two
/// minutes.
pub(super) const WITHOUT_TRACE_KEPT_MS: u64 = 2 * SIGNED_WITHIN_MS;

/// Time span covered by one generation, in milliseconds. A generation's results expire together.
const GENERATION_MS: u64 = 10_000;

/// Bytes charged per cached result, excluding per-operation results. The actual size is about 40 bytes in a run and up
/// to 190 in the map.
const ANSWER_BYTES: u64 = 64;

/// A hash of a request's contents: the first 8 bytes of its BLAKE3-256. It detects mistakes, not attacks: a client that
/// finds a collision gets the first request's result for the second.
type Content = u64;

/// The ID under which a result is cached: the request ID for an anonymous caller, or a hash of the caller and request
/// ID for an authenticated one.
type Id = [u8; 16];

/// A result's ID and the table that holds it. Anonymous callers choose arbitrary IDs, so they use a separate table to
/// prevent collisions with authenticated callers' hashes.
enum Key {
    OfAnyone(Id),
    OfKnown(Id),
}

/// Cached results, grouped into generations that expire as a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Answers {
    generations: VecDeque<Generation>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Generation {
    /// When the first result was added.
    begun: Stamp,
    /// When the last result was added.
    last: Stamp,
    /// Results for anonymous callers, keyed by request ID. The IDs are consecutive if a client numbers its requests.
    of_anyone: AnswerTable,
    /// Results for authenticated callers, keyed by a hash of the caller and request ID.
    of_known: AnswerTable,
}

/// A cached result and its request's fingerprint. The layout is optimized for the common case of a single operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// The released format fixtures use this type name.
#[serde(rename = "Kept")]
struct StoredAnswer {
    content: Content,
    commit: u64,
    revision: u64,
    outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Outcome {
    One(KvResult),
    /// `Arc<Vec<_>>` is one word. `Arc<[_]>` is a fat pointer and would enlarge every cached result.
    Several(Arc<Vec<KvResult>>),
    Refused(Box<Refused>),
    Image(Box<ImageDone>),
}

/// The outcome of looking up a request ID.
pub(super) enum Known {
    New,
    Answered(Answer),
    /// The ID was already used for a different request.
    OtherContent,
}

/// Hashes a write's operations. The request ID and the caller are excluded.
pub(super) fn content(operations: &[KvOperation]) -> Content {
    let mut hasher = blake3::Hasher::new();
    for operation in operations {
        match operation {
            KvOperation::Put { key, value, expires_in_ms } => {
                let expires = expires_in_ms.map_or([0; 8], |after| after.saturating_add(1).to_be_bytes());
                hash_fields(&mut hasher, 0, &[key, value, &expires]);
            }
            KvOperation::Delete { key } => hash_fields(&mut hasher, 1, &[key]),
            KvOperation::Require { key, expect } => match expect {
                Expectation::Absent => hash_fields(&mut hasher, 2, &[key]),
                Expectation::Present => hash_fields(&mut hasher, 3, &[key]),
                Expectation::ModRevision(revision) => hash_fields(&mut hasher, 4, &[key, &revision.to_be_bytes()]),
                Expectation::Value(value) => hash_fields(&mut hasher, 5, &[key, value]),
            },
            KvOperation::Add { key, by, floor: None } => hash_fields(&mut hasher, 6, &[key, &by.to_be_bytes()]),
            KvOperation::Add { key, by, floor: Some(floor) } => {
                hash_fields(&mut hasher, 7, &[key, &by.to_be_bytes(), &floor.to_be_bytes()]);
            }
        }
    }
    short_hash(&hasher)
}

/// Hashes a command's image and action. The terms, node and signature are excluded, because they may differ on a retry.
pub(super) fn content_of_image(command: &ImageCommand) -> Content {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&command.image.0);
    command.action.hash_into(&mut hasher);
    short_hash(&hasher)
}

fn short_hash(hasher: &blake3::Hasher) -> Content {
    let mut first = [0; 8];
    hasher.finalize_xof().fill(&mut first);
    Content::from_be_bytes(first)
}

impl Key {
    fn of(caller: Caller, request: RequestId) -> Key {
        let hashed = |parts: &[&[u8]]| {
            let mut hasher = blake3::Hasher::new();
            for part in parts {
                hasher.update(part);
            }
            let mut id = Id::default();
            hasher.update(&request.0).finalize_xof().fill(&mut id);
            Key::OfKnown(id)
        };
        match caller {
            Caller::Anyone => Key::OfAnyone(request.0),
            Caller::Administrator => hashed(&[&[1]]),
            Caller::User(user) => hashed(&[&[2], &user.0]),
        }
    }
}

/// Hashes the operation's tag followed by its length-prefixed fields, which makes the encoding unambiguous.
fn hash_fields(hasher: &mut blake3::Hasher, kind: u8, fields: &[&[u8]]) {
    hasher.update(&[kind]);
    for field in fields {
        hasher.update(&(field.len() as u64).to_be_bytes()).update(field);
    }
}

impl Answers {
    pub fn find(&self, caller: Caller, id: RequestId, content: Content) -> Known {
        let found = match Key::of(caller, id) {
            Key::OfAnyone(id) => self.find_in(&id, |generation| &generation.of_anyone),
            Key::OfKnown(id) => self.find_in(&id, |generation| &generation.of_known),
        };
        match found {
            None => Known::New,
            Some(kept) if kept.content != content => Known::OtherContent,
            Some(kept) => Known::Answered(kept.answer()),
        }
    }

    fn find_in(&self, id: &Id, table: impl Fn(&Generation) -> &AnswerTable) -> Option<StoredAnswer> {
        let hash = Hash::of(id);
        self.generations.iter().rev().find_map(|generation| table(generation).get(id, hash))
    }

    /// Caches the result of a request for which [`Answers::find`] returned a miss.
    pub fn keep(&mut self, now: Stamp, caller: Caller, id: RequestId, content: Content, answer: &Answer) {
        if self.generations.back().is_none_or(|last| now.0 - last.begun.0 >= GENERATION_MS) {
            self.generations.back_mut().into_iter().for_each(Generation::close);
            self.generations.push_back(Generation { begun: now, ..Generation::default() });
        }
        let Some(youngest) = self.generations.back_mut() else { return };
        youngest.last = now;
        let kept = StoredAnswer::new(content, answer);
        match Key::of(caller, id) {
            Key::OfAnyone(id) => youngest.of_anyone.insert(id, kept),
            Key::OfKnown(id) => youngest.of_known.insert(id, kept),
        }
    }

    /// Drops the generations whose newest result is older than `kept_ms` milliseconds.
    pub fn forget(&mut self, now: Stamp, kept_ms: u64) {
        let kept_for = clock::at_least(kept_ms);
        while self.generations.front().is_some_and(|oldest| oldest.last.0 + kept_for < now.0) {
            self.generations.pop_front();
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.generations
            .iter()
            .map(|generation| generation.of_anyone.size_bytes() + generation.of_known.size_bytes())
            .sum()
    }

    pub fn len(&self) -> usize {
        self.generations.iter().map(|generation| generation.of_anyone.len() + generation.of_known.len()).sum()
    }
}

impl Generation {
    fn close(&mut self) {
        self.of_anyone.close();
        self.of_known.close();
    }
}

impl StoredAnswer {
    fn size_bytes(&self) -> u64 {
        let results = match &self.outcome {
            Outcome::One(_) => 0,
            Outcome::Several(results) => size_of_val(results.as_slice()),
            Outcome::Refused(_) => size_of::<Refused>(),
            Outcome::Image(_) => size_of::<ImageDone>(),
        };
        ANSWER_BYTES + results as u64
    }

    fn new(content: Content, answer: &Answer) -> Self {
        let outcome = match &answer.outcome {
            Ok(Done::Kv(results)) if results.len() == 1 => Outcome::One(results[0]),
            Ok(Done::Kv(results)) => Outcome::Several(Arc::new(results.clone())),
            Ok(Done::Image(done)) => Outcome::Image(Box::new(*done)),
            // Results of user and inbox commands are never cached.
            Ok(Done::User | Done::Letter(_)) => Outcome::Several(Arc::default()),
            Err(refused) => Outcome::Refused(Box::new(*refused)),
        };
        StoredAnswer { content, commit: answer.commit, revision: answer.revision, outcome }
    }

    fn answer(&self) -> Answer {
        let outcome = match &self.outcome {
            Outcome::One(result) => Ok(Done::Kv(vec![*result])),
            Outcome::Several(results) => Ok(Done::Kv(results.as_ref().clone())),
            Outcome::Refused(refused) => Err(**refused),
            Outcome::Image(done) => Ok(Done::Image(**done)),
        };
        Answer { commit: self.commit, revision: self.revision, outcome }
    }
}
