//! Wire format of the messages between Raft members. openraft has types for most of them, but those may change between
//! its versions, and nodes on different releases must interoperate.

use image_cloud_base::id::{LogPosition, MemberId, Term};
use image_cloud_base::protocol::frame::Opaque;
use image_cloud_base::protocol::ledger::Write;
use openraft::AsyncRuntime;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::raft::forward_response::{NotWritten, Written};
use crate::raft::types::{Entry, LogId, SnapshotMeta, Types, Vote};

/// A request addressed to a specific incarnation of a node. Any other incarnation at the same address must reject it.
#[derive(Serialize, Deserialize)]
pub struct Envelope {
    pub from: MemberId,
    pub to: MemberId,
    pub request: Request,
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Append(Append),
    Vote(AskForVote),
    PreVote(AskForVote),
    Transfer(Transfer),
    Chunk(Chunk),
    /// Requests the receiver's last log position, e.g. before a leadership transfer.
    Position,
    /// A write forwarded to the leader. The sender has verified its signature.
    Write(Box<Write>),
    /// Requests the read index: the number of entries a member must apply before serving a linearizable read.
    ReadIndex,
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    Append(Appended),
    Vote(Voted),
    Transfer(Result<(), NotTransferred>),
    /// The chunk was stored and more are expected.
    Chunk,
    Installed {
        vote: Vote,
    },
    Position {
        term: Term,
        last_log: LogPosition,
    },
    /// The request was rejected.
    Refused(String),
    Written(Result<Written, NotWritten>),
    /// The number of entries the requester must apply before reading.
    ReadIndex(Result<u64, NotWritten>),
}

/// Raft's `AppendEntries` request. Without entries, it is a heartbeat or a commit notification.
#[derive(Serialize, Deserialize)]
pub struct Append {
    pub vote: Vote,
    /// The entry preceding `entries`.
    pub previous: Option<LogId>,
    pub entries: Vec<Entry>,
    pub committed: Option<LogId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    All,
    UpTo(Option<LogId>),
    /// The follower's log does not contain [`Append::previous`].
    Conflict,
    HigherVote(Vote),
}

#[derive(Serialize, Deserialize)]
pub struct AskForVote {
    pub vote: Vote,
    pub last_log: Option<LogId>,
    /// Set when the previous leader transferred leadership to this candidate, so voters need not wait for its lease to
    /// expire.
    pub is_transfer: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Voted {
    /// The voter's current vote.
    pub vote: Vote,
    pub is_granted: bool,
    pub last_log: Option<LogId>,
}

/// Request to transfer leadership to `to`.
#[derive(Serialize, Deserialize)]
pub struct Transfer {
    pub from: Vote,
    pub to: MemberId,
    pub last_log: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub enum NotTransferred {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

#[derive(Serialize, Deserialize)]
pub struct Chunk {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub offset: u64,
    pub total: u64,
    pub bytes: Opaque,
}

impl<R: AsyncRuntime> From<AppendEntriesRequest<Types<R>>> for Append {
    fn from(request: AppendEntriesRequest<Types<R>>) -> Append {
        let AppendEntriesRequest { vote, prev_log_id: previous, entries, leader_commit: committed } = request;
        Append { vote, previous, entries, committed }
    }
}

impl<R: AsyncRuntime> From<Append> for AppendEntriesRequest<Types<R>> {
    fn from(Append { vote, previous, entries, committed }: Append) -> Self {
        AppendEntriesRequest { vote, prev_log_id: previous, entries, leader_commit: committed }
    }
}

impl<R: AsyncRuntime> From<AppendEntriesResponse<Types<R>>> for Appended {
    fn from(response: AppendEntriesResponse<Types<R>>) -> Appended {
        match response {
            AppendEntriesResponse::Success => Appended::All,
            AppendEntriesResponse::PartialSuccess(upto) => Appended::UpTo(upto),
            AppendEntriesResponse::Conflict => Appended::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Appended::HigherVote(vote),
        }
    }
}

impl<R: AsyncRuntime> From<Appended> for AppendEntriesResponse<Types<R>> {
    fn from(appended: Appended) -> Self {
        match appended {
            Appended::All => AppendEntriesResponse::Success,
            Appended::UpTo(upto) => AppendEntriesResponse::PartialSuccess(upto),
            Appended::Conflict => AppendEntriesResponse::Conflict,
            Appended::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote),
        }
    }
}

impl<R: AsyncRuntime> From<VoteRequest<Types<R>>> for AskForVote {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer }: VoteRequest<Types<R>>) -> AskForVote {
        AskForVote { vote, last_log: last_log_id, is_transfer: leadership_transfer }
    }
}

impl<R: AsyncRuntime> From<AskForVote> for VoteRequest<Types<R>> {
    fn from(AskForVote { vote, last_log, is_transfer }: AskForVote) -> Self {
        VoteRequest { vote, last_log_id: last_log, leadership_transfer: is_transfer }
    }
}

impl<R: AsyncRuntime> From<VoteResponse<Types<R>>> for Voted {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<Types<R>>) -> Voted {
        Voted { vote, is_granted: vote_granted, last_log: last_log_id }
    }
}

impl<R: AsyncRuntime> From<Voted> for VoteResponse<Types<R>> {
    fn from(Voted { vote, is_granted, last_log }: Voted) -> Self {
        VoteResponse { vote, vote_granted: is_granted, last_log_id: last_log }
    }
}

impl<R: AsyncRuntime> From<TransferLeaderRequest<Types<R>>> for Transfer {
    fn from(request: TransferLeaderRequest<Types<R>>) -> Transfer {
        let last_log = request.last_log_id().copied();
        Transfer { from: *request.from_leader(), to: *request.to_node_id(), last_log }
    }
}

impl<R: AsyncRuntime> From<Transfer> for TransferLeaderRequest<Types<R>> {
    fn from(Transfer { from, to, last_log }: Transfer) -> Self {
        TransferLeaderRequest::new(from, to, last_log)
    }
}

impl<R: AsyncRuntime> From<TransferLeaderError<Types<R>>> for NotTransferred {
    fn from(error: TransferLeaderError<Types<R>>) -> NotTransferred {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => NotTransferred::VoteChanged { expected, actual },
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                NotTransferred::LogNotFlushed { expected, actual }
            }
        }
    }
}

impl<R: AsyncRuntime> From<NotTransferred> for TransferLeaderError<Types<R>> {
    fn from(error: NotTransferred) -> Self {
        match error {
            NotTransferred::VoteChanged { expected, actual } => TransferLeaderError::VoteChanged { expected, actual },
            NotTransferred::LogNotFlushed { expected, actual } => {
                TransferLeaderError::LogNotFlushed { expected, actual }
            }
        }
    }
}
