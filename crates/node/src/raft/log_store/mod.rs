//! Durable Raft log storage. Votes and entries are synced to disk before they are acknowledged.
//!
//! ```text
//! LogStore ── openraft storage calls ──▶ shared state (log index, pending frame)
//!                                         ▲ │ one frame at a time
//!                                         │ ▼
//!                                       writer thread ──▶ segments (files) ──▶ frame (encoding)
//! ```
//!
//! A *segment* is one file of the log. A *frame* is the batch of changes that one fsync makes durable. The
//! *checkpoint* is the log's metadata: the vote, the last committed entry and the last purged entry.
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

mod dump;
mod frame;
mod index;
mod segments;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use dump::{LogDump, read_files, read_stored_vote};

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use image_cloud_base::platform::fs::{read_exact_at, sync_directory, sync_file};
use image_cloud_base::platform::process::threads;
use image_cloud_base::task::spawn_blocking;
use image_cloud_protocol::codec;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::frame::{RaftLogMutation, invalid_data};
use self::index::LogPayloadLookup;
use self::writer::{FsyncWaiter, LogWriter, LogWriterState};
use crate::raft::stall_timer::StallTimer;
use crate::raft::types::{Entry, LogId, Payload, Tokio, TypeConfig, Vote};
use crate::supervisor::Supervisor;

/// Size of a segment file. A large final frame may exceed it. Purging deletes only whole segments.
pub const SEGMENT_BYTES: usize = 8 << 20;

/// Maximum total size of the entries in one replication message: eight maximum-size values. A larger entry is sent on
/// its own.
const MAX_APPEND_BYTES: usize = codec::MAX_MESSAGE_BYTES - APPEND_HEADROOM_BYTES;

/// The part of a replication message that is left for everything other than its entries.
const APPEND_HEADROOM_BYTES: usize = 512 << 10;

/// A node's Raft log. Clones share the same log.
#[derive(Clone)]
pub struct LogStore(Arc<LogStoreInner>);

/// An open log, which is closed when the last handle is dropped.
struct LogStoreInner {
    writer: Arc<LogWriter>,
    vote_marker: Arc<VoteMarkerFile>,
    writer_thread: Option<JoinHandle<()>>,
}

impl Drop for LogStoreInner {
    fn drop(&mut self) {
        self.writer.close();
        if let Some(thread) = self.writer_thread.take() {
            // The thread reports a panic to its supervisor.
            let _ = thread.join();
        }
    }
}

/// A marker file outside the log directory that records that the log has stored a vote. Without it, losing the log
/// files would look like a first start, and the node could vote twice in one term.
struct VoteMarkerFile {
    path: PathBuf,
    marked: Mutex<bool>,
}

