//! The pure replicated state, which is identical on every node that has applied the same entries.

use std::collections::{BTreeSet, VecDeque};

use image_cloud_base::config::max_supported_version;
use image_cloud_core::ledger::{Ledger, Snapshot};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec::CodecError;
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::id::{ClusterId, MemberId};
use image_cloud_protocol::ledger::KvChange;
use serde::{Serialize, Serializer};

use crate::raft::types::{RaftCommand, RaftCommandOutcome};

/// Number of elections retained in the state.
pub const MAX_ELECTION_HISTORY: usize = 64;

/// Number of removed members retained in the state.
pub(crate) const MAX_REMOVED_MEMBERS: usize = 1024;

/// The result of applying the log's entries in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedState {
    cluster_id: Option<ClusterId>,
    elections: VecDeque<ElectionResult>,
    ledger: Ledger,
    /// The last [`MAX_REMOVED_MEMBERS`] members that were removed. If one of them connects, it is
    /// notified of its removal and stops. None of them can rejoin.
    removed_members: VecDeque<MemberId>,
}

impl Serialize for ReplicatedState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ReplicatedState { cluster_id, elections, ledger, removed_members } = self.clone();
        Snapshot { cluster_id, elections, ledger, removed_members }.encode(serializer)
    }
}

impl ReplicatedState {
    /// Decodes a snapshot of any supported format.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or were written at a cluster version that this binary does not support.
    pub fn from_snapshot(bytes: &[u8]) -> Result<ReplicatedState, CodecError> {
        let Snapshot { cluster_id, elections, ledger, removed_members } =
            Snapshot::decode(bytes, max_supported_version())?;
        Ok(ReplicatedState { cluster_id, elections, ledger, removed_members })
    }

    /// Applies the command of log entry `entry_number` (1-based) and appends the ledger changes to `changes`.
    pub fn apply(
        &mut self,
        entry_number: u64,
        command: RaftCommand,
        changes: &mut Vec<KvChange>,
    ) -> RaftCommandOutcome {
        match command {
            RaftCommand::ProveLeadership => RaftCommandOutcome::Recorded,
            RaftCommand::RecordElection(result) => {
                if self.elections.len() == MAX_ELECTION_HISTORY {
                    self.elections.pop_front();
                }
                self.elections.push_back(result);
                RaftCommandOutcome::Recorded
            }
            RaftCommand::Ledger { stamp, date, writes } => {
                changes.extend(self.ledger.advance(stamp, date));
                let mut results = Vec::with_capacity(writes.len());
                for write in writes.iter() {
                    let previous_revision = self.ledger.revision();
                    let result = self.ledger.apply(entry_number, write);
                    if self.ledger.revision() > previous_revision {
                        changes.extend(self.ledger.changes(write, &result));
                    }
                    results.push(result);
                }
                RaftCommandOutcome::Results(results)
            }
            RaftCommand::SetVersion(version) => {
                self.ledger.upgrade(version);
                RaftCommandOutcome::Recorded
            }
        }
    }

    /// Records a membership change and marks departed members as removed. The first membership permanently determines
    /// the cluster ID.
    pub(crate) fn apply_membership(&mut self, old_members: &BTreeSet<MemberId>, new_members: &BTreeSet<MemberId>) {
        if self.cluster_id.is_none() {
            self.cluster_id = Some(derive_cluster_id(new_members));
        }
        self.removed_members.extend(old_members.difference(new_members));
        let excess = self.removed_members.len().saturating_sub(MAX_REMOVED_MEMBERS);
        self.removed_members.drain(..excess);
    }

    /// Makes `member` the only member, for disaster recovery. The old cluster may have made later writes that are now
    /// lost. Their revision numbers must not be reused, so the ledger jumps to a higher revision, which it derives from
    /// `unix_ms`, the time of the recovery.
    pub fn reset_to_sole_member(&mut self, old_members: &BTreeSet<MemberId>, member: MemberId, unix_ms: u64) {
        self.apply_membership(old_members, &[member].into());
        self.ledger.skip_lost_revisions(unix_ms);
    }

    /// Returns the most recently removed members.
    pub fn removed(&self) -> impl Iterator<Item = MemberId> {
        self.removed_members.iter().copied()
    }

    /// Returns the cluster version. Features of a later version must not be sent, logged or stored yet.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.ledger.cluster_version()
    }

    /// Returns the cluster ID, which is known once the first membership has been applied.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Returns the most recent elections, oldest first.
    pub fn elections(&self) -> impl Iterator<Item = &ElectionResult> {
        self.elections.iter()
    }
}

