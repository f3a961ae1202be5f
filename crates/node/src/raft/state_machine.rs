//! The openraft state machine adapter. Applies log entries to the pure [`State`], and builds and installs snapshots.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use image_cloud_base::config::newest_level;
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::codec::{self, CodecError};
use image_cloud_base::protocol::frame::OtherLevel;
use image_cloud_base::protocol::membership::Place;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, OptionalSend};
use parking_lot::{Mutex, MutexGuard};

use crate::raft::change_feed::Feed;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::state::State;
use crate::raft::types::{Command, LogId, Outcome, Snapshot, SnapshotMeta, StoredMembership, Types};

/// A node's Raft state machine. Clones share the same state.
#[derive(Clone)]
pub struct Machine {
    applied: Arc<Mutex<Applied>>,
    feed: Feed,
    snapshots: Arc<dyn SnapshotStore>,
    /// The last entry covered by the stored snapshot. The lock is held while a snapshot is saved.
    stored: Arc<Mutex<Option<LogId>>>,
}

/// The replicated state and the log position it reflects.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// The last applied entry.
    pub last: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// The state after applying all entries up to the last applied one.
    pub state: State,
}

impl Machine {
    /// Restores the state machine from the latest snapshot, if any.
    ///
    /// # Errors
    /// Returns any error from the snapshot store, or `InvalidData` if the snapshot cannot be decoded.
    pub fn load(snapshots: Arc<dyn SnapshotStore>) -> io::Result<Machine> {
        let applied = match load(snapshots.as_ref())? {
            Some(snapshot) => Applied {
                last: snapshot.meta.last_log_id,
                membership: snapshot.meta.last_membership,
                state: State::from_snapshot(&snapshot.snapshot).map_err(invalid)?,
            },
            None => Applied::default(),
        };
        let feed = Feed::new(applied.state.ledger().revision());
        let stored = Arc::new(Mutex::new(applied.last));
        Ok(Machine { applied: Arc::new(Mutex::new(applied)), feed, snapshots, stored })
    }

    /// Locks the applied state. Hold the lock briefly, because it blocks applying entries.
    pub fn applied(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock()
    }

    pub(crate) fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Saves a snapshot unless a newer one is already stored. While this one was being built, the leader may have sent
    /// a newer one, and the log may have been purged up to it.
    pub(super) fn save(&self, meta: &SnapshotMeta, state: &[u8]) -> io::Result<()> {
        let mut stored = self.stored.lock();
        if meta.last_log_id >= *stored {
            self.snapshots.save(&codec::encode(meta).map_err(invalid)?, state)?;
            *stored = meta.last_log_id;
        }
        Ok(())
    }

    /// Builds and saves a snapshot of the current applied state.
    fn snapshot(&self) -> io::Result<Snapshot> {
        let applied = self.applied().clone();
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership };
        let snapshot = codec::encode_snapshot(&applied.state).map_err(too_large)?;
        self.save(&meta, &snapshot)?;
        Ok(Snapshot { meta, snapshot })
    }
}

fn load(snapshots: &dyn SnapshotStore) -> io::Result<Option<Snapshot>> {
    let Some(stored) = snapshots.load()? else { return Ok(None) };
    let meta = codec::decode(&stored.description).map_err(invalid)?;
    Ok(Some(Snapshot { meta, snapshot: stored.state }))
}

/// Runs `work` on the blocking pool, because it can be slow for a large ledger and would stall heartbeats and Raft on
/// the main thread. Runs it inline if there is no tokio runtime, as in the simulator.
async fn in_background<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => runtime.spawn_blocking(work).await.map_err(io::Error::other)?,
        Err(_) => work(),
    }
}

fn invalid(error: CodecError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Builds the error for a state that exceeds the snapshot size limit. The limits on the ledger and its deduplication
/// table should prevent this.
fn too_large(error: CodecError) -> io::Error {
    let what = format!(
        "the state does not fit a snapshot, the disk is sound: {error}; lower limits.ledger_mib and delete keys"
    );
    io::Error::new(io::ErrorKind::FileTooLarge, what)
}

impl<R: AsyncRuntime> RaftStateMachine<Types<R>> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.applied();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types<R>>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut changes = Vec::new();
            let outcome = {
                let mut applied = self.applied();
                applied.last = Some(entry.log_id);
                match entry.payload {
                    // This binary is older than the cluster version and would apply later commands differently from the
                    // other nodes.
                    EntryPayload::Normal(Command::Level(cluster)) if cluster > newest_level() => {
                        return Err(io::Error::new(io::ErrorKind::Unsupported, OtherLevel::TooOldHere { cluster }));
                    }
                    EntryPayload::Blank => Outcome::Recorded,
                    EntryPayload::Normal(command) => {
                        applied.state.apply(entry.log_id.index() + 1, command, &mut changes)
                    }
                    EntryPayload::Membership(membership) => {
                        let ids = |nodes: &mut dyn Iterator<Item = (&MemberId, &Place)>| {
                            nodes.map(|(member, _)| *member).collect::<BTreeSet<_>>()
                        };
                        let before = ids(&mut applied.membership.nodes());
                        applied.state.apply_membership(&before, &ids(&mut membership.nodes()));
                        applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                        Outcome::Recorded
                    }
                }
            };
            self.feed.push(changes);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> Result<(), io::Error> {
        let (machine, covers) = (self.clone(), meta.clone());
        let state = in_background(move || {
            let state = State::from_snapshot(&snapshot).map_err(invalid)?;
            // Save first: openraft purges the log covered by the snapshot as soon as this method returns.
            machine.save(&covers, &snapshot).map(|()| state)
        });
        let state = state.await?;
        let revision = state.ledger().revision();
        *self.applied() = Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), state };
        self.feed.restart(revision);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshots = self.snapshots.clone();
        in_background(move || load(snapshots.as_ref())).await
    }
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<Types<R>> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let machine = self.clone();
        in_background(move || machine.snapshot()).await
    }
}
