//! Request deduplication: caches write results so that a retried request returns its original result instead of being
//! applied again. The table is replicated state, so it survives leader changes and is included in snapshots.
//!
//! A busy cluster produces 1.5 million results within the one-minute retention period. At 190 bytes each in an ordered
//! map, they would exceed the 256 MiB limit and writes would be rejected. Only the newest results are therefore kept in
//! a map; the rest are stored in sorted runs (`compact_run.rs`) at 38 bytes each. Most requests are new, and Bloom
//! filters (`bloom_filter.rs`) rule out their IDs without searching the runs.
//!
//! From cluster version 13, the write history (`history.rs`) also recognizes key-value writes after that minute.

mod bloom_filter;
mod compact_run;
mod fingerprint;
mod history;
#[cfg(test)]
mod history_tests;
mod table;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::inbox::InboxOutcome;
use image_cloud_protocol::ledger::{
    CommandCaller, KvOperationResult, LedgerCommandOutput, LedgerCommandRejection, LedgerCommandResult, LedgerTime,
};
use image_cloud_protocol::rights::ImageRightsOutcome;
use image_cloud_protocol::user::MAX_SIGNATURE_SKEW_MS;
use serde::{Deserialize, Serialize};

use self::bloom_filter::RequestIdHash;
pub(super) use self::fingerprint::{RequestFingerprint, fingerprint};
pub use self::history::WriteHistory;
pub(super) use self::history::WriteKey;
use self::table::DedupResultStore;
use super::leader_clock;

/// Minimum retention of a cached result, in milliseconds (60 s). A client that retries later must first check whether
/// its request was applied.
pub const DEDUP_TTL_MS: u64 = 60_000;

/// Returns the minimum retention of the result of a command other than a key-value write, in milliseconds. The result
/// must outlast the command's signature, or a late copy of the command could be applied again.
pub(super) fn command_ttl_ms(version: ClusterVersion) -> u64 {
    // A signature's timestamp may be two minutes ahead, and is then accepted for another two minutes.
    let signature_lifetime_ms = 2 * MAX_SIGNATURE_SKEW_MS;
    if version >= ClusterVersion::COMMAND_DEDUPLICATION {
        // A retry may be signed up to a minute after the original.
        signature_lifetime_ms + DEDUP_TTL_MS
    } else {
        signature_lifetime_ms
    }
}

/// Time span covered by one generation, in milliseconds. A generation's results expire together.
const GENERATION_WINDOW_MS: u64 = 10_000;

/// Bytes charged per cached result, excluding per-operation results. The actual size is about 40 bytes in a run and up
/// to 190 in the map.
const RESULT_OVERHEAD_BYTES: u64 = 64;

/// The ID under which a result is cached: the request ID for an anonymous caller, or a hash of the caller and request
/// ID for an authenticated one.
type DedupId = [u8; 16];

/// A result's ID and the store that holds it. Anonymous callers choose arbitrary IDs, so they use a separate store to
/// prevent collisions with authenticated callers' hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum DedupKey {
    Anonymous(DedupId),
    Authenticated(DedupId),
}

/// Cached results, grouped into generations that expire as a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Answers")]
pub(super) struct DedupTable {
    generations: VecDeque<DedupGeneration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Generation")]
struct DedupGeneration {
    /// When the first result was added.
    #[serde(rename = "begun")]
    started_at: LedgerTime,
    /// When the last result was added.
    last: LedgerTime,
    /// Results for anonymous callers, keyed by request ID. The IDs are consecutive if a client numbers its requests.
    #[serde(rename = "of_anyone")]
    anonymous: DedupResultStore,
    /// Results for authenticated callers, keyed by a hash of the caller and request ID.
    #[serde(rename = "of_known")]
    authenticated: DedupResultStore,
}

/// A cached result and its request's fingerprint. The layout is optimized for the common case of a single operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// The released format fixtures use this type name.
#[serde(rename = "Kept")]
struct CachedWriteResult {
    /// The request's fingerprint: a hash of its content.
    content: RequestFingerprint,
    /// The log index at which the write was applied.
    commit: u64,
    revision: u64,
    outcome: CachedCommandOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Outcome")]
enum CachedCommandOutcome {
    /// A key-value write with a single operation.
    One(KvOperationResult),
    /// Any other key-value write. `Arc<Vec<_>>` takes one word, whereas `Arc<[_]>` would take two and enlarge every
    /// cached result.
    Several(Arc<Vec<KvOperationResult>>),
    Refused(Box<LedgerCommandRejection>),
    Image(Box<ImageRightsOutcome>),
    /// A user command or an upload reservation. Cached from cluster version 10.
    User,
    /// An inbox or share link command. Cached from cluster version 10.
    Inbox(Box<InboxOutcome>),
}

/// The outcome of looking up a request ID.
pub(super) enum DedupLookup {
    Miss,
    Hit(LedgerCommandResult),
    /// The ID was already used for a different request.
    IdReused,
}

impl DedupKey {
    fn new(caller: CommandCaller, request: RequestId) -> DedupKey {
        const ADMINISTRATOR_TAG: &[u8] = &[1];
        const USER_TAG: &[u8] = &[2];
        match caller {
            CommandCaller::Anyone => DedupKey::Anonymous(request.0),
            CommandCaller::Administrator => DedupKey::authenticated(&[ADMINISTRATOR_TAG, &request.0]),
            CommandCaller::User(user) => DedupKey::authenticated(&[USER_TAG, &user.0, &request.0]),
        }
    }

