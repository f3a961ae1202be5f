//! An exported copy of the replicated state. It is used for backups and for restoring a single-member cluster after
//! a majority of the disks is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::stream;
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::codec;
use image_cloud_protocol::codec::CodecError;
use image_cloud_protocol::id::{ClusterId, LogPosition, MemberId};
use image_cloud_protocol::membership::MemberAddresses;
use openraft::Membership;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};

use super::log_store::SEGMENT_BYTES;
use super::replicated_state::ReplicatedState;
use super::startup::{open_stores, storage_error};
use super::state_machine::AppliedState;
use super::types::{LogId, SnapshotMeta, StoredMembership, Tokio, TypeConfig, Vote, log_position};
use super::{RaftError, RaftNode};

/// The replicated state, with its log position and cluster membership.
#[derive(Clone, Debug)]
pub struct ExportedState {
    /// Position of the last applied entry.
    pub position: LogPosition,
    /// The cluster members and their addresses.
    pub(crate) members: BTreeMap<MemberId, MemberAddresses>,
    /// The voting members. Backups do not record roles, so in a state read from a backup, every member is a voter.
    pub(crate) voters: BTreeSet<MemberId>,
    state: ReplicatedState,
}

impl From<AppliedState> for ExportedState {
    fn from(AppliedState { last, membership, state }: AppliedState) -> ExportedState {
        let members = membership.nodes().map(|(member, addresses)| (*member, addresses.clone())).collect();
        ExportedState { position: log_position(last), members, voters: membership.voter_ids().collect(), state }
    }
}

impl RaftNode {
    /// Returns a copy of the applied state. This is cheap because only a few pointers are copied.
    pub(crate) fn replica(&self) -> ExportedState {
        self.group().machine().applied().clone().into()
    }
}

impl ExportedState {
    /// Decodes the state stored in a backup.
    ///
    /// # Errors
    /// Fails if `state` is not a valid encoded state.
    pub(crate) fn read(
        position: LogPosition,
        members: BTreeMap<MemberId, MemberAddresses>,
        state: &[u8],
    ) -> Result<ExportedState, CodecError> {
        let voters = members.keys().copied().collect();
        Ok(ExportedState { position, members, voters, state: ReplicatedState::from_snapshot(state)? })
    }

    /// Loads a stopped node's state from `directory` by applying every log entry on top of the snapshot. Entries not
    /// known to be committed are included, because they may have been acknowledged to a client. The log is not modified
    /// except by normal crash recovery.
    ///
    /// # Errors
    /// Returns [`RaftError::Directory`] on I/O errors, or [`RaftError::Corrupt`].
    pub async fn load_offline(node: MemberId, directory: &Path) -> Result<ExportedState, RaftError> {
        let (mut log, mut machine) = open_stores(node, directory, SEGMENT_BYTES)?;
        let read_error = |error| storage_error(node, "read", directory, &error);
        loop {
            let next_index = log_position(machine.applied().last).length;
            let entries = log.limited_get_log_entries(next_index, u64::MAX).await.map_err(read_error)?;
            let Some(first) = entries.first() else { break };
            if first.log_id.index() != next_index {
                let message =
                    format!("log continues at entry {}, but entries from index {next_index} are missing", first.log_id);
                return Err(read_error(std::io::Error::new(std::io::ErrorKind::InvalidData, message)));
            }
            // No client waits for these entries, so none has a responder.
            let entry_stream = stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
            RaftStateMachine::<TypeConfig<Tokio>>::apply(&mut machine, entry_stream).await.map_err(read_error)?;
        }
        let applied = machine.applied().clone();
        Ok(applied.into())
    }

    /// Writes a log and snapshot that start a cluster from this state with `member` as its only member. All other
    /// members are marked as removed. `directory` must not already contain a log or snapshot.
    ///
    /// # Errors
    /// Returns [`RaftError::Directory`] on I/O errors.
    pub(crate) async fn restore_as_sole_member(
        mut self,
        member: MemberId,
        addresses: MemberAddresses,
        directory: &Path,
    ) -> Result<(), RaftError> {
        let write_error = |error| storage_error(member, "write", directory, &error);
        let old_members = self.members.into_keys().collect();
        let restored_at_unix_ms = addresses.since_unix_ms.unwrap_or_default();
        self.state.reset_to_sole_member(&old_members, member, restored_at_unix_ms);

        // Simulate one more entry, in a new term, that makes `member` the sole member.
        let term = self.position.term.0 + 1;
        let next_index = self.position.length;
        let last_log_id = LogId::new_term_index(term, next_index);
        let voters = BTreeSet::from([member]);
        let members = BTreeMap::from([(member, addresses)]);
        let membership =
            Membership::new(vec![voters], members).map_err(|error| write_error(std::io::Error::other(error)))?;
        let meta = SnapshotMeta {
            last_log_id: Some(last_log_id),
            last_membership: StoredMembership::new(Some(last_log_id), membership),
        };
        let encoded_state =
            codec::encode_snapshot(&self.state).map_err(|error| write_error(std::io::Error::other(error)))?;
        // Only the encoded state is needed from here on, so free the memory of the original.
        drop(self.state);

        let (mut log, machine) = open_stores(member, directory, SEGMENT_BYTES)?;
        // The vote's term must be at least the last entry's term.
        log.save_vote(&Vote::new(term, member)).await.map_err(write_error)?;
        machine.save_snapshot(&meta, &encoded_state).map_err(write_error)
    }

    /// Returns the cluster ID, or `None` if the cluster was never initialized.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.state.cluster_id()
    }

    /// Returns the ledger: users, rights and key-value data.
    pub fn ledger(&self) -> &Ledger {
        self.state.ledger()
    }

    /// Returns the full state for encoding.
    pub fn state(&self) -> &ReplicatedState {
        &self.state
    }
}
