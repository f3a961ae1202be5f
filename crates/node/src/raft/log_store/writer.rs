//! The log's writer thread, which implements group commit. It writes and syncs one frame at a time, and mutations that
//! arrive in the meantime are batched into the next frame. A lone writer never waits for a timer, and hundreds of
//! concurrent writers share one fsync.
//!
//! A *frame* is a batch of encoded mutations, and a *segment* is one file of the log. Each segment starts with a
//! *checkpoint*: the vote and the commit and purge positions at that point.

use std::path::PathBuf;
use std::sync::Arc;
use std::{io, mem};

use image_cloud_base::platform::fs::sync_data;
use image_cloud_base::time;
use openraft::storage::IOFlushed;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::frame::{self, FRAME_HEADER_BYTES, LogSegmentMetadata, RaftLogMutation};
use super::index::InMemoryLogIndex;
use super::segments::{self, LogSegmentFile};
use crate::panic_injection::panic_if_requested;
use crate::raft::stall_timer::StallTimer;
use crate::raft::types::{LogId, Tokio, TypeConfig};

/// Maximum capacity of a frame buffer retained for reuse.
const MAX_SPARE_BUFFER_BYTES: usize = 256 << 10;

/// State shared between the log's handles and its writer thread.
pub struct LogWriter {
    state: Mutex<LogWriterState>,
    /// Signaled when a sync is requested or the log is closed.
    has_work: Condvar,
    pub sync_timer: Arc<StallTimer>,
    directory: PathBuf,
    segment_bytes: usize,
}

/// In-memory state of the log. Mutations are visible here immediately, before they are durable.
pub struct LogWriterState {
    pub index: InMemoryLogIndex,
    /// The frame that collects mutations for the next write.
    pending: PendingLogFrame,
    /// Recycled buffer for the frame after the pending one.
    spare_buffer: Vec<u8>,
    /// Segment files, in order. Frames are appended to the last one.
    pub segments: Vec<LogSegmentFile>,
    /// Size of `segments` when the log was opened plus all bytes written since, including deleted ones.
    pub total_written_bytes: u64,
    /// The fatal disk error, if any. All later mutations fail with it.
    fault: Option<(io::ErrorKind, String)>,
    is_closed: bool,
}

struct PendingLogFrame {
    number: u64,
    /// Space for the frame header, followed by one record per mutation.
    bytes: Vec<u8>,
    waiters: Vec<FsyncWaiter>,
}

impl PendingLogFrame {
    fn has_records(&self) -> bool {
        self.bytes.len() > FRAME_HEADER_BYTES
    }
}

/// A pending action that runs when a sync completes.
pub enum FsyncWaiter {
    Caller(oneshot::Sender<io::Result<()>>),
    Entries(IOFlushed<TypeConfig<Tokio>>),
    /// Once the purge is durable, deletes the segments that have no entries after the given entry.
    Purge(LogId),
}

impl FsyncWaiter {
    fn notify(self, result: &io::Result<()>) {
        match self {
            // If the receiver is gone, Raft is shutting down.
            FsyncWaiter::Caller(caller) => {
                let _ = caller.send(clone_result(result));
            }
            FsyncWaiter::Entries(callback) => callback.io_completed(clone_result(result)),
            // No caller waits for a purge. `process_job` deletes its segments.
            FsyncWaiter::Purge(_) => {}
        }
    }

    fn purge_target(&self) -> Option<LogId> {
        if let FsyncWaiter::Purge(up_to) = self { Some(*up_to) } else { None }
    }
}

/// A frame to write, with its target segment.
struct WriteJob {
    frame: PendingLogFrame,
    segment: LogSegmentFile,
    /// The checkpoint for the next segment's header, if this frame fills the current segment.
    next_checkpoint: Option<LogSegmentMetadata>,
}

