//! A blocked Bloom filter for fast negative lookups of request IDs.

use super::Id;

/// The hash of an ID, computed once and reused for every filter.
#[derive(Clone, Copy)]
pub(super) struct Hash(u64);

/// The odd number nearest to 2^64 divided by the golden ratio (Knuth, The Art of Computer Programming 3, 6.4).
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

impl Hash {
    /// Mixes both halves of the ID into all bits, since clients may put a counter in any of its bytes. A client that
    /// picks colliding IDs only slows down its own lookups, which then search each run.
    pub fn of(id: &Id) -> Hash {
        let id = u128::from_be_bytes(*id);
        let mixed = ((id >> 64) as u64).wrapping_mul(MULTIPLIER);
        let mixed = (mixed ^ (mixed >> 32)).wrapping_add(id as u64).wrapping_mul(MULTIPLIER);
        let mixed = (mixed ^ (mixed >> 32)).wrapping_mul(MULTIPLIER);
        Hash(mixed ^ (mixed >> 32))
    }
}

/// A Bloom filter (Bloom 1970) over the IDs in a group of runs. It rules out almost every new request ID without a
/// search. All bits for an ID are in one cache line, so a lookup costs one memory access (Putze, Sanders and Singler,
/// Cache-, Hash- and Space-Efficient Bloom Filters, 2007).
#[derive(Debug)]
pub(super) struct Filter(Vec<Line>);

#[derive(Clone, Debug, Default)]
#[repr(align(64))]
struct Line([u64; 8]);

/// Number of bits set per ID.
const BITS: u32 = 6;

impl Filter {
    /// Builds a filter for `count` IDs, sized at 16 bits per ID.
    pub fn of(count: usize, ids: impl Iterator<Item = Hash>) -> Filter {
        let mut filter = Filter(vec![Line::default(); count / 32 + 1]);
        for id in ids {
            let line = filter.line(id);
            for (word, bit) in bits(id) {
                filter.0[line].0[word] |= bit;
            }
        }
        filter
    }

    pub fn may_have(&self, id: Hash) -> bool {
        let Line(line) = &self.0[self.line(id)];
        bits(id).all(|(word, bit)| line[word] & bit != 0)
    }

    fn line(&self, Hash(hash): Hash) -> usize {
        ((u128::from(hash) * self.0.len() as u128) >> 64) as usize
    }
}

/// Returns the bits that an ID sets in its cache line, as (word index, mask) pairs derived from nine hash bits each.
/// The hash is remixed first, because its top bits already selected the line.
fn bits(Hash(hash): Hash) -> impl Iterator<Item = (usize, u64)> {
    let mixed = hash.wrapping_mul(MULTIPLIER);
    (1..=BITS).map(move |number| {
        let nine = mixed >> (64 - 9 * number);
        ((nine >> 6 & 7) as usize, 1 << (nine & 63))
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
            let mut id = Id::default();
            id.copy_from_slice(&blake3::hash(&number.to_be_bytes()).as_bytes()[..16]);
            id
        };
        let of_clients = |number: u64| (u128::from(number / 64) << 64 | u128::from(number % 64)).to_be_bytes();
        let at = |byte: usize, little: bool| {
            move |number: u64| {
                let number = number as u32;
                let mut id = [7; 16];
                id[byte..byte + 4].copy_from_slice(&if little { number.to_le_bytes() } else { number.to_be_bytes() });
                id
            }
        };
        let four_times = |number: u64| {
            let mut id = Id::default();
            id.chunks_exact_mut(4).for_each(|part| part.copy_from_slice(&(number as u32).to_be_bytes()));
            id
        };
        let mut families: Vec<Box<dyn Fn(u64) -> Id>> =
            vec![Box::new(random), Box::new(of_clients), Box::new(four_times)];
        for byte in [0, 4, 8, 12] {
            families.extend([true, false].map(|little| Box::new(at(byte, little)) as Box<dyn Fn(u64) -> Id>));
        }
        const MANY: u64 = 16_384;
        for (family, id) in families.iter().enumerate() {
            let hashes: Vec<Hash> = (0..MANY).map(|number| Hash::of(&id(number))).collect();
            let filter = Filter::of(hashes.len(), hashes.iter().copied());
            assert!(hashes.iter().all(|hash| filter.may_have(*hash)));
            let false_positives = (MANY..2 * MANY).filter(|number| filter.may_have(Hash::of(&id(*number)))).count();
            assert!(false_positives < MANY as usize / 250, "family {family}: {false_positives} of {MANY} others");
        }
    }
}
