//! Human-readable descriptions of node-to-node messages.
//!
//! An election has two stages. The Bully protocol nominates the least-loaded node, which must then win Raft's vote. In
//! the Bully messages, `vacancy` names the leader that is suspected to have failed, and a `standing` is one node's load
//! and status.

use image_cloud_node::raft::messages::{
    AppendRequest, AppendResponse, RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse, RequestVoteRequest,
    RequestVoteResponse,
};
use image_cloud_node::raft::types::LogId;
use image_cloud_protocol::codec;
use image_cloud_protocol::election::{CampaignKind, CandidateStatus, ElectionMessage, ProbeVerdict};
use image_cloud_protocol::units::format::format_list;
use serde::Serialize;
use sim::raft_cluster::SimMessageBody;

/// The protocol that a message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConsensusProtocol {
    /// Leader nomination.
    Bully,
    /// Voting and log replication.
    Raft,
}

/// The type of a displayed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    LoadQuery,
    LoadResponse,
    Nomination,
    NominationAccepted,
    Coordinator,
    Transferring,
    PreVote,
    PreVoteResponse,
    RequestVote,
    VoteGranted,
    VoteRejected,
    AppendEntries,
    AppendEntriesResponse,
    TransferLeader,
}

impl MessageKind {
    pub const fn protocol(self) -> ConsensusProtocol {
        use MessageKind::*;
        match self {
            LoadQuery | LoadResponse | Nomination | NominationAccepted | Coordinator | Transferring => {
                ConsensusProtocol::Bully
            }
            PreVote
            | PreVoteResponse
            | RequestVote
            | VoteGranted
            | VoteRejected
            | AppendEntries
            | AppendEntriesResponse
            | TransferLeader => ConsensusProtocol::Raft,
        }
    }

    /// Builds the result of [`describe_message`] for a displayed message of this kind.
    fn describe(self, text: impl Into<String>, explanation: impl Into<String>) -> Option<MessageDescription> {
        Some(MessageDescription { kind: self, text: text.into(), explanation: explanation.into() })
    }
}

/// Display text for a message.
#[derive(Clone, Debug, PartialEq)]
pub struct MessageDescription {
    pub kind: MessageKind,
    /// A one-line summary.
    pub text: String,
    /// Why the message is sent, or what it means.
    pub explanation: String,
}

/// Describes a message, or returns `None` for heartbeats and other background traffic that would clutter the trace.
/// `freezes_loads` indicates whether a node reports the same load to every caller within an election.
pub fn describe_message(body: &SimMessageBody, from: u16, to: u16, freezes_loads: bool) -> Option<MessageDescription> {
    match body {
        SimMessageBody::Heartbeat(_) | SimMessageBody::StateSync | SimMessageBody::Forwarded => None,
        SimMessageBody::Election(message) => describe_election_message(message, to, freezes_loads),
        SimMessageBody::Request(request_bytes) => {
            let envelope: RaftRequestEnvelope = codec::decode(request_bytes).ok()?;
            describe_raft_request(&envelope.request)
        }
        SimMessageBody::Response(request_bytes, response_bytes) => {
            let envelope: RaftRequestEnvelope = codec::decode(request_bytes).ok()?;
            let response: RaftRpcResponse = codec::decode(response_bytes).ok()?;
            describe_raft_response(&envelope.request, &response, from, to)
        }
    }
}

/// Returns an entry's index counted from 1, as in the Raft paper. openraft counts from 0.
fn displayed_index(id: &LogId) -> u64 {
    id.index() + 1
}

fn describe_log_end(last: Option<&LogId>) -> String {
    let Some(last) = last else { return "is empty".to_owned() };
    format!("ends with an entry from term {} at index {}", last.committed_leader_id().term, displayed_index(last))
}

/// Explains why the voter's log is more up to date than the candidate's (Raft paper, section 5.4.1).
fn explain_stale_log(voter: Option<&LogId>, candidate: Option<&LogId>) -> String {
    let term = |last: Option<&LogId>| last.map(|last| last.committed_leader_id().term);
    let rule = if term(voter) == term(candidate) {
        "The last terms are equal, so the longer log is more up to date."
    } else {
        "The log whose last entry has the later term is more up to date, regardless of length."
    };
    format!(
        "The voter's log {}, and the candidate's log {}. {rule}",
        describe_log_end(voter),
        describe_log_end(candidate)
    )
}

