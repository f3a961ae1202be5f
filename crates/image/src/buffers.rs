//! Reusable buffers for images, in one pool per process.
//!
//! Large allocations come from fresh pages, and filling 36 MB of fresh pages takes ten times as long as filling reused
//! ones. **A reused buffer still holds another user's data.**
//!
//! Get a buffer from [`with_capacity`] or [`take`]. When you are done, return it with [`recycle`], or share it with
//! [`freeze`], which recycles it after its last use. A *cleaner* thread frees the buffers that stay unused.

use std::time::Duration;
use std::{mem, thread};

use bytes::Bytes;
use parking_lot::Mutex;

/// Smaller buffers are not pooled, because allocators reuse them well. At this size, glibc starts to map fresh pages.
const MIN_POOLED_BYTES: usize = 128 << 10;

/// The pool size above which a new buffer displaces old ones; see `Pool::make_room_for`. It is enough for a few photos.
/// The limit is soft because `recycle` ignores it: after many buffers were in use at once, the pool holds them all.
const SOFT_LIMIT_BYTES: usize = 32 << 20;

/// The time between checks for unused buffers. A buffer is freed once it has been unused for a whole interval.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Unused buffers, least recently used first.
#[derive(Debug, Default)]
pub struct FreeList {
    buffers: Vec<Vec<u8>>,
    total_capacity: usize,
    /// The number of buffers, at the front of the list, that have not been used since the last call of `expire`.
    idle_count: usize,
}

impl FreeList {
    pub const fn new() -> FreeList {
        FreeList { buffers: Vec::new(), total_capacity: 0, idle_count: 0 }
    }

    /// Returns the total capacity.
    pub fn bytes(&self) -> usize {
        self.total_capacity
    }

    pub fn put(&mut self, buffer: Vec<u8>) {
        self.total_capacity += buffer.capacity();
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
        while self.total_capacity > bytes {
            removed.push(self.remove(0));
        }
        removed
    }

    /// Removes the buffers that have not been used since the last call.
    fn expire(&mut self) -> Vec<Vec<u8>> {
        let mut expired = Vec::with_capacity(self.idle_count);
        for _ in 0..self.idle_count {
            expired.push(self.remove(0));
        }
        // The remaining buffers expire in the next call, unless they are taken before then.
        self.idle_count = self.buffers.len();
        expired
    }

    fn remove(&mut self, index: usize) -> Vec<u8> {
        let was_idle = index < self.idle_count;
        if was_idle {
            self.idle_count -= 1;
        }
        self.total_capacity -= self.buffers[index].capacity();
        self.buffers.remove(index)
    }
}

static POOL: Mutex<Pool> = Mutex::new(Pool::new());

struct Pool {
    free_list: FreeList,
    is_cleaner_running: bool,
}

impl Pool {
    const fn new() -> Pool {
        Pool { free_list: FreeList::new(), is_cleaner_running: false }
    }

    /// Evicts and returns old buffers, to make room for a new buffer of `length` bytes that will be recycled later.
    fn make_room_for(&mut self, length: usize) -> Vec<Vec<u8>> {
        // The pool may grow up to the soft limit. If it is already larger, it may keep its size.
        let allowed_bytes = self.free_list.bytes().max(SOFT_LIMIT_BYTES);
        let bytes_to_keep = allowed_bytes.saturating_sub(length);
        self.free_list.shrink_to(bytes_to_keep)
    }
}

/// Returns a used buffer with room for `length` bytes, and an unspecified length and contents. If there is none, frees
/// unused buffers to make room for the one that the caller will allocate.
pub fn take(length: usize) -> Option<Vec<u8>> {
    if length < MIN_POOLED_BYTES {
        return None;
    }
    let mut pool = POOL.lock();
    if let Some(buffer) = pool.free_list.take(length, max_reusable_capacity(length)) {
        return Some(buffer);
    }

    let evicted = pool.make_room_for(length);
    // Freeing is slow, so release the lock first.
    drop(pool);
    drop(evicted);
    None
}

/// Returns the capacity of the largest buffer that [`take`] returns for `length` bytes.
///
/// [`freeze`] has to copy a buffer that has too much unused capacity. The caller may write a little less than `length`,
/// which leaves more capacity unused. As a margin for that, this allows only half as much as `freeze` does.
fn max_reusable_capacity(length: usize) -> usize {
    let max_without_copy = max_capacity(length as u64) as usize;
    length.midpoint(max_without_copy)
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
    if !pool.is_cleaner_running {
        let cleaner = thread::Builder::new().name("buffers".into()).spawn(run_cleaner);
        if cleaner.is_err() {
            // Without the thread, pooled buffers would never expire, so free this one now.
            return;
        }
        pool.is_cleaner_running = true;
    }
    pool.free_list.put(buffer);
}

/// Frees expired buffers until the pool is empty. Unmapping hundreds of megabytes is slow, so this runs on its own
/// thread and frees the buffers without holding the lock.
fn run_cleaner() {
    loop {
        let mut pool = POOL.lock();
        if pool.free_list.bytes() == 0 {
            // Release the list's own allocation too.
            pool.free_list = FreeList::new();
            pool.is_cleaner_running = false;
            return;
        }
        drop(pool);

        thread::sleep(IDLE_INTERVAL);
        let expired = POOL.lock().free_list.expire();
        drop(expired);
    }
}

/// Returns the most memory that a result of [`freeze`] with `length` bytes occupies, for use in memory limits. A pooled
/// buffer may have an eighth of its length as unused capacity.
pub fn max_capacity(length: u64) -> u64 {
    if length < MIN_POOLED_BYTES as u64 { length } else { length.saturating_add(length / 8) }
}

/// Makes a buffer shareable. It returns to the pool when the last clone is dropped.
pub fn freeze(mut buffer: Vec<u8>) -> Bytes {
    if buffer.capacity() < MIN_POOLED_BYTES {
        return buffer.into_boxed_slice().into();
    }
    let is_oversized = buffer.capacity() as u64 > max_capacity(buffer.len() as u64);
    if is_oversized {
        // Copy the contents, so that a short result does not tie up a large buffer.
        let mut smaller = with_capacity(buffer.len());
        smaller.extend_from_slice(&buffer);
        recycle(buffer);
        buffer = smaller;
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
        for jobs in [2, 16, 3, 1, 0, 16, 16, 0] {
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
        assert!(POOL.lock().free_list.bytes() <= SOFT_LIMIT_BYTES);

        // The cleaner stops when the pool is empty, and the next buffer starts another one.
        POOL.lock().free_list.shrink_to(0);
        run_cleaner();
        assert!(!POOL.lock().is_cleaner_running);
        recycle(vec![8; MIN_POOLED_BYTES]);
        assert!(POOL.lock().is_cleaner_running);
        assert_eq!(take(MIN_POOLED_BYTES).unwrap()[0], 8);
    }

    #[test]
    fn pool_refills_to_its_limit_after_an_eviction() {
        let mut pool = Pool::new();
        let length = SOFT_LIMIT_BYTES / 4;
        for _ in 0..2 {
            for evictions in [0, 0, 0, 0, 1, 1] {
                assert_eq!(pool.make_room_for(length).len(), evictions);
                pool.free_list.put(Vec::with_capacity(length));
            }
            assert_eq!(pool.make_room_for(SOFT_LIMIT_BYTES).len(), 4);
        }
    }
}
