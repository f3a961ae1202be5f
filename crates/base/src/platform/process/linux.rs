//! Features that only Linux has.

use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy, thread_native_id,
};

/// The lowest priority.
const MAX_NICENESS: i32 = 19;

/// Switches the calling thread to `SCHED_BATCH` (see sched(7)) and adds to its niceness. Best effort.
pub fn set_batch_scheduling(added_niceness: i32) {
    // On Linux, `None` means the calling thread, not its process.
    let current_niceness = rustix::process::getpriority_process(None).unwrap_or(0);
    let niceness = (current_niceness + added_niceness).min(MAX_NICENESS);

    let policy = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Batch);
    // The library cannot set a policy alone: it always sets a priority next. `Max` is a harmless placeholder. For
    // an unprivileged user, that second step fails and changes nothing. For root, the call below overwrites it.
    let _ = set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Max, policy);
    if let Err(error) = rustix::process::setpriority_process(None, niceness) {
        verbose!("cannot set thread niceness: {error}");
    }
}

/// Returns the peak resident memory of this process.
pub fn peak_memory_bytes() -> Option<u64> {
    let kibibytes: u64 = status_field("VmHWM:")?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// Returns whether this process is meant to outlive its terminal, as under `nohup`. Call this before listening for
/// SIGHUP, because a signal with a handler no longer counts as ignored.
pub fn ignores_hangup() -> bool {
    /// The lowest bit of a signal mask stands for signal 1, SIGHUP.
    const SIGHUP_BIT: u128 = 1;

    let ignored_signals = status_field("SigIgn:").and_then(|mask| u128::from_str_radix(&mask, 16).ok());
    match ignored_signals {
        Some(mask) => mask & SIGHUP_BIT != 0,
        // If the mask is unknown, assume that the process should keep running.
        None => true,
    }
}

/// Returns the first word after `label` in `/proc/self/status`.
fn status_field(label: &str) -> Option<String> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(label))?;
    value.split_whitespace().next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::thread_scheduling;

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
        assert_eq!(policy_after(thread_scheduling::set_batch_scheduling), (batch, niceness));
        let lowered = (niceness + 5).min(MAX_NICENESS);
        assert_eq!(policy_after(thread_scheduling::set_background_scheduling), (batch, lowered));
    }
}
