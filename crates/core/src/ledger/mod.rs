//! The ledger: the cluster's replicated state machine.
//!
//! For each log entry, [`Ledger::advance`] is called once, followed by [`Ledger::apply`] for each write in the entry.
//! The ledger is deterministic: it has no clock (the leader timestamps the entries), no randomness and only ordered
//! maps. Nodes that apply the same entries hold byte-identical state.
//!
//! Each entry carries two times. *Ledger time* (`leader_clock.rs`) measures durations, such as a key's TTL. The
//! *timestamp* is the cluster's wall-clock time (`majority_clock.rs`), which signatures and expiry dates refer to.
//!
//! Users, images, inbox items and keys have separate tables and commands, so key-value commands cannot modify users or
//! images.
//!
//! When an image expires, its record of spent views is removed. A *tombstone* (`tombstones.rs`) then keeps the record
//! from being created again.

mod apply;
mod blob_changes;
mod blob_references;
mod blobs;
mod capacity;
mod dedup;
#[cfg(test)]
mod duplicate_tests;
mod image_rights;
mod inbox;
#[cfg(test)]
mod inbox_tests;
mod kv;
mod leader_clock;
mod majority_clock;
mod owners;
#[cfg(test)]
mod owners_tests;
mod queries;
#[cfg(test)]
mod rights_tests;
mod share_links;
mod snapshot;
mod snapshot_serde;
#[cfg(test)]
mod tests;
mod tombstones;
mod uploads;
mod users;
mod withdrawn_blobs;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::ledger::{KvChange, LedgerTime};
use image_cloud_protocol::rights::ImageRightsCommand;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

pub use self::blobs::OfferBlobTable;
pub use self::dedup::{DEDUP_TTL_MS, WriteHistory};
pub use self::inbox::{InboxRecord, InboxTable};
pub use self::kv::KvPage;
pub use self::leader_clock::{IDLE_TICK_INTERVAL_MS, LeaderClock};
pub use self::majority_clock::MajorityClock;
pub use self::owners::OwnerTable;
pub use self::share_links::{ShareLinkRecord, ShareLinkTable};
pub use self::snapshot::Snapshot;
pub use self::tombstones::ImageTombstoneTable;
pub use self::uploads::UploadTable;
pub use self::users::UserKeyResetTable;
pub use self::withdrawn_blobs::WithdrawnBlobTable;

use self::dedup::DedupTable;
use self::image_rights::{ImageCommandContext, ImageTable};
use self::kv::KvTable;
use self::majority_clock::is_far_behind;
use self::users::UserTable;

/// Number of revisions that [`Ledger::skip_lost_revisions`] skips if the clock is wrong. Exceeds what the fastest
/// cluster produces in a year.
const FALLBACK_REVISION_SKIP: u64 = 1 << 40;

/// Upper bound on the revisions that a cluster produces per millisecond. Unix time in milliseconds multiplied by this
/// value stays exactly representable in JSON for another two centuries.
const MAX_REVISIONS_PER_MS: u64 = 1000;

/// The replicated state. Clones are cheap, so a snapshot can be written while commands continue to be applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    revision: u64,
    /// The ledger time of the last entry.
    #[serde(rename = "stamp")]
    time: LedgerTime,
    /// The highest wall-clock timestamp of any entry. Image and inbox expiry is checked against it. From cluster
    /// version 9, it moves back when the cluster's clocks are corrected.
    #[serde(rename = "latest_date")]
    latest_timestamp: UnixMillis,
    /// The wall-clock timestamp of the last entry, used to validate signature timestamps. Earlier than
    /// `latest_timestamp` only if a majority of clocks was once ahead.
    #[serde(rename = "entry_date")]
    entry_timestamp: UnixMillis,
    #[serde(rename = "table")]
    kv: KvTable,
    /// Cached results of key-value writes, which are returned to retries.
    #[serde(rename = "answers")]
    dedup: DedupTable,
    /// Cached results of the commands other than key-value writes. `apply.rs` says which.
    #[serde(rename = "without_trace")]
    command_results: DedupTable,
    users: UserTable,
    images: ImageTable,
    // The remaining fields came with later releases. `snapshot.rs` stores them after the others.
    #[serde(skip)]
    inbox: InboxTable,
    #[serde(skip)]
    share_links: ShareLinkTable,
    /// The blobs that are no longer shared, and that the nodes should delete promptly.
    #[serde(skip)]
    withdrawals: WithdrawnBlobTable,
    /// The recent uploads, which count against their owners.
    #[serde(skip)]
    uploads: UploadTable,
    /// The results of the latest key-value writes, which outlast those in `dedup`. Empty before cluster version 13.
    #[serde(skip)]
    write_history: WriteHistory,
    /// Each owner's fence and record.
    #[serde(skip)]
    owners: OwnerTable,
    /// The cluster version, which selects the rules.
    #[serde(skip)]
    version: ClusterVersion,
}

