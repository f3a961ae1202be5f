//! Reserves disk space for operations that must succeed on a nearly full disk: elections, views, deletions and the next
//! snapshot. `core::disk_headroom` extends the reserve to the followers' disks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::platform::fs::disk_space;
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_core::disk_headroom::PeerDiskHeadroom;
use parking_lot::Mutex;

/// Size of the reserve, capped at a quarter of the disk.
const RESERVED_BYTES: u64 = 64 << 20;

/// Returns the size of the reserve for a disk of `disk_bytes`.
pub fn reserved_bytes(disk_bytes: u64) -> u64 {
    RESERVED_BYTES.min(disk_bytes / 4)
}

/// Free space is sampled again after this much time or this many written bytes.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const RESAMPLE_AFTER_BYTES: u64 = 256 << 10;

/// Monitors the free space on the disks that hold the members' logs.
#[derive(Debug)]
pub struct DiskSpace {
    directory: PathBuf,
    sample: Mutex<DiskSample>,
    peers: Mutex<PeerDiskHeadroom>,
}

#[derive(Debug, Default)]
struct DiskSample {
    taken_at: Option<MonotonicTime>,
    bytes_written: u64,
    /// Free space above the reserve.
    spare_bytes: u64,
}

impl DiskSpace {
    pub fn new(directory: PathBuf) -> DiskSpace {
        DiskSpace { directory, sample: Mutex::default(), peers: Mutex::default() }
    }

    /// Returns how much the log can grow on this node. The next snapshot, of about `ledger_bytes`, is written before
    /// the previous one is deleted, so it needs space of its own.
    pub fn headroom(&self, ledger_bytes: u64) -> u64 {
        self.measure().saturating_sub(ledger_bytes)
    }

    /// Records the headroom from a member's heartbeat.
    pub fn record_peer_headroom(&self, member: MemberId, bytes: u64) {
        self.peers.lock().observe(now(), member, bytes);
    }

    /// Whether this node, and with it a majority of `voters`, can write `bytes` without using reserved space.
    pub fn admit(&self, bytes: u64, ledger_bytes: u64, voters: &BTreeSet<MemberId>) -> bool {
        let (mut sample, now) = (self.sample.lock(), now());
        sample.bytes_written += bytes;
        if sample.bytes_written >= RESAMPLE_AFTER_BYTES
            || sample.taken_at.is_none_or(|taken_at| now.since(taken_at) >= SAMPLE_INTERVAL)
        {
            *sample = DiskSample { taken_at: Some(now), bytes_written: 0, spare_bytes: self.measure() };
        }
        sample.spare_bytes.saturating_sub(ledger_bytes) > bytes && self.peers.lock().admit(now, voters, bytes)
    }

    /// Returns the free space above the reserve. If measuring fails, the log is left to detect a full disk.
    fn measure(&self) -> u64 {
        disk_space(&self.directory)
            .map_or(u64::MAX, |disk| disk.free_bytes.saturating_sub(reserved_bytes(disk.total_bytes)))
    }
}
