//! Histories of the ledger, as its callers saw them. Two checks find out whether a single store, in one order of calls, explains them.
//!
//! [`by_index`] uses the commit index and the revision of each answer, and checks them, too. It is fast, for long histories.
//! [`by_search`] uses only times and values. It is slow, for short histories.

pub mod by_index;
pub mod by_search;
mod inference;
pub mod model;

use std::fmt;

use bytes::Bytes;
use image_cloud_base::protocol::ledger::{KvOperation, KvResult, RefusedWhy};

/// The end of a call that got no answer.
pub const NEVER: u64 = u64::MAX;

/// One call of a client, from its beginning to its answer, in microseconds on one clock.
#[derive(Clone, Debug)]
pub struct Call {
    pub client: usize,
    pub began: u64,
    pub ended: u64,
    pub question: Question,
    /// `None` if the outcome is unknown: the call may have been done, may still be done, or may never be.
    pub answer: Option<Answer>,
}

#[derive(Clone, Debug)]
pub enum Question {
    Write(Vec<KvOperation>),
    Get(Bytes),
    /// All keys.
    List,
}

impl Question {
    /// Whether the call never changes the store.
    pub fn is_a_read(&self) -> bool {
        !matches!(self, Question::Write(_))
    }
}

/// An answer, with its place in the log.
#[derive(Clone, Debug)]
pub struct Answer {
    pub commit: u64,
    pub revision: u64,
    pub told: Told,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    Done(Vec<KvResult>),
    /// The reason for which nothing was done, in the words of [`RefusedWhy`].
    Refused(String),
    /// Those of the requested keys that exist, in order.
    Found(Vec<(Bytes, Seen)>),
}

/// A value with its history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Seen {
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
}

impl Told {
    /// Returns the answer to a write.
    pub fn written(outcome: Result<Vec<KvResult>, RefusedWhy>) -> Told {
        outcome.map_or_else(|why| Told::Refused(why.to_string()), Told::Done)
    }

    /// Returns the answer to the read of one key.
    pub fn found(key: &Bytes, seen: Option<Seen>) -> Told {
        Told::Found(seen.map(|seen| (key.clone(), seen)).into_iter().collect())
    }

    /// Whether this answers a write that changed something, and so made a revision.
    pub fn is_a_change(&self) -> bool {
        let Told::Done(results) = self else { return false };
        results.iter().any(|result| !matches!(result, KvResult::AsExpected | KvResult::Deleted(false)))
    }
}

/// Why no single store explains the calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotLinearizable(pub String);

impl fmt::Display for NotLinearizable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "not linearizable: {}", self.0)
    }
}
