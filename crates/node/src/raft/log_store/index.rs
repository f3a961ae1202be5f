//! The contents of the log, and where each entry stands: **pure**. The latest entries are in memory, for the followers and the state
//! machine. Of the older ones only the place on disk is kept.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use image_cloud_base::protocol::ledger::Write;
use openraft::EntryPayload;

use super::frame::{Checkpoint, Record, invalid};
use crate::raft::types::{Command, Entry, LogId, Payload};

/// How many bytes of the latest entries are kept in memory.
const CACHE_BYTES: usize = 1 << 20;

/// The estimated memory of an entry, and of each operation in it, in addition to its keys and values.
const OVERHEAD_BYTES: usize = 256;

/// The vote, the entries and the positions of a log.
#[derive(Debug, Default)]
pub struct Contents {
    pub checkpoint: Checkpoint,
    entries: VecDeque<IndexedEntry>,
    /// How many entries, from the first on, are on disk only.
    on_disk_only: usize,
    cached_bytes: usize,
}

#[derive(Debug)]
struct IndexedEntry {
    id: LogId,
    location: Location,
    /// The payload and its size in memory; `None` if it is on disk only. Boxed, because most entries are on disk only.
    payload: Option<Box<(Payload, usize)>>,
}

/// The place of an entry's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In a frame that is not on disk yet: the frame's number, and the bytes within it.
    Frame(u64, Range<usize>),
    /// In a segment: its ordinal, and the bytes within it.
    Segment(u64, Range<usize>),
}

/// Where the payload of an entry was found.
#[derive(Debug)]
pub enum Found {
    InMemory(Payload),
    /// In the segment with this ordinal, at these bytes.
    OnDisk(u64, Range<usize>),
}

impl Contents {
    /// Starts from the checkpoint at the beginning of a segment, without entries.
    pub fn begin(checkpoint: Checkpoint) -> Contents {
        Contents { checkpoint, ..Contents::default() }
    }

    /// The last entry, or the last purged one if there are no entries.
    pub fn last(&self) -> Option<LogId> {
        self.entries.back().map(|kept| kept.id).or(self.checkpoint.purged)
    }

    /// Repeats the step of one record, read at the start from the frame at `offset` in a segment.
    ///
    /// # Errors
    /// `InvalidData` if an entry does not follow the one before it.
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

    /// Checks that the entries begin right behind the last purged one. A snapshot has those before.
    ///
    /// # Errors
    /// `InvalidData` if entries are missing in between.
    pub fn check_beginning(&self) -> io::Result<()> {
        let begins = self.checkpoint.purged.map_or(0, |purged| purged.index() + 1);
        match self.entries.front().filter(|first| first.id.index() != begins) {
            Some(first) => {
                Err(invalid(format!("the log begins with entry {}, those from {begins} on are missing", first.id)))
            }
            None => Ok(()),
        }
    }

    /// Appends an entry, and drops the oldest ones from memory if the latest take too much.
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

    /// Records that a frame is on disk now, at `offset` in a segment.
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

    /// Removes the entries behind `last`.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        while self.entries.back().is_some_and(|kept| last.is_none_or(|last| kept.id.index() > last.index())) {
            let gone = self.entries.pop_back();
            self.cached_bytes -= gone.map_or(0, |kept| kept.cached_bytes());
        }
        self.on_disk_only = self.on_disk_only.min(self.entries.len());
    }

    /// Removes the entries up to `upto`, which a snapshot has.
    pub fn purge(&mut self, upto: LogId) {
        while self.entries.front().is_some_and(|kept| kept.id.index() <= upto.index()) {
            let gone = self.entries.pop_front();
            self.cached_bytes -= gone.map_or(0, |kept| kept.cached_bytes());
            self.on_disk_only = self.on_disk_only.saturating_sub(1);
        }
        self.checkpoint.purged = self.checkpoint.purged.max(Some(upto));
    }

    /// Returns the entries from index `from` to before `to`, as many as fit `bytes`, but at least one.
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

/// Estimates what a payload takes in memory.
fn bytes_in_memory(payload: &Payload) -> usize {
    let EntryPayload::Normal(Command::Ledger { writes, .. }) = payload else { return 4 * OVERHEAD_BYTES };
    let bytes = |write: &Write| write.operations().len().max(1) * OVERHEAD_BYTES + write.size_bytes();
    OVERHEAD_BYTES + writes.iter().map(bytes).sum::<usize>()
}
