//! Reserves disk space for operations that must succeed on a nearly full disk: elections, image views, deletions and
//! the next snapshot. `core::disk_headroom` extends the reserve to the followers' disks.
//!
//! *Spare* space is the free space above the reserve. *Headroom* is the spare space minus the size of the next
//! snapshot, which is about as large as the *ledger* (the replicated state).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{io, thread};

use image_cloud_base::platform::fs::disk_space;
use image_cloud_base::platform::process::threads;
use image_cloud_base::time::now;
use image_cloud_core::disk_headroom::PeerDiskHeadroom;
use image_cloud_protocol::id::MemberId;
use parking_lot::Mutex;

use crate::supervisor::Supervisor;

/// Size of the reserve, capped at a quarter of the disk.
const RESERVED_BYTES: u64 = 64 << 20;

/// Returns the size of the reserve for a disk of `disk_bytes`.
pub(crate) fn reserved_bytes(disk_bytes: u64) -> u64 {
    RESERVED_BYTES.min(disk_bytes / 4)
}

/// Minimum interval between measurements. In between, each admitted write is deducted from the measured space.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// Additional delay between measurements while the log is idle. [`DiskSpace::request_measurement`] ends it early.
const IDLE_DELAY: Duration = Duration::from_millis(200);

/// Monitors the free space on the disks that hold the members' logs.
#[derive(Debug)]
pub struct DiskSpace {
    /// Free space above the reserve.
    spare_bytes: Mutex<u64>,
    peers: Mutex<PeerDiskHeadroom>,
    /// The thread that measures the local disk.
    sampler: OnceLock<thread::Thread>,
}

impl DiskSpace {
    /// Measures the disk of `directory` until the result is dropped. A stalled file system would block the measurement,
    /// so it has its own thread.
    pub fn monitor(directory: PathBuf) -> io::Result<Arc<DiskSpace>> {
        let space = Arc::new(DiskSpace {
            spare_bytes: measure_spare_bytes(&directory).into(),
            peers: Mutex::default(),
            sampler: OnceLock::new(),
        });
        let weak_space = Arc::downgrade(&space);
        let supervisor = Supervisor::current();
        let sampler = threads::spawn("disk-space", move || {
            supervisor.run_thread(move || sample_until_dropped(&weak_space, &directory))
        })?;
        space.sampler.get_or_init(|| sampler.thread().clone());
        Ok(space)
    }

    /// Wakes the measuring thread. Call it whenever the log may grow.
    pub fn request_measurement(&self) {
        if let Some(sampler) = self.sampler.get() {
            sampler.unpark();
        }
    }

    /// Returns how much the log can grow on this node. The next snapshot, of about `ledger_bytes`, is written before
    /// the previous one is deleted, so it needs space of its own.
    pub fn headroom(&self, ledger_bytes: u64) -> u64 {
        self.spare_bytes.lock().saturating_sub(ledger_bytes)
    }

    /// Records the headroom from a member's heartbeat.
    pub fn record_peer_headroom(&self, member: MemberId, bytes: u64) {
        self.peers.lock().observe(now(), member, bytes);
    }

    /// Tries to reserve `bytes` for a write, and returns whether both this node and a majority of `voters` have that
    /// much headroom. If only the other voters lack it, the bytes stay deducted here until the next measurement.
    pub fn try_reserve(&self, bytes: u64, ledger_bytes: u64, voters: &BTreeSet<MemberId>) -> bool {
        self.request_measurement();
        let mut spare_bytes = self.spare_bytes.lock();
        let headroom = spare_bytes.saturating_sub(ledger_bytes);
        if headroom <= bytes {
            return false;
        }
        *spare_bytes -= bytes;
        drop(spare_bytes);
        self.peers.lock().admit(now(), voters, bytes)
    }
}

fn sample_until_dropped(space: &Weak<DiskSpace>, directory: &Path) {
    while let Some(space) = space.upgrade() {
        // A measurement can stall, so it must not hold the lock.
        let measured = measure_spare_bytes(directory);
        *space.spare_bytes.lock() = measured;
        thread::sleep(SAMPLE_INTERVAL);
        thread::park_timeout(IDLE_DELAY);
    }
}

fn measure_spare_bytes(directory: &Path) -> u64 {
    match disk_space(directory) {
        Ok(disk) => disk.free_bytes.saturating_sub(reserved_bytes(disk.total_bytes)),
        // Assume unlimited space. A full disk is then detected only when a write to the log fails.
        Err(_) => u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_64_mib_or_a_quarter_of_a_small_disk() {
        assert_eq!(reserved_bytes(1 << 30), 64 << 20);
        assert_eq!(reserved_bytes(100 << 20), 25 << 20);
    }

    #[test]
    fn admitted_writes_and_the_next_snapshot_reduce_the_headroom() {
        let space = DiskSpace { spare_bytes: Mutex::new(1000), peers: Mutex::default(), sampler: OnceLock::new() };
        let voters = BTreeSet::from([MemberId::from(1)]);
        assert!(space.try_reserve(450, 300, &voters));
        assert!(!space.try_reserve(260, 300, &voters));
        assert_eq!(space.headroom(300), 250);
    }
}
