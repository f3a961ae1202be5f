//! Reuses the large buffers of image operations.

use crate::buffers;
use crate::buffers::FreeList;

/// A pool hands out a buffer only if it is at most this many times as large as requested.
const MAX_OVERSIZE_FACTOR: usize = 4;
/// Smaller requests count as this size when [`MAX_OVERSIZE_FACTOR`] is applied.
const SMALL_REQUEST_BYTES: usize = 64 << 10;

/// A bounded pool of byte buffers. Each running job needs its own pool. Filling a reused buffer is much faster than filling
/// a new one, so return finished buffers with [`BufferPool::recycle`].
#[derive(Debug)]
pub struct BufferPool {
    storage: Storage,
}

/// Where a pool stores its idle buffers.
#[derive(Debug)]
enum Storage {
    /// In its own list, whose total capacity is at most `max_bytes`.
    Local { free_list: FreeList, max_bytes: usize },
    /// In the pool that all threads of the process share, which the `buffers` module manages and limits.
    ProcessWide,
}

/// Returns a handle to the pool that all threads of the process share.
pub const fn process_pool() -> BufferPool {
    BufferPool { storage: Storage::ProcessWide }
}

impl BufferPool {
    /// Creates a pool that retains at most `max_bytes` bytes while idle. Zero disables pooling.
    pub const fn new(max_bytes: usize) -> Self {
        BufferPool { storage: Storage::Local { free_list: FreeList::new(), max_bytes } }
    }

    /// Returns the total capacity of the pooled buffers, or 0 for a handle to the [`process_pool`].
    #[cfg(test)]
    fn pooled_bytes(&self) -> usize {
        match &self.storage {
            Storage::Local { free_list, .. } => free_list.bytes(),
            Storage::ProcessWide => 0,
        }
    }

    /// Returns a buffer of exactly `length` bytes **with unspecified contents**, possibly left by an earlier job.
    pub(crate) fn take(&mut self, length: usize) -> Vec<u8> {
        // Asking for zeros in a new buffer costs nothing extra, because the OS zeroes new pages on first access anyway.
        let mut buffer = self.take_recycled(length).unwrap_or_else(|| vec![0; length]);
        buffer.resize(length, 0);
        buffer
    }

    /// Returns `length` zeros. Decoder libraries need this, because they may skip output if a file is corrupt.
    pub(crate) fn take_zeroed(&mut self, length: usize) -> Vec<u8> {
        let Some(mut buffer) = self.take_recycled(length) else { return vec![0; length] };
        buffer.clear();
        buffer.resize(length, 0);
        buffer
    }

    pub(crate) fn take_empty(&mut self, capacity: usize) -> Vec<u8> {
        let mut buffer = self.take_recycled(capacity).unwrap_or_else(|| Vec::with_capacity(capacity));
        buffer.clear();
        buffer
    }

    fn take_recycled(&mut self, capacity: usize) -> Option<Vec<u8>> {
        match &mut self.storage {
            Storage::Local { free_list, .. } => take_best_fit(free_list, capacity),
            Storage::ProcessWide => buffers::take(capacity),
        }
    }

    /// Returns a buffer to the pool. A full pool drops its least recently used buffers.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        match &mut self.storage {
            Storage::Local { free_list, max_bytes } => {
                if buffer.capacity() > 0 && buffer.capacity() <= *max_bytes {
                    free_list.put(buffer);
                    free_list.shrink_to(*max_bytes);
                }
            }
            Storage::ProcessWide => {
                buffers::recycle(buffer);
            }
        }
    }
}

/// Takes the smallest buffer that is large enough. Each step of a repeated job thus gets the buffer that it had before,
/// which already has the right length. Another buffer might have to be extended with zeros, which takes time.
fn take_best_fit(free_list: &mut FreeList, min_capacity: usize) -> Option<Vec<u8>> {
    let best_capacity = free_list.best_fit(min_capacity)?;
    // Skip greatly oversized buffers. The caller may hold the result for long, and a larger job may need them.
    let max_capacity = min_capacity.max(SMALL_REQUEST_BYTES).saturating_mul(MAX_OVERSIZE_FACTOR);
    if best_capacity > max_capacity {
        return None;
    }
    // `take` expects a range of capacities. Only the best fit lies in this one.
    free_list.take(min_capacity, best_capacity)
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

    #[test]
    fn pool_has_its_full_capacity_after_evictions() {
        let mut pool = BufferPool::new(300);
        for _ in 0..2 {
            for marker in 1..=5 {
                pool.recycle(vec![marker; 100]);
            }
            // The fourth buffer is new, and so holds zeros.
            for marker in [5, 4, 3, 0] {
                assert_eq!(pool.take(100)[0], marker);
            }
        }
    }
}