fn describe_raft_request(request: &RaftRpcRequest) -> Option<MessageDescription> {
    match request {
        RaftRpcRequest::Vote(vote_request) => {
            let term = vote_request.vote.leader_id().term;
            let explanation = format!(
                "The candidate has started term {term} and voted for itself. Its log {}. A node grants its vote only \
                 if that log is at least as up to date as its own: it compares the terms of the last entries first, \
                 and the log lengths only if those terms are equal.",
                describe_log_end(vote_request.last_log.as_ref())
            );
            MessageKind::RequestVote.describe(format!("RequestVote: term {term}"), explanation)
        }
        RaftRpcRequest::PreVote(vote_request) => MessageKind::PreVote.describe(
            format!("PreVote: term {}", vote_request.vote.leader_id().term),
            "This is a trial vote. The sender becomes a candidate and starts the term only if a majority would vote \
             for it, so a node that cannot win does not disrupt the cluster.",
        ),
        RaftRpcRequest::Append(AppendRequest { entries, .. }) if !entries.is_empty() => {
            let first = displayed_index(&entries.first()?.log_id);
            let last = displayed_index(&entries.last()?.log_id);
            let range = if entries.len() == 1 { format!("entry {last}") } else { format!("entries {first} to {last}") };
            MessageKind::AppendEntries.describe(
                format!("AppendEntries: {range}"),
                "The leader replicates its log to a follower. An entry from the leader's own term is committed once a \
                 majority has it on disk, which also commits all earlier entries. A new leader therefore starts its \
                 term by appending a no-op entry.",
            )
        }
        RaftRpcRequest::Transfer(_) => MessageKind::TransferLeader.describe(
            "TransferLeader",
            "The leader asks its successor to start an election immediately (TimeoutNow in the Raft dissertation).",
        ),
        _ => None,
    }
}

fn describe_raft_response(
    request: &RaftRpcRequest,
    response: &RaftRpcResponse,
    voter: u16,
    candidate: u16,
) -> Option<MessageDescription> {
    match (request, response) {
        (RaftRpcRequest::PreVote(_), RaftRpcResponse::Vote(RequestVoteResponse { is_granted: true, .. })) => {
            MessageKind::PreVoteResponse.describe(
                "Pre-vote granted",
                "The voter is not in contact with a leader, and the nominee's log is at least as up to date as its \
                 own. This is not a binding vote.",
            )
        }
        (RaftRpcRequest::Vote(_), RaftRpcResponse::Vote(RequestVoteResponse { is_granted: true, vote, .. })) => {
            let term = vote.leader_id().term;
            let explanation = format!(
                "The voter had not voted in term {term}, and the candidate's log is at least as up to date as its \
                 own. The vote is now on disk, so the voter cannot vote for another candidate in this term, even \
                 after a crash."
            );
            MessageKind::VoteGranted.describe(format!("Vote granted: term {term}"), explanation)
        }
        (RaftRpcRequest::PreVote(vote_request), RaftRpcResponse::Vote(rejection)) => {
            let explanation = explain_rejected_vote(vote_request, rejection, voter, candidate);
            MessageKind::PreVoteResponse.describe("Pre-vote rejected", explanation)
        }
        (RaftRpcRequest::Vote(vote_request), RaftRpcResponse::Vote(rejection)) => {
            let explanation = explain_rejected_vote(vote_request, rejection, voter, candidate);
            MessageKind::VoteRejected.describe("Vote rejected", explanation)
        }
        (RaftRpcRequest::Append(append), RaftRpcResponse::Append(append_response)) => match append_response {
            AppendResponse::HigherVote(vote) => MessageKind::AppendEntriesResponse.describe(
                format!("AppendEntries rejected: higher term {}", vote.leader_id().term),
                "A node that sees a later term adopts it and becomes a follower, even if it was the leader.",
            ),
            AppendResponse::Conflict => MessageKind::AppendEntriesResponse.describe(
                "AppendEntries rejected: log mismatch",
                "The follower has no entry with the index and term that precede the new entries. The leader retries \
                 from an earlier index until the logs match. The follower then deletes any conflicting entries and \
                 appends the leader's.",
            ),
            // An append without entries is a heartbeat.
            _ if append.entries.is_empty() => None,
            _ => MessageKind::AppendEntriesResponse.describe(
                "AppendEntries succeeded",
                "The entries are on the follower's disk and will survive a crash.",
            ),
        },
        _ => None,
    }
}

