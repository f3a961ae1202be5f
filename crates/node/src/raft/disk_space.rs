//! Reserves disk space for operations that must succeed on a nearly full disk: elections, views and deletions.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::time::{MonotonicTime, now};
use parking_lot::Mutex;
use rustix::fs::statvfs;

/// Size of the reserve, capped at a quarter of the disk.
const RESERVED_BYTES: u64 = 64 << 20;

/// Returns the size of the reserve for a disk of `disk_bytes`.
pub fn reserved_bytes(disk_bytes: u64) -> u64 {
    RESERVED_BYTES.min(disk_bytes / 4)
}

/// Free space is sampled again after this much time or this many written bytes.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const RESAMPLE_AFTER_BYTES: u64 = 256 << 10;

/// Monitors the free space on the disk that holds the log.
#[derive(Debug)]
pub struct DiskSpace {
    directory: PathBuf,
    sample: Mutex<DiskSample>,
}

#[derive(Debug, Default)]
struct DiskSample {
    taken_at: Option<MonotonicTime>,
    bytes_written: u64,
    is_low: bool,
}

impl DiskSpace {
    pub fn new(directory: PathBuf) -> DiskSpace {
        DiskSpace { directory, sample: Mutex::default() }
    }

    /// Whether writing `bytes` would use reserved space.
    pub fn is_low(&self, bytes: u64) -> bool {
        let mut sample = self.sample.lock();
        sample.bytes_written += bytes;
        let now = now();
        if sample.bytes_written >= RESAMPLE_AFTER_BYTES
            || sample.taken_at.is_none_or(|taken_at| now.since(taken_at) >= SAMPLE_INTERVAL)
        {
            // If `statvfs` fails, rely on the log to detect a full disk.
            let is_low = statvfs(&self.directory).is_ok_and(|disk| {
                disk.f_bavail * disk.f_frsize < reserved_bytes(disk.f_blocks * disk.f_frsize) + bytes
            });
            *sample = DiskSample { taken_at: Some(now), bytes_written: 0, is_low };
        }
        sample.is_low
    }
}
