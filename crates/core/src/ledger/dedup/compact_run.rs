//! A sorted run: a compact, immutable block of cached results.
//!
//! The ledger caches the result of each write, so that a retry gets the same result. A result includes the write's log
//! index (`commit`), the ledger's revision, and a hash of the request (the fingerprint, in the field `content`).

use image_cloud_protocol::codec;

use super::{CachedCommandOutcome, CachedWriteResult, DedupId, RequestFingerprint};

/// Encoded results, sorted by ID. Each takes 16 bytes for the ID, 4 for its end offset and about 16 for the result of a
/// single-operation command, compared with 56 bytes when decoded.
#[derive(Debug)]
pub(super) struct SortedDedupRun {
    ids: Vec<DedupId>,
    /// End offset of each result in `data`.
    ends: Vec<u32>,
    data: Vec<u8>,
    /// The lowest commit and revision in the run. Results store deltas from these, which encode in fewer bytes.
    base_commit: u64,
    base_revision: u64,
}

/// An encoded result: request fingerprint, commit delta, revision delta and outcome.
type EncodedDedupResult = ([u8; size_of::<RequestFingerprint>()], u64, u64, CachedCommandOutcome);

impl SortedDedupRun {
    /// Encodes `entries`, which must be sorted by ID.
    pub fn from_sorted(entries: &[(DedupId, CachedWriteResult)]) -> SortedDedupRun {
        debug_assert!(entries.is_sorted_by(|previous, next| previous.0 < next.0), "run entries must be sorted by ID");
        let base_commit = entries.iter().map(|(_, cached)| cached.commit).min().unwrap_or(0);
        let base_revision = entries.iter().map(|(_, cached)| cached.revision).min().unwrap_or(0);

        let mut ends = Vec::with_capacity(entries.len());
        let mut data = Vec::new();
        for (_, cached) in entries {
            let fingerprint = cached.content.to_be_bytes();
            let row = (fingerprint, cached.commit - base_commit, cached.revision - base_revision, &cached.outcome);
            codec::encode_into(&row, &mut data).expect("a single command's result is far smaller than a frame");
            ends.push(u32::try_from(data.len()).expect("a run is far smaller than 4 GiB"));
        }
        data.shrink_to_fit();
        SortedDedupRun { ids: entries.iter().map(|(id, _)| *id).collect(), ends, data, base_commit, base_revision }
    }

    pub fn ids(&self) -> &[DedupId] {
        &self.ids
    }

    pub fn get(&self, id: &DedupId) -> Option<CachedWriteResult> {
        self.ids.binary_search(id).ok().map(|index| self.result_at(index))
    }

    /// Decodes the result for the ID at `index` in [`SortedDedupRun::ids`].
    pub fn result_at(&self, index: usize) -> CachedWriteResult {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        let end = self.ends[index] as usize;
        let row = &self.data[start..end];
        let (fingerprint, commit_delta, revision_delta, outcome): EncodedDedupResult =
            codec::decode(row).expect("rows are encoded by this type");
        CachedWriteResult {
            content: RequestFingerprint::from_be_bytes(fingerprint),
            commit: self.base_commit + commit_delta,
            revision: self.base_revision + revision_delta,
            outcome,
        }
    }
}
