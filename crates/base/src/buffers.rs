//! Reusable buffers for images, in one pool per process.
//!
//! Large allocations come from fresh pages, and filling 36 MB of fresh pages takes ten times as long as filling reused
//! ones. **A reused buffer still holds another user's data.**

use std::time::Duration;
use std::{mem, thread};

use bytes::Bytes;
use parking_lot::Mutex;

/// Smaller buffers are not pooled, because allocators reuse them well. At this size, glibc starts to map fresh pages.
const MIN_POOLED_BYTES: usize = 128 << 10;

/// The size up to which `take` lets new allocations grow the pool. It is enough to keep a buffer for each of a few
/// photos. The pool can be larger after many buffers were in use at once, because `recycle` does not limit it.
const MAX_SPARE_BYTES: usize = 32 << 20;

/// The time between checks for unused buffers. A buffer is freed once it has been unused for a whole interval.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Unused buffers, least recently used first.
#[derive(Debug, Default)]
pub struct FreeList {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
    /// The number of buffers, at the front of the list, that have not been used since the last call of `expire`.
    idle: usize,
}

impl FreeList {
    pub const fn new() -> FreeList {
        FreeList { buffers: Vec::new(), bytes: 0, idle: 0 }
    }

    /// Returns the total capacity.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn put(&mut self, buffer: Vec<u8>) {
        self.bytes += buffer.capacity();
        self.buffers.push(buffer);
    }

    /// Takes the most recently used buffer with a capacity in this range. That buffer may still be in the CPU cache,
    /// and preferring it leaves surplus buffers unused, so that they expire.
    pub fn take(&mut self, min: usize, max: usize) -> Option<Vec<u8>> {
        let index = self.buffers.iter().rposition(|buffer| min <= buffer.capacity() && buffer.capacity() <= max)?;
        Some(self.remove(index))
    }

    /// Returns the smallest capacity of at least `min` bytes.
    pub fn best_fit(&self, min: usize) -> Option<usize> {
        self.buffers.iter().map(Vec::capacity).filter(|capacity| *capacity >= min).min()
    }

    /// Removes and returns the least recently used buffers, until at most `bytes` are left.
    pub fn shrink_to(&mut self, bytes: usize) -> Vec<Vec<u8>> {
        let mut removed = Vec::new();
        while self.bytes > bytes {
            removed.push(self.remove(0));
        }
        removed
    }

    /// Removes the buffers that have not been used since the last call.
    fn expire(&mut self) -> Vec<Vec<u8>> {
        let mut expired = Vec::with_capacity(self.idle);
        for _ in 0..self.idle {
            expired.push(self.remove(0));
        }
        self.idle = self.buffers.len();
        expired
    }

    fn remove(&mut self, index: usize) -> Vec<u8> {
        if index < self.idle {
            self.idle -= 1;
        }
        self.bytes -= self.buffers[index].capacity();
        self.buffers.remove(index)
    }
}

/// The process's pool. It is `Some` only while a thread runs [`free_idle_buffers`].
static POOL: Mutex<Option<FreeList>> = Mutex::new(None);

/// Returns a used buffer with room for `length` bytes, and an unspecified length and contents. If there is none, frees
/// unused buffers to make room for the one that the caller will allocate.
pub fn take(length: usize) -> Option<Vec<u8>> {
    if length < MIN_POOLED_BYTES {
        return None;
    }
    let mut guard = POOL.lock();
    let pool = guard.as_mut()?;
    // `freeze` copies a buffer whose spare capacity exceeds an eighth of its contents. Accept only half that much spare
    // capacity, because the caller may write a little less than `length`.
    let largest_without_copy = max_capacity(length as u64) as usize;
    let largest_accepted = length.midpoint(largest_without_copy);
    if let Some(buffer) = pool.take(length, largest_accepted) {
        return Some(buffer);
    }

    // The caller's new buffer will join the pool later. Leave room for it, so that a small pool grows only up to
    // `MAX_SPARE_BYTES`, and a larger pool does not grow.
    let budget = pool.bytes.max(MAX_SPARE_BYTES);
    let evicted = pool.shrink_to(budget.saturating_sub(length));
    // Freeing is slow, so release the lock first.
    drop(guard);
    drop(evicted);
    None
}

