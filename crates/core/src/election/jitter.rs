//! Seeded pseudorandom jitter for backoffs.

use std::time::Duration;

/// SplitMix64 (Steele, Lea and Flood, 2014): one word of state that can be compared and hashed, which the model checker
/// needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JitterRng(u64);

impl JitterRng {
    /// Creates a generator. The same seed yields the same sequence.
    pub fn new(seed: u64) -> Self {
        JitterRng(seed)
    }

    /// Returns a random duration below `limit`, with microsecond granularity. Returns zero if `limit` is less than a
    /// microsecond.
    pub fn sample_below(&mut self, limit: Duration) -> Duration {
        let limit = limit.as_micros() as u64;
        if limit == 0 {
            return Duration::ZERO;
        }
        Duration::from_micros(self.next_u64() % limit)
    }

    /// Advances the generator. The constants and shifts are those of SplitMix64.
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    }
}
