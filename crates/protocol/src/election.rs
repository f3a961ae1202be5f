//! Heartbeats and the messages of the load-based Bully election.
//!
//! An election replaces the *coordinator*, which is also the Raft leader:
//!
//! 1. A node suspects that the coordinator has failed, and starts a *round*. This node is the round's *caller*.
//! 2. The caller collects every node's [`CandidateStatus`] (its *standing*), and nominates the highest-ranked node.
//! 3. The nominee *campaigns* for Raft's votes, and announces the result.
//!
//! A *leadership* ([`ElectedCoordinator`]) is a coordinator together with its term. The *vacancy* is the leadership that
//! a round replaces.
//!
//! If rounds produce no coordinator for too long, a timeout called the *dead-man switch* enables Raft's own elections.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use crate::election_cause::ElectionCause;
use crate::id::{LogPosition, MemberId, NodeId, NodeLoad};
use crate::load::CandidateLoadParts;
use crate::status::{ElectedCoordinator, NodeState};

/// A heartbeat, sent to every peer over a dedicated connection (every 20 ms by default).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender's node ID and incarnation.
    pub member: MemberId,
    /// The sender's wall-clock time, in Unix milliseconds.
    pub unix_ms: u64,
    /// Sequence number. The receiver measures a heartbeat's age with its own clock.
    pub sequence: u64,
    /// The node's state. A Failed node sends no heartbeats.
    pub state: NodeState,
    /// Smoothed load, used for display and elections.
    pub load: NodeLoad,
    /// Instantaneous load, used for job placement.
    pub pressure: NodeLoad,
    /// Number of image workers.
    pub workers: u32,
    /// Jobs accepted since startup. The coordinator uses this count to tell which of the jobs that it placed on the
    /// sender are already included in the reported load.
    pub jobs_accepted: u64,
    /// How long the sender has been waiting for any fsync of its log to complete, in milliseconds. 0 if none is pending.
    pub disk_waits_ms: u32,
    /// The sender's last log position.
    pub last_log: LogPosition,
    /// The confirmed coordinator known to the sender.
    pub coordinator: Option<ElectedCoordinator>,
}

impl Heartbeat {
    /// The heartbeat of an Active node with one worker, no load and an empty log, from which tests build theirs.
    pub fn idle(member: MemberId) -> Heartbeat {
        Heartbeat {
            member,
            unix_ms: 0,
            sequence: 0,
            state: NodeState::Active,
            load: NodeLoad::default(),
            pressure: NodeLoad::default(),
            workers: 1,
            jobs_accepted: 0,
            disk_waits_ms: 0,
            last_log: LogPosition::default(),
            coordinator: None,
        }
    }
}

/// Identifies an election round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "RoundId")]
pub struct ElectionRoundId {
    /// The node that started the round.
    pub caller: NodeId,
    /// The caller's round counter.
    pub number: u64,
}

/// The result of a node's own probe of the suspected coordinator during an election round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "Finding")]
#[schema(as = Finding)]
pub enum ProbeVerdict {
    /// The coordinator responds.
    Alive,
    /// The coordinator refuses connections, sent no heartbeat within the suspicion timeout, or reports that it is not
    /// the leader.
    Gone,
    /// The coordinator sends heartbeats but no Raft appends.
    RaftSilent,
    /// The node has seen a later term, or the query named no coordinator.
    Unknown,
}

/// A candidate's status in one election round, fixed at the time it responds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename = "Standing")]
#[schema(as = Standing)]
pub struct CandidateStatus {
    /// The candidate.
    pub member: MemberId,
    /// The candidate's load, as displayed.
    pub load: NodeLoad,
    /// The candidate's last log position.
    pub last_log: LogPosition,
    /// Active, Recovering or Stopping. Failed nodes do not respond.
    pub state: NodeState,
    /// The result of the candidate's probe of the suspected coordinator in this round.
    #[serde(rename = "finding")]
    pub verdict: ProbeVerdict,
}

/// The method by which the nominee seeks confirmation from Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "Campaign")]
#[schema(as = Campaign)]
pub enum CampaignKind {
    /// All logs are empty: initialize the cluster with the round's candidates as members.
    Initialise,
    /// A quorum confirmed the coordinator's failure: use the leadership transfer path, which voters grant immediately.
    AgreedDeath,
    /// In all other cases: use pre-vote, which voters grant after their leader lease expires.
    PreVote,
}

