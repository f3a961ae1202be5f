//! Pure in-memory index of the log. Recent payloads are cached for replication and the state machine. For older
//! entries, only the location on disk is retained.
//!
//! On disk, the log consists of *segment* files. A segment holds *frames*, one per fsync, and a frame holds *records*,
//! each of which stores an entry or another change to the log. See `frame.rs`.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use openraft::EntryPayload;

use super::frame::{DecodedLogRecord, LogSegmentMetadata, invalid_data};
use crate::raft::types::{Entry, LogId, Payload, RaftCommand};

/// Capacity of the cache of recent entries.
const MAX_CACHE_BYTES: usize = 1 << 20;

/// Estimated memory overhead per entry and per operation, excluding keys and values.
const OVERHEAD_BYTES: usize = 256;

/// Estimated memory usage of an entry that is not a batch of ledger writes, such as a membership.
const NON_LEDGER_ENTRY_BYTES: usize = 4 * OVERHEAD_BYTES;

/// The log's vote, commit and purge positions, and entry locations.
#[derive(Debug, Default)]
pub struct InMemoryLogIndex {
    /// The current vote, and the last committed and last purged entries.
    pub checkpoint: LogSegmentMetadata,
    entries: VecDeque<IndexedLogEntry>,
    /// Only the newest entries have a cached payload: those in `entries[uncached_count..]`.
    uncached_count: usize,
    cached_bytes: usize,
}

#[derive(Debug)]
struct IndexedLogEntry {
    id: LogId,
    location: LogRecordLocation,
    /// Boxed because most entries are not cached.
    cached: Option<Box<CachedPayload>>,
}

#[derive(Debug)]
struct CachedPayload {
    payload: Payload,
    memory_bytes: usize,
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
                if let Some(previous) = self.entries.back()
                    && previous.id.index() + 1 != id.index()
                {
                    return Err(invalid_data(format!(
                        "entry {id} follows entry {}, leaving a hole in the log",
                        previous.id
                    )));
                }
                let location = LogRecordLocation::Segment(segment, offset + range.start..offset + range.end);
                self.entries.push_back(IndexedLogEntry { id, location, cached: None });
                // Recovery does not load payloads, so no entry is cached yet.
                self.uncached_count = self.entries.len();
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
        match self.entries.front() {
            Some(first) if first.id.index() != expected_index => Err(invalid_data(format!(
                "log starts at entry {}, but entries from index {expected_index} are missing",
                first.id
            ))),
            _ => Ok(()),
        }
    }

    /// Appends an entry, evicting the oldest cached payloads if the cache is over capacity.
    ///
    /// The entry's record occupies the bytes `range` of the unwritten frame with the number `frame`.
    pub fn append(&mut self, entry: Entry, frame: u64, range: Range<usize>) {
        let Entry { log_id: id, payload } = entry;
        let bytes = estimate_memory_usage(&payload);
        self.cached_bytes += bytes;
        self.entries.push_back(IndexedLogEntry {
            id,
            location: LogRecordLocation::Frame(frame, range),
            cached: Some(Box::new(CachedPayload { payload, memory_bytes: bytes })),
        });
        self.evict_oldest_payloads();
    }

    /// Evicts payloads until the cache is within its capacity, or no more can be evicted.
    fn evict_oldest_payloads(&mut self) {
        while self.cached_bytes > MAX_CACHE_BYTES {
            let Some(oldest) = self.entries.get_mut(self.uncached_count) else { break };
            // A payload stays cached until its frame is written, because it cannot be read from disk before that.
            if matches!(oldest.location, LogRecordLocation::Frame(..)) {
                break;
            }
            self.cached_bytes -= oldest.cached_bytes();
            oldest.cached = None;
            self.uncached_count += 1;
        }
    }

    /// Updates the locations of a frame's entries after the frame is written at `offset` in a segment.
    pub fn mark_frame_written(&mut self, frame: u64, segment: u64, offset: usize) {
        for entry in self.entries.iter_mut().rev() {
            match &entry.location {
                LogRecordLocation::Frame(frame_number, range) if *frame_number == frame => {
                    entry.location = LogRecordLocation::Segment(segment, offset + range.start..offset + range.end);
                }
                // This entry is in a later frame.
                LogRecordLocation::Frame(..) => {}
                // Frames are written in order, so all earlier entries are on disk too.
                LogRecordLocation::Segment(..) => break,
            }
        }
    }

    /// Removes all entries after the given one, or every entry if `None`.
    pub fn truncate_after(&mut self, last_to_keep: Option<LogId>) {
        while let Some(entry) = self.entries.back() {
            let is_retained = last_to_keep.is_some_and(|last| entry.id.index() <= last.index());
            if is_retained {
                break;
            }
            self.cached_bytes -= entry.cached_bytes();
            self.entries.pop_back();
        }
        self.uncached_count = self.uncached_count.min(self.entries.len());
    }

    /// Removes all entries up to and including `up_to`, which a snapshot covers.
    pub fn purge(&mut self, up_to: LogId) {
        while let Some(entry) = self.entries.front()
            && entry.id.index() <= up_to.index()
        {
            self.cached_bytes -= entry.cached_bytes();
            self.entries.pop_front();
            self.uncached_count = self.uncached_count.saturating_sub(1);
        }
        if self.checkpoint.purged.is_none_or(|purged| purged < up_to) {
            self.checkpoint.purged = Some(up_to);
        }
    }

    /// Returns the entries in `from..to` that fit in the byte limit. The first entry is returned regardless of its
    /// size.
    pub fn entries(&self, from: u64, to: u64, mut remaining_bytes: usize) -> Vec<(LogId, LogPayloadLookup)> {
        let start = self.position_of(from);
        let end = self.position_of(to).max(start);
        let mut selected = Vec::new();
        for entry in self.entries.range(start..end) {
            let record_bytes = entry.record_bytes();
            let is_first = selected.is_empty();
            if record_bytes > remaining_bytes && !is_first {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(record_bytes);
            selected.push((entry.id, entry.lookup()));
        }
        selected
    }

    /// Converts a log index into a position in `entries`, clamped to its bounds.
    fn position_of(&self, index: u64) -> usize {
        let first_index = self.entries.front().map_or(0, |entry| entry.id.index());
        let position = index.saturating_sub(first_index);
        position.min(self.entries.len() as u64) as usize
    }
}

