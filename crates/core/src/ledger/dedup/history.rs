//! The write history: the results of the latest key-value writes, however old they are.
//!
//! A suspended computer can deliver a copy of a write long after the deduplication table has dropped its result. The
//! history recognizes that copy by its caller, request ID and content together, so a different write can reuse the ID.
//!
//! The history is an append-only log in a few segments. Only new writes evict old ones, a segment at a time, so an idle
//! cluster has nothing to expire. For almost every new write, a Bloom filter shows that it is not in the history.
//! The remaining lookups, such as those of late copies, are rare enough to scan the segments.
//!
//! The size limits determine which late copies are recognized. All nodes must agree on that, so changing a limit
//! requires a new cluster version.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use image_cloud_protocol::codec;
use image_cloud_protocol::codec::CodecError;
use image_cloud_protocol::ledger::{LedgerCommandResult, LedgerWriteCommand};
use serde::de::{Error, SeqAccess, Visitor};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::bloom_filter::{BloomFilter, RequestIdHash};
use super::{DedupKey, RequestFingerprint};

/// A full history holds at least this many writes, if their results fit [`RESULT_BUDGET_BYTES`]. That is a week's worth
/// at ten a minute. Unit tests use fewer, to reach eviction.
pub(super) const MIN_WRITES: usize = if cfg!(test) { 32 } else { 100_000 };

/// Bytes budgeted for an encoded result: enough for any rejection, 4 increments or 40 puts. Larger results shorten the
/// history rather than enlarge it, which keeps it below 11 MiB.
pub(super) const RESULT_BUDGET_BYTES: usize = 64;

/// Number of full segments kept besides the newest. Together they hold [`MIN_WRITES`], so the newest segment is
/// extra memory, which favors small segments. But each new segment rebuilds the filter, which favors large ones.
const FULL_SEGMENTS: usize = 8;

pub(super) const MAX_SEGMENT_WRITES: usize = MIN_WRITES / FULL_SEGMENTS;
const MAX_SEGMENT_BYTES: usize = MAX_SEGMENT_WRITES * RESULT_BUDGET_BYTES;

/// The filter is sized for twice as many writes as it holds. That makes false positives, each of which costs a scan,
/// over ten times rarer.
const FILTER_CAPACITY_PER_SEGMENT: usize = 2 * MAX_SEGMENT_WRITES;

/// Identifies a write and its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::ledger) struct WriteKey {
    /// The hash of the write's content. It is stored as bytes, because an integer would add padding to the key.
    fingerprint: [u8; size_of::<RequestFingerprint>()],
    /// The caller and the request ID.
    request: DedupKey,
}

impl WriteKey {
    pub fn new(write: &LedgerWriteCommand, fingerprint: RequestFingerprint) -> WriteKey {
        WriteKey { fingerprint: fingerprint.to_be_bytes(), request: DedupKey::new(write.caller, write.id) }
    }

    /// Hashes the key for the Bloom filter. The hash includes the fingerprint, so that the filter also rules out new
    /// writes that reuse an ID.
    fn filter_hash(&self) -> RequestIdHash {
        let (DedupKey::Anonymous(id) | DedupKey::Authenticated(id)) = self.request;
        let fingerprint = RequestFingerprint::from_be_bytes(self.fingerprint);
        let combined = u128::from_be_bytes(id) ^ u128::from(fingerprint);
        RequestIdHash::new(&combined.to_be_bytes())
    }
}

/// The results of the latest key-value writes. Clones share their memory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteHistory {
    /// Oldest first. All but the last are full.
    segments: VecDeque<Arc<Segment>>,
    /// Covers all segments, so that a new write costs one memory access.
    filter: Arc<BloomFilter>,
}

impl Default for WriteHistory {
    fn default() -> WriteHistory {
        WriteHistory { segments: VecDeque::new(), filter: Arc::new(BloomFilter::with_capacity(0)) }
    }
}

