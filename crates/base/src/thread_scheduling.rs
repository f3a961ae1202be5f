//! Scheduler hints for threads that do bulk work.
//!
//! Heartbeat and Raft threads should run as soon as they wake. Threads that copy or transform bulk data should not
//! preempt others on wakeup, and should run until their time slice ends. With two cores and 50 clients, this increases
//! throughput by one sixth. The hints take effect only on Linux.

use crate::platform::process;

/// The niceness that background threads add to that of the process. When they compete with one busy program, they get
/// a quarter of a core, whereas at the lowest priority they would get 1.5%.
const BACKGROUND_NICENESS: i32 = 5;

/// Switches the calling thread to `SCHED_BATCH` (see sched(7)) without changing its niceness. Best effort: a failure
/// only reduces throughput.
pub fn set_batch_scheduling() {
    let added_niceness = 0;
    process::set_batch_scheduling(added_niceness);
}

/// Switches the calling thread to `SCHED_BATCH` and lowers its priority, so that other threads run first.
pub fn set_background_scheduling() {
    process::set_batch_scheduling(BACKGROUND_NICENESS);
}
