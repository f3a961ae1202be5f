//! Keeps some room on the disk for what must go on when it is nearly full: elections, views, and everything that takes away.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::time::{Moment, now};
use parking_lot::Mutex;
use rustix::fs::statvfs;

/// How much stays free. On a small disk it is a quarter.
const RESERVED_BYTES: u64 = 64 << 20;

/// How much of a disk of this size stays free.
pub fn reserved(disk_bytes: u64) -> u64 {
    RESERVED_BYTES.min(disk_bytes / 4)
}

/// How old an answer of the system may be, and after how many written bytes it is asked again.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const LOOK_AFTER_BYTES: u64 = 256 << 10;

/// The room on the disk with the node's log.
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

    /// Whether a write of so many bytes would take what is reserved.
    pub fn is_short(&self, bytes: u64) -> bool {
        let mut last = self.last.lock();
        last.written += bytes;
        let now = now();
        if last.written >= LOOK_AFTER_BYTES || last.at.is_none_or(|at| now.since(at) >= LOOK_EVERY) {
            // Where the system does not tell, the log itself notices a full disk.
            let is_short = statvfs(&self.directory)
                .is_ok_and(|disk| disk.f_bavail * disk.f_frsize < reserved(disk.f_blocks * disk.f_frsize) + bytes);
            *last = Look { at: Some(now), written: 0, is_short };
        }
        last.is_short
    }
}