/// Returns an empty buffer with room for `length` bytes.
pub fn with_capacity(length: usize) -> Vec<u8> {
    let mut buffer = take(length).unwrap_or_else(|| Vec::with_capacity(length));
    buffer.clear();
    buffer
}

/// Returns a buffer to the pool, or frees it if it is too small to pool.
pub fn recycle(buffer: Vec<u8>) {
    if buffer.capacity() < MIN_POOLED_BYTES {
        return;
    }
    let mut pool = POOL.lock();
    if pool.is_none() {
        let cleaner = thread::Builder::new().name("buffers".into()).spawn(free_idle_buffers);
        if cleaner.is_err() {
            // Without the thread, pooled buffers would never expire, so free this one now.
            return;
        }
    }
    pool.get_or_insert_default().put(buffer);
}

/// Frees expired buffers until the pool is empty, and then removes the pool. Unmapping hundreds of megabytes is slow,
/// so this runs on its own thread and frees the buffers without holding the lock.
fn free_idle_buffers() {
    loop {
        let mut guard = POOL.lock();
        if guard.as_ref().is_some_and(|pool| pool.bytes == 0) {
            *guard = None;
            return;
        }
        drop(guard);

        thread::sleep(IDLE_INTERVAL);
        let expired = POOL.lock().as_mut().map(FreeList::expire);
        drop(expired);
    }
}

/// Returns the most memory that a result of [`freeze`] with `length` bytes occupies, for use in memory limits. A pooled
/// buffer may have an eighth of its length as spare capacity.
pub fn max_capacity(length: u64) -> u64 {
    if length < MIN_POOLED_BYTES as u64 { length } else { length.saturating_add(length / 8) }
}

/// Makes a buffer shareable. It returns to the pool when the last clone is dropped.
pub fn freeze(mut buffer: Vec<u8>) -> Bytes {
    if buffer.capacity() < MIN_POOLED_BYTES {
        return buffer.into_boxed_slice().into();
    }
    if buffer.capacity() as u64 > max_capacity(buffer.len() as u64) {
        let mut fitting = with_capacity(buffer.len());
        fitting.extend_from_slice(&buffer);
        recycle(buffer);
        buffer = fitting;
    }
    Bytes::from_owner(Pooled(buffer))
}

/// A buffer that returns to the pool when it is dropped.
struct Pooled(Vec<u8>);

impl AsRef<[u8]> for Pooled {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        recycle(mem::take(&mut self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_follow_the_recent_concurrency() {
        let mut list = FreeList::new();
        for jobs in [2, 16, 3, 1, 0] {
            let running: Vec<_> = (0..jobs).map(|_| list.take(10, 10).unwrap_or(vec![0; 10])).collect();
            running.into_iter().for_each(|buffer| list.put(buffer));
            list.expire();
            assert_eq!(list.bytes(), 10 * jobs);
        }
    }

    #[test]
    fn pool_reuses_buffers_and_stays_small() {
        let mut oversized = vec![7; 1 << 20];
        oversized.truncate(MIN_POOLED_BYTES);
        let frozen = freeze(oversized);
        assert_eq!(take(1 << 20).unwrap()[0], 7, "a short output must not pin its buffer");
        assert_eq!(frozen, vec![7; MIN_POOLED_BYTES]);
        drop(frozen);
        assert_eq!(take(MIN_POOLED_BYTES).unwrap()[0], 7);

        (1..30).for_each(|mebibytes| recycle(with_capacity(mebibytes << 20)));
        assert!(POOL.lock().as_ref().unwrap().bytes() <= MAX_SPARE_BYTES);
    }
}
