//! The messages of an election, which is a load-based Bully algorithm, and the heartbeat.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{Load, LogPosition, MemberId, NodeId};
pub use crate::protocol::election_cause::Cause;
use crate::protocol::status::{Leadership, NodeState};

/// Sent to every peer, every 20 ms by default, on a connection of its own.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node that sends the heartbeat, with its incarnation.
    pub member: MemberId,
    /// The wall clock of that node, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Number of this heartbeat. The receiver measures its age by its own clock.
    pub sequence: u64,
    /// The node's state. A Failed node sends no heartbeats.
    pub state: NodeState,
    /// The node's smoothed load, which is printed and decides elections.
    pub load: Load,
    /// The node's load at this instant, which decides placements.
    pub pressure: Load,
    /// How many image workers the node has.
    pub workers: u32,
    /// Jobs accepted since the start. The first heartbeat that counts a placed job covers its placement: from then on the load includes it.
    pub jobs_accepted: u64,
    /// How long the disk of its log has been busy with a sync without finishing any, in milliseconds; 0 while nothing waits for the disk.
    pub disk_waits_ms: u32,
    /// Where the node's log ends.
    pub last_log: LogPosition,
    /// The confirmed coordinator that the node knows.
    pub coordinator: Option<Leadership>,
}

/// Identifies a round of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RoundId {
    /// The node that called the round.
    pub caller: NodeId,
    /// Number of the caller's round.
    pub number: u64,
}

/// What one node found of the vacant leadership, by its own probe, in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// It answers.
    Alive,
    /// Its connection is closed and its port refuses, it was silent for the suspicion time, or it says itself that it does not lead.
    Gone,
    /// It sends heartbeats, its Raft appends nothing.
    RaftSilent,
    /// The node knows a later term, or no coordinator was named.
    Unknown,
}

/// One candidate in one round: its standing is frozen when it answers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct Standing {
    /// The candidate.
    pub member: MemberId,
    /// Its load, as printed.
    pub load: Load,
    /// Where its log ends.
    pub last_log: LogPosition,
    /// Active, Recovering or Stopping: a Failed node answers nobody.
    pub state: NodeState,
    /// What it found of the vacant leadership in this round.
    pub finding: Finding,
}

/// How the nominee asks Raft for its confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Campaign {
    /// All logs are empty: initialise with these standings' members.
    Initialise,
    /// A majority found the coordinator gone: the transfer path, which voters grant at once.
    AgreedDeath,
    /// Otherwise: pre-vote, granted once the voters' lease has run out.
    PreVote,
}

/// The messages of the election.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ElectionMessage {
    /// The caller opens a round and asks everybody for load, log and finding.
    LoadQuery {
        /// The round.
        round: RoundId,
        /// The leadership that the caller takes for vacant; none if it knows no leadership.
        vacancy: Option<Leadership>,
        /// Why it was called.
        cause: Cause,
    },
    /// The answer to a `LoadQuery`.
    LoadResponse {
        /// The round.
        round: RoundId,
        /// The standing of the answering node, which stays the same for this round.
        standing: Standing,
        /// The latest leadership that the answering node knows. If it is later than the vacancy, the round ends.
        latest: Option<Leadership>,
        /// The voters that the answering node knows; empty if its log is empty. From them a node whose disk was wiped learns that it is no
        /// voter.
        voters: Vec<MemberId>,
    },
    /// The caller nominates the first in rank.
    Election {
        /// The round.
        round: RoundId,
        /// The leadership that was found vacant.
        vacancy: Option<Leadership>,
        /// Why it was called.
        cause: Cause,
        /// Everybody's standing in this round.
        standings: Vec<Standing>,
        /// How to ask Raft.
        campaign: Campaign,
    },
    /// The nominee takes the nomination.
    Ok {
        /// The round.
        round: RoundId,
    },
    /// Raft has confirmed the sender in this term, and the term is the latest it knows.
    Coordinator {
        /// Term and node.
        leadership: Leadership,
        /// How it came about.
        result: ElectionResult,
    },
    /// The coordinator is about to hand over to the receiver. The message only gives the reason: Raft itself transfers the lead.
    HandingOver {
        /// Term and coordinator.
        leadership: Leadership,
        /// Why.
        cause: Cause,
    },
}

/// What an election leaves behind: who won and why.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct ElectionResult {
    /// The winner and its term.
    pub coordinator: Leadership,
    /// The leadership that was vacant.
    pub vacancy: Option<Leadership>,
    /// Who called the election, or handed over; none if Raft elected by itself (strategy `raft`, or the dead-man switch).
    pub caller: Option<NodeId>,
    /// Why.
    pub cause: Cause,
    /// Everybody who answered, with the loads that decided, in rank order.
    pub standings: Vec<Standing>,
    /// How Raft was asked.
    pub campaign: Option<Campaign>,
    /// The voters that granted their vote, where known.
    pub votes: Vec<NodeId>,
    /// How many voters there are.
    pub voters: u32,
    /// Time from the suspicion to the confirmation, in microseconds.
    pub took_micros: u64,
    /// The node that the winner handed over to as the last step, if the least-loaded one was behind.
    pub handed_over_to: Option<NodeId>,
}

impl Cause {
    /// Whether the coordinator gave the lead away itself. Otherwise it was missing.
    pub const fn is_hand_over(self) -> bool {
        matches!(
            self,
            Cause::HandOver
                | Cause::LessLoaded
                | Cause::Preferred
                | Cause::PlannedStop
                | Cause::DiskStall
                | Cause::MembershipChange
        )
    }
}

impl Leadership {
    /// Whether this leadership is of a later term than `other`.
    pub fn is_later_than(self, other: Option<Leadership>) -> bool {
        other.is_none_or(|other| self.term > other.term)
    }
}
