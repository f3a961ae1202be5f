//! Human-readable tail of the Raft log, read from a running node or from a data directory.
//!
//! Entries are shown with numbers that start at 1, while Raft's indexes start at 0. Entries that only advance the
//! time of the ledger (the replicated state) are omitted unless `include_all` is set.

use std::io;
use std::path::Path;

use image_cloud_core::election::RaftView;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::log_tail::{LogTail, RaftLogEntrySummary};

use crate::raft::entry_display::describe_entry;
use crate::raft::log_store::{LogDump, WeakLogStore, read_files, read_stored_vote};
use crate::raft::types::{Entry, log_position};

/// Number of entries per read. An entry can be as large as a megabyte.
const READ_BATCH_SIZE: u64 = 16;

/// Bounds the scan when most entries only advance the ledger time and are filtered out.
const MAX_SCANNED_ENTRIES: u64 = 10_000;

/// Describes up to `limit` of the most recent log entries of a running node.
pub(super) async fn tail_from_running_node(
    log: &WeakLogStore,
    node: NodeId,
    view: &RaftView,
    limit: usize,
    include_all: bool,
) -> io::Result<LogTail> {
    let log_length = view.last_log.length;
    // Scan backward from the end of the log.
    let mut first_scanned_index = log_length;
    let mut entries = Vec::new();
    while entries.len() < limit && log_length - first_scanned_index < MAX_SCANNED_ENTRIES {
        let batch_start = first_scanned_index.saturating_sub(READ_BATCH_SIZE);
        let batch = log.entries(batch_start..first_scanned_index).await?;
        // An empty batch means that there are no earlier entries, or that they have been compacted into a snapshot.
        let Some(first) = batch.first() else { break };
        first_scanned_index = first.log_id.index();
        entries.extend(batch.iter().rev().filter_map(|entry| describe_entry(entry, include_all)));
    }
    // Report only the applied entries as committed, because this node's later entries may differ from the majority's.
    let commit = view.applied;
    Ok(build_tail(node, commit, first_scanned_index, log_length, entries, limit))
}

/// Describes up to `limit` of the most recent log entries in a data directory. Read-only, and safe to call while the
/// node is running.
///
/// # Errors
/// Returns `InvalidData` if the log is corrupt, or any underlying I/O error.
pub(crate) fn tail_from_directory(
    directory: &Path,
    node: NodeId,
    limit: usize,
    include_all: bool,
) -> io::Result<LogTail> {
    let LogDump { committed, purged, entries } = read_files(&directory.join("log"))?;
    // `purged` is the last entry that was compacted into a snapshot. If no entries remain, the log ends there.
    let last_log_id = entries.last().map(|entry: &Entry| entry.log_id).or(purged);
    let descriptions =
        entries.iter().rev().filter_map(|entry| describe_entry(entry, include_all)).take(limit).collect();
    let commit = log_position(committed).length;
    let first_scanned_index = log_position(purged).length;
    let log_length = log_position(last_log_id).length;
    Ok(build_tail(node, commit, first_scanned_index, log_length, descriptions, limit))
}

/// Describes the term and vote stored in a data directory. Read-only, and safe to call while the node is running.
pub(crate) fn describe_stored_vote(directory: &Path) -> io::Result<String> {
    // Bootstrapping stores a placeholder vote in term 0.
    let vote = read_stored_vote(&directory.join("log"))?.filter(|vote| vote.leader_id().term > 0);
    let Some(vote) = vote else { return Ok("term 0, no vote".to_owned()) };
    let term = vote.leader_id().term;
    let node = vote.leader_id().voted_for.node;
    let outcome = if vote.is_committed() { "elected leader" } else { "candidate" };
    Ok(format!("term {term}, vote for node {node} ({outcome})"))
}

/// Builds the result from `entries`, which is ordered newest first and may exceed the limit.
fn build_tail(
    node: NodeId,
    commit: u64,
    first_scanned_index: u64,
    log_length: u64,
    mut entries: Vec<RaftLogEntrySummary>,
    limit: usize,
) -> LogTail {
    let has_reached_limit = entries.len() >= limit;
    entries.truncate(limit);
    entries.reverse();
    let first_covered_number = match entries.first() {
        // The limit may have cut off scanned entries, so the tail covers nothing before its oldest entry.
        Some(oldest) if has_reached_limit => oldest.entry,
        // Convert the 0-based index to a 1-based entry number.
        _ => first_scanned_index + 1,
    };
    LogTail { node, commit, from: first_covered_number, length: log_length, entries }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::MemberId;
    use openraft::storage::RaftLogStorage;

    use super::*;
    use crate::raft::log_store::{LogStore, SEGMENT_BYTES};
    use crate::raft::types::Vote;

    #[tokio::test]
    async fn stored_term_and_vote_are_read_from_disk() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("log");
        std::fs::create_dir(&directory).unwrap();
        let mut log = LogStore::open(&directory, &root.path().join("begun"), SEGMENT_BYTES).unwrap();
        assert_eq!(describe_stored_vote(root.path()).unwrap(), "term 0, no vote");
        for (vote, expected) in [
            (Vote::new(3, MemberId::from(2)), "term 3, vote for node 2 (candidate)"),
            (Vote::new_committed(4, MemberId::from(1)), "term 4, vote for node 1 (elected leader)"),
        ] {
            log.save_vote(&vote).await.unwrap();
            assert_eq!(describe_stored_vote(root.path()).unwrap(), expected);
        }
    }
}