impl LogWriterState {
    /// Applies a mutation and adds it to the pending frame.
    ///
    /// # Errors
    /// Returns the stored disk error if the log has failed, or `InvalidData` if the mutation is too large.
    pub fn put(&mut self, mutation: RaftLogMutation) -> io::Result<()> {
        self.check_fault()?;
        let frame_number = self.pending.number;
        let range = frame::encode_record(&mut self.pending.bytes, &mutation)?;
        match mutation {
            RaftLogMutation::Vote(vote) => self.index.checkpoint.vote = Some(vote),
            RaftLogMutation::Entry(entry) => self.index.append(entry, frame_number, range),
            RaftLogMutation::Committed(committed) => self.index.checkpoint.committed = Some(committed),
            RaftLogMutation::TruncateAfter(last) => self.index.truncate_after(last),
            RaftLogMutation::Purge(up_to) => self.index.purge(up_to),
        }
        Ok(())
    }

    /// Takes the pending frame for writing and replaces it with an empty one.
    fn take_job(&mut self, segment_bytes: usize) -> WriteJob {
        let mut bytes = mem::take(&mut self.spare_buffer);
        bytes.resize(FRAME_HEADER_BYTES, 0);
        let next_frame = PendingLogFrame { number: self.pending.number + 1, bytes, waiters: Vec::new() };
        let frame = mem::replace(&mut self.pending, next_frame);
        let segment = self.segments.last_mut().expect("an open log always has a segment");
        let fills_segment = segment.end + frame.bytes.len() >= segment_bytes;
        if fills_segment && let Some(last) = self.index.last_log_id() {
            segment.last_index = Some(last.index());
        }
        let next_checkpoint = fills_segment.then(|| self.index.checkpoint.clone());
        WriteJob { frame, segment: segment.clone(), next_checkpoint }
    }

    fn recycle_buffer(&mut self, mut bytes: Vec<u8>) {
        bytes.clear();
        bytes.shrink_to(MAX_SPARE_BUFFER_BYTES);
        self.spare_buffer = bytes;
    }

    fn check_fault(&self) -> io::Result<()> {
        match &self.fault {
            Some((kind, message)) => Err(io::Error::new(*kind, message.clone())),
            None => Ok(()),
        }
    }
}

