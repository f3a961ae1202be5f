//! Human-readable tail of the Raft log, read from a running node or from a data directory.

use std::io;
use std::path::Path;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::log_tail::{LogEnd, LogEntry};
use image_cloud_core::election::RaftView;

use crate::raft::entry_display::described;
use crate::raft::log_store::{LogDisk, LogFiles, read_files};
use crate::raft::types::{Entry, position};

/// Number of entries per read. An entry can be as large as a megabyte.
const READ_AT_ONCE: u64 = 16;

/// Bounds the scan when most entries only advance the ledger time and are filtered out.
const LOOKED_AT: u64 = 10_000;

/// Describes up to `limit` of the most recent log entries of a running node.
pub(super) async fn of_running(
    log: &LogDisk,
    node: NodeId,
    view: &RaftView,
    last: usize,
    all: bool,
) -> io::Result<LogEnd> {
    let length = view.last_log.length;
    let (mut from, mut entries) = (length, Vec::new());
    while entries.len() < last && length - from < LOOKED_AT {
        let read = log.entries(from.saturating_sub(READ_AT_ONCE)..from).await?;
        // Earlier entries have been compacted into a snapshot.
        let Some(first) = read.first() else { break };
        from = first.log_id.index();
        entries.extend(read.iter().rev().filter_map(|entry| described(entry, all)));
    }
    // Applied entries are known to be committed. Later entries may conflict with the majority's log.
    Ok(finished(node, view.applied, from, length, entries, last))
}

/// Describes up to `limit` of the most recent log entries in a data directory. Read-only, and safe to call while the
/// node is running.
///
/// # Errors
/// Returns `InvalidData` if the log is corrupt, or any underlying I/O error.
pub fn of_directory(directory: &Path, node: NodeId, last: usize, all: bool) -> io::Result<LogEnd> {
    let LogFiles { committed, purged, entries } = read_files(&directory.join("log"))?;
    let ends_at = entries.last().map(|entry: &Entry| entry.log_id).or(purged);
    let described = entries.iter().rev().filter_map(|entry| described(entry, all)).take(last).collect();
    let from = position(purged).length;
    Ok(finished(node, position(committed).length, from, position(ends_at).length, described, last))
}

/// Builds the result from `entries`, which is ordered newest first and may exceed the limit. The scan covered all
/// entries after `from`.
fn finished(node: NodeId, commit: u64, from: u64, length: u64, mut entries: Vec<LogEntry>, last: usize) -> LogEnd {
    let is_full = entries.len() >= last;
    entries.truncate(last);
    entries.reverse();
    let from = entries.first().filter(|_| is_full).map_or(from + 1, |first| first.entry);
    LogEnd { node, commit, from, length, entries }
}
