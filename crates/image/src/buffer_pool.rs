//! A pool of reusable byte buffers.
//!
//! Large allocations come from fresh pages, and filling 36 MB of fresh pages takes ten times as long as filling reused
//! ones. Callers should therefore return finished buffers with [`Scratch::give_back`].

/// A bounded pool of byte buffers. Each worker has its own pool.
#[derive(Debug)]
pub struct Scratch {
    buffers: Vec<Vec<u8>>,
    most_bytes: usize,
}

impl Scratch {
    /// Maximum number of pooled buffers.
    const MOST_BUFFERS: usize = 4;

    /// Creates a pool that retains at most `most_bytes` bytes while idle.
    pub const fn new(most_bytes: usize) -> Self {
        Scratch { buffers: Vec::new(), most_bytes }
    }

    /// Returns the total capacity of the pooled buffers.
    pub fn held_bytes(&self) -> usize {
        self.buffers.iter().map(Vec::capacity).sum()
    }

    /// Returns a buffer of exactly `length` bytes **with unspecified contents**, possibly left by an earlier job.
    pub(crate) fn take(&mut self, length: usize) -> Vec<u8> {
        // Skip greatly oversized buffers. The caller may hold the result for a long time, and a larger job may need
        // them.
        let fits = |capacity: usize| capacity >= length && capacity / 4 <= length.max(64 << 10);
        let best = (0..self.buffers.len())
            .filter(|&index| fits(self.buffers[index].capacity()))
            .min_by_key(|&index| self.buffers[index].capacity());
        match best {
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
    pub fn give_back(&mut self, buffer: Vec<u8>) {
        if self.buffers.len() == Self::MOST_BUFFERS {
            let smallest = (0..self.buffers.len()).min_by_key(|&index| self.buffers[index].capacity());
            let Some(smallest) = smallest.filter(|&index| self.buffers[index].capacity() < buffer.capacity()) else {
                return;
            };
            self.buffers.swap_remove(smallest);
        }
        if self.held_bytes() + buffer.capacity() <= self.most_bytes {
            self.buffers.push(buffer);
        }
    }
}

impl Default for Scratch {
    /// Creates a pool of at most 256 MiB.
    fn default() -> Self {
        Scratch::new(256 << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_and_the_pool_stays_bounded() {
        let mut scratch = Scratch::new(1 << 20);
        let first = scratch.take(300_000);
        let address = first.as_ptr();
        scratch.give_back(first);
        let second = scratch.take(250_000);
        assert_eq!((second.as_ptr(), second.len()), (address, 250_000));
        for _ in 0..20 {
            scratch.give_back(vec![0; 300_000]);
        }
        assert!(scratch.held_bytes() <= 1 << 20);
    }
}
