//! Admits a ledger write and passes it to the leader's queue.
//!
//! # Write path
//!
//! A key-value write reaches the disks of a quorum as follows.
//!
//! ```text
//! client            node 2 (follower)      node 1 (leader)                          node 3 (follower)
//!   │ 1 PUT ─────────▶│ 2 forward ──────────▶│ 4 batch pending writes into one entry  │
//!   │                 │                      │ 5 log, fsync ───── 5 append ──────────▶│ log, fsync
//!   │                 │                      │ 6 quorum reached: apply                │
//!   │ ◀───────────────│◀─ 7 commit, revision │                                        │
//!   │ 3 next PUT ───────────────────────────▶│                                        │
//! ```
//!
//! 1. Any node accepts the request. The client chooses the request ID, so it can safely retry if it gets no response.
//! 2. A follower forwards the write to the leader (`raft/forward_to_leader.rs`, `services/ledger/mod.rs`) and includes a leader hint
//!    in its response. If there is no confirmed leader, it waits up to 200 ms and then returns a retryable "no leader"
//!    error. After one second without a leader or a quorum, it returns "no quorum" immediately.
//! 3. The client sends later requests to the leader first (`api/leader.rs`).
//! 4. Writes that arrive while an entry is being committed are batched into the next one (`raft/proposals.rs`). That
//!    batch also waits briefly for the clients that just received a response, since most of them write again
//!    (`crates/core/src/group_commit.rs`). Hundreds of writes can share one entry, its messages and its fsyncs, while a
//!    lone writer is never delayed.
//! 5. The log store batches in the same way: everything that arrives during one fsync shares the next
//!    (`raft/log_store/writer.rs`).
//! 6. `crates/core/src/ledger` applies the write's operations atomically and caches the result by request ID for at
//!    least a minute, regardless of clock errors. A duplicate ID gets the cached result, even after a leader change or
//!    a snapshot install. While the deduplication table exceeds 256 MiB, new requests are rejected as overload.
//! 7. The response contains the entry number (`commit`) and the ledger revision.
//!
//! **Pauses.** A write that may have waited through a long pause of a node is not executed, because the ledger may have
//! forgotten its ID (`pause.rs`).
//!
//! **Reads.** For a linearizable read, the leader confirms its leadership with a quorum (ReadIndex) and then reads its
//! applied state. A follower gets the read index from the leader and reads once it has applied that many entries. Reads
//! that arrive during a ReadIndex round share the next one. Lease reads are not used, because a leader that a quorum
//! has declared dead is replaced before its lease expires.
//!
//! **Time.** The ledger never reads a clock. It uses only the two timestamps that the leader writes into each entry.
//! Cluster wall-clock time is used for signatures and permissions (`crates/core/src/ledger/majority_clock.rs`). Ledger
//! time is used for durations such as key TTLs (`crates/core/src/ledger/leader_clock.rs`). It follows the leader's monotonic
//! clock, and a new leader resumes from the last value. The wall clock adjusts it by at most 1%, so no clock error can
//! expire a key more than 1% early or evict a cached result within its minute. Ledger time stops while there is no
//! leader, which extends TTLs accordingly.

use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::ledger::{LedgerCommandResult, LedgerRequest, LedgerWriteCommand};

use super::error::stale_write_error;
use super::{AppliedWrite, ProposeError, RaftNode, forward_to_leader};
use crate::pause;

/// Image views may exceed the ledger's size limit by 1/16 of it.
const VIEW_HEADROOM_DIVISOR: u64 = 16;

/// The ledger's size limit while the disks are full. With a limit of zero, the ledger counts as full and accepts only
/// writes such as deletions and duplicates. A [`ProposeError::Full`] with this limit is displayed as a full disk.
const DISK_FULL_LIMIT: u64 = 0;

impl RaftNode {
    /// Returns whether the write queue is full, in which case the next write is rejected.
    pub fn is_write_queue_full(&self) -> bool {
        self.proposals.is_full()
    }

    /// Waits until every accepted write has completed. This also works after a leadership transfer, because the new
    /// leader commits the in-flight entries and replicates the commit to this node.
    pub(crate) async fn wait_for_pending_writes(&self) {
        self.proposals.wait_until_drained().await;
    }

    /// Commits and applies a ledger write, batched with other pending writes. Leader only.
    pub async fn write(&self, write: LedgerWriteCommand) -> Result<LedgerCommandResult, ProposeError> {
        let mut results = self.write_bulk(vec![write]).await?;
        results.pop().ok_or_else(|| ProposeError::Unknown("the entry produced no result".to_owned()))
    }

    /// Commits and applies the writes of a bulk request. Each is applied independently, and the results are returned
    /// together. Leader only.
    ///
    /// # Errors
    /// A [`ProposeError`] applies to all of the writes.
    pub(crate) async fn write_bulk(
        &self,
        writes: Vec<LedgerWriteCommand>,
    ) -> Result<Vec<LedgerCommandResult>, ProposeError> {
        for write in &writes {
            self.admit(write)?;
        }
        self.proposals.write(writes, pause::request_arrival()).await
    }

    /// Commits and applies a write, forwarding it to the leader if necessary. The caller must have verified the
    /// signature.
    ///
    /// # Errors
    /// Returns `NotLeader` only if no leader is known or the known leader has lost leadership.
    pub(crate) async fn write_or_forward(&self, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
        if pause::is_request_stale() {
            return Err(stale_write_error());
        }
        forward_to_leader::write(self, write).await
    }

    /// Runs the admission checks that can reject a write before it is queued.
    fn admit(&self, write: &LedgerWriteCommand) -> Result<(), ProposeError> {
        self.group.ensure_leader()?;
        self.reserve_capacity(write)?;
        // Signatures are verified against the cluster time, which a new leader knows only after receiving clock samples
        // from a quorum. Until then, `NotLeader` makes the client retry.
        let needs_cluster_time = !matches!(write.request, LedgerRequest::Kv(_));
        if needs_cluster_time && self.quorum_time().is_none() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }

    /// Rejects a write that would exceed the ledger's size limit or fill the disks. Delete-only and duplicate writes are
    /// always admitted. Viewing an image is also a write. It gets extra headroom and skips the disk check, so that a
    /// full store does not prevent users from viewing their images, and so does taking access away.
    fn reserve_capacity(&self, write: &LedgerWriteCommand) -> Result<(), ProposeError> {
        let applied = self.group.machine().applied();
        let ledger = applied.state.ledger();
        let mut limit = self.max_ledger_bytes;
        if ledger.may_use_reserve(write) {
            limit += self.max_ledger_bytes / VIEW_HEADROOM_DIVISOR;
        } else {
            self.reserve_disk_space(write, ledger)?;
        }
        if ledger.has_capacity_for(write, limit) {
            Ok(())
        } else {
            Err(ProposeError::Full { limit: self.max_ledger_bytes })
        }
    }

    /// Counts the write against the free disk space, and rejects it if this node or a majority has too little.
    fn reserve_disk_space(&self, write: &LedgerWriteCommand, ledger: &Ledger) -> Result<(), ProposeError> {
        let has_disk_space = {
            let membership = self.memberships.borrow();
            self.disk_space.try_reserve(write.size_bytes() as u64, ledger.footprint_bytes(), &membership.voters)
        };
        if has_disk_space || ledger.has_capacity_for(write, DISK_FULL_LIMIT) {
            Ok(())
        } else {
            Err(ProposeError::Full { limit: DISK_FULL_LIMIT })
        }
    }
}