impl VoteMarkerFile {
    /// Creates and syncs the marker file, unless it exists.
    fn mark(&self) -> io::Result<()> {
        let mut marked = self.marked.lock();
        if !*marked {
            sync_file(&File::create(&self.path)?)?;
            if let Some(directory) = self.path.parent() {
                sync_directory(directory)?;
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
    pub fn open(directory: &Path, marker_path: &Path, segment_bytes: usize) -> io::Result<LogStore> {
        let has_voted = marker_path.try_exists()?;
        let segments::RecoveredLog { mut segments, index } = segments::recover(directory, has_voted)?;
        if has_voted && index.checkpoint.vote.is_none() {
            return Err(invalid_data(format!(
                "log is empty, but {} records that this node has voted",
                marker_path.display()
            )));
        }
        if segments.is_empty() {
            let first_number = 1;
            segments.push(segments::create(directory, first_number, segment_bytes, &index.checkpoint)?);
        }

        let writer = Arc::new(LogWriter::new(directory.to_owned(), segment_bytes, index, segments));
        let writer_for_thread = writer.clone();
        let supervisor = Supervisor::current();
        let thread = threads::spawn("log", move || {
            supervisor.run_thread(|| writer_for_thread.run());
        })?;
        let vote_marker = Arc::new(VoteMarkerFile { path: marker_path.to_owned(), marked: Mutex::new(has_voted) });
        Ok(LogStore(Arc::new(LogStoreInner { writer, vote_marker, writer_thread: Some(thread) })))
    }

    /// Returns the timer that tracks how long the current fsync has been running.
    pub(crate) fn sync_timer(&self) -> Arc<StallTimer> {
        self.0.writer.sync_timer.clone()
    }

    /// Returns a weak handle for reading entries and disk usage.
    pub(crate) fn downgrade(&self) -> WeakLogStore {
        WeakLogStore(Arc::downgrade(&self.0))
    }

    fn read_state<T>(&self, read: impl FnOnce(&LogWriterState) -> T) -> T {
        read(&self.0.writer.state())
    }

    /// Reads the entries in a range up to a byte limit. The first entry is returned regardless of its size.
    async fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let sources = self.read_state(|state| locate_payloads(state, range, max_bytes))?;
        let is_in_memory = sources.iter().all(|(_, source)| matches!(source, LogPayloadSource::Memory(_)));
        if is_in_memory {
            return load_entries(sources);
        }
        // A slow disk read on this thread could leave the node unresponsive for too long.
        spawn_blocking(move || load_entries(sources)).await.map_err(io::Error::other)?
    }

    /// Applies one mutation and waits until it is durable.
    async fn append_and_sync(&self, mutation: RaftLogMutation) -> io::Result<()> {
        let (sender, synced) = oneshot::channel();
        {
            let mut state = self.0.writer.state();
            state.put(mutation)?;
            self.0.writer.request_sync(state, FsyncWaiter::Caller(sender));
        }
        synced.await.unwrap_or_else(|_| Err(io::Error::other("log writer has stopped")))
    }
}

/// A handle for reading entries and disk usage that does not keep the log open.
pub(crate) struct WeakLogStore(Weak<LogStoreInner>);

impl WeakLogStore {
    /// Returns the size of the log, or `None` if it is closed.
    pub fn size(&self) -> Option<LogDiskUsage> {
        let log = self.0.upgrade()?;
        let state = log.writer.state();
        let on_disk = state.segments.iter().map(|segment| segment.end as u64).sum();
        Some(LogDiskUsage { on_disk, total_written: state.total_written_bytes })
    }

    /// Reads the entries in `range`, which should be short. Returns no entries if the log is closed.
    pub async fn entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        match self.0.upgrade() {
            Some(log) => LogStore(log).read(range, usize::MAX).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the index up to which to purge so that the remaining log takes at most `keep_bytes` bytes. Only whole
    /// segments are deleted, so this is the last entry of a closed segment. The result never exceeds `max_index`.
    pub fn last_purgeable_index(&self, keep_bytes: u64, max_index: u64) -> Option<u64> {
        let log = self.0.upgrade()?;
        let state = log.writer.state();
        let (active, closed) = state.segments.split_last()?;
        // Add up the sizes from the newest segment backward. Once the sum exceeds `keep_bytes`, the first segment that
        // may be purged is the newest one to delete.
        let mut bytes = active.end as u64;
        for segment in closed.iter().rev() {
            bytes += segment.end as u64;
            let may_purge = segment.last_index.is_some_and(|last_index| last_index <= max_index);
            if bytes > keep_bytes && may_purge {
                return segment.last_index;
            }
        }
        None
    }
}

/// Log size in bytes, excluding the zero padding of the last segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogDiskUsage {
    /// Bytes currently on disk.
    pub on_disk: u64,
    /// Size when the log was opened plus all bytes written since, including deleted ones.
    pub total_written: u64,
}

/// Converts arbitrary index bounds into a half-open range.
fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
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
enum LogPayloadSource {
    Memory(Payload),
    Disk(Arc<File>, Range<usize>),
}

/// Finds the payloads of the entries in `range`, up to a byte limit, without reading from disk.
fn locate_payloads(
    state: &LogWriterState,
    range: Range<u64>,
    max_bytes: usize,
) -> io::Result<Vec<(LogId, LogPayloadSource)>> {
    let lookups = state.index.entries(range.start, range.end, max_bytes);
    lookups.into_iter().map(|(log_id, lookup)| Ok((log_id, payload_source(state, lookup)?))).collect()
}

fn payload_source(state: &LogWriterState, lookup: LogPayloadLookup) -> io::Result<LogPayloadSource> {
    match lookup {
        LogPayloadLookup::InMemory(payload) => Ok(LogPayloadSource::Memory(payload)),
        LogPayloadLookup::OnDisk(segment_number, range) => {
            let Some(segment) = state.segments.iter().rfind(|segment| segment.number == segment_number) else {
                return Err(invalid_data(format!("segment {segment_number} not found")));
            };
            Ok(LogPayloadSource::Disk(segment.file.clone(), range))
        }
    }
}

fn load_entries(sources: Vec<(LogId, LogPayloadSource)>) -> io::Result<Vec<Entry>> {
    sources.into_iter().map(|(log_id, source)| load_entry(log_id, source)).collect()
}

fn load_entry(log_id: LogId, source: LogPayloadSource) -> io::Result<Entry> {
    let payload = match source {
        LogPayloadSource::Memory(payload) => payload,
        LogPayloadSource::Disk(file, range) => {
            let mut record = vec![0; range.len()];
            read_exact_at(&file, &mut record, range.start as u64)?;
            frame::read_entry(&record, &log_id)?
        }
    };
    Ok(Entry { log_id, payload })
}

impl RaftLogReader<TypeConfig<Tokio>> for LogStore {
    async fn try_get_log_entries<B>(&mut self, range: B) -> Result<Vec<Entry>, io::Error>
    where
        B: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(to_range(&range), usize::MAX).await
    }

    /// Reads as many entries as fit in one replication message.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, MAX_APPEND_BYTES).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.read_state(|state| state.index.checkpoint.vote))
    }
}