fn describe_election_message(message: &ElectionMessage, to: u16, freezes_loads: bool) -> Option<MessageDescription> {
    match message {
        ElectionMessage::LoadQuery { vacancy: Some(vacancy), cause, .. } => MessageKind::LoadQuery.describe(
            format!("LoadQuery: node {} suspected", vacancy.node),
            format!(
                "The sender starts an election because it suspects that node {} has failed ({cause}). Each receiver \
                 checks that node independently and reports its own load.",
                vacancy.node
            ),
        ),
        ElectionMessage::LoadQuery { vacancy: None, cause, .. } => MessageKind::LoadQuery.describe(
            "LoadQuery",
            format!("The sender starts an election ({cause}). Each receiver reports its own load."),
        ),
        ElectionMessage::LoadResponse { standing, .. } => {
            let verdict = match standing.verdict {
                ProbeVerdict::Alive => "leader reachable",
                ProbeVerdict::Gone => "leader unreachable",
                ProbeVerdict::RaftSilent => "leader's Raft unresponsive",
                ProbeVerdict::Unknown => "leader status unknown",
            };
            let explanation = if freezes_loads {
                "The sender reports the same load throughout this election, so every caller ranks the nodes \
                 identically."
            } else {
                "In this run, the sender may rank the nodes using a different load than the one it reported."
            };
            MessageKind::LoadResponse.describe(format!("LoadResponse: load {}, {verdict}", standing.load), explanation)
        }
        ElectionMessage::Election { standings, campaign, .. } => {
            let explanation = explain_nomination(standings, *campaign, to);
            MessageKind::Nomination.describe(format!("Election: node {to} nominated"), explanation)
        }
        ElectionMessage::Ok { .. } => MessageKind::NominationAccepted.describe(
            "OK: nomination accepted",
            "The nominee has verified the reported loads included in the nomination.",
        ),
        ElectionMessage::Coordinator { leadership, result } => {
            let explanation = match result.votes.len() {
                0 => "No vote was held.".to_owned(),
                votes => {
                    format!(
                        "The sender received {votes} of {} votes, from nodes {}.",
                        result.voters,
                        format_list(&result.votes)
                    )
                }
            };
            MessageKind::Coordinator.describe(format!("Coordinator: elected in term {}", leadership.term), explanation)
        }
        ElectionMessage::Transferring { cause, .. } => {
            MessageKind::Transferring.describe("HandingOver: transferring leadership", format!("Reason: {cause}."))
        }
    }
}

fn explain_rejected_vote(
    vote_request: &RequestVoteRequest,
    rejection: &RequestVoteResponse,
    voter: u16,
    candidate: u16,
) -> String {
    let RequestVoteResponse { vote, last_log, .. } = rejection;
    let term = vote.leader_id().term;
    let voted_for = vote.leader_id().voted_for.node.0;
    let requested_term = vote_request.vote.leader_id().term;
    if term > requested_term {
        format!("The request is stale: the voter is already in term {term}.")
    } else if term == requested_term && voted_for == voter {
        format!("The voter has already voted for itself in term {term}. Each node has one vote per term.")
    } else if term == requested_term && voted_for != candidate {
        format!("The voter has already voted for node {voted_for} in term {term}. Each node has one vote per term.")
    } else if *last_log > vote_request.last_log {
        explain_stale_log(last_log.as_ref(), vote_request.last_log.as_ref())
    } else {
        "The voter was recently in contact with a leader.".to_owned()
    }
}

/// Explains why node `to` is nominated. `standings` ranks the candidates, best first.
fn explain_nomination(standings: &[CandidateStatus], campaign: CampaignKind, to: u16) -> String {
    let loads: Vec<String> =
        standings.iter().map(|standing| format!("node {} with load {}", standing.member.node, standing.load)).collect();
    let failure_note = match campaign {
        CampaignKind::AgreedDeath => {
            "A majority confirmed that the previous leader failed, so there is no need to wait."
        }
        _ => "Not all nodes confirmed that the previous leader failed.",
    };
    let is_ranked_first = standings.first().is_none_or(|first| first.member.node.0 == to);
    if is_ranked_first {
        format!("The least-loaded node is nominated: {}. {failure_note}", format_list(loads))
    } else {
        "The first nominee did not win within one second, so the next node is nominated.".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_log_is_explained_by_last_term_before_length() {
        let entry = |term, index: u64| LogId::new_term_index(term, index - 1);
        let shorter_but_newer = explain_stale_log(Some(&entry(2, 3)), Some(&entry(1, 5)));
        assert!(shorter_but_newer.contains("voter's log ends with an entry from term 2 at index 3"));
        assert!(shorter_but_newer.contains("has the later term") && !shorter_but_newer.contains("longer"));
        assert!(explain_stale_log(Some(&entry(2, 5)), Some(&entry(2, 3))).contains("equal, so the longer log"));
    }
}
