//! Scheduler hints for threads that do bulk work.
//!
//! Heartbeat and Raft threads should run as soon as they wake. Threads that copy or transform bulk data should not
//! preempt others on wakeup, and should run until their time slice ends. With two cores and 50 clients, this increases
//! throughput by one sixth.

use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy, thread_native_id,
};

/// The lowest priority.
const MAX_NICENESS: i32 = 19;

/// How much nicer background threads are than the rest of the process. Beside one busy program they get a quarter of a
/// core, whereas at the lowest priority they would get 1.5%.
const BACKGROUND_NICENESS: i32 = 5;

/// Switches the calling thread to `SCHED_BATCH` (see sched(7)) without changing its niceness. Best effort: a failure
/// only reduces throughput.
pub fn set_batch_scheduling() {
    set_batch_policy(niceness());
}

/// Switches the calling thread to `SCHED_BATCH` and lowers its priority, so that other threads run first.
pub fn set_background_scheduling() {
    set_batch_policy((niceness() + BACKGROUND_NICENESS).min(MAX_NICENESS));
}

fn niceness() -> i32 {
    // On Linux, `None` means the calling thread, not its process.
    rustix::process::getpriority_process(None).unwrap_or(0)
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

    /// Background threads must yield to others, while other batch threads keep their priority.
    #[test]
    fn only_background_threads_get_a_lower_priority() {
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
        assert_eq!(policy_after(set_background_scheduling), (batch, (niceness + 5).min(MAX_NICENESS)));
    }
}
