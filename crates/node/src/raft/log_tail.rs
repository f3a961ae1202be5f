//! The end of a log in words for people: of a running node, and of a directory.

use std::io;
use std::path::Path;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::log_tail::{LogEnd, LogEntry};
use image_cloud_core::election::RaftView;

use crate::raft::entry_display::described;
use crate::raft::log_store::{LogDisk, LogFiles, read_files};
use crate::raft::types::{Entry, position};

/// How many entries are read at once. Each may have a megabyte.
const READ_AT_ONCE: u64 = 16;

/// How many entries are looked at, if most of them only let the time go on.
const LOOKED_AT: u64 = 10_000;

/// Describes the last entries of a running node, at most `last`.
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
        // What came before is in a snapshot.
        let Some(first) = read.first() else { break };
        from = first.log_id.index();
        entries.extend(read.iter().rev().filter_map(|entry| described(entry, all)));
    }
    // What is applied here is committed. Of later entries, a majority may have others in their place.
    Ok(finished(node, view.applied, from, length, entries, last))
}

/// Describes the last entries in the log of a node's data directory, at most `last`. Changes nothing there, and the node may be running.
///
/// # Errors
/// I/O errors of the system; `InvalidData` if the log is damaged.
pub fn of_directory(directory: &Path, node: NodeId, last: usize, all: bool) -> io::Result<LogEnd> {
    let LogFiles { committed, purged, entries } = read_files(&directory.join("log"))?;
    let ends_at = entries.last().map(|entry: &Entry| entry.log_id).or(purged);
    let described = entries.iter().rev().filter_map(|entry| described(entry, all)).take(last).collect();
    let from = position(purged).length;
    Ok(finished(node, position(committed).length, from, position(ends_at).length, described, last))
}

/// `entries` are the last ones first, and may be too many. All behind entry number `from` were looked at.
fn finished(node: NodeId, commit: u64, from: u64, length: u64, mut entries: Vec<LogEntry>, last: usize) -> LogEnd {
    let is_full = entries.len() >= last;
    entries.truncate(last);
    entries.reverse();
    let from = entries.first().filter(|_| is_full).map_or(from + 1, |first| first.entry);
    LogEnd { node, commit, from, length, entries }
}