impl WriteHistory {
    pub(in crate::ledger) fn get(&self, key: WriteKey) -> Option<LedgerCommandResult> {
        if !self.filter.may_contain(key.filter_hash()) {
            return None;
        }
        self.segments.iter().rev().find_map(|segment| segment.find(key))
    }

    /// Remembers the result of a write that is not in the history.
    pub(in crate::ledger) fn push(&mut self, key: WriteKey, result: &LedgerCommandResult) {
        self.try_push(key, result).expect("a single command's result is far smaller than a frame");
    }

    fn try_push(&mut self, key: WriteKey, result: &LedgerCommandResult) -> Result<(), CodecError> {
        if self.segments.back().is_none_or(|newest| newest.is_full()) {
            self.start_segment();
        }
        Arc::make_mut(&mut self.filter).insert(key.filter_hash());
        let newest = self.segments.len() - 1;
        Arc::make_mut(&mut self.segments[newest]).push(key, result)
    }

    /// Appends an empty segment, and evicts the oldest one if the history is full. The filter is rebuilt, because a
    /// Bloom filter supports neither resizing nor removal.
    fn start_segment(&mut self) {
        if self.segments.len() > FULL_SEGMENTS {
            self.segments.pop_front();
        }
        self.segments.push_back(Arc::default());
        let capacity = self.segments.len() * FILTER_CAPACITY_PER_SEGMENT;
        let keys = self.segments.iter().flat_map(|segment| &segment.keys);
        self.filter = Arc::new(BloomFilter::new(capacity, keys.map(WriteKey::filter_hash)));
    }
}

/// Consecutive writes, in the order in which they were applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Segment {
    keys: Vec<WriteKey>,
    /// End offset of each write's result in `results`.
    ends: Vec<u32>,
    /// The encoded results. The result of a put takes about 14 bytes.
    results: Vec<u8>,
}

impl Segment {
    fn is_full(&self) -> bool {
        self.keys.len() >= MAX_SEGMENT_WRITES || self.results.len() >= MAX_SEGMENT_BYTES
    }

    fn push(&mut self, key: WriteKey, result: &LedgerCommandResult) -> Result<(), CodecError> {
        codec::encode_into(result, &mut self.results)?;
        self.ends.push(u32::try_from(self.results.len()).expect("a segment is far smaller than 4 GiB"));
        self.keys.push(key);
        if self.is_full() {
            self.keys.shrink_to_fit();
            self.ends.shrink_to_fit();
            self.results.shrink_to_fit();
        }
        Ok(())
    }

    fn find(&self, key: WriteKey) -> Option<LedgerCommandResult> {
        let index = self.keys.iter().position(|candidate| *candidate == key)?;
        Some(self.result_at(index))
    }

    fn result_at(&self, index: usize) -> LedgerCommandResult {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        let end = self.ends[index] as usize;
        codec::decode(&self.results[start..end]).expect("results are encoded by this type")
    }
}

/// Serialized as a sequence of keys and results, oldest first. It starts at a segment boundary, so appending the
/// writes again rebuilds the same segments.
impl Serialize for WriteHistory {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let len = self.segments.iter().map(|segment| segment.keys.len()).sum();
        let mut sequence = serializer.serialize_seq(Some(len))?;
        for segment in &self.segments {
            for (index, key) in segment.keys.iter().enumerate() {
                sequence.serialize_element(&(key, segment.result_at(index)))?;
            }
        }
        sequence.end()
    }
}

impl<'de> Deserialize<'de> for WriteHistory {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<WriteHistory, D::Error> {
        deserializer.deserialize_seq(HistoryVisitor)
    }
}

struct HistoryVisitor;

impl<'de> Visitor<'de> for HistoryVisitor {
    type Value = WriteHistory;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a sequence of write keys and results")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<WriteHistory, A::Error> {
        let mut history = WriteHistory::default();
        while let Some((key, result)) = access.next_element()? {
            history.try_push(key, &result).map_err(A::Error::custom)?;
        }
        Ok(history)
    }
}
