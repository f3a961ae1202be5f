//! Stops the stress suite and the benchmarks on other operating systems, where they only compile.

use std::ops::Deref;

use tokio::sync::RwLock;

/// Held by every stress test: exclusively by timing-sensitive tests that need the host to themselves, and shared by the
/// rest.
pub static HOST_LOCK: HostLock = HostLock(RwLock::const_new(()));

/// A lock that can be taken only on Linux.
pub struct HostLock(RwLock<()>);

impl Deref for HostLock {
    type Target = RwLock<()>;

    fn deref(&self) -> &RwLock<()> {
        require_linux("the stress suite");
        &self.0
    }
}

/// Panics on any operating system but Linux. `subject` names what needs it.
#[track_caller]
pub fn require_linux(subject: &str) {
    assert!(std::env::consts::OS == "linux", "{subject} needs Linux; hint: run it in a Linux virtual machine");
}
