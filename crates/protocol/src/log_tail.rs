//! A human-readable view of the tail of a node's log.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, Term};

/// Maximum number of entries per response.
pub const MAX_ENTRIES: usize = 1000;

/// The most recent entries in a node's log
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = LogEnd)]
pub struct LogTail {
    pub node: NodeId,
    /// Number of entries known to be committed
    pub commit: u64,
    /// Number of the first entry scanned; earlier entries are not covered
    pub from: u64,
    /// Total number of entries, including those compacted into a snapshot
    pub length: u64,
    /// The entries, oldest first
    pub entries: Vec<RaftLogEntrySummary>,
}

/// A log entry
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = LogEntry)]
pub struct RaftLogEntrySummary {
    /// The entry number, starting at 1
    pub entry: u64,
    /// The term in which the entry was created
    pub term: Term,
    /// Description of the entry, omitting the users and images involved
    pub does: String,
}