/// A message of the election protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ElectionMessage {
    /// Starts a round by requesting every node's load, log position and probe verdict.
    LoadQuery {
        round: ElectionRoundId,
        /// The leadership that the caller suspects is vacant, or `None` if no coordinator is known.
        vacancy: Option<ElectedCoordinator>,
        /// The reason for the election.
        cause: ElectionCause,
    },
    /// The response to a `LoadQuery`.
    LoadResponse {
        round: ElectionRoundId,
        /// The responder's status, fixed for this round.
        standing: CandidateStatus,
        /// The latest leadership known to the responder. If it is newer than the vacancy, the round ends.
        latest: Option<ElectedCoordinator>,
        /// The voters known to the responder, or empty if its log is empty. Lets a node with a wiped disk detect that
        /// it is not a voter.
        voters: Vec<MemberId>,
    },
    /// Nominates the highest-ranked candidate.
    Election {
        round: ElectionRoundId,
        /// The leadership that was found vacant.
        vacancy: Option<ElectedCoordinator>,
        /// The reason for the election.
        cause: ElectionCause,
        /// The status of every candidate in this round.
        standings: Vec<CandidateStatus>,
        /// The method for seeking Raft confirmation.
        campaign: CampaignKind,
    },
    /// Accepts a nomination.
    Ok { round: ElectionRoundId },
    /// Announces that Raft has confirmed the sender in this term, which is the latest term known to the sender.
    Coordinator {
        /// The term and the new coordinator.
        leadership: ElectedCoordinator,
        /// Details of the election.
        result: ElectionResult,
    },
    /// Notifies the receiver of an upcoming leadership transfer. The message only carries the reason; Raft performs the
    /// transfer.
    #[serde(rename = "HandingOver")]
    Transferring {
        /// The current term and coordinator.
        leadership: ElectedCoordinator,
        /// The reason for the transfer.
        cause: ElectionCause,
    },
}

/// The record of an election: the winner and the reason it won.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct ElectionResult {
    /// The winner and its term.
    pub coordinator: ElectedCoordinator,
    /// The leadership that was vacant.
    pub vacancy: Option<ElectedCoordinator>,
    /// The node that started the election or transferred leadership. Null for a native Raft election (strategy `raft`,
    /// or the dead-man switch).
    pub caller: Option<NodeId>,
    /// The reason for the election.
    pub cause: ElectionCause,
    /// All responding candidates in rank order, with the loads used for ranking.
    pub standings: Vec<CandidateStatus>,
    /// The method by which Raft confirmation was sought.
    pub campaign: Option<CampaignKind>,
    /// The voters that granted their vote, if known.
    pub votes: Vec<NodeId>,
    /// Total number of voters.
    pub voters: u32,
    /// Time from suspicion to confirmation, in microseconds.
    pub took_micros: u64,
    /// The node to which the winner then transferred leadership, if the least-loaded node's log was behind.
    #[serde(rename = "handed_over_to")]
    pub transferred_to: Option<NodeId>,
}

/// An election, with details that are not stored in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ElectionDetails {
    /// The record in the log.
    #[serde(flatten)]
    pub result: ElectionResult,
    /// The parts of the candidates' loads. Only the winner reports them, and only until it restarts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub load_parts: Vec<CandidateLoadParts>,
}

impl ElectionCause {
    /// Returns whether the coordinator transferred leadership voluntarily, as opposed to failing.
    pub const fn is_leadership_transfer(self) -> bool {
        matches!(
            self,
            ElectionCause::Transfer
                | ElectionCause::LessLoaded
                | ElectionCause::Preferred
                | ElectionCause::PlannedStop
                | ElectionCause::DiskStall
                | ElectionCause::MembershipChange
        )
    }
}

impl ElectedCoordinator {
    /// Returns whether this leadership has a higher term than `other`.
    pub fn is_later_than(self, other: Option<ElectedCoordinator>) -> bool {
        other.is_none_or(|other| self.term > other.term)
    }
}