    /// Derives an authenticated caller's key by hashing the concatenation of `parts`.
    fn authenticated(parts: &[&[u8]]) -> DedupKey {
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(part);
        }
        let mut id = DedupId::default();
        hasher.finalize_xof().fill(&mut id);
        DedupKey::Authenticated(id)
    }
}

impl DedupTable {
    pub fn lookup(&self, caller: CommandCaller, request: RequestId, fingerprint: RequestFingerprint) -> DedupLookup {
        let cached = match DedupKey::new(caller, request) {
            DedupKey::Anonymous(id) => self.lookup_in(&id, |generation| &generation.anonymous),
            DedupKey::Authenticated(id) => self.lookup_in(&id, |generation| &generation.authenticated),
        };
        match cached {
            None => DedupLookup::Miss,
            Some(cached) if cached.content != fingerprint => DedupLookup::IdReused,
            Some(cached) => DedupLookup::Hit(cached.to_result()),
        }
    }

    fn lookup_in(
        &self,
        id: &DedupId,
        select_store: impl Fn(&DedupGeneration) -> &DedupResultStore,
    ) -> Option<CachedWriteResult> {
        let hash = RequestIdHash::new(id);
        self.generations.iter().rev().find_map(|generation| select_store(generation).get(id, hash))
    }

    /// Caches the result of a request for which [`DedupTable::lookup`] returned a miss.
    pub fn insert(
        &mut self,
        now: LedgerTime,
        caller: CommandCaller,
        request: RequestId,
        fingerprint: RequestFingerprint,
        result: &LedgerCommandResult,
    ) {
        let needs_new_generation =
            self.generations.back().is_none_or(|newest| now.0 - newest.started_at.0 >= GENERATION_WINDOW_MS);
        if needs_new_generation {
            if let Some(previous) = self.generations.back_mut() {
                previous.close();
            }
            self.generations.push_back(DedupGeneration { started_at: now, ..DedupGeneration::default() });
        }
        let Some(newest) = self.generations.back_mut() else { return };
        newest.last = now;
        let cached = CachedWriteResult::new(fingerprint, result);
        match DedupKey::new(caller, request) {
            DedupKey::Anonymous(id) => newest.anonymous.insert(id, cached),
            DedupKey::Authenticated(id) => newest.authenticated.insert(id, cached),
        }
    }

    /// Drops the generations whose newest result is older than `ttl_ms` milliseconds.
    pub fn expire(&mut self, now: LedgerTime, ttl_ms: u64) {
        // Ledger time may run slightly fast, so a margin ensures that `ttl_ms` of real time have passed.
        let retention = leader_clock::with_drift_margin(ttl_ms);
        while self.generations.front().is_some_and(|oldest| oldest.last.0 + retention < now.0) {
            self.generations.pop_front();
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.generations
            .iter()
            .map(|generation| generation.anonymous.size_bytes() + generation.authenticated.size_bytes())
            .sum()
    }

    pub fn len(&self) -> usize {
        self.generations.iter().map(|generation| generation.anonymous.len() + generation.authenticated.len()).sum()
    }
}

impl DedupGeneration {
    /// Compacts the generation once it receives no more results.
    fn close(&mut self) {
        self.anonymous.close();
        self.authenticated.close();
    }
}

impl CachedWriteResult {
    fn size_bytes(&self) -> u64 {
        let heap_bytes = match &self.outcome {
            CachedCommandOutcome::One(_) | CachedCommandOutcome::User => 0,
            CachedCommandOutcome::Several(results) => size_of_val(results.as_slice()),
            CachedCommandOutcome::Refused(_) => size_of::<LedgerCommandRejection>(),
            CachedCommandOutcome::Image(_) => size_of::<ImageRightsOutcome>(),
            CachedCommandOutcome::Inbox(_) => size_of::<InboxOutcome>(),
        };
        RESULT_OVERHEAD_BYTES + heap_bytes as u64
    }

    fn new(fingerprint: RequestFingerprint, result: &LedgerCommandResult) -> Self {
        let outcome = match &result.outcome {
            Ok(LedgerCommandOutput::Kv(results)) if results.len() == 1 => CachedCommandOutcome::One(results[0]),
            Ok(LedgerCommandOutput::Kv(results)) => CachedCommandOutcome::Several(Arc::new(results.clone())),
            Ok(LedgerCommandOutput::Image(output)) => CachedCommandOutcome::Image(Box::new(*output)),
            Ok(LedgerCommandOutput::User) => CachedCommandOutcome::User,
            Ok(LedgerCommandOutput::Inbox(output)) => CachedCommandOutcome::Inbox(Box::new(*output)),
            Err(error) => CachedCommandOutcome::Refused(Box::new(*error)),
        };
        CachedWriteResult { content: fingerprint, commit: result.commit, revision: result.revision, outcome }
    }

    fn to_result(&self) -> LedgerCommandResult {
        let outcome = match &self.outcome {
            CachedCommandOutcome::One(result) => Ok(LedgerCommandOutput::Kv(vec![*result])),
            CachedCommandOutcome::Several(results) => Ok(LedgerCommandOutput::Kv(results.as_ref().clone())),
            CachedCommandOutcome::Refused(error) => Err(**error),
            CachedCommandOutcome::Image(output) => Ok(LedgerCommandOutput::Image(**output)),
            CachedCommandOutcome::User => Ok(LedgerCommandOutput::User),
            CachedCommandOutcome::Inbox(output) => Ok(LedgerCommandOutput::Inbox(**output)),
        };
        LedgerCommandResult { commit: self.commit, revision: self.revision, outcome }
    }
}
