//! Stores the answers to writes, so that a repeated request gets its first answer and is not done again. The answers are replicated state:
//! they survive a change of leader and are part of snapshots.
//!
//! A busy cluster gives 1.5 million answers in the minute for which each is stored. In an ordered map an answer takes 190 bytes. All of
//! them together would exceed their limit of 256 MiB, and writes would be refused. So only the latest answers are in a map. The others are
//! in sorted runs (`run.rs`), at 38 bytes each. Most requests are new, so their ids are in none of the runs. Bloom filters show that
//! without a search (`filter.rs`).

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

/// How long an answer is stored at least, in milliseconds: 60 s. A client that tries again later than that must first find out whether its
/// request was done.
pub const ANSWERS_KEPT_MS: u64 = 60_000;

/// How long the ledger stores at least the answer to a command that left no trace in an image's record, in milliseconds. The command's
/// signature may be valid for that long: its date may be two minutes ahead, and it is accepted until two minutes after that date.
pub(super) const WITHOUT_TRACE_KEPT_MS: u64 = 2 * SIGNED_WITHIN_MS;

/// The span of time that a generation of answers covers, in milliseconds. The answers of a generation are forgotten together.
const GENERATION_MS: u64 = 10_000;

/// The bytes that are counted for an answer, without its results. It really takes some 40 bytes in a run, and up to 190 in the map of the
/// latest answers.
const ANSWER_BYTES: u64 = 64;

/// A hash of what a request asks for: the first 8 bytes of a BLAKE3-256. It guards against mistakes, not attacks: a client that finds two
/// requests with the same hash gets the first answer for its second request, too.
type Content = u64;

/// The id under which an answer is stored. For an anonymous caller it is the id of the request, for an authenticated caller a hash of the
/// caller and that id.
type Id = [u8; 16];

/// The id of an answer, and the table that it is in. Anonymous callers choose their ids freely. They have a table of their own, so that
/// none of these ids can meet the hash for an authenticated caller.
enum Key {
    OfAnyone(Id),
    OfKnown(Id),
}

/// The stored answers, in generations. Each generation is forgotten as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Answers {
    generations: VecDeque<Generation>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Generation {
    /// When the first answer was added.
    begun: Stamp,
    /// When the last answer was added.
    last: Stamp,
    /// Answers to anonymous callers, by the ids that they sent. If a client numbers its requests, these ids are consecutive.
    of_anyone: AnswerTable,
    /// Answers to authenticated callers, by a hash of the caller and the id.
    of_known: AnswerTable,
}

/// An answer as it is stored, with the hash of what its request asked for. Most commands have one operation, so the form for one result is
/// the smallest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// The lists of released forms know the type by this name.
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
    /// An `Arc<Vec<_>>` is one word. An `Arc<[_]>` also has a length, which would make every answer larger.
    Several(Arc<Vec<KvResult>>),
    Refused(Box<Refused>),
    Image(Box<ImageDone>),
}

/// Whether a request was answered before.
pub(super) enum Known {
    New,
    Answered(Answer),
    /// The id was used for a request that asked for something else.
    OtherContent,
}

/// Hashes the operations of a write. The id and the caller of the request are not part of the hash.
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

/// Hashes the image and the action of a command. Its terms, node and signature are not part of the hash, because they may differ when the
/// request is repeated.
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

/// Hashes the number of the operation's kind, then each field after its length. So different operations never give the hasher the same
/// bytes.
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

    /// Stores the answer to a request that [`Answers::find`] did not know.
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

    /// Forgets the generations whose youngest answer is older than `kept_ms` milliseconds.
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
            // The answers to commands on users and letters are never stored.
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