impl Ledger {
    /// Switches to the rules of a later cluster version. An earlier version is ignored.
    pub fn upgrade(&mut self, version: ClusterVersion) {
        let newly_enables = |feature| self.version < feature && feature <= version;
        if newly_enables(ClusterVersion::WITHDRAWALS) {
            // Older snapshots omit this table, so it may differ between replicas. Clearing it makes them agree.
            self.withdrawals = WithdrawnBlobTable::default();
        }
        if newly_enables(ClusterVersion::IMAGE_TOMBSTONES) {
            // The records removed so far left no tombstones. The table's floor protects those images instead: an image
            // whose expiry is at or before the floor cannot get a new record.
            self.images.tombstones = ImageTombstoneTable::with_floor(self.latest_timestamp);
        }
        self.version = self.version.max(version);
    }

    /// Advances time to that of the next entry, before its writes are applied, and removes expired state and cached
    /// results. Returns the keys that expired.
    pub fn advance(&mut self, ledger_time: LedgerTime, timestamp: UnixMillis) -> Vec<KvChange> {
        self.time = self.time.max(ledger_time);
        self.entry_timestamp = timestamp;
        if timestamp > self.latest_timestamp || self.is_clock_correction(timestamp) {
            self.latest_timestamp = timestamp;
        }

        // Each table expires by the time in which its records are dated: ledger time for durations, `latest_timestamp`
        // for expiry dates, and the entry's own timestamp for withdrawals.
        self.images.expire(self.latest_timestamp, self.has_tombstones());
        self.uploads.expire(self.time);
        self.inbox.expire(self.latest_timestamp);
        self.share_links.expire(self.latest_timestamp);
        self.withdrawals.expire(timestamp);
        let expired = self.kv.expire(self.time);
        if !expired.is_empty() {
            self.revision += 1;
        }
        self.dedup.expire(self.time, DEDUP_TTL_MS);
        self.command_results.expire(self.time, dedup::command_ttl_ms(self.version));
        expired.into_iter().map(|key| KvChange::Gone { key, revision: self.revision }).collect()
    }

    /// Combines an image command with the current entry's timestamps and the cluster version.
    fn image_context<'a>(
        &self,
        commit: u64,
        caller: UserId,
        id: RequestId,
        command: &'a ImageRightsCommand,
    ) -> ImageCommandContext<'a> {
        ImageCommandContext {
            commit,
            caller,
            id,
            command,
            latest_timestamp: self.latest_timestamp,
            entry_timestamp: self.entry_timestamp,
            version: self.version,
        }
    }

    fn has_tombstones(&self) -> bool {
        self.version >= ClusterVersion::IMAGE_TOMBSTONES
    }

    /// Whether an entry with this timestamp moves `latest_timestamp` back. Moving back makes expired images valid
    /// again, and is therefore allowed only once tombstones keep their spent views from being restored.
    fn is_clock_correction(&self, timestamp: UnixMillis) -> bool {
        self.has_tombstones() && is_far_behind(timestamp, self.latest_timestamp)
    }

    /// A new image that expires at or before this time is rejected as expired, regardless of the cluster time.
    pub fn expiry_floor(&self) -> UnixMillis {
        if self.has_tombstones() { self.images.tombstones.floor() } else { self.latest_timestamp }
    }

    /// The revision of the key-value table. Incremented by every command that modifies the table.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Skips past any revision that a lost later state of this ledger may have used, e.g. after restoring a backup.
    /// Otherwise watchers would miss new changes, and a compare-and-swap could match a different value with the same
    /// revision. `unix_ms`, the Unix time in milliseconds, gives distinct revisions to ledgers restored from the same
    /// state at different times.
    pub fn skip_lost_revisions(&mut self, unix_ms: u64) {
        let time_based_revision = unix_ms * MAX_REVISIONS_PER_MS;
        if time_based_revision > self.revision {
            self.revision = time_based_revision;
        } else {
            // The clock must be wrong, because a correct clock gives a revision above all earlier ones.
            self.revision += FALLBACK_REVISION_SKIP;
        }
    }

    /// The ledger time of the last entry, used to measure durations.
    pub fn stamp(&self) -> LedgerTime {
        self.time
    }

    /// The wall-clock timestamp of the last entry.
    pub fn date(&self) -> UnixMillis {
        self.entry_timestamp
    }

    /// Whether any key or cached result is waiting to expire.
    pub fn has_pending_expiry(&self) -> bool {
        self.kv.has_expiring_keys() || self.dedup_len() > 0
    }

    /// Whether any key has expired by `now`. Removing it requires a log entry.
    pub fn has_expired_keys(&self, now: LedgerTime) -> bool {
        self.kv.has_expired_keys(now)
    }

    /// Whether any image record has expired by `now`. Removing it requires a log entry.
    pub(crate) fn has_expired_images(&self, now: UnixMillis) -> bool {
        self.images.has_expired_records(now)
    }

    /// Whether an entry with the timestamp `now` would remove an image record, an inbox item or a share link, or apply
    /// a clock correction.
    pub fn is_expiry_due(&self, now: UnixMillis) -> bool {
        self.has_expired_images(now)
            || self.inbox.first_expired(now).is_some()
            || self.share_links.has_expired_links(now)
            || self.is_clock_correction(now)
    }
}
