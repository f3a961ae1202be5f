//! A pool of reusable byte buffers.
//!
//! Large allocations come from fresh pages, and filling 36 MB of fresh pages takes ten times as long as filling reused
//! ones. Callers should therefore return finished buffers with [`BufferPool::recycle`].

/// A bounded pool of byte buffers. Each running job needs its own pool.
#[derive(Debug)]
pub struct BufferPool {
    buffers: Vec<Vec<u8>>,
    max_bytes: usize,
}

impl BufferPool {
    /// Maximum number of pooled buffers.
    const MAX_BUFFERS: usize = 4;

    /// Creates a pool that retains at most `max_bytes` bytes while idle.
    pub const fn new(max_bytes: usize) -> Self {
        BufferPool { buffers: Vec::new(), max_bytes }
    }

    /// Returns the total capacity of the pooled buffers.
    pub fn pooled_bytes(&self) -> usize {
        self.buffers.iter().map(Vec::capacity).sum()
    }

    /// Returns a buffer of exactly `length` bytes **with unspecified contents**, possibly left by an earlier job.
    pub(crate) fn take(&mut self, length: usize) -> Vec<u8> {
        // Skip greatly oversized buffers. The caller may hold the result for a long time, and a larger job may need
        // them.
        let fits = |capacity: usize| capacity >= length && capacity / 4 <= length.max(64 << 10);
        let best_fit = (0..self.buffers.len())
            .filter(|&index| fits(self.buffers[index].capacity()))
            .min_by_key(|&index| self.buffers[index].capacity());
        match best_fit {
            Some(index) => {
                let mut buffer = self.buffers.swap_remove(index);
                buffer.resize(length, 0);
                buffer
            }
            // The OS zeroes these pages lazily, on first access.
            None => vec![0; length],
        }
    }

    /// Returns a buffer to the pool, or drops it if the pool is full.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        if self.buffers.len() == Self::MAX_BUFFERS {
            let smallest = (0..self.buffers.len()).min_by_key(|&index| self.buffers[index].capacity());
            let Some(smallest) = smallest.filter(|&index| self.buffers[index].capacity() < buffer.capacity()) else {
                return;
            };
            self.buffers.swap_remove(smallest);
        }
        if self.pooled_bytes() + buffer.capacity() <= self.max_bytes {
            self.buffers.push(buffer);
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
}