impl RaftLogStorage<TypeConfig<Tokio>> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig<Tokio>>, io::Error> {
        Ok(self.read_state(|state| LogState {
            last_purged_log_id: state.index.checkpoint.purged,
            last_log_id: state.index.last_log_id(),
        }))
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.append_and_sync(RaftLogMutation::Vote(*vote)).await?;
        if *self.0.vote_marker.marked.lock() {
            return Ok(());
        }
        // Creating the marker takes two syncs. On this thread, slow ones would stop the node's heartbeats.
        let marker = self.0.vote_marker.clone();
        spawn_blocking(move || marker.mark()).await.map_err(io::Error::other)?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut state = self.0.writer.state();
        let Some(committed) = committed else { return Ok(()) };
        let Some(last_entry) = state.index.last_log_id() else { return Ok(()) };
        // The commit position only speeds up restarts. Clamp it to the last entry and never move it backward.
        let clamped = committed.min(last_entry);
        if state.index.checkpoint.committed.is_none_or(|saved| clamped > saved) {
            // No sync is requested: the record is written with the next frame.
            state.put(RaftLogMutation::Committed(clamped))?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.read_state(|state| state.index.checkpoint.committed))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig<Tokio>>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.0.writer.state();
        for entry in entries {
            state.put(RaftLogMutation::Entry(entry))?;
        }
        self.0.writer.request_sync(state, FsyncWaiter::Entries(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let Some(last_entry) = self.read_state(|state| state.index.last_log_id()) else { return Ok(()) };
        if last.is_some_and(|last_to_keep| last_entry <= last_to_keep) {
            return Ok(());
        }
        // Log writes are ordered, but this still needs a sync: the next write may be a snapshot, which is a separate
        // file. If the snapshot survived a crash and the truncation did not, the log would contradict the snapshot and
        // the node could not restart.
        self.append_and_sync(RaftLogMutation::TruncateAfter(last)).await
    }

    async fn purge(&mut self, up_to: LogId) -> Result<(), io::Error> {
        let mut state = self.0.writer.state();
        state.put(RaftLogMutation::Purge(up_to))?;
        self.0.writer.request_sync(state, FsyncWaiter::Purge(up_to));
        Ok(())
    }
}
