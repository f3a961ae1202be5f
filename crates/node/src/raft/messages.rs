//! Wire format of the messages between Raft members. openraft has types for most of them, but those may change between
//! its versions, and nodes on different releases must interoperate.
//!
//! A [`Vote`] is a term together with the member that was voted for. A leader or candidate sends its own vote where the
//! Raft paper sends only the term.
//!
//! [`AppendResponse`] has no conversions to or from `AppendEntriesResponse`, which is not part of openraft itself, but
//! of the `openraft-legacy` crate.
//!
//! The `serde(rename)` attributes keep the names under which the types were released.

use image_cloud_protocol::id::{LogPosition, MemberId, Term};
use image_cloud_protocol::ledger::LedgerWriteCommand;
use image_cloud_protocol::peer_frame::OpaqueBytes;
use openraft::AsyncRuntime;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::raft::forward_response::{AppliedWrite, ForwardError};
use crate::raft::types::{Entry, LogId, SnapshotMeta, TypeConfig, Vote};

/// A request addressed to a specific incarnation of a node. A node whose disk was wiped is a new incarnation, and must
/// reject the requests for the old one.
#[derive(Serialize, Deserialize)]
pub struct RaftRequestEnvelope {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    pub request: RaftRpcRequest,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Request")]
pub enum RaftRpcRequest {
    Append(AppendRequest),
    Vote(RequestVoteRequest),
    PreVote(RequestVoteRequest),
    Transfer(LeaderTransferRequest),
    Chunk(SnapshotChunk),
    /// Requests the receiver's last log position, e.g. before a leadership transfer.
    Position,
    /// A write forwarded to the leader. The sender has verified its signature.
    Write(Box<LedgerWriteCommand>),
    /// Requests the read index: the number of entries a member must apply before serving a linearizable read.
    ReadIndex,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Response")]
pub enum RaftRpcResponse {
    Append(AppendResponse),
    Vote(RequestVoteResponse),
    Transfer(Result<(), LeaderTransferRejection>),
    /// The chunk was stored and more are expected.
    Chunk,
    /// The response to the last chunk of a snapshot, with the receiver's current vote.
    Installed {
        vote: Vote,
    },
    Position {
        term: Term,
        last_log: LogPosition,
    },
    /// The request was rejected.
    Refused(String),
    Written(Result<AppliedWrite, ForwardError>),
    /// The number of entries the requester must apply before reading.
    ReadIndex(Result<u64, ForwardError>),
}

/// Raft's `AppendEntries` request. Without entries, it is a heartbeat or a commit notification.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Append")]
pub struct AppendRequest {
    pub vote: Vote,
    /// The entry preceding `entries`.
    pub previous: Option<LogId>,
    pub entries: Vec<Entry>,
    pub committed: Option<LogId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Appended")]
pub enum AppendResponse {
    /// The follower accepted every entry.
    All,
    /// The follower accepted the entries only up to and including this one.
    UpTo(Option<LogId>),
    /// The follower's log does not contain [`AppendRequest::previous`].
    Conflict,
    /// The follower has seen a later vote than the sender's.
    HigherVote(Vote),
}

#[derive(Serialize, Deserialize)]
pub struct RequestVoteRequest {
    pub vote: Vote,
    pub last_log: Option<LogId>,
    /// Set when the previous leader transferred leadership to this candidate, so voters need not wait for its lease to
    /// expire.
    pub is_transfer: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Voted")]
pub struct RequestVoteResponse {
    /// The voter's current vote.
    pub vote: Vote,
    pub is_granted: bool,
    pub last_log: Option<LogId>,
}

/// Request to transfer leadership to `to`.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Transfer")]
pub struct LeaderTransferRequest {
    pub from: Vote,
    pub to: MemberId,
    pub last_log: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "NotTransferred")]
pub enum LeaderTransferRejection {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Chunk")]
pub struct SnapshotChunk {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// The position of `bytes` in the snapshot.
    pub(crate) offset: u64,
    /// The size of the whole snapshot in bytes.
    pub(crate) total: u64,
    pub(crate) bytes: OpaqueBytes,
}

impl<R: AsyncRuntime> From<AppendEntriesRequest<TypeConfig<R>>> for AppendRequest {
    fn from(request: AppendEntriesRequest<TypeConfig<R>>) -> AppendRequest {
        let AppendEntriesRequest { vote, prev_log_id: previous, entries, leader_commit: committed } = request;
        AppendRequest { vote, previous, entries, committed }
    }
}

impl<R: AsyncRuntime> From<AppendRequest> for AppendEntriesRequest<TypeConfig<R>> {
    fn from(AppendRequest { vote, previous, entries, committed }: AppendRequest) -> Self {
        AppendEntriesRequest { vote, prev_log_id: previous, entries, leader_commit: committed }
    }
}

/// The log positions before and after an append. openraft's result contains them but [`AppendResponse`] does not, so
/// they are remembered from the request to convert between the two.
#[derive(Clone, Copy)]
pub(super) struct AppendRange {
    /// The entry preceding the appended ones. `None` is the start of the log, and sorts before every entry.
    previous: Option<LogId>,
    /// The last appended entry, or `previous` if the request has no entries.
    last: Option<LogId>,
}

impl AppendRange {
    pub fn of(request: &AppendRequest) -> AppendRange {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.previous);
        AppendRange { previous: request.previous, last }
    }

