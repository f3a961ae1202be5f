//! Durable Raft log storage. Votes and entries are synced to disk before they are acknowledged.
//!
//! ```text
//! LogStore ── openraft storage calls ──▶ shared state (log index, pending frame)
//!                                         ▲ │ one frame at a time
//!                                         │ ▼
//!                                       writer thread ──▶ segments (files) ──▶ frame (encoding)
//! ```
//!
//! # Durability and crash recovery
//!
//! - **Recovery** reads the segments at startup (`raft/log_store/segments.rs`). An incomplete last frame is a torn
//!   write, which is truncated with a warning. An invalid frame followed by another frame is corruption: startup fails,
//!   reports the offset and modifies nothing. Frames are authenticated with a per-segment key, so a client cannot forge
//!   one inside a value.
//! - **The last segment is then rewritten and synced.** A killed process may have written it without syncing, and after
//!   a failed fsync the page cache may hold pages that never reached the disk.
//! - **Most syncs write no file metadata**, which would make them 50% slower. Segments are created at full length, and
//!   zeros are written ahead of the frames to preallocate disk blocks.
//! - **Snapshots compact the log** based on entry count, size or age (`raft/compaction.rs`), but only once the log is
//!   as large as the state. The thresholds are in the `[log]` configuration section. Peak disk usage is the log that
//!   triggers a snapshot, the writes made in the meantime, the already compacted entries that are retained (`keep_mib`
//!   plus one 8 MiB file), and two snapshots.
//!
//! The `raft-log` crate is not used because it updates the file size on every sync, keeps its last file in memory,
//! needs two more threads, and cannot distinguish corruption from a torn write.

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

/// Size of a segment file. A large final frame may exceed it. Purging deletes only whole segments.
pub const SEGMENT_BYTES: usize = 8 << 20;

/// Maximum total size of the entries in one replication message: eight maximum-size values. A larger entry is sent on
/// its own.
const MESSAGE_BYTES: usize = codec::LIMIT_BYTES - (1 << 19);

/// A node's Raft log. Clones share the same log.
#[derive(Clone)]
pub struct LogStore(Arc<OpenLog>);

/// An open log, which is closed when the last handle is dropped.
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

/// A marker file outside the log directory that records that the log has stored a vote. Without it, losing the log
/// files would look like a first start, and the node could vote twice in one term.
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
    /// Opens the log in an existing `directory`, which no other process may have open. `segment_bytes` is normally
    /// [`SEGMENT_BYTES`]. `marker_path` is the path of the vote marker file and must be outside `directory`.
    ///
    /// A torn frame at the end of the log was never acknowledged and is truncated.
    ///
    /// # Errors
    /// Returns `InvalidData` if the log is corrupt elsewhere, or if it has no vote although the marker file exists.
    /// Also returns any underlying I/O error.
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

    /// Returns the timer that tracks how long the current fsync has been running.
    pub fn syncs(&self) -> Arc<WaitClock> {
        self.0.shared.clock.clone()
    }

    /// Returns a weak handle for reading entries and disk usage.
    pub(crate) fn disk(&self) -> LogDisk {
        LogDisk(Arc::downgrade(&self.0))
    }

    fn read_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.0.shared.state())
    }

    /// Applies one operation and waits until it is durable.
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

/// A handle for reading entries and disk usage that does not keep the log open.
pub(crate) struct LogDisk(Weak<OpenLog>);

impl LogDisk {
    /// Returns the size of the log, or `None` if it is closed.
    pub fn bytes(&self) -> Option<LogBytes> {
        let open = self.0.upgrade()?;
        let state = open.shared.state();
        let held = state.segments.iter().map(|segment| segment.end as u64).sum();
        Some(LogBytes { held, written: state.written })
    }

    /// Reads the entries in `range`, which should be short. Returns no entries if the log is closed.
    pub async fn entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        match self.0.upgrade() {
            Some(open) => LogStore(open).read(range, usize::MAX).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the highest index to purge so that the remaining log takes at most `keep` bytes. Only whole segments are
    /// deleted, so this is the last entry of a closed segment. The result never exceeds `max_index`.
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

/// Log size in bytes, excluding the zero padding of the last segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogBytes {
    /// Bytes currently on disk.
    pub held: u64,
    /// Size when the log was opened plus all bytes written since, including deleted ones.
    pub written: u64,
}

/// Converts arbitrary index bounds into a half-open range.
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
    /// Reads the entries in a range up to a byte limit. The first entry is returned regardless of its size.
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
        // A slow disk read on this thread could leave the node unresponsive for too long.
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

    /// Reads as many entries as fit in one replication message.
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
        // The commit position only speeds up restarts. Clamp it to the last entry and never move it backward.
        match committed.min(state.contents.last()) {
            // Piggybacks on the next sync.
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
        // Log writes are ordered, but this still needs a sync: the next write may be a snapshot, which is a separate
        // file. If the snapshot survived a crash and the truncation did not, the log would contradict the snapshot and
        // the node could not restart.
        self.put_and_sync(Step::TruncateAfter(last)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let mut state = self.0.shared.state();
        state.put(Step::Purge(upto))?;
        self.0.shared.sync(state, Waiter::Purge(upto));
        Ok(())
    }
}
