//! The type configuration of the Raft library, for any runtime: tokio in a node, a deterministic one in the simulation.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use image_cloud_base::id::{LogPosition, MemberId, Term};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::ledger::{Answer, Stamp, Write};
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::protocol::user::Date;
use openraft::{AsyncRuntime, EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

/// The commands that a log entry may carry. Add new ones at the end, because a command's place in this enum is its number on disk. Propose
/// them only once the cluster has their [`Level`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Remembers how a coordinator was elected.
    RecordElection(ElectionResult),
    /// Changes nothing. Only a leader with a majority can have it committed, so its commit proves the lead.
    ProveLeadership,
    /// Writes that waited together, with the leader's time. Without writes, it only advances the ledger's time.
    Ledger {
        /// The ledger's time when the leader made the entry.
        stamp: Stamp,
        /// The date at that moment, by the clocks of a majority.
        date: Date,
        /// The writes, in the order in which they are applied. Shared, because each follower's replication task and the state machine clone
        /// the entry.
        writes: Arc<[Write]>,
    },
    /// Raises the cluster to this level, which the programs of all members know.
    Level(Level),
}

impl fmt::Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command::RecordElection(result) => {
                write!(formatter, "record the election of term {}", result.coordinator.term)
            }
            Command::ProveLeadership => write!(formatter, "prove leadership"),
            Command::Ledger { writes, .. } => write!(formatter, "{} writes of the ledger", writes.len()),
            Command::Level(level) => write!(formatter, "work like {level}"),
        }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command is recorded. Entries that carry no command have this outcome, too.
    Recorded,
    /// The answers to the writes, in their order.
    Answered(Vec<Answer>),
}

/// The types with which the Raft library works here. Each term has one leader ([`leader_id_std`](openraft::impls::leader_id_std)). The
/// library's node id is our [`MemberId`], so a node whose disk was wiped is another voter. Its `Node` is the member's [`Place`], so every
/// member learns where the others are found.
pub struct Types<R>(PhantomData<fn() -> R>);

impl<R: AsyncRuntime> RaftTypeConfig for Types<R> {
    type D = Command;
    type R = Outcome;
    type NodeId = MemberId;
    type Node = Place;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Payload = EntryPayload<Command, MemberId, Place>;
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

/// A leader's term, as log entries carry it.
pub type CommittedTerm = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
/// A leader and its term.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>;
/// The term and the index of a log entry.
pub type LogId = openraft::LogId<CommittedTerm>;
pub type Vote = openraft::impls::Vote<LeaderId>;
/// The content of a log entry: a command, a membership, or nothing.
pub type Payload = EntryPayload<Command, MemberId, Place>;
pub type Entry = openraft::impls::Entry<CommittedTerm, Payload>;
/// A membership and the entry that brought it.
pub type StoredMembership = openraft::StoredMembership<CommittedTerm, MemberId, Place>;
/// The last entry and the last membership that a snapshot covers.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedTerm, MemberId, Place>;
pub type Snapshot = openraft::Snapshot<CommittedTerm, MemberId, Place, Vec<u8>>;

/// Converts the id of a log's last entry (`None` if the log is empty) into the position that the election compares.
pub fn position(id: Option<LogId>) -> LogPosition {
    id.map_or(LogPosition::default(), |id| LogPosition {
        term: Term(id.committed_leader_id().term),
        length: id.index() + 1,
    })
}

// The library requires these traits of the configuration type. A derive would require them of `R` as well.
impl<R> Clone for Types<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for Types<R> {}
impl<R> Default for Types<R> {
    fn default() -> Self {
        Types(PhantomData)
    }
}
impl<R> fmt::Debug for Types<R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Types")
    }
}
impl<R> PartialEq for Types<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<R> Eq for Types<R> {}
impl<R> PartialOrd for Types<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for Types<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
