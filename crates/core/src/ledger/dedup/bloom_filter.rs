//! A blocked Bloom filter for fast negative lookups of request IDs.

use super::DedupId;

/// A Bloom filter (Bloom 1970) over a set of IDs. It rules out almost every new request ID without a
/// search. All bits for an ID are in one cache line, so a lookup costs one memory access (Putze, Sanders and Singler,
/// Cache-, Hash- and Space-Efficient Bloom Filters, 2007).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BloomFilter {
    blocks: Vec<BloomFilterBlock>,
}

/// One cache line of the filter: 512 bits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[repr(align(64))]
struct BloomFilterBlock {
    words: [u64; 8],
}

/// Number of bit positions that each ID sets in its block.
const POSITIONS_PER_ID: u32 = 6;
/// Number of IDs that a block is sized for, which gives each ID 16 bits of space.
const IDS_PER_BLOCK: usize = 32;
/// Number of hash bits that it takes to select one of a block's 512 bits.
const POSITION_BITS: u32 = 9;
const POSITION_MASK: u64 = (1 << POSITION_BITS) - 1;

impl BloomFilter {
    /// Creates an empty filter for `count` IDs.
    pub fn with_capacity(count: usize) -> BloomFilter {
        // The extra block covers the remainder of the division, and ensures that there is at least one block.
        let block_count = count / IDS_PER_BLOCK + 1;
        BloomFilter { blocks: vec![BloomFilterBlock::default(); block_count] }
    }

    /// Builds a filter for `count` IDs and inserts `hashes`.
    pub fn new(count: usize, hashes: impl Iterator<Item = RequestIdHash>) -> BloomFilter {
        let mut filter = BloomFilter::with_capacity(count);
        for hash in hashes {
            filter.insert(hash);
        }
        filter
    }

    pub fn insert(&mut self, hash: RequestIdHash) {
        let index = self.block_index(hash);
        for (word, mask) in bit_positions(hash) {
            self.blocks[index].words[word] |= mask;
        }
    }

    pub fn may_contain(&self, hash: RequestIdHash) -> bool {
        let block = &self.blocks[self.block_index(hash)];
        bit_positions(hash).all(|(word, mask)| block.words[word] & mask != 0)
    }

    /// Scales the hash from `0..2^64` down to `0..blocks.len()`. Unlike a remainder, this needs no division.
    fn block_index(&self, RequestIdHash(hash): RequestIdHash) -> usize {
        let product = u128::from(hash) * self.blocks.len() as u128;
        (product >> 64) as usize
    }
}

/// The hash of an ID, computed once and reused for every filter.
#[derive(Clone, Copy)]
pub(super) struct RequestIdHash(u64);

/// The odd number nearest to 2^64 divided by the golden ratio (Knuth, The Art of Computer Programming 3, 6.4).
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

impl RequestIdHash {
    /// Mixes both halves of the ID into all bits, since clients may put a counter in any of its bytes. A client that
    /// picks colliding IDs only slows down its own lookups, which then have to search the cached results.
    pub fn new(id: &DedupId) -> RequestIdHash {
        let id = u128::from_be_bytes(*id);
        let high = (id >> 64) as u64;
        let low = id as u64;
        // Each multiplication spreads the low bits upward, and each shift folds the high bits back down.
        let mixed = high.wrapping_mul(MULTIPLIER);
        let mixed = (mixed ^ (mixed >> 32)).wrapping_add(low).wrapping_mul(MULTIPLIER);
        let mixed = (mixed ^ (mixed >> 32)).wrapping_mul(MULTIPLIER);
        RequestIdHash(mixed ^ (mixed >> 32))
    }
}

/// Returns the bits that an ID sets in its block, as (word index, mask) pairs. The hash is remixed first, because its
/// top bits already selected the block.
fn bit_positions(RequestIdHash(hash): RequestIdHash) -> impl Iterator<Item = (usize, u64)> {
    let mixed = hash.wrapping_mul(MULTIPLIER);
    (1..=POSITIONS_PER_ID).map(move |number| {
        // Each position takes the next bits of the hash, starting from the top.
        let shift = u64::BITS - POSITION_BITS * number;
        let position = (mixed >> shift) & POSITION_MASK;
        let word = (position / 64) as usize;
        let mask = 1 << (position % 64);
        (word, mask)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// IDs may be random or contain a counter in any bytes. For each pattern, the filter has no false negatives and a
    /// false positive rate below 1 in 250.
    #[test]
    fn no_id_is_missed_and_false_positives_are_rare() {
        let random = |number: u64| {
            let mut id = DedupId::default();
            id.copy_from_slice(&blake3::hash(&number.to_be_bytes()).as_bytes()[..16]);
            id
        };
        let per_client_counter = |number: u64| (u128::from(number / 64) << 64 | u128::from(number % 64)).to_be_bytes();
        let counter_at = |offset: usize, little_endian: bool| {
            move |number: u64| {
                let number = number as u32;
                let mut id = [7; 16];
                id[offset..offset + 4].copy_from_slice(&if little_endian {
                    number.to_le_bytes()
                } else {
                    number.to_be_bytes()
                });
                id
            }
        };
        let repeated_counter = |number: u64| {
            let mut id = DedupId::default();
            id.chunks_exact_mut(4).for_each(|part| part.copy_from_slice(&(number as u32).to_be_bytes()));
            id
        };
        let mut families: Vec<Box<dyn Fn(u64) -> DedupId>> =
            vec![Box::new(random), Box::new(per_client_counter), Box::new(repeated_counter)];
        for offset in [0, 4, 8, 12] {
            families.extend(
                [true, false]
                    .map(|little_endian| Box::new(counter_at(offset, little_endian)) as Box<dyn Fn(u64) -> DedupId>),
            );
        }
        const ID_COUNT: u64 = 16_384;
        for (family, make_id) in families.iter().enumerate() {
            let hashes: Vec<RequestIdHash> = (0..ID_COUNT).map(|number| RequestIdHash::new(&make_id(number))).collect();
            let filter = BloomFilter::new(hashes.len(), hashes.iter().copied());
            assert!(hashes.iter().all(|hash| filter.may_contain(*hash)));
            let false_positives = (ID_COUNT..2 * ID_COUNT)
                .filter(|number| filter.may_contain(RequestIdHash::new(&make_id(*number))))
                .count();
            assert!(
                false_positives < ID_COUNT as usize / 250,
                "family {family}: {false_positives} false positives in {ID_COUNT} lookups"
            );
        }
    }
}
