//! Client-observed ledger histories and two linearizability checkers.
//!
//! [`by_index`] uses, and also validates, each response's commit index and revision. It is fast enough for long
//! histories. [`by_search`] uses only times and values. It is slow and only suits short histories.

pub mod by_index;
pub mod by_search;
mod inference;
pub mod model;

use std::fmt;

use bytes::Bytes;
use image_cloud_base::protocol::ledger::{KvOperation, KvResult, RefusedWhy};

/// The end time of a call that got no response.
pub const NEVER: u64 = u64::MAX;

/// One client call, from invocation to response. Times are in microseconds on a single clock.
#[derive(Clone, Debug)]
pub struct Call {
    pub client: usize,
    pub began: u64,
    pub ended: u64,
    pub question: Question,
    /// `None` if the outcome is unknown: the call may have been applied, may be applied later, or may never be.
    pub answer: Option<Answer>,
}

#[derive(Clone, Debug)]
pub enum Question {
    Write(Vec<KvOperation>),
    Get(Bytes),
    /// Lists all keys.
    List,
}

impl Question {
    /// Returns `true` if the request is read-only.
    pub fn is_a_read(&self) -> bool {
        !matches!(self, Question::Write(_))
    }
}

/// A response and its position in the log.
#[derive(Clone, Debug)]
pub struct Answer {
    pub commit: u64,
    pub revision: u64,
    pub told: Told,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    Done(Vec<KvResult>),
    /// The write was rejected. Holds the display text of the [`RefusedWhy`].
    Refused(String),
    /// The requested keys that exist, in key order.
    Found(Vec<(Bytes, Seen)>),
}

/// A value and its revision metadata.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Seen {
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
}

impl Told {
    /// Creates the payload for a write's outcome.
    pub fn written(outcome: Result<Vec<KvResult>, RefusedWhy>) -> Told {
        outcome.map_or_else(|why| Told::Refused(why.to_string()), Told::Done)
    }

    /// Creates the payload for a single-key read.
    pub fn found(key: &Bytes, seen: Option<Seen>) -> Told {
        Told::Found(seen.map(|seen| (key.clone(), seen)).into_iter().collect())
    }

    /// Returns `true` for a write that modified the store and therefore created a revision.
    pub fn is_a_change(&self) -> bool {
        let Told::Done(results) = self else { return false };
        results.iter().any(|result| !matches!(result, KvResult::AsExpected | KvResult::Deleted(false)))
    }
}

/// Describes why a history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotLinearizable(pub String);

impl fmt::Display for NotLinearizable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "not linearizable: {}", self.0)
    }
}
