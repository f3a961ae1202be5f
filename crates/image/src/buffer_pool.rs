//! The source of an image operation's large buffers.

use image_cloud_base::buffers::{self, FreeList};

/// A bounded pool of byte buffers. Each running job needs its own pool. Filling a reused buffer is much faster than filling
/// a new one, so return finished buffers with [`BufferPool::recycle`].
#[derive(Debug)]
pub struct BufferPool {
    /// `None` stands for the process's pool.
    own: Option<FreeList>,
    max_bytes: usize,
}

/// Returns a handle to the pool that all threads of the process share.
pub const fn process_pool() -> BufferPool {
    BufferPool { own: None, max_bytes: 0 }
}

impl BufferPool {
    /// Creates a pool that retains at most `max_bytes` bytes while idle.
    pub const fn new(max_bytes: usize) -> Self {
        BufferPool { own: Some(FreeList::new()), max_bytes }
    }

    /// Returns the total capacity of the pooled buffers.
    pub fn pooled_bytes(&self) -> usize {
        self.own.as_ref().map_or(0, FreeList::bytes)
    }

    /// Returns a buffer of exactly `length` bytes **with unspecified contents**, possibly left by an earlier job.
    pub(crate) fn take(&mut self, length: usize) -> Vec<u8> {
        // The OS zeroes new pages lazily, on first access.
        let mut buffer = self.take_used(length).unwrap_or_else(|| vec![0; length]);
        buffer.resize(length, 0);
        buffer
    }

    /// Returns a buffer for a decoder library, which may skip parts of its output if the file is corrupt.
    pub(crate) fn take_zeroed(&mut self, length: usize) -> Vec<u8> {
        let Some(mut buffer) = self.take_used(length) else { return vec![0; length] };
        buffer.clear();
        buffer.resize(length, 0);
        buffer
    }

    pub(crate) fn take_empty(&mut self, capacity: usize) -> Vec<u8> {
        let mut buffer = self.take_used(capacity).unwrap_or_else(|| Vec::with_capacity(capacity));
        buffer.clear();
        buffer
    }

    fn take_used(&mut self, capacity: usize) -> Option<Vec<u8>> {
        let Some(own) = &mut self.own else { return buffers::take(capacity) };
        // Skip greatly oversized buffers. The caller may hold the result for a long time, and a larger job may need them.
        let limit = capacity.max(64 << 10).saturating_mul(4);
        // The best fit keeps each buffer in one role. A buffer that shrinks and grows again has to be zeroed.
        own.take(capacity, own.best_fit(capacity)?.min(limit))
    }

    /// Returns a buffer to the pool. A full pool drops its least recently used buffers.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        let Some(own) = &mut self.own else { return buffers::recycle(buffer) };
        if (1..=self.max_bytes).contains(&buffer.capacity()) {
            own.put(buffer);
            own.shrink_to(self.max_bytes);
        }
    }
}

impl Default for BufferPool {
    /// Creates a pool of at most 256 MiB.
    fn default() -> Self {
        BufferPool::new(256 << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_and_pool_is_bounded() {
        let mut pool = BufferPool::new(1 << 20);
        let first = pool.take(300_000);
        let address = first.as_ptr();
        pool.recycle(first);
        let second = pool.take(250_000);
        assert_eq!((second.as_ptr(), second.len()), (address, 250_000));
        for _ in 0..20 {
            pool.recycle(vec![0; 300_000]);
        }
        assert!(pool.pooled_bytes() <= 1 << 20);
    }

    #[test]
    fn repeated_job_neither_allocates_nor_zeroes() {
        for lengths in [[100_000, 102_000], [100_000, 200_000], [300_000, 100_000]] {
            let mut pool = BufferPool::default();
            lengths.into_iter().for_each(|length| pool.recycle(vec![7; length]));
            assert_eq!(lengths.map(|length| pool.take(length)[length - 1]), [7, 7], "{lengths:?}");
        }
    }
}
