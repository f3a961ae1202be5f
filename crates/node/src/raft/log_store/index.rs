//! Pure in-memory index of the log. Recent payloads are cached for replication and the state machine. For older
//! entries, only the location on disk is retained.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use image_cloud_base::protocol::ledger::LedgerWriteCommand;
use openraft::EntryPayload;

use super::frame::{DecodedLogRecord, LogSegmentMetadata, invalid_data};
use crate::raft::types::{Entry, LogId, Payload, RaftCommand};

/// Capacity of the cache of recent entries.
const MAX_CACHE_BYTES: usize = 1 << 20;

/// Estimated memory overhead per entry and per operation, excluding keys and values.
const OVERHEAD_BYTES: usize = 256;

/// The log's vote, commit and purge positions, and entry locations.
#[derive(Debug, Default)]
pub struct InMemoryLogIndex {
    pub checkpoint: LogSegmentMetadata,
    entries: VecDeque<IndexedLogEntry>,
    /// Number of leading entries whose payloads are not cached.
    evicted_count: usize,
    cached_bytes: usize,
}

#[derive(Debug)]
struct IndexedLogEntry {
    id: LogId,
    location: LogRecordLocation,
    /// The cached payload and its size in memory. Boxed because most entries are not cached.
    payload: Option<Box<(Payload, usize)>>,
}

/// Location of an entry's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRecordLocation {
    /// In a frame that has not been written yet: frame number and byte range.
    Frame(u64, Range<usize>),
    /// In a segment file: segment number and byte range.
    Segment(u64, Range<usize>),
}

/// A cached payload, or the location to read it from.
#[derive(Debug)]
pub enum LogPayloadLookup {
    InMemory(Payload),
    /// Segment number and byte range.
    OnDisk(u64, Range<usize>),
}

impl InMemoryLogIndex {
    /// Creates an empty index from the checkpoint in a segment header.
    pub fn from_checkpoint(checkpoint: LogSegmentMetadata) -> InMemoryLogIndex {
        InMemoryLogIndex { checkpoint, ..InMemoryLogIndex::default() }
    }

