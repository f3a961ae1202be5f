//! The Raft log on disk. Votes and entries are synced before this node acknowledges them.
//!
//! ```text
//! LogStore ── what the library asks ──▶ State (contents: what the log holds; the next frame)
//!                                         ▲ │ one frame at a time
//!                                         │ ▼
//!                                       writer, a thread ──▶ segments/ files ──▶ frame: their bytes
//! ```
//!
//! # What a crash may do to it
//!
//! - **A start** reads the segments (`raft/log_store/segments.rs`). If the last frame is not whole, a crash has torn it: it is cut off,
//!   with a line in the node's log. If a frame that is not whole has a later one behind it, the file is damaged: the start fails, names the
//!   place, and changes nothing. Each frame carries a hash under its segment's own key, so no client can write a value that looks like a
//!   frame.
//! - **Then it writes the last segment again and syncs it.** A killed process may have written it without a sync. And after a sync that
//!   failed, the system may show pages that never reached the disk.
//! - **Most syncs write no metadata of the file**: with metadata, a sync takes half as long again. A segment has its full length before
//!   frames are written to it, and zeros are written ahead of the frames, so that the next frames find their disk blocks allocated.
//! - **A snapshot replaces the log** after a number of entries, by size or by age (`raft/compaction.rs`). The limits are in `[log]` of the
//!   configuration. But the log must first grow as large as the state. At most, the disk holds the log at which a snapshot is made, what is
//!   written meanwhile, `keep_mib` and a file of 8 MiB that stay although a snapshot covers them, and two snapshots.
//!
//! Why not the crate raft-log? It writes a new file length with each sync, keeps its last file in memory, needs two more threads, and
//! cannot tell damage from a torn write.

mod frame;
mod index;
mod reader;
mod segments;
#[cfg(test)]
mod tests;
mod writer;

pub use reader::{LogFiles, read_files};

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use image_cloud_base::protocol::codec;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::frame::{Step, invalid};
use self::index::Found;
use self::writer::{Shared, State, Waiter};
use crate::raft::stall_timer::WaitClock;
use crate::raft::types::{Entry, LogId, Payload, Tokio, Types, Vote};

/// The length of a segment, which is one file of the log. A large last frame may exceed it. Purged segments are deleted whole.
pub const SEGMENT_BYTES: usize = 8 << 20;

/// The most bytes of entries that a follower is sent in one message: eight of the largest values. A single larger entry is sent alone.
const MESSAGE_BYTES: usize = codec::LIMIT_BYTES - (1 << 19);

/// The log of one node. Clones share it.
#[derive(Clone)]
pub struct LogStore(Arc<OpenLog>);

/// An open log. Dropping it, when its last user is gone, closes the log.
struct OpenLog {
    shared: Arc<Shared>,
    begun: VoteMarker,
    writer: Option<JoinHandle<()>>,
}

impl Drop for OpenLog {
    fn drop(&mut self) {
        self.shared.close();
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            log::error!("the log's writer ended with a panic");
        }
    }
}

/// A marker file, outside the log's directory, that says that this log has held a vote. Without it, a log whose files are lost would look
/// like a first start, and its node could vote a second time in one term.
struct VoteMarker {
    path: PathBuf,
    marked: Mutex<bool>,
}

impl VoteMarker {
    /// Creates and syncs the marker file, unless it exists.
    fn mark(&self) -> io::Result<()> {
        let mut marked = self.marked.lock();
        if !*marked {
            File::create(&self.path)?.sync_all()?;
            if let Some(directory) = self.path.parent() {
                File::open(directory)?.sync_all()?;
            }
            *marked = true;
        }
        Ok(())
    }
}

impl LogStore {
    /// Opens the log in an existing `directory`, which no other process may have open. Its files are `segment_bytes` long, normally
    /// [`SEGMENT_BYTES`]. A frame that a crash left half written at the very end is cut off: nobody was told that it was kept. `begun` is
    /// the path, outside of `directory`, of the marker file of a log that has held a vote.
    ///
    /// # Errors
    /// I/O errors of the system; `InvalidData` if the log is damaged elsewhere, or holds no vote although the marker file exists.
    pub fn open(directory: &Path, begun: &Path, segment_bytes: usize) -> io::Result<LogStore> {
        let marked = begun.try_exists()?;
        let segments::Recovered { mut segments, contents } = segments::recover(directory, marked)?;
        if marked && contents.checkpoint.vote.is_none() {
            return Err(invalid(format!("it is empty, but {} says that this node has voted", begun.display())));
        }
        if segments.is_empty() {
            segments.push(segments::create(directory, 1, segment_bytes, &contents.checkpoint)?);
        }
        let shared = Arc::new(Shared::new(directory.to_owned(), segment_bytes, contents, segments));
        let writing = shared.clone();
        let writer = std::thread::Builder::new().name("log".to_owned()).spawn(move || writing.run())?;
        let begun = VoteMarker { path: begun.to_owned(), marked: Mutex::new(marked) };
        Ok(LogStore(Arc::new(OpenLog { shared, begun, writer: Some(writer) })))
    }

    /// The clock that tells how long the log's disk has been busy with the present sync.
    pub fn syncs(&self) -> Arc<WaitClock> {
        self.0.shared.clock.clone()
    }

    /// Returns a handle that tells what the log takes on disk, and does not keep the log open.
    pub(crate) fn disk(&self) -> LogDisk {
        LogDisk(Arc::downgrade(&self.0))
    }

