//! The end of a node's log, in words for people.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, Term};

/// The most entries in one answer.
pub const ENTRIES_LIMIT: usize = 1000;

/// The last entries of a node's log
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogEnd {
    pub node: NodeId,
    /// Entries that the node knows to be committed
    pub commit: u64,
    /// Number of the first entry that was looked at; of the earlier ones nothing is said here
    pub from: u64,
    /// Entries in the log, with those that only a snapshot still has
    pub length: u64,
    /// The oldest first
    pub entries: Vec<LogEntry>,
}

/// An entry of the log
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogEntry {
    /// Its number, from 1
    pub entry: u64,
    /// The term of the leader that made it
    pub term: Term,
    /// What it does; which people and pictures it is about stays hidden
    pub does: String,
}