    pub fn to_response<R: AsyncRuntime>(self, result: AppendResult<TypeConfig<R>>) -> AppendResponse {
        match result {
            Ok(accepted) if accepted == self.last => AppendResponse::All,
            Ok(accepted) => AppendResponse::UpTo(accepted),
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }

    /// Returns `None` if the response does not fit the request.
    pub fn to_result<R: AsyncRuntime>(self, response: AppendResponse) -> Option<AppendResult<TypeConfig<R>>> {
        match response {
            AppendResponse::All => Some(Ok(self.last)),
            AppendResponse::UpTo(accepted) => {
                let is_within_request = (self.previous..=self.last).contains(&accepted);
                if is_within_request { Some(Ok(accepted)) } else { None }
            }
            AppendResponse::Conflict => {
                // An append at the start of the log cannot conflict.
                let log_id = self.previous?;
                Some(Err(AppendError::Conflict { log_id, hint: None }))
            }
            AppendResponse::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

impl<R: AsyncRuntime> From<VoteRequest<TypeConfig<R>>> for RequestVoteRequest {
    fn from(request: VoteRequest<TypeConfig<R>>) -> RequestVoteRequest {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        RequestVoteRequest { vote, last_log: last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

/// Ignores `is_transfer`. openraft needs the leader that authorized the transfer, which the wire format does not name,
/// so the voter fills in that leader after this conversion.
impl<R: AsyncRuntime> From<RequestVoteRequest> for VoteRequest<TypeConfig<R>> {
    fn from(request: RequestVoteRequest) -> Self {
        VoteRequest::new(request.vote, request.last_log)
    }
}

impl<R: AsyncRuntime> From<VoteResponse<TypeConfig<R>>> for RequestVoteResponse {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<TypeConfig<R>>) -> RequestVoteResponse {
        RequestVoteResponse { vote, is_granted: vote_granted, last_log: last_log_id }
    }
}

impl<R: AsyncRuntime> From<RequestVoteResponse> for VoteResponse<TypeConfig<R>> {
    fn from(RequestVoteResponse { vote, is_granted, last_log }: RequestVoteResponse) -> Self {
        VoteResponse { vote, vote_granted: is_granted, last_log_id: last_log }
    }
}

impl<R: AsyncRuntime> From<TransferLeaderRequest<TypeConfig<R>>> for LeaderTransferRequest {
    fn from(request: TransferLeaderRequest<TypeConfig<R>>) -> LeaderTransferRequest {
        let last_log = request.last_log_id().copied();
        LeaderTransferRequest { from: *request.from_leader(), to: *request.to_node_id(), last_log }
    }
}

impl<R: AsyncRuntime> From<LeaderTransferRequest> for TransferLeaderRequest<TypeConfig<R>> {
    fn from(LeaderTransferRequest { from, to, last_log }: LeaderTransferRequest) -> Self {
        TransferLeaderRequest::new(from, to, last_log)
    }
}

impl<R: AsyncRuntime> From<TransferLeaderError<TypeConfig<R>>> for LeaderTransferRejection {
    fn from(error: TransferLeaderError<TypeConfig<R>>) -> LeaderTransferRejection {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                LeaderTransferRejection::VoteChanged { expected, actual }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                LeaderTransferRejection::LogNotFlushed { expected, actual }
            }
        }
    }
}

impl<R: AsyncRuntime> From<LeaderTransferRejection> for TransferLeaderError<TypeConfig<R>> {
    fn from(error: LeaderTransferRejection) -> Self {
        match error {
            LeaderTransferRejection::VoteChanged { expected, actual } => {
                TransferLeaderError::VoteChanged { expected, actual }
            }
            LeaderTransferRejection::LogNotFlushed { expected, actual } => {
                TransferLeaderError::LogNotFlushed { expected, actual }
            }
        }
    }
}

#[cfg(test)]
mod tests;
