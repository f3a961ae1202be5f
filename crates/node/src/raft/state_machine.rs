//! The openraft state machine adapter. Applies log entries to the pure [`ReplicatedState`], and builds and installs
//! snapshots.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use image_cloud_base::config::max_supported_version;
use image_cloud_protocol::codec;
use image_cloud_protocol::codec::CodecError;
use image_cloud_protocol::id::{MemberId, Term};
use image_cloud_protocol::ledger::KvChange;
use image_cloud_protocol::peer_frame::VersionMismatchError;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, OptionalSend};
use parking_lot::{Mutex, MutexGuard};

use crate::panic_injection::panic_if_requested;
use crate::raft::change_feed::ChangeFeed;
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::types::{
    Entry, LogId, RaftCommand, RaftCommandOutcome, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// A node's Raft state machine. Clones share the same state.
#[derive(Clone)]
pub struct StateMachine {
    applied: Arc<Mutex<AppliedState>>,
    /// The recent key-value changes, for clients that watch keys.
    feed: ChangeFeed,
    snapshots: Arc<dyn SnapshotStore>,
    /// The last entry covered by the stored snapshot. The lock is held while a snapshot is saved.
    last_snapshot_id: Arc<Mutex<Option<LogId>>>,
}

/// The replicated state and the log position it reflects.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedState {
    /// The last applied entry.
    pub last: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// The state after applying all entries up to the last applied one.
    pub state: ReplicatedState,
}

impl StateMachine {
    /// Restores the state machine from the latest snapshot, if any.
    ///
    /// # Errors
    /// Returns any error from the snapshot store, or `InvalidData` if the snapshot cannot be decoded.
    pub fn load(snapshots: Arc<dyn SnapshotStore>) -> io::Result<StateMachine> {
        let applied = match load_snapshot(snapshots.as_ref())? {
            Some(Snapshot { meta, snapshot: encoded_state }) => AppliedState {
                last: meta.last_log_id,
                membership: meta.last_membership,
                state: ReplicatedState::from_snapshot(&encoded_state).map_err(invalid_data)?,
            },
            None => AppliedState::default(),
        };
        let feed = ChangeFeed::new(applied.state.ledger().revision());
        let last_snapshot_id = Arc::new(Mutex::new(applied.last));
        Ok(StateMachine { applied: Arc::new(Mutex::new(applied)), feed, snapshots, last_snapshot_id })
    }

    /// Locks the applied state. Hold the lock briefly, because it blocks applying entries.
    pub fn applied(&self) -> MutexGuard<'_, AppliedState> {
        self.applied.lock()
    }

    /// Returns the latest term in the election history.
    pub fn last_recorded_election(&self) -> Option<Term> {
        self.applied().state.elections().map(|result| result.coordinator.term).max()
    }

    pub(crate) fn feed(&self) -> &ChangeFeed {
        &self.feed
    }

    /// Applies one log entry and appends the resulting ledger changes to `changes`.
    fn apply_entry(&self, entry: Entry, changes: &mut Vec<KvChange>) -> io::Result<RaftCommandOutcome> {
        let mut applied = self.applied();
        applied.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Ok(RaftCommandOutcome::Recorded),
            // `SetVersion` raises the cluster version. A binary that does not support the new version must stop,
            // because it would apply later commands differently from the other nodes.
            EntryPayload::Normal(RaftCommand::SetVersion(version)) if version > max_supported_version() => {
                let error = VersionMismatchError::TooOldHere { cluster: version };
                Err(io::Error::new(io::ErrorKind::Unsupported, error))
            }
            EntryPayload::Normal(command) => {
                let entry_number = entry.log_id.index() + 1;
                Ok(applied.state.apply(entry_number, command, changes))
            }
            EntryPayload::Membership(membership) => {
                let old_members: BTreeSet<MemberId> = applied.membership.nodes().map(|(member, _)| *member).collect();
                let new_members: BTreeSet<MemberId> = membership.nodes().map(|(member, _)| *member).collect();
                applied.state.apply_membership(&old_members, &new_members);
                applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                Ok(RaftCommandOutcome::Recorded)
            }
        }
    }

    /// Saves a snapshot unless a newer one is already stored. While this one was being built, the leader may have sent
    /// a newer one, and the log may have been purged up to it.
    pub(super) fn save_snapshot(&self, meta: &SnapshotMeta, state: &[u8]) -> io::Result<()> {
        let mut last_snapshot_id = self.last_snapshot_id.lock();
        // `None` stands for an empty log, and is older than every entry.
        if meta.last_log_id >= *last_snapshot_id {
            let encoded_meta = codec::encode(meta).map_err(invalid_data)?;
            self.snapshots.save(&encoded_meta, state)?;
            *last_snapshot_id = meta.last_log_id;
        }
        Ok(())
    }

    /// Builds and saves a snapshot of the current applied state.
    fn create_snapshot(&self) -> io::Result<Snapshot> {
        let applied = self.applied().clone();
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership };
        let encoded_state = codec::encode_snapshot(&applied.state).map_err(snapshot_too_large)?;
        self.save_snapshot(&meta, &encoded_state)?;
        Ok(Snapshot { meta, snapshot: encoded_state })
    }
}

fn load_snapshot(snapshots: &dyn SnapshotStore) -> io::Result<Option<Snapshot>> {
    let Some(stored) = snapshots.load()? else { return Ok(None) };
    let meta = codec::decode(&stored.description).map_err(invalid_data)?;
    Ok(Some(Snapshot { meta, snapshot: stored.state }))
}

/// Runs `work` on the blocking pool, because it can be slow for a large ledger and would stall heartbeats and Raft on
/// the main thread. Runs it inline if there is no tokio runtime, as in the simulator.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => runtime.spawn_blocking(work).await.map_err(io::Error::other)?,
        Err(_) => work(),
    }
}

fn invalid_data(error: CodecError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Builds the error for a state that exceeds the snapshot size limit. The limits on the ledger and its deduplication
/// table should prevent this.
fn snapshot_too_large(error: CodecError) -> io::Error {
    let message = format!(
        "state is too large for a snapshot (not a disk fault): {error}; hint: lower limits.ledger_mib and delete keys"
    );
    io::Error::new(io::ErrorKind::FileTooLarge, message)
}

impl<R: AsyncRuntime> RaftStateMachine<TypeConfig<R>> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = StateMachine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.applied();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig<R>>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            panic_if_requested("state-machine");
            let mut changes = Vec::new();
            let outcome = self.apply_entry(entry, &mut changes)?;
            self.feed.push(changes);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> Result<(), io::Error> {
        let machine = self.clone();
        let snapshot_meta = meta.clone();
        let state = run_blocking(move || {
            let state = ReplicatedState::from_snapshot(&snapshot).map_err(invalid_data)?;
            // Save first: openraft purges the log covered by the snapshot as soon as this method returns.
            machine.save_snapshot(&snapshot_meta, &snapshot)?;
            Ok(state)
        })
        .await?;
        let revision = state.ledger().revision();
        *self.applied() = AppliedState { last: meta.last_log_id, membership: meta.last_membership.clone(), state };
        self.feed.reset(revision);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshots = self.snapshots.clone();
        run_blocking(move || load_snapshot(snapshots.as_ref())).await
    }
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<TypeConfig<R>> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let machine = self.clone();
        run_blocking(move || machine.create_snapshot()).await
    }
}
