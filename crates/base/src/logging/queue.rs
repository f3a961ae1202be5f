//! A bounded queue in front of a log destination, so that a full pipe or a slow file never blocks the code that logs.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::platform::console::detect_terminals;
use crate::platform::process::threads;

/// Capacity of a queue: about 30,000 lines.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// Writes records to a destination on a dedicated thread. Clones share the same queue.
///
/// A *record* is one or more complete lines. A full queue drops its oldest records, because the newest ones may explain
/// why the process exits. The output reports how many lines were dropped.
#[derive(Clone, Debug)]
pub struct LogQueue(Arc<CloseOnDrop>);

/// Closes the queue when the last [`LogQueue`] clone is dropped, which ends the writer thread. [`Shared`] cannot do this
/// in its own `Drop`, because the writer thread keeps it alive.
#[derive(Debug)]
struct CloseOnDrop(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    records: VecDeque<Vec<u8>>,
    queued_bytes: usize,
    /// Lines dropped before the first queued record.
    dropped_lines: usize,
    /// Number of records ever pushed.
    pushed_records: u64,
    /// Number of records that have been written or reported as dropped.
    finished_records: u64,
    is_closed: bool,
}

impl LogQueue {
    /// Starts the thread that writes to `destination`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(mut destination: impl Write + Send + 'static) -> io::Result<LogQueue> {
        // The destination may be a standard stream.
        detect_terminals();
        let shared = Arc::<Shared>::default();
        let queue = LogQueue(Arc::new(CloseOnDrop(shared.clone())));
        threads::spawn("output", move || shared.write_records(&mut destination))?;
        Ok(queue)
    }

    /// Queues one or more complete lines. Never waits for the destination.
    pub fn push(&self, record: Vec<u8>) {
        let shared = self.shared();
        let mut state = shared.lock();
        while state.queued_bytes + record.len() > MAX_QUEUED_BYTES {
            let Some(oldest) = state.pop() else { break };
            state.dropped_lines += oldest.split_inclusive(|byte| *byte == b'\n').count();
        }
        state.queued_bytes += record.len();
        state.pushed_records += 1;
        state.records.push_back(record);
        drop(state);
        shared.changed.notify_all();
    }

    /// Waits up to `timeout` until the records queued so far are written.
    pub fn flush(&self, timeout: Duration) {
        let shared = self.shared();
        let state = shared.lock();
        let pushed_before_flush = state.pushed_records;
        let _guard =
            shared.changed.wait_timeout_while(state, timeout, |state| state.finished_records < pushed_before_flush);
    }

    fn shared(&self) -> &Shared {
        let CloseOnDrop(shared) = self.0.as_ref();
        shared
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl QueueState {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let record = self.records.pop_front()?;
        self.queued_bytes -= record.len();
        Some(record)
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_for_record_or_close(&self) -> MutexGuard<'_, QueueState> {
        let is_idle = |state: &mut QueueState| state.records.is_empty() && !state.is_closed;
        self.changed.wait_while(self.lock(), is_idle).unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs until the queue is closed and empty.
    fn write_records(&self, destination: &mut dyn Write) {
        loop {
            let mut state = self.wait_for_record_or_close();
            let Some(mut record) = state.pop() else { return };
            let dropped_lines = mem::take(&mut state.dropped_lines);
            // After this write, every record that has left the queue is either written or reported as dropped.
            let finished_after_write = state.pushed_records - state.records.len() as u64;
            drop(state);

            if dropped_lines > 0 {
                let notice =
                    format!("({dropped_lines} log lines dropped because the output was blocked or too slow)\n");
                record = [notice.into_bytes(), record].concat();
            }
            // Ignore errors, such as a closed pipe, because the log itself is where they would be reported.
            let _ = destination.write_all(&record).and_then(|()| destination.flush());
            self.lock().finished_records = finished_after_write;
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_destination_loses_only_the_oldest_lines_and_counts_them() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer).unwrap();
        let total = 2 * MAX_QUEUED_BYTES / 1000;
        (0..total).for_each(|number| queue.push(format!("{number:999}\n").into_bytes()));
        queue.flush(Duration::from_millis(1));
        assert!(queue.0.0.lock().queued_bytes <= MAX_QUEUED_BYTES);
        drop(queue);

        let (mut next, mut gaps) = (0, 0);
        for line in io::read_to_string(reader).unwrap().lines() {
            if let Some(notice) = line.strip_prefix('(') {
                next += notice.split(' ').next().unwrap().parse::<usize>().unwrap();
                gaps += 1;
            } else {
                assert_eq!(line.trim().parse(), Ok(next));
                next += 1;
            }
        }
        assert!(gaps > 0 && next == total, "{gaps} gaps, {next} of {total} lines");
    }

    #[test]
    fn queue_has_its_full_capacity_after_an_overflow() {
        // This queue has no writer thread, so only the test removes records.
        let queue = LogQueue(Arc::new(CloseOnDrop(Arc::default())));
        for _ in 0..2 {
            for number in 0..5 {
                queue.push(vec![number; MAX_QUEUED_BYTES / 4]);
            }
            let mut state = queue.shared().lock();
            for number in 1..5 {
                assert_eq!(state.pop().unwrap()[0], number);
            }
        }
    }
}
