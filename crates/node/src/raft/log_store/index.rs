//! Pure in-memory index of the log. Recent payloads are cached for replication and the state machine. For older
//! entries, only the location on disk is retained.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use image_cloud_base::protocol::ledger::Write;
use openraft::EntryPayload;

use super::frame::{Checkpoint, Record, invalid};
use crate::raft::types::{Command, Entry, LogId, Payload};

/// Capacity of the cache of recent entries.
const CACHE_BYTES: usize = 1 << 20;

/// Estimated memory overhead per entry and per operation, excluding keys and values.
const OVERHEAD_BYTES: usize = 256;

/// The log's vote, commit and purge positions, and entry locations.
#[derive(Debug, Default)]
pub struct Contents {
    pub checkpoint: Checkpoint,
    entries: VecDeque<IndexedEntry>,
    /// Number of leading entries whose payloads are not cached.
    on_disk_only: usize,
    cached_bytes: usize,
}

#[derive(Debug)]
struct IndexedEntry {
    id: LogId,
    location: Location,
    /// The cached payload and its size in memory. Boxed because most entries are not cached.
    payload: Option<Box<(Payload, usize)>>,
}

/// Location of an entry's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In a frame that has not been written yet: frame number and byte range.
    Frame(u64, Range<usize>),
    /// In a segment file: segment number and byte range.
    Segment(u64, Range<usize>),
}

/// A cached payload, or the location to read it from.
#[derive(Debug)]
pub enum Found {
    InMemory(Payload),
    /// Segment number and byte range.
    OnDisk(u64, Range<usize>),
}

impl Contents {
    /// Creates an empty index from the checkpoint in a segment header.
    pub fn begin(checkpoint: Checkpoint) -> Contents {
        Contents { checkpoint, ..Contents::default() }
    }

    /// Returns the ID of the last entry, or of the last purged entry if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.entries.back().map(|kept| kept.id).or(self.checkpoint.purged)
    }

    /// Replays a record during recovery. `offset` is the position of the record's frame in the segment.
    ///
    /// # Errors
    /// Returns `InvalidData` if entry indexes are not contiguous.
    pub fn replay(&mut self, record: Record, segment: u64, offset: usize) -> io::Result<()> {
        match record {
            Record::Vote(vote) => self.checkpoint.vote = Some(vote),
            Record::Committed(committed) => self.checkpoint.committed = Some(committed),
            Record::TruncateAfter(last) => self.truncate_after(last),
            Record::Purge(upto) => self.purge(upto),
            Record::Entry(id, range) => {
                if let Some(before) = self.entries.back().filter(|before| before.id.index() + 1 != id.index()) {
                    return Err(invalid(format!(
                        "entry {id} stands behind entry {}: there is a hole in the log",
                        before.id
                    )));
                }
                let location = Location::Segment(segment, offset + range.start..offset + range.end);
                self.entries.push_back(IndexedEntry { id, location, payload: None });
                self.on_disk_only = self.entries.len();
            }
        }
        Ok(())
    }

    /// Checks that the first entry directly follows the last purged entry. A snapshot covers everything earlier.
    ///
    /// # Errors
    /// Returns `InvalidData` if there is a gap.
    pub fn check_beginning(&self) -> io::Result<()> {
        let begins = self.checkpoint.purged.map_or(0, |purged| purged.index() + 1);
        match self.entries.front().filter(|first| first.id.index() != begins) {
            Some(first) => {
                Err(invalid(format!("the log begins with entry {}, those from {begins} on are missing", first.id)))
            }
            None => Ok(()),
        }
    }

    /// Appends an entry, evicting the oldest cached payloads if the cache is over capacity.
    pub fn append(&mut self, entry: Entry, frame: u64, range: Range<usize>) {
        let Entry { log_id: id, payload } = entry;
        let bytes = bytes_in_memory(&payload);
        self.cached_bytes += bytes;
        self.entries.push_back(IndexedEntry {
            id,
            location: Location::Frame(frame, range),
            payload: Some(Box::new((payload, bytes))),
        });
        while self.cached_bytes > CACHE_BYTES {
            match self.entries.get_mut(self.on_disk_only) {
                Some(IndexedEntry { location: Location::Segment(..), payload, .. }) => {
                    self.cached_bytes -= payload.take().map_or(0, |cached| cached.1);
                    self.on_disk_only += 1;
                }
                _ => break,
            }
        }
    }

    /// Updates the locations of a frame's entries after the frame is written at `offset` in a segment.
    pub fn frame_written(&mut self, frame: u64, segment: u64, offset: usize) {
        for kept in self.entries.iter_mut().rev() {
            match &kept.location {
                Location::Frame(number, range) if *number == frame => {
                    kept.location = Location::Segment(segment, offset + range.start..offset + range.end);
                }
                Location::Frame(..) => {}
                Location::Segment(..) => break,
            }
        }
    }

    /// Removes all entries after the given one, or every entry if `None`.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        while self.entries.back().is_some_and(|kept| last.is_none_or(|last| kept.id.index() > last.index())) {
            let gone = self.entries.pop_back();
            self.cached_bytes -= gone.map_or(0, |kept| kept.cached_bytes());
        }
        self.on_disk_only = self.on_disk_only.min(self.entries.len());
    }

    /// Removes all entries up to and including `upto`, which a snapshot covers.
    pub fn purge(&mut self, upto: LogId) {
        while self.entries.front().is_some_and(|kept| kept.id.index() <= upto.index()) {
            let gone = self.entries.pop_front();
            self.cached_bytes -= gone.map_or(0, |kept| kept.cached_bytes());
            self.on_disk_only = self.on_disk_only.saturating_sub(1);
        }
        self.checkpoint.purged = self.checkpoint.purged.max(Some(upto));
    }

    /// Returns the entries in `from..to` that fit in the byte limit. The first entry is returned regardless of its
    /// size.
    pub fn entries(&self, from: u64, to: u64, mut bytes: usize) -> Vec<(LogId, Found)> {
        let first = self.entries.front().map_or(0, |kept| kept.id.index());
        let place = |index: u64| (index.saturating_sub(first).min(self.entries.len() as u64)) as usize;
        let range = place(from)..place(to).max(place(from));
        let fits = |(number, kept): &(usize, &IndexedEntry)| {
            let (Location::Frame(_, place) | Location::Segment(_, place)) = &kept.location;
            let is_first = *number == 0;
            let fits = place.len() <= bytes;
            bytes = bytes.saturating_sub(place.len());
            is_first || fits
        };
        self.entries.range(range).enumerate().take_while(fits).map(|(_, kept)| (kept.id, kept.found())).collect()
    }
}

impl IndexedEntry {
    fn cached_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, |cached| cached.1)
    }

    fn found(&self) -> Found {
        match (&self.payload, &self.location) {
            (Some(cached), _) => Found::InMemory(cached.0.clone()),
            (None, Location::Segment(segment, range) | Location::Frame(segment, range)) => {
                Found::OnDisk(*segment, range.clone())
            }
        }
    }
}

fn bytes_in_memory(payload: &Payload) -> usize {
    let EntryPayload::Normal(Command::Ledger { writes, .. }) = payload else { return 4 * OVERHEAD_BYTES };
    let bytes = |write: &Write| write.operations().len().max(1) * OVERHEAD_BYTES + write.size_bytes();
    OVERHEAD_BYTES + writes.iter().map(bytes).sum::<usize>()
}
