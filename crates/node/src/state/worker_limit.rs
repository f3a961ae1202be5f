//! How many image workers the system's limit on threads allows. A node learns this only when a worker fails to start.

use parking_lot::Mutex;

/// The worker pool writes the limit, and the status reads it.
#[derive(Debug, Default)]
pub(crate) struct WorkerLimit(Mutex<Option<u32>>);

impl WorkerLimit {
    pub fn get(&self) -> Option<u32> {
        *self.0.lock()
    }

    pub fn record_failed_start(&self, running: u32) {
        *self.0.lock() = Some(running);
    }

    /// Forgets a limit that the pool has exceeded, e.g. because another program has released its threads.
    pub fn record_running(&self, running: u32) {
        let mut limit = self.0.lock();
        if limit.is_some_and(|workers| running > workers) {
            *limit = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_limit_holds_until_it_is_exceeded() {
        let limit = WorkerLimit::default();
        limit.record_failed_start(3);
        for (running, expected) in [(2, Some(3)), (3, Some(3)), (4, None), (2, None)] {
            limit.record_running(running);
            assert_eq!(limit.get(), expected);
        }
    }
}
