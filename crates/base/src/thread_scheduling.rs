//! Scheduler hints for threads that do bulk work.
//!
//! Heartbeat and Raft threads should run as soon as they wake. Threads that copy or transform bulk data should not
//! preempt others on wakeup, and should run until their time slice ends. With two cores and 50 clients, this increases
//! throughput by one sixth.

use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy, thread_native_id,
};

/// The lowest priority. A thread with this niceness gets only otherwise idle CPU time.
const MAX_NICENESS: i32 = 19;

/// Switches the calling thread to `SCHED_BATCH` (see sched(7)) without changing its niceness. Best effort: a failure
/// only reduces throughput.
pub fn set_batch_scheduling() {
    // On Linux, `None` means the calling thread, not its process.
    let niceness = rustix::process::getpriority_process(None).unwrap_or(0);
    set_batch_policy(niceness);
}

/// Switches the calling thread to `SCHED_BATCH` at the lowest priority, so that it yields to all other threads.
pub fn set_background_scheduling() {
    set_batch_policy(MAX_NICENESS);
}

fn set_batch_policy(niceness: i32) {
    let policy = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Batch);
    // The library also sets the niceness after the policy, and `Max` requests the highest priority. That fails for
    // unprivileged users, leaving the niceness unchanged. For root it succeeds, and the call below restores the
    // niceness.
    let _ = set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Max, policy);
    if let Err(error) = rustix::process::setpriority_process(None, niceness) {
        verbose!("cannot set thread niceness: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Background threads must yield to all others, while other batch threads keep their priority.
    #[test]
    fn only_background_threads_get_the_lowest_priority() {
        let policy_after = |configure: fn()| {
            std::thread::spawn(move || {
                configure();
                let policy = thread_priority::thread_schedule_policy().unwrap();
                (policy, rustix::process::getpriority_process(None).unwrap())
            })
            .join()
            .unwrap()
        };
        let batch = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Batch);
        let (default_policy, niceness) = policy_after(|| {});
        assert_ne!(default_policy, batch, "test requires a default policy other than SCHED_BATCH");
        assert_eq!(policy_after(set_batch_scheduling), (batch, niceness));
        assert_eq!(policy_after(set_background_scheduling), (batch, MAX_NICENESS));
    }
}
