//! Reserves disk space for operations that must succeed on a nearly full disk: elections, views and deletions.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::time::{Moment, now};
use parking_lot::Mutex;
use rustix::fs::statvfs;

/// Size of the reserve, capped at a quarter of the disk.
const RESERVED_BYTES: u64 = 64 << 20;

/// Returns the size of the reserve for a disk of `disk_bytes`.
pub fn reserved(disk_bytes: u64) -> u64 {
    RESERVED_BYTES.min(disk_bytes / 4)
}

/// Free space is sampled again after this much time or this many written bytes.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const LOOK_AFTER_BYTES: u64 = 256 << 10;

/// Monitors the free space on the disk that holds the log.
#[derive(Debug)]
pub struct DiskRoom {
    directory: PathBuf,
    last: Mutex<Look>,
}

#[derive(Debug, Default)]
struct Look {
    at: Option<Moment>,
    written: u64,
    is_short: bool,
}

impl DiskRoom {
    pub fn new(directory: PathBuf) -> DiskRoom {
        DiskRoom { directory, last: Mutex::default() }
    }

    /// Whether writing `bytes` would use reserved space.
    pub fn is_short(&self, bytes: u64) -> bool {
        let mut last = self.last.lock();
        last.written += bytes;
        let now = now();
        if last.written >= LOOK_AFTER_BYTES || last.at.is_none_or(|at| now.since(at) >= LOOK_EVERY) {
            // If `statvfs` fails, rely on the log to detect a full disk.
            let is_short = statvfs(&self.directory)
                .is_ok_and(|disk| disk.f_bavail * disk.f_frsize < reserved(disk.f_blocks * disk.f_frsize) + bytes);
            *last = Look { at: Some(now), written: 0, is_short };
        }
        last.is_short
    }
}
