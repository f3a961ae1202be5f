//! The buffers that all image workers share. Their number follows the jobs that have recently run at the same time.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;
use image_cloud_image::BufferPool;

/// Buffers are freed once no job has needed them for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The buffers of finished jobs, with the times at which they finished, oldest first.
#[derive(Default)]
pub struct SharedBuffers(Vec<(MonotonicTime, BufferPool)>);

impl SharedBuffers {
    /// Takes the most recently used buffers, so that surplus ones expire.
    pub fn take(&mut self) -> BufferPool {
        self.0.pop().unwrap_or_default().1
    }

    pub fn put(&mut self, now: MonotonicTime, buffers: BufferPool) {
        self.0.push((now, buffers));
    }

    /// Removes the buffers that are no longer needed.
    pub fn expire(&mut self, now: MonotonicTime) -> Vec<BufferPool> {
        self.0.extract_if(.., |(used_at, _)| now.since(*used_at) >= IDLE_TIMEOUT).map(|(_, buffers)| buffers).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_follow_the_recent_concurrency() {
        let (mut shared, mut now) = (SharedBuffers::default(), MonotonicTime(0));
        for jobs in [2, 16, 3, 1, 0] {
            for _ in 0..=IDLE_TIMEOUT.as_secs() {
                now = now + Duration::from_secs(1);
                let running: Vec<_> = (0..jobs).map(|_| shared.take()).collect();
                running.into_iter().for_each(|buffers| shared.put(now, buffers));
                shared.expire(now);
            }
            assert_eq!(shared.0.len(), jobs);
        }
    }
}