    fn read_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.0.shared.state())
    }

    /// Writes one step, and returns when it is on disk.
    async fn put_and_sync(&self, step: Step) -> io::Result<()> {
        let (sender, synced) = oneshot::channel();
        {
            let mut state = self.0.shared.state();
            state.put(step)?;
            self.0.shared.sync(state, Waiter::Caller(sender));
        }
        synced.await.unwrap_or_else(|_| Err(io::Error::other("the log's writer has ended")))
    }
}

/// Reads the log, and tells what it takes on disk. Does not keep it open.
pub(crate) struct LogDisk(Weak<OpenLog>);

impl LogDisk {
    /// The size of the log, or `None` when it is closed.
    pub fn bytes(&self) -> Option<LogBytes> {
        let open = self.0.upgrade()?;
        let state = open.shared.state();
        let held = state.segments.iter().map(|segment| segment.end as u64).sum();
        Some(LogBytes { held, written: state.written })
    }

    /// Reads the entries in a range, which should be short. There are none when the log is closed.
    ///
    /// # Errors
    /// I/O errors of the system.
    pub async fn entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        match self.0.upgrade() {
            Some(open) => LogStore(open).read(range, usize::MAX).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the index of the last entry that may be purged, so that the rest of the log takes at most `keep` bytes. It is the last entry
    /// of a closed segment, because only whole segments are deleted. Entries behind `last` stay in any case.
    pub fn dispensable(&self, keep: u64, last: u64) -> Option<u64> {
        let open = self.0.upgrade()?;
        let state = open.shared.state();
        let (open_one, closed) = state.segments.split_last()?;
        let mut bytes = open_one.end as u64;
        for segment in closed.iter().rev() {
            bytes += segment.end as u64;
            if bytes > keep && segment.ends_at.is_some_and(|index| index <= last) {
                return segment.ends_at;
            }
        }
        None
    }
}

/// The size of the log in bytes, without the blank rest of its last file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogBytes {
    /// On disk now.
    pub held: u64,
    /// All bytes that the log had when it was opened, and all that were written since, deleted or not.
    pub written: u64,
}

/// Converts any range of indexes into one with a start and an exclusive end.
fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let from = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&index) => index + 1,
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    from..to
}

/// Where the payload of an entry is read from.
enum Source {
    Memory(Payload),
    Disk(Arc<File>, Range<usize>),
}

impl LogStore {
    /// Reads the entries in a range, as many as fit `bytes`, but at least one.
    async fn read(&self, Range { start, end }: Range<u64>, bytes: usize) -> io::Result<Vec<Entry>> {
        let found = self.read_state(|state| {
            let file_of = |ordinal: u64| {
                let segment = state.segments.iter().rev().find(|segment| segment.ordinal == ordinal);
                segment
                    .map(|segment| segment.file.clone())
                    .ok_or_else(|| invalid(format!("there is no segment {ordinal}")))
            };
            let source = |found| match found {
                Found::InMemory(payload) => Ok(Source::Memory(payload)),
                Found::OnDisk(ordinal, range) => file_of(ordinal).map(|file| Source::Disk(file, range)),
            };
            let entries = state.contents.entries(start, end, bytes).into_iter();
            entries.map(|(id, found)| source(found).map(|source| (id, source))).collect::<io::Result<Vec<_>>>()
        })?;
        let read = |(log_id, source)| {
            let payload = match source {
                Source::Memory(payload) => payload,
                Source::Disk(file, range) => {
                    let mut record = vec![0; range.len()];
                    file.read_exact_at(&mut record, range.start as u64)?;
                    frame::read_entry(&record, &log_id)?
                }
            };
            Ok(Entry { log_id, payload })
        };
        let is_in_memory = found.iter().all(|(_, source)| matches!(source, Source::Memory(_)));
        let read_all = move || found.into_iter().map(read).collect();
        if is_in_memory {
            return read_all();
        }
        // Not on this thread: a slow read from disk could keep the node silent for too long.
        tokio::task::spawn_blocking(read_all).await.map_err(io::Error::other)?
    }
}

impl RaftLogReader<Types<Tokio>> for LogStore {
    async fn try_get_log_entries<B>(&mut self, range: B) -> Result<Vec<Entry>, io::Error>
    where
        B: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(bounds(&range), usize::MAX).await
    }

    /// Reads entries for a follower, no more than fit one message.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, MESSAGE_BYTES).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.read_state(|state| state.contents.checkpoint.vote))
    }
}

impl RaftLogStorage<Types<Tokio>> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Types<Tokio>>, io::Error> {
        Ok(self.read_state(|state| LogState {
            last_purged_log_id: state.contents.checkpoint.purged,
            last_log_id: state.contents.last(),
        }))
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.put_and_sync(Step::Vote(*vote)).await?;
        self.0.begun.mark()
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut state = self.0.shared.state();
        // The committed position only saves work after a restart. The log never stores one that it does not hold, or one that goes back.
        match committed.min(state.contents.last()) {
            // No sync of its own: it is written with the next one.
            Some(known) if Some(known) > state.contents.checkpoint.committed => state.put(Step::Committed(known)),
            _ => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.read_state(|state| state.contents.checkpoint.committed))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types<Tokio>>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.0.shared.state();
        for entry in entries {
            state.put(Step::Entry(entry))?;
        }
        self.0.shared.sync(state, Waiter::Entries(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        if self.read_state(|state| state.contents.last()) <= last {
            return Ok(());
        }
        // Synced before this returns, although the log is written in order: the next write may be a snapshot, which is another file. If a
        // crash kept the snapshot and lost this step, the log would contradict the snapshot, and the node could not start again.
        self.put_and_sync(Step::TruncateAfter(last)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let mut state = self.0.shared.state();
        state.put(Step::Purge(upto))?;
        self.0.shared.sync(state, Waiter::Purge(upto));
        Ok(())
    }
}
