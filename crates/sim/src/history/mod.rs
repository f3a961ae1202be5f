//! Client-observed ledger histories and two linearizability checkers.
//!
//! [`check_by_commit_index`] uses, and also validates, each response's commit index and revision. It is fast enough for
//! long histories. [`check_by_search`] uses only times and values. It is slow and only suits short histories.

pub mod check_by_commit_index;
pub mod check_by_search;
mod infer_writes;
pub mod reference_store;

use std::fmt;

use bytes::Bytes;
use image_cloud_protocol::ledger::{KvOperation, KvOperationResult, LedgerError};

/// The end time of a call that got no response.
pub const NEVER: u64 = u64::MAX;

/// One client call, from invocation to response. Times are in microseconds on a single clock.
#[derive(Clone, Debug)]
pub struct RecordedKvCall {
    pub client: usize,
    pub start: u64,
    pub end: u64,
    pub request: KvRequest,
    /// `None` if the outcome is unknown: the call may have been applied, may be applied later, or may never be.
    pub response: Option<KvResponse>,
}

#[derive(Clone, Debug)]
pub enum KvRequest {
    Write(Vec<KvOperation>),
    Get(Bytes),
    /// Lists all keys.
    List,
}

impl KvRequest {
    /// Returns `true` if the request is read-only.
    pub fn is_read(&self) -> bool {
        !matches!(self, KvRequest::Write(_))
    }
}

/// A response and its position in the log.
#[derive(Clone, Debug)]
pub struct KvResponse {
    /// The index of the log entry that holds the write, or of the last entry that the read saw. Starts at 1.
    pub commit: u64,
    /// The number of changes to the store, up to and including this call.
    pub revision: u64,
    pub payload: KvResponsePayload,
}

#[derive(Clone, Debug, PartialEq)]
pub enum KvResponsePayload {
    Applied(Vec<KvOperationResult>),
    /// The write was rejected. Holds the display text of the [`LedgerError`].
    Rejected(String),
    /// The requested keys that exist, in key order.
    Found(Vec<(Bytes, VersionedValue)>),
}

/// A value and its revision metadata.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct VersionedValue {
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    /// The number of puts since the key was created.
    pub version: u64,
}

impl KvResponsePayload {
    /// Creates the payload for a write's outcome.
    pub fn from_write(outcome: Result<Vec<KvOperationResult>, LedgerError>) -> KvResponsePayload {
        match outcome {
            Ok(results) => KvResponsePayload::Applied(results),
            Err(error) => KvResponsePayload::Rejected(error.to_string()),
        }
    }

    /// Creates the payload for a single-key read.
    pub fn from_get(key: &Bytes, value: Option<VersionedValue>) -> KvResponsePayload {
        KvResponsePayload::Found(value.map(|value| (key.clone(), value)).into_iter().collect())
    }

    /// Returns `true` for a write that modified the store and therefore created a revision.
    pub fn is_change(&self) -> bool {
        let KvResponsePayload::Applied(results) = self else { return false };
        results
            .iter()
            .any(|result| !matches!(result, KvOperationResult::AsExpected | KvOperationResult::Deleted(false)))
    }
}

/// Describes why a history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinearizabilityError(pub String);

impl fmt::Display for LinearizabilityError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "not linearizable: {}", self.0)
    }
}