/// Computes the BLAKE3-256 hash of the sorted members, each encoded as a big-endian node ID (2 bytes) and incarnation
/// (8 bytes).
fn derive_cluster_id(members: &BTreeSet<MemberId>) -> ClusterId {
    let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 cluster id");
    for member in members {
        hasher.update(&member.node.0.to_be_bytes());
        hasher.update(&member.incarnation.0.to_be_bytes());
    }
    ClusterId(*hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use image_cloud_core::ledger::{ImageTombstoneTable, UploadTable};
    use image_cloud_protocol::codec;
    use image_cloud_protocol::election::ElectionCause;
    use image_cloud_protocol::id::{Incarnation, NodeId, Term};
    use image_cloud_protocol::ledger::LedgerTime;
    use image_cloud_protocol::status::ElectedCoordinator;
    use image_cloud_protocol::user::UnixMillis;

    use super::*;

    fn member(node: u16, incarnation: u64) -> MemberId {
        MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn cluster_id_is_fixed_by_first_membership() {
        let mut state = ReplicatedState::default();
        assert_eq!(state.cluster_id(), None);
        let first = BTreeSet::from([member(1, 7), member(2, 8)]);
        state.apply_membership(&BTreeSet::new(), &first);
        let original_id = state.cluster_id();
        assert!(original_id.is_some());
        state.apply_membership(&first, &BTreeSet::from([member(1, 7)]));
        assert_eq!(state.cluster_id(), original_id);
        assert_eq!(state.removed().collect::<Vec<_>>(), [member(2, 8)]);

        let mut other = ReplicatedState::default();
        other.apply_membership(&BTreeSet::new(), &BTreeSet::from([member(1, 7), member(2, 9)]));
        assert_ne!(other.cluster_id(), original_id, "different incarnations should yield a different cluster ID");
    }

    /// The oldest entries are evicted first.
    #[test]
    fn removed_members_list_is_bounded() {
        let mut state = ReplicatedState::default();
        let sole_member = |incarnation| BTreeSet::from([member(1, incarnation)]);
        let incarnations = MAX_REMOVED_MEMBERS as u64 + 10;
        (0..incarnations)
            .for_each(|incarnation| state.apply_membership(&sole_member(incarnation), &sole_member(incarnation + 1)));
        assert_eq!(state.removed().count(), MAX_REMOVED_MEMBERS);
        assert_eq!(state.removed().last(), Some(member(1, incarnations - 1)));
    }

    #[test]
    fn pre_inbox_snapshot_is_decoded() {
        let mut state = ReplicatedState::default();
        state.apply_membership(&BTreeSet::from([member(2, 8)]), &BTreeSet::from([member(1, 7)]));
        let current = codec::encode_snapshot(&state).unwrap();
        assert_eq!(ReplicatedState::from_snapshot(&current).unwrap(), state);
        let ReplicatedState { cluster_id, elections, ledger, removed_members, .. } = &state;
        let legacy = codec::encode_snapshot(&(cluster_id, elections, ledger, removed_members)).unwrap();
        assert!(legacy.len() < current.len());
        assert_eq!(ReplicatedState::from_snapshot(&legacy).unwrap(), state);
        assert!(ReplicatedState::from_snapshot(&current[..current.len() - 1]).is_err());
    }

    /// The cluster version never decreases and survives a snapshot round trip.
    #[test]
    fn snapshot_format_follows_cluster_version() {
        let mut state = ReplicatedState::default();
        let set_version = |state: &mut ReplicatedState, version| {
            state.apply(1, RaftCommand::SetVersion(ClusterVersion(version)), &mut Vec::new())
        };
        set_version(&mut state, 8);
        set_version(&mut state, 7);
        assert_eq!(state.cluster_version(), ClusterVersion(8));
        let newer_snapshot = [2, 99, 0, 0];
        assert!(
            ReplicatedState::from_snapshot(&newer_snapshot).unwrap_err().to_string().contains("protocol version 99")
        );
        let snapshot = codec::encode_snapshot(&state).unwrap();
        assert_eq!(ReplicatedState::from_snapshot(&snapshot).unwrap(), state);
        assert_eq!(snapshot[..2], [2, 8]);
        let tick = RaftCommand::Ledger { stamp: LedgerTime(5), date: UnixMillis(5), writes: Vec::new().into() };
        state.apply(2, tick, &mut Vec::new());
        set_version(&mut state, 9);
        assert_eq!(state.ledger().expiry_floor(), UnixMillis(5));
        let snapshot = codec::encode_snapshot(&state).unwrap();
        let last_tables = codec::encode(&(UploadTable::default(), ImageTombstoneTable::default())).unwrap();
        assert_eq!(ReplicatedState::from_snapshot(&snapshot[..snapshot.len() - last_tables.len()]).unwrap(), state);
        assert_eq!(ReplicatedState::from_snapshot(&codec::encode_snapshot(&state).unwrap()).unwrap(), state);
    }

    #[test]
    fn election_history_is_bounded() {
        let mut state = ReplicatedState::default();
        for term in 0..100 {
            let coordinator = ElectedCoordinator { term: Term(term), node: NodeId(1) };
            state.apply(
                term + 1,
                RaftCommand::RecordElection(ElectionResult {
                    coordinator,
                    vacancy: None,
                    caller: None,
                    cause: ElectionCause::FirstStart,
                    standings: Vec::new(),
                    campaign: None,
                    votes: Vec::new(),
                    voters: 3,
                    took_micros: 0,
                    transferred_to: None,
                }),
                &mut Vec::new(),
            );
        }
        let terms: Vec<u64> = state.elections().map(|result| result.coordinator.term.0).collect();
        assert_eq!(terms, (36..100).collect::<Vec<u64>>());
    }
}
