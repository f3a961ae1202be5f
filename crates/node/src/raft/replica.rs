//! A copy of the replicated state that leaves its node: for a backup, or to let a cluster go on with one member after a majority of its
//! disks is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::stream;
use image_cloud_base::id::{ClusterId, LogPosition, MemberId};
use image_cloud_base::protocol::codec::{self, CodecError};
use image_cloud_base::protocol::membership::Place;
use image_cloud_core::ledger::Ledger;
use openraft::Membership;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};

use super::log_store::SEGMENT_BYTES;
use super::state::State;
use super::state_machine::Applied;
use super::types::{LogId, SnapshotMeta, StoredMembership, Tokio, Types, Vote, position};
use super::{RaftError, RaftNode, open_stores, storage_error};

/// The replicated state, with its place in the log and the members of its cluster.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The position of the last log entry that is in the state.
    pub position: LogPosition,
    /// The members of the cluster, and where each is found.
    pub members: BTreeMap<MemberId, Place>,
    /// The members that vote. A backup does not record them: in a replica that was read from one, all members vote.
    pub voters: BTreeSet<MemberId>,
    state: State,
}

impl From<Applied> for Replica {
    fn from(Applied { last, membership, state }: Applied) -> Replica {
        let members = membership.nodes().map(|(member, place)| (*member, place.clone())).collect();
        Replica { position: position(last), members, voters: membership.voter_ids().collect(), state }
    }
}

impl RaftNode {
    /// Returns a copy of what this node has applied. This is cheap: only a few pointers are copied.
    pub fn replica(&self) -> Replica {
        self.group().machine().applied().clone().into()
    }
}

impl Replica {
    /// Reads the state from the bytes in a backup.
    ///
    /// # Errors
    /// The bytes are not an encoded state.
    pub fn read(
        position: LogPosition,
        members: BTreeMap<MemberId, Place>,
        state: &[u8],
    ) -> Result<Replica, CodecError> {
        let voters = members.keys().copied().collect();
        Ok(Replica { position, members, voters, state: State::from_snapshot(state)? })
    }

    /// Reads the state of a stopped node from its `directory`: the snapshot, and every entry in the log behind it. An entry counts even if
    /// it is not known to be committed, because a client may have been told that it is. The log is repaired as at each start, and otherwise
    /// stays as it is.
    ///
    /// # Errors
    /// [`RaftError::Directory`], [`RaftError::Corrupt`].
    pub async fn of_stopped(node: MemberId, directory: &Path) -> Result<Replica, RaftError> {
        let (mut log, mut machine) = open_stores(node, directory, SEGMENT_BYTES)?;
        let damaged = |error| storage_error(node, "read", directory, &error);
        loop {
            let from = position(machine.applied().last).length;
            let entries = log.limited_get_log_entries(from, u64::MAX).await.map_err(damaged)?;
            match entries.first() {
                None => break,
                Some(first) if first.log_id.index() == from => {}
                Some(first) => {
                    let what = format!("the log goes on with entry {}, those from {from} on are missing", first.log_id);
                    return Err(damaged(std::io::Error::new(std::io::ErrorKind::InvalidData, what)));
                }
            }
            let entries = stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
            RaftStateMachine::<Types<Tokio>>::apply(&mut machine, entries).await.map_err(damaged)?;
        }
        let applied = machine.applied().clone();
        Ok(applied.into())
    }

    /// Writes the log and the snapshot with which the member `heir` goes on from this state, as the only member. The `directory` must not
    /// have any yet. All other members count as removed.
    ///
    /// # Errors
    /// [`RaftError::Directory`].
    pub async fn leave_to(mut self, heir: MemberId, place: Place, directory: &Path) -> Result<(), RaftError> {
        let failed = |error| storage_error(heir, "write", directory, &error);
        self.state.leave_to(&self.members.into_keys().collect(), heir, place.since_unix_ms.unwrap_or_default());
        // The snapshot looks as if one more entry, in a term of its own, had made `heir` the only member.
        let term = self.position.term.0 + 1;
        let last = LogId::new_term_index(term, self.position.length);
        let membership = Membership::new(vec![[heir].into()], BTreeMap::from([(heir, place)]));
        let membership = membership.map_err(|error| failed(std::io::Error::other(error)))?;
        let meta =
            SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), membership) };
        let state = codec::encode_snapshot(&self.state).map_err(|error| failed(std::io::Error::other(error)))?;
        drop(self.state);
        let (mut log, machine) = open_stores(heir, directory, SEGMENT_BYTES)?;
        // The last entry's term must not be later than the node's vote.
        log.save_vote(&Vote::new(term, heir)).await.map_err(failed)?;
        machine.save(&meta, &state).map_err(failed)
    }

    /// The cluster id, if the cluster has begun.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.state.cluster_id()
    }

    /// Users, rights, keys and values.
    pub fn ledger(&self) -> &Ledger {
        self.state.ledger()
    }

    /// The whole state, to be encoded.
    pub fn state(&self) -> &State {
        &self.state
    }
}
