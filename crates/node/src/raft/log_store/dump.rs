//! Read-only access to the log files for `cloud-node log`. Safe to use while the node is running.

use std::io;
use std::path::Path;

use image_cloud_base::platform::fs::read_exact_at;

use super::frame::{invalid_data, read_entry};
use super::index::LogPayloadLookup;
use super::segments;
use crate::raft::types::{Entry, LogId, Vote};

/// The contents of a log, as read from its segment files.
pub(crate) struct LogDump {
    /// The commit position as of the last fsync. The node's in-memory position may be slightly ahead.
    pub committed: Option<LogId>,
    /// The last entry that was compacted into a snapshot.
    pub purged: Option<LogId>,
    pub entries: Vec<Entry>,
}

/// Reads the vote stored with the log in `directory`. Fails like [`read_files`].
pub(crate) fn read_stored_vote(directory: &Path) -> io::Result<Option<Vote>> {
    Ok(segments::read(directory)?.index.checkpoint.vote)
}

/// Reads the log in `directory`.
///
/// # Errors
/// Returns `InvalidData` if the log is corrupt, or any underlying I/O error.
pub(crate) fn read_files(directory: &Path) -> io::Result<LogDump> {
    let segments::RecoveredLog { segments, index } = segments::read(directory)?;
    let mut entries = Vec::new();
    let all_indexes = 0..u64::MAX;
    let max_bytes = usize::MAX;
    for (log_id, lookup) in index.entries(all_indexes.start, all_indexes.end, max_bytes) {
        let payload = match lookup {
            LogPayloadLookup::InMemory(payload) => payload,
            LogPayloadLookup::OnDisk(segment_number, range) => {
                let segment = segments
                    .iter()
                    .find(|segment| segment.number == segment_number)
                    .ok_or_else(|| invalid_data(format!("segment {segment_number} not found")))?;
                let mut record = vec![0; range.len()];
                read_exact_at(&segment.file, &mut record, range.start as u64)?;
                read_entry(&record, &log_id)?
            }
        };
        entries.push(Entry { log_id, payload });
    }
    Ok(LogDump { committed: index.checkpoint.committed, purged: index.checkpoint.purged, entries })
}
