//! The write history: the results of the latest key-value writes, however old they are.
//!
//! A suspended computer can deliver a copy of a write long after the deduplication table has dropped its result. The
//! history recognizes that copy by its caller, request ID and content together, so a different write can reuse the ID.
//!
//! The history is an append-only log in a few segments. Only new writes evict old ones, a segment at a time, so an idle
//! cluster has nothing to expire. Each segment's Bloom filter rules out almost every new write. Late copies are rare,
//! and scan their segment.
//!
//! The limits decide what is applied, so changing one requires a new cluster version.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use image_cloud_base::protocol::codec::{self, CodecError};
use image_cloud_base::protocol::ledger::{CommandCaller, LedgerCommandResult, LedgerWriteCommand};
use serde::de::{Error, SeqAccess, Visitor};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::RequestFingerprint;
use super::bloom_filter::{BloomFilter, RequestIdHash};

/// Number of writes that are remembered: a week's worth at ten a minute. Unit tests use fewer, to reach eviction.
pub(super) const MIN_WRITES: usize = if cfg!(test) { 32 } else { 100_000 };

/// Bytes budgeted for an encoded result: enough for any rejection, 4 increments or 40 puts. Larger results shorten the
/// history rather than enlarge it, which keeps it below 10 MiB.
pub(super) const RESULT_BUDGET_BYTES: usize = 64;

/// Number of full segments that are kept besides the newest. Each costs a filter lookup per write, and fewer would hold
/// more surplus writes.
const FULL_SEGMENTS: usize = 8;

pub(super) const MAX_SEGMENT_WRITES: usize = MIN_WRITES / FULL_SEGMENTS;
const MAX_SEGMENT_BYTES: usize = MAX_SEGMENT_WRITES * RESULT_BUDGET_BYTES;

/// A false positive costs a scan, so each filter stays half empty, which makes them over ten times rarer.
const FILTER_CAPACITY: usize = 2 * MAX_SEGMENT_WRITES;

/// Identifies a write and its copies: 16 bytes of the BLAKE3 hash of its request ID, fingerprint and caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::ledger) struct WriteDigest([u8; 16]);

impl WriteDigest {
    pub fn new(write: &LedgerWriteCommand, fingerprint: RequestFingerprint) -> WriteDigest {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&write.id.0);
        hasher.update(&fingerprint.to_be_bytes());
        match write.caller {
            CommandCaller::Anyone => hasher.update(&[0]),
            CommandCaller::Administrator => hasher.update(&[1]),
            CommandCaller::User(user) => hasher.update(&[2]).update(&user.0),
        };
        let mut digest = [0; 16];
        hasher.finalize_xof().fill(&mut digest);
        WriteDigest(digest)
    }
}

/// The results of the latest key-value writes. Clones share their segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteHistory {
    /// Oldest first. All but the last are full.
    segments: VecDeque<Arc<Segment>>,
}

impl WriteHistory {
    pub(in crate::ledger) fn get(&self, digest: WriteDigest) -> Option<LedgerCommandResult> {
        let hash = RequestIdHash::new(&digest.0);
        self.segments.iter().filter(|segment| segment.filter.may_contain(hash)).find_map(|segment| segment.find(digest))
    }

    /// Remembers the result of a write that is not in the history.
    pub(in crate::ledger) fn push(&mut self, digest: WriteDigest, result: &LedgerCommandResult) {
        self.open_segment().push(digest, result).expect("a single command's result is far smaller than a frame");
    }

    /// Returns the segment for the next write. Starting a new one may evict the oldest.
    fn open_segment(&mut self) -> &mut Segment {
        if self.segments.back().is_none_or(|newest| newest.is_full()) {
            if self.segments.len() > FULL_SEGMENTS {
                self.segments.pop_front();
            }
            self.segments.push_back(Arc::new(Segment::new()));
        }
        let newest = self.segments.len() - 1;
        Arc::make_mut(&mut self.segments[newest])
    }
}

/// Consecutive writes, in the order in which they were applied.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Segment {
    filter: BloomFilter,
    digests: Vec<WriteDigest>,
    /// End offset of each write's result in `results`.
    ends: Vec<u32>,
    /// The encoded results. That of a put takes about 14 bytes.
    results: Vec<u8>,
}

impl Segment {
    fn new() -> Segment {
        let filter = BloomFilter::with_capacity(FILTER_CAPACITY);
        Segment { filter, digests: Vec::new(), ends: Vec::new(), results: Vec::new() }
    }

    fn is_full(&self) -> bool {
        self.digests.len() >= MAX_SEGMENT_WRITES || self.results.len() >= MAX_SEGMENT_BYTES
    }

    fn push(&mut self, digest: WriteDigest, result: &LedgerCommandResult) -> Result<(), CodecError> {
        codec::encode_into(result, &mut self.results)?;
        self.ends.push(u32::try_from(self.results.len()).expect("a segment is far smaller than 4 GiB"));
        self.digests.push(digest);
        self.filter.insert(RequestIdHash::new(&digest.0));
        if self.is_full() {
            self.digests.shrink_to_fit();
            self.ends.shrink_to_fit();
            self.results.shrink_to_fit();
        }
        Ok(())
    }

    fn find(&self, digest: WriteDigest) -> Option<LedgerCommandResult> {
        let index = self.digests.iter().position(|candidate| *candidate == digest)?;
        Some(self.result_at(index))
    }

    fn result_at(&self, index: usize) -> LedgerCommandResult {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        let end = self.ends[index] as usize;
        codec::decode(&self.results[start..end]).expect("results are encoded by this type")
    }
}

/// Serialized as a sequence of digests and results, oldest first. It starts at a segment boundary, so appending the
/// writes again rebuilds the same segments.
impl Serialize for WriteHistory {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let len = self.segments.iter().map(|segment| segment.digests.len()).sum();
        let mut sequence = serializer.serialize_seq(Some(len))?;
        for segment in &self.segments {
            for (index, digest) in segment.digests.iter().enumerate() {
                sequence.serialize_element(&(digest, segment.result_at(index)))?;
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
        formatter.write_str("a sequence of write digests and results")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<WriteHistory, A::Error> {
        let mut history = WriteHistory::default();
        while let Some((digest, result)) = access.next_element()? {
            history.open_segment().push(digest, &result).map_err(A::Error::custom)?;
        }
        Ok(history)
    }
}