    /// Returns the ID of the last entry, or of the last purged entry if the log is empty.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.id).or(self.checkpoint.purged)
    }

    /// Replays a record during recovery. `offset` is the position of the record's frame in the segment.
    ///
    /// # Errors
    /// Returns `InvalidData` if entry indexes are not contiguous.
    pub fn replay(&mut self, record: DecodedLogRecord, segment: u64, offset: usize) -> io::Result<()> {
        match record {
            DecodedLogRecord::Vote(vote) => self.checkpoint.vote = Some(vote),
            DecodedLogRecord::Committed(committed) => self.checkpoint.committed = Some(committed),
            DecodedLogRecord::TruncateAfter(last) => self.truncate_after(last),
            DecodedLogRecord::Purge(up_to) => self.purge(up_to),
            DecodedLogRecord::Entry(id, range) => {
                if let Some(previous) = self.entries.back().filter(|previous| previous.id.index() + 1 != id.index()) {
                    return Err(invalid_data(format!(
                        "entry {id} follows entry {}, leaving a hole in the log",
                        previous.id
                    )));
                }
                let location = LogRecordLocation::Segment(segment, offset + range.start..offset + range.end);
                self.entries.push_back(IndexedLogEntry { id, location, payload: None });
                self.evicted_count = self.entries.len();
            }
        }
        Ok(())
    }

    /// Checks that the first entry directly follows the last purged entry. A snapshot covers everything earlier.
    ///
    /// # Errors
    /// Returns `InvalidData` if there is a gap.
    pub fn check_first_index(&self) -> io::Result<()> {
        let expected_index = self.checkpoint.purged.map_or(0, |purged| purged.index() + 1);
        match self.entries.front().filter(|first| first.id.index() != expected_index) {
            Some(first) => Err(invalid_data(format!(
                "log starts at entry {}, but entries from index {expected_index} are missing",
                first.id
            ))),
            None => Ok(()),
        }
    }

    /// Appends an entry, evicting the oldest cached payloads if the cache is over capacity.
    pub fn append(&mut self, entry: Entry, frame: u64, range: Range<usize>) {
        let Entry { log_id: id, payload } = entry;
        let bytes = estimate_memory_usage(&payload);
        self.cached_bytes += bytes;
        self.entries.push_back(IndexedLogEntry {
            id,
            location: LogRecordLocation::Frame(frame, range),
            payload: Some(Box::new((payload, bytes))),
        });
        while self.cached_bytes > MAX_CACHE_BYTES {
            match self.entries.get_mut(self.evicted_count) {
                Some(IndexedLogEntry { location: LogRecordLocation::Segment(..), payload, .. }) => {
                    self.cached_bytes -= payload.take().map_or(0, |cached| cached.1);
                    self.evicted_count += 1;
                }
                _ => break,
            }
        }
    }

    /// Updates the locations of a frame's entries after the frame is written at `offset` in a segment.
    pub fn mark_frame_written(&mut self, frame: u64, segment: u64, offset: usize) {
        for entry in self.entries.iter_mut().rev() {
            match &entry.location {
                LogRecordLocation::Frame(frame_number, range) if *frame_number == frame => {
                    entry.location = LogRecordLocation::Segment(segment, offset + range.start..offset + range.end);
                }
                LogRecordLocation::Frame(..) => {}
                LogRecordLocation::Segment(..) => break,
            }
        }
    }

    /// Removes all entries after the given one, or every entry if `None`.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        while self.entries.back().is_some_and(|entry| last.is_none_or(|last| entry.id.index() > last.index())) {
            let removed = self.entries.pop_back();
            self.cached_bytes -= removed.map_or(0, |entry| entry.cached_bytes());
        }
        self.evicted_count = self.evicted_count.min(self.entries.len());
    }

    /// Removes all entries up to and including `up_to`, which a snapshot covers.
    pub fn purge(&mut self, up_to: LogId) {
        while self.entries.front().is_some_and(|entry| entry.id.index() <= up_to.index()) {
            let removed = self.entries.pop_front();
            self.cached_bytes -= removed.map_or(0, |entry| entry.cached_bytes());
            self.evicted_count = self.evicted_count.saturating_sub(1);
        }
        self.checkpoint.purged = self.checkpoint.purged.max(Some(up_to));
    }

    /// Returns the entries in `from..to` that fit in the byte limit. The first entry is returned regardless of its
    /// size.
    pub fn entries(&self, from: u64, to: u64, mut remaining_bytes: usize) -> Vec<(LogId, LogPayloadLookup)> {
        let first = self.entries.front().map_or(0, |entry| entry.id.index());
        let position = |index: u64| (index.saturating_sub(first).min(self.entries.len() as u64)) as usize;
        let range = position(from)..position(to).max(position(from));
        let fits = |(i, entry): &(usize, &IndexedLogEntry)| {
            let (LogRecordLocation::Frame(_, record_range) | LogRecordLocation::Segment(_, record_range)) =
                &entry.location;
            let is_first = *i == 0;
            let fits = record_range.len() <= remaining_bytes;
            remaining_bytes = remaining_bytes.saturating_sub(record_range.len());
            is_first || fits
        };
        self.entries.range(range).enumerate().take_while(fits).map(|(_, entry)| (entry.id, entry.lookup())).collect()
    }
}

impl IndexedLogEntry {
    fn cached_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, |cached| cached.1)
    }

    fn lookup(&self) -> LogPayloadLookup {
        match (&self.payload, &self.location) {
            (Some(cached), _) => LogPayloadLookup::InMemory(cached.0.clone()),
            (None, LogRecordLocation::Segment(segment, range) | LogRecordLocation::Frame(segment, range)) => {
                LogPayloadLookup::OnDisk(*segment, range.clone())
            }
        }
    }
}

fn estimate_memory_usage(payload: &Payload) -> usize {
    let EntryPayload::Normal(RaftCommand::Ledger { writes, .. }) = payload else { return 4 * OVERHEAD_BYTES };
    let write_size = |write: &LedgerWriteCommand| write.operations().len().max(1) * OVERHEAD_BYTES + write.size_bytes();
    OVERHEAD_BYTES + writes.iter().map(write_size).sum::<usize>()
}