impl LogWriter {
    pub fn new(
        directory: PathBuf,
        segment_bytes: usize,
        index: InMemoryLogIndex,
        segments: Vec<LogSegmentFile>,
    ) -> LogWriter {
        let total_written_bytes = segments.iter().map(|segment| segment.end as u64).sum();
        let pending = PendingLogFrame { number: 1, bytes: frame::empty_frame(), waiters: Vec::new() };
        let state = LogWriterState {
            index,
            pending,
            spare_buffer: Vec::new(),
            segments,
            total_written_bytes,
            fault: None,
            is_closed: false,
        };
        LogWriter {
            state: Mutex::new(state),
            has_work: Condvar::new(),
            sync_timer: Arc::default(),
            directory,
            segment_bytes,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, LogWriterState> {
        self.state.lock()
    }

    /// Wakes the writer thread. `waiter` is notified once all earlier mutations are durable.
    pub fn request_sync(&self, mut state: MutexGuard<'_, LogWriterState>, waiter: FsyncWaiter) {
        state.pending.waiters.push(waiter);
        drop(state);
        self.has_work.notify_one();
    }

    /// Signals the thread to flush pending mutations and exit.
    pub fn close(&self) {
        self.state().is_closed = true;
        self.has_work.notify_one();
    }

    /// Runs the write loop until the log is closed.
    pub fn run(&self) {
        let _guard = LogWriterExitGuard(self);
        while let Some(job) = self.next_job() {
            panic_if_requested("log-writer");
            self.process_job(job);
        }
    }

    /// Blocks until a sync is requested or the log is closed, then takes the pending frame. On close, mutations
    /// without a waiter are flushed too. Returns `None` once the log is closed and flushed.
    fn next_job(&self) -> Option<WriteJob> {
        let mut state = self.state();
        while state.pending.waiters.is_empty() && !state.is_closed {
            self.has_work.wait(&mut state);
        }
        let is_sync_requested = !state.pending.waiters.is_empty();
        let needs_final_flush = state.is_closed && state.pending.has_records() && state.fault.is_none();
        if is_sync_requested || needs_final_flush { Some(state.take_job(self.segment_bytes)) } else { None }
    }

    /// Writes and syncs a frame, notifies its waiters, then creates and deletes segments as needed.
    fn process_job(&self, mut job: WriteJob) {
        self.sync_timer.start(time::now());
        let result = self.write(&mut job);
        self.record_write(&job, &result);

        let WriteJob { frame, segment, next_checkpoint } = job;
        let purged = frame.waiters.iter().filter_map(FsyncWaiter::purge_target).max();
        for waiter in frame.waiters {
            waiter.notify(&result);
        }

        if result.is_ok() {
            if let Some(checkpoint) = next_checkpoint {
                let created = self.roll_segment(&segment, &checkpoint);
                self.fail_log_on_error(&created);
            }
            if let Some(up_to) = purged {
                let deleted = self.delete_purged_segments(up_to);
                self.fail_log_on_error(&deleted);
            }
        }
        // Stop the timer last, so that a hang while creating or deleting a file also counts as a disk stall.
        self.sync_timer.stop_and_record(time::now());
        self.state().recycle_buffer(frame.bytes);
    }

    fn write(&self, job: &mut WriteJob) -> io::Result<()> {
        self.state().check_fault()?;
        let WriteJob { frame, segment, .. } = job;
        if frame.has_records() {
            segment.key.finish_frame(&mut frame.bytes, segment.end);
            segment.write(&frame.bytes, self.segment_bytes)?;
        }
        sync_data(&segment.file)?;
        segments::check_in_place(&self.directory, segment)
    }

    /// Updates the state after a write, or records the disk error.
    fn record_write(&self, job: &WriteJob, result: &io::Result<()>) {
        if result.is_err() {
            self.fail_log_on_error(result);
            return;
        }
        let WriteJob { frame, segment, .. } = job;
        if !frame.has_records() {
            return;
        }
        let mut state = self.state();
        state.index.mark_frame_written(frame.number, segment.number, segment.end);
        state.total_written_bytes += frame.bytes.len() as u64;
        // The job has only a copy of the active segment's offsets, so update the original.
        if let Some(active) = state.segments.last_mut() {
            active.end += frame.bytes.len();
            active.allocated = segment.allocated;
        }
    }

    /// Creates the segment that follows the full segment `last`.
    fn roll_segment(&self, last: &LogSegmentFile, checkpoint: &LogSegmentMetadata) -> io::Result<()> {
        let segment = segments::create(&self.directory, last.number + 1, self.segment_bytes, checkpoint)?;
        let mut state = self.state();
        state.total_written_bytes += segment.end as u64;
        state.segments.push(segment);
        Ok(())
    }

    /// Deletes the oldest segments that have no entries after `up_to`. The active segment is never deleted.
    fn delete_purged_segments(&self, up_to: LogId) -> io::Result<()> {
        let obsolete: Vec<LogSegmentFile> = {
            let mut state = self.state();
            let closed_count = state.segments.len() - 1;
            // A closed segment has no `last_index` if the log had no entries when the segment filled up.
            let is_obsolete =
                |segment: &&LogSegmentFile| segment.last_index.is_none_or(|last_index| last_index <= up_to.index());
            let count = state.segments[..closed_count].iter().take_while(is_obsolete).count();
            state.segments.drain(..count).collect()
        };
        segments::delete(&self.directory, &obsolete)
    }

    /// Fails the log permanently if `result` is an error. A lost write is never retried, so no later write may follow
    /// it.
    fn fail_log_on_error(&self, result: &io::Result<()>) {
        let Err(error) = result else { return };
        let mut state = self.state();
        if state.fault.is_none() {
            log::error!("{}: cannot write to the log: {error}", self.directory.display());
            state.fault = Some((error.kind(), error.to_string()));
        }
    }
}

/// Fails all current and future sync waiters when the thread exits, including on panic.
struct LogWriterExitGuard<'a>(&'a LogWriter);

impl Drop for LogWriterExitGuard<'_> {
    fn drop(&mut self) {
        let writer = self.0;
        let stopped = Err(io::Error::other("log writer has stopped"));
        let is_exit_expected = writer.state().is_closed;
        if !is_exit_expected {
            writer.fail_log_on_error(&stopped);
        }
        let waiters = mem::take(&mut writer.state().pending.waiters);
        for waiter in waiters {
            waiter.notify(&stopped);
        }
    }
}

fn clone_result(result: &io::Result<()>) -> io::Result<()> {
    match result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}

#[cfg(test)]
mod tests;
