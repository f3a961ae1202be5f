//! Reusable buffers for images, in one pool per process.
//!
//! Large allocations come from fresh pages, and filling 36 MB of fresh pages takes ten times as long as filling reused
//! ones. **A reused buffer still holds another user's data.**

use std::time::Duration;
use std::{mem, thread};

use bytes::Bytes;
use parking_lot::Mutex;

/// Allocators reuse smaller blocks well. This is where glibc starts to map pages.
const MIN_POOLED_BYTES: usize = 128 << 10;

/// While the pool holds more, each new buffer replaces unused ones. So the pool adds at most this much to a process's
/// peak, which is enough to keep a buffer for each of a few photos.
const MAX_SPARE_BYTES: usize = 32 << 20;

/// An unused buffer is freed after one or two of these.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Unused buffers, least recently used first.
#[derive(Debug, Default)]
pub struct FreeList {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
    /// This many have not been used since the last call of `expire`.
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

    /// Takes the most recently used buffer with a capacity in this range. It may still be in the cache, and surplus ones expire.
    pub fn take(&mut self, min: usize, max: usize) -> Option<Vec<u8>> {
        let index = self.buffers.iter().rposition(|buffer| min <= buffer.capacity() && buffer.capacity() <= max)?;
        Some(self.remove(index))
    }

    /// Returns the smallest capacity of at least `min` bytes.
    pub fn best_fit(&self, min: usize) -> Option<usize> {
        self.buffers.iter().map(Vec::capacity).filter(|capacity| *capacity >= min).min()
    }

    /// Removes the least recently used buffers, until at most `bytes` are left.
    pub fn shrink_to(&mut self, bytes: usize) -> Vec<Vec<u8>> {
        std::iter::from_fn(|| (self.bytes > bytes).then(|| self.remove(0))).collect()
    }

    /// Removes the buffers that have not been used since the last call.
    fn expire(&mut self) -> Vec<Vec<u8>> {
        let expired = (0..self.idle).map(|_| self.remove(0)).collect();
        self.idle = self.buffers.len();
        expired
    }

    fn remove(&mut self, index: usize) -> Vec<u8> {
        self.idle -= usize::from(index < self.idle);
        self.bytes -= self.buffers[index].capacity();
        self.buffers.remove(index)
    }
}

/// Exists only while the thread that empties it is running.
static POOL: Mutex<Option<FreeList>> = Mutex::new(None);

/// Returns a used buffer with room for `length` bytes, and an unspecified length and contents. Otherwise, makes room for
/// a new one.
pub fn take(length: usize) -> Option<Vec<u8>> {
    let mut guard = (length >= MIN_POOLED_BYTES).then(|| POOL.lock())?;
    let pool = guard.as_mut()?;
    // Half of the excess that `max_capacity` allows is left for output that is shorter than expected.
    let buffer = pool.take(length, length.midpoint(max_capacity(length as u64) as usize));
    if buffer.is_none() {
        let replaced = pool.shrink_to(pool.bytes.max(MAX_SPARE_BYTES).saturating_sub(length));
        drop((guard, replaced));
    }
    buffer
}

/// Returns an empty buffer with room for `length` bytes.
pub fn with_capacity(length: usize) -> Vec<u8> {
    let mut buffer = take(length).unwrap_or_else(|| Vec::with_capacity(length));
    buffer.clear();
    buffer
}

pub fn recycle(buffer: Vec<u8>) {
    if buffer.capacity() >= MIN_POOLED_BYTES {
        let mut pool = POOL.lock();
        if pool.is_some() || thread::Builder::new().name("buffers".into()).spawn(free_idle_buffers).is_ok() {
            pool.get_or_insert_default().put(buffer);
        }
    }
}

/// Unmapping hundreds of megabytes takes long, so it has its own thread, and does not hold the lock.
fn free_idle_buffers() {
    while POOL.lock().take_if(|pool| pool.bytes == 0).is_none() {
        thread::sleep(IDLE_INTERVAL);
        let expired = POOL.lock().as_mut().map(FreeList::expire);
        drop(expired);
    }
}

/// Returns the most memory that `length` bytes from [`freeze`] occupy. Memory limits count this.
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
        recycle(mem::replace(&mut buffer, fitting));
    }
    Bytes::from_owner(Pooled(buffer))
}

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
