//! The log's writer thread, which implements group commit. It writes and syncs one frame at a time, and operations that
//! arrive in the meantime are batched into the next frame. A lone writer never waits for a timer, and hundreds of
//! concurrent writers share one fsync.

use std::path::PathBuf;
use std::sync::Arc;
use std::{io, mem};

use image_cloud_base::time;
use openraft::storage::IOFlushed;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::frame::{self, Checkpoint, FRAME_BYTES, Step};
use super::index::Contents;
use super::segments::{self, Segment};
use crate::raft::stall_timer::WaitClock;
use crate::raft::types::{LogId, Tokio, Types};

/// Maximum capacity of a frame buffer retained for reuse.
const KEPT_BUFFER_BYTES: usize = 256 << 10;

/// State shared between the log's handles and its writer thread.
pub struct Shared {
    state: Mutex<State>,
    /// Signaled when a sync is requested or the log is closed.
    has_work: Condvar,
    pub clock: Arc<WaitClock>,
    directory: PathBuf,
    segment_bytes: usize,
}

/// In-memory state of the log. Operations are visible here immediately, before they are durable.
pub struct State {
    pub contents: Contents,
    /// The frame that collects operations for the next write.
    next: Frame,
    /// Recycled buffer for the frame after the pending one.
    spare: Vec<u8>,
    /// Segment files, in order. Frames are appended to the last one.
    pub segments: Vec<Segment>,
    /// Size of `segments` when the log was opened plus all bytes written since, including deleted ones.
    pub written: u64,
    /// The fatal disk error, if any. All later operations fail with it.
    fault: Option<(io::ErrorKind, String)>,
    is_closed: bool,
}

struct Frame {
    number: u64,
    bytes: Vec<u8>,
    waiters: Vec<Waiter>,
}

/// A pending action that runs when a sync completes.
pub enum Waiter {
    Caller(oneshot::Sender<io::Result<()>>),
    Entries(IOFlushed<Types<Tokio>>),
    /// Once the purge is durable, deletes the segments that have no entries after this one.
    Purge(LogId),
}

impl Waiter {
    fn tell(self, result: &io::Result<()>) {
        match self {
            // If the receiver is gone, Raft is shutting down.
            Waiter::Caller(caller) => drop(caller.send(copy_result(result))),
            Waiter::Entries(callback) => callback.io_completed(copy_result(result)),
            Waiter::Purge(_) => {}
        }
    }

    fn purges(&self) -> Option<LogId> {
        if let Waiter::Purge(upto) = self { Some(*upto) } else { None }
    }
}

/// A frame to write, with its target segment.
struct Job {
    frame: Frame,
    segment: Segment,
    /// The checkpoint for the next segment's header, if this frame fills the current segment.
    next_begins: Option<Checkpoint>,
}

impl State {
    /// Applies an operation and adds it to the pending frame.
    ///
    /// # Errors
    /// Returns the stored disk error if the log has failed, or `InvalidData` if the operation is too large.
    pub fn put(&mut self, step: Step) -> io::Result<()> {
        self.working()?;
        let number = self.next.number;
        let range = frame::put(&mut self.next.bytes, &step)?;
        match step {
            Step::Vote(vote) => self.contents.checkpoint.vote = Some(vote),
            Step::Entry(entry) => self.contents.append(entry, number, range),
            Step::Committed(committed) => self.contents.checkpoint.committed = Some(committed),
            Step::TruncateAfter(last) => self.contents.truncate_after(last),
            Step::Purge(upto) => self.contents.purge(upto),
        }
        Ok(())
    }

    /// Takes the pending frame for writing and replaces it with an empty one.
    fn begin_job(&mut self, segment_bytes: usize) -> Job {
        let mut bytes = mem::take(&mut self.spare);
        bytes.resize(FRAME_BYTES, 0);
        let next = Frame { number: self.next.number + 1, bytes, waiters: Vec::new() };
        let frame = mem::replace(&mut self.next, next);
        let segment = self.segments.last_mut().expect("a log has a segment from its opening on");
        let fills = segment.end + frame.bytes.len() >= segment_bytes;
        if let (true, Some(last)) = (fills, self.contents.last()) {
            segment.ends_at = Some(last.index());
        }
        let next_begins = fills.then(|| self.contents.checkpoint.clone());
        Job { frame, segment: segment.clone(), next_begins }
    }

    fn keep_buffer(&mut self, mut bytes: Vec<u8>) {
        bytes.clear();
        bytes.shrink_to(KEPT_BUFFER_BYTES);
        self.spare = bytes;
    }

    fn working(&self) -> io::Result<()> {
        self.fault.as_ref().map_or(Ok(()), |(kind, what)| Err(io::Error::new(*kind, what.clone())))
    }
}

