//! Read-only access to the log files for `cloud-node log`. Safe to use while the node is running.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::frame::{invalid, read_entry};
use super::index::Found;
use super::segments;
use crate::raft::types::{Entry, LogId};

/// The contents of a log, as read from its segment files.
pub struct LogFiles {
    /// The commit position as of the last fsync. The node's in-memory position may be slightly ahead.
    pub committed: Option<LogId>,
    /// The last entry that was compacted into a snapshot.
    pub purged: Option<LogId>,
    pub entries: Vec<Entry>,
}

/// Reads the log in `directory`.
///
/// # Errors
/// Returns `InvalidData` if the log is corrupt, or any underlying I/O error.
pub fn read_files(directory: &Path) -> io::Result<LogFiles> {
    let segments::Recovered { segments, contents } = segments::read(directory)?;
    let read = |(log_id, found)| {
        let payload = match found {
            Found::InMemory(payload) => payload,
            Found::OnDisk(ordinal, range) => {
                let segment = segments.iter().find(|segment| segment.ordinal == ordinal);
                let segment = segment.ok_or_else(|| invalid(format!("there is no segment {ordinal}")))?;
                let mut record = vec![0; range.len()];
                segment.file.read_exact_at(&mut record, range.start as u64)?;
                read_entry(&record, &log_id)?
            }
        };
        Ok(Entry { log_id, payload })
    };
    let entries = contents.entries(0, u64::MAX, usize::MAX).into_iter().map(read).collect::<io::Result<_>>()?;
    let (committed, purged) = (contents.checkpoint.committed, contents.checkpoint.purged);
    Ok(LogFiles { committed, purged, entries })
}