impl IndexedLogEntry {
    fn cached_bytes(&self) -> usize {
        self.cached.as_ref().map_or(0, |cached| cached.memory_bytes)
    }

    fn record_bytes(&self) -> usize {
        match &self.location {
            LogRecordLocation::Frame(_, range) | LogRecordLocation::Segment(_, range) => range.len(),
        }
    }

    fn lookup(&self) -> LogPayloadLookup {
        if let Some(cached) = &self.cached {
            return LogPayloadLookup::InMemory(cached.payload.clone());
        }
        // Only written entries are evicted from the cache, so the `Frame` case does not occur.
        match &self.location {
            LogRecordLocation::Segment(segment, range) | LogRecordLocation::Frame(segment, range) => {
                LogPayloadLookup::OnDisk(*segment, range.clone())
            }
        }
    }
}

fn estimate_memory_usage(payload: &Payload) -> usize {
    let EntryPayload::Normal(RaftCommand::Ledger { writes, .. }) = payload else { return NON_LEDGER_ENTRY_BYTES };
    let mut bytes = OVERHEAD_BYTES;
    for write in writes.iter() {
        // A command without key-value operations counts as one operation.
        let operation_count = write.operations().len().max(1);
        bytes += operation_count * OVERHEAD_BYTES + write.size_bytes();
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of blank entries that fit into the cache.
    const CAPACITY: u64 = (MAX_CACHE_BYTES / NON_LEDGER_ENTRY_BYTES) as u64;

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(1, index)
    }

    /// Writes twice as many entries as fit, and checks that the newer half is cached.
    #[track_caller]
    fn assert_cache_fills(log: &mut InMemoryLogIndex) {
        let start = log.last_log_id().map_or(0, |last| last.index() + 1);
        let end = start + 2 * CAPACITY;
        for index in start..end {
            log.append(Entry { log_id: log_id(index), payload: Payload::Blank }, index, 0..1);
            log.mark_frame_written(index, 0, 0);
        }
        for (id, lookup) in log.entries(0, end, usize::MAX) {
            let is_cached = matches!(lookup, LogPayloadLookup::InMemory(_));
            assert_eq!(is_cached, id.index() >= end - CAPACITY, "entry {id}");
        }
    }

    #[test]
    fn cache_has_its_full_capacity_after_a_purge_and_a_truncation() {
        let mut log = InMemoryLogIndex::default();
        assert_cache_fills(&mut log);
        // Both cuts remove cached and uncached entries.
        log.purge(log_id(CAPACITY + 10));
        assert_cache_fills(&mut log);
        log.truncate_after(Some(log_id(2 * CAPACITY)));
        assert_cache_fills(&mut log);
    }

    #[test]
    fn read_stops_at_the_byte_limit_but_returns_at_least_one_entry() {
        let mut log = InMemoryLogIndex::default();
        for (index, range) in (0..).zip([0..10, 10..40, 40..60, 60..65]) {
            log.append(Entry { log_id: log_id(index), payload: Payload::Blank }, 1, range);
        }
        for (limit, expected) in [(0, vec![1]), (49, vec![1]), (50, vec![1, 2]), (55, vec![1, 2, 3])] {
            let indexes: Vec<u64> = log.entries(1, 9, limit).iter().map(|(id, _)| id.index()).collect();
            assert_eq!(indexes, expected, "{limit} bytes");
        }
    }
}