impl Shared {
    pub fn new(directory: PathBuf, segment_bytes: usize, contents: Contents, segments: Vec<Segment>) -> Shared {
        let written = segments.iter().map(|segment| segment.end as u64).sum();
        let next = Frame { number: 1, bytes: frame::empty_frame(), waiters: Vec::new() };
        let state = State { contents, next, spare: Vec::new(), segments, written, fault: None, is_closed: false };
        Shared { state: Mutex::new(state), has_work: Condvar::new(), clock: Arc::default(), directory, segment_bytes }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Requests a sync. `waiter` is notified once all earlier operations are durable.
    pub fn sync(&self, mut state: MutexGuard<'_, State>, waiter: Waiter) {
        state.next.waiters.push(waiter);
        drop(state);
        self.has_work.notify_one();
    }

    /// Signals the thread to flush pending operations and exit.
    pub fn close(&self) {
        self.state().is_closed = true;
        self.has_work.notify_one();
    }

    /// Runs the write loop until the log is closed.
    pub fn run(&self) {
        let _ended = EndGuard(self);
        while let Some(job) = self.next_job() {
            self.carry_out(job);
        }
    }

    /// Blocks until a sync is requested or the log is closed, then takes the pending frame. On close, operations
    /// without a waiter are flushed too. Returns `None` once the log is closed and flushed.
    fn next_job(&self) -> Option<Job> {
        let mut state = self.state();
        while state.next.waiters.is_empty() {
            if state.is_closed {
                if state.next.bytes.len() > FRAME_BYTES && state.fault.is_none() {
                    break;
                }
                return None;
            }
            self.has_work.wait(&mut state);
        }
        Some(state.begin_job(self.segment_bytes))
    }

    /// Writes and syncs a frame, notifies its waiters, then creates and deletes segments as needed.
    fn carry_out(&self, mut job: Job) {
        self.clock.begin(time::now());
        let result = self.write(&mut job);
        self.settle(&job, &result);
        let Job { frame: Frame { bytes, waiters, .. }, segment, next_begins } = job;
        let purged = waiters.iter().filter_map(Waiter::purges).max();
        waiters.into_iter().for_each(|waiter| waiter.tell(&result));
        if result.is_ok() {
            if let Some(checkpoint) = next_begins {
                self.note_fault(&self.begin_segment(&segment, &checkpoint));
            }
            if let Some(upto) = purged {
                self.note_fault(&self.delete_upto(upto));
            }
        }
        // Stop the timer last, so that a hang while creating or deleting a file also counts as a disk stall.
        self.clock.count(time::now());
        self.state().keep_buffer(bytes);
    }

    fn write(&self, job: &mut Job) -> io::Result<()> {
        self.state().working()?;
        let Job { frame, segment, .. } = job;
        if frame.bytes.len() > FRAME_BYTES {
            segment.seal.close(&mut frame.bytes, segment.end);
            segment.write(&frame.bytes, self.segment_bytes)?;
        }
        segment.file.sync_data()
    }

    /// Updates the state after a write, or records the disk error.
    fn settle(&self, job: &Job, result: &io::Result<()>) {
        if result.is_err() {
            return self.note_fault(result);
        }
        let Job { frame, segment, .. } = job;
        if frame.bytes.len() == FRAME_BYTES {
            return;
        }
        let mut state = self.state();
        state.contents.frame_written(frame.number, segment.ordinal, segment.end);
        state.written += frame.bytes.len() as u64;
        if let Some(segment) = state.segments.last_mut() {
            segment.end += frame.bytes.len();
            segment.allocated = job.segment.allocated;
        }
    }

    fn begin_segment(&self, last: &Segment, checkpoint: &Checkpoint) -> io::Result<()> {
        let segment = segments::create(&self.directory, last.ordinal + 1, self.segment_bytes, checkpoint)?;
        let mut state = self.state();
        state.written += segment.end as u64;
        state.segments.push(segment);
        Ok(())
    }

    fn delete_upto(&self, upto: LogId) -> io::Result<()> {
        let dispensable: Vec<Segment> = {
            let mut state = self.state();
            let closed = state.segments.len() - 1;
            let may_go = |segment: &&Segment| segment.ends_at.is_none_or(|index| index <= upto.index());
            let count = state.segments[..closed].iter().take_while(may_go).count();
            state.segments.drain(..count).collect()
        };
        segments::delete(&self.directory, &dispensable)
    }

    /// Fails the log permanently if `result` is an error. A lost write is never retried, so no later write may follow
    /// it.
    fn note_fault(&self, result: &io::Result<()>) {
        let Err(error) = result else { return };
        let mut state = self.state();
        if state.fault.is_none() {
            log::error!("{}: the log cannot be written: {error}", self.directory.display());
            state.fault = Some((error.kind(), error.to_string()));
        }
    }

    /// Like `note_fault`, but does nothing if the log is closed.
    fn note_fault_if_open(&self, result: &io::Result<()>) {
        if !self.state().is_closed {
            self.note_fault(result);
        }
    }
}

/// Fails all current and future sync waiters when the thread exits, including on panic.
struct EndGuard<'a>(&'a Shared);

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        let ended = Err(io::Error::other("the log's writer has ended"));
        self.0.note_fault_if_open(&ended);
        let waiters = mem::take(&mut self.0.state().next.waiters);
        waiters.into_iter().for_each(|waiter| waiter.tell(&ended));
    }
}

fn copy_result(result: &io::Result<()>) -> io::Result<()> {
    result.as_ref().map(|&()| ()).map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

#[cfg(test)]
mod tests;
