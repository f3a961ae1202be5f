//! The state machine, in the form that the Raft library calls: applies log entries to the pure [`State`], and makes and installs snapshots.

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

/// The state machine of one node. Clones share it.
#[derive(Clone)]
pub struct Machine {
    applied: Arc<Mutex<Applied>>,
    feed: Feed,
    snapshots: Arc<dyn SnapshotStore>,
    /// The last entry that the stored snapshot covers. Locked while the next snapshot is stored.
    stored: Arc<Mutex<Option<LogId>>>,
}

/// The state, and the last entry that is in it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// The last entry applied.
    pub last: Option<LogId>,
    /// The last membership applied.
    pub membership: StoredMembership,
    /// The result of all entries up to `last`.
    pub state: State,
}

impl Machine {
    /// Starts from the latest snapshot, if there is one.
    ///
    /// # Errors
    /// The store's, or `InvalidData`.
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

    /// Locks the state as applied so far. Hold the lock briefly: no entry is applied meanwhile.
    pub fn applied(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock()
    }

    pub(crate) fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Stores a snapshot unless a later one is stored already. While this one was made, the leader may have sent a later one, and the log
    /// may be purged up to that.
    pub(super) fn save(&self, meta: &SnapshotMeta, state: &[u8]) -> io::Result<()> {
        let mut stored = self.stored.lock();
        if meta.last_log_id >= *stored {
            self.snapshots.save(&codec::encode(meta).map_err(invalid)?, state)?;
            *stored = meta.last_log_id;
        }
        Ok(())
    }

    /// Makes and stores a snapshot of the state as applied now.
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

/// Runs work that takes long for a large ledger on a thread of its own, because heartbeats and Raft share the main thread. Without tokio,
/// as in the simulation, runs it right here.
async fn in_background<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => runtime.spawn_blocking(work).await.map_err(io::Error::other)?,
        Err(_) => work(),
    }
}

fn invalid(error: CodecError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// The error for a state that is too large for a snapshot. The limits of the ledger and of its kept answers are there to prevent it.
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
                    // This program is too old for the cluster's level: it would carry out later commands differently from the other nodes.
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
            // Store it first: the library purges the log that the snapshot replaces as soon as this method returns.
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
