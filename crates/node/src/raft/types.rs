//! The openraft type configuration, generic over the runtime: tokio in a node and a deterministic runtime in the
//! simulator.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::id::{LogPosition, MemberId, Term};
use image_cloud_protocol::ledger::{LedgerCommandResult, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::user::UnixMillis;
pub use openraft::AsyncRuntime;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

/// A command in a log entry. Variants are encoded by index, so add new ones at the end, and propose them only once the
/// cluster has reached the [`ClusterVersion`] that introduced them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Command")]
pub enum RaftCommand {
    /// Records the result of a coordinator election.
    RecordElection(ElectionResult),
    /// A no-op. Committing it requires a quorum and therefore proves leadership.
    ProveLeadership,
    /// A batch of writes with the leader's timestamps. An empty batch only advances the ledger time.
    Ledger {
        /// Ledger time when the leader created the entry.
        stamp: LedgerTime,
        /// Wall-clock time at that point, according to a quorum.
        date: UnixMillis,
        /// The writes, in apply order. Reference-counted because each follower's replication task and the state machine
        /// clone the entry.
        writes: Arc<[LedgerWriteCommand]>,
    },
    /// Raises the cluster version. Every member's binary supports the new version.
    #[serde(rename = "Level")]
    SetVersion(ClusterVersion),
}

impl fmt::Display for RaftCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RaftCommand::RecordElection(result) => {
                write!(formatter, "record election for term {}", result.coordinator.term)
            }
            RaftCommand::ProveLeadership => write!(formatter, "prove leadership"),
            RaftCommand::Ledger { writes, .. } => write!(formatter, "{} ledger writes", writes.len()),
            RaftCommand::SetVersion(level) => write!(formatter, "set cluster version to {level}"),
        }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Outcome")]
pub enum RaftCommandOutcome {
    /// The entry was applied and has no result. Also used for entries without a command.
    Recorded,
    /// The results of the writes, in order.
    #[serde(rename = "Answered")]
    Results(Vec<LedgerCommandResult>),
}

/// The openraft type configuration. Each term has at most one leader
/// ([`leader_id_std`](openraft::impls::leader_id_std)). The node ID is a [`MemberId`], so a node with a wiped disk is a
/// different voter. The node data is the member's [`MemberAddresses`], which replicates addresses to every member.
pub struct TypeConfig<R>(PhantomData<fn() -> R>);

impl<R: AsyncRuntime> RaftTypeConfig for TypeConfig<R> {
    type D = RaftCommand;
    type R = RaftCommandOutcome;
    type NodeId = MemberId;
    type Node = MemberAddresses;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = RaftMembership;
    type MembershipEdit = openraft::impls::ChangeMembers<MemberId, MemberAddresses>;
    type Payload = Payload;
    type Entry = openraft::impls::Entry<CommittedTerm, Self::Payload>;
    type AsyncRuntime = R;
    type Responder<T>
        = openraft::impls::ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// The async runtime of a node.
pub type Tokio = openraft::impls::TokioRuntime;

/// The leader's term as stored in log entries.
pub type CommittedTerm = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
/// A leader and its term.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>;
/// The term and the index of a log entry.
pub type LogId = openraft::LogId<CommittedTerm>;
pub type Vote = openraft::impls::Vote<LeaderId>;
type RaftMembership = openraft::Membership<MemberId, MemberAddresses>;
/// The content of a log entry: a command, a membership, or nothing.
pub type Payload = EntryPayload<RaftCommand, RaftMembership>;
pub type Entry = openraft::impls::Entry<CommittedTerm, Payload>;
/// A membership and the ID of the entry that introduced it.
pub type StoredMembership = openraft::StoredMembership<CommittedTerm, RaftMembership>;
/// The last entry and the last membership that a snapshot covers.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedTerm, RaftMembership>;
pub(crate) type Snapshot = openraft::Snapshot<CommittedTerm, RaftMembership, Vec<u8>>;

/// Converts the ID of a log's last entry (`None` for an empty log) into the position that elections compare.
pub fn log_position(id: Option<LogId>) -> LogPosition {
    id.map_or(LogPosition::default(), |id| LogPosition {
        term: Term(id.committed_leader_id().term),
        length: id.index() + 1,
    })
}

// openraft requires these traits. Deriving them would add the same bounds to `R`.
impl<R> Clone for TypeConfig<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for TypeConfig<R> {}
impl<R> Default for TypeConfig<R> {
    fn default() -> Self {
        TypeConfig(PhantomData)
    }
}
impl<R> fmt::Debug for TypeConfig<R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TypeConfig")
    }
}
impl<R> PartialEq for TypeConfig<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<R> Eq for TypeConfig<R> {}
impl<R> PartialOrd for TypeConfig<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for TypeConfig<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
