//! Human-readable descriptions of node-to-node messages.

use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::{CampaignKind, ElectionMessage, ProbeVerdict};
use image_cloud_base::units::format::format_list;
use image_cloud_node::raft::messages::{
    AppendRequest, AppendResponse, RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse, RequestVoteResponse,
};
use image_cloud_node::raft::types::LogId;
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

/// Display text for a message.
#[derive(Clone, Debug, PartialEq)]
pub struct MessageDescription {
    pub layer: ConsensusProtocol,
    /// A one-line summary.
    pub text: String,
    /// Why the message is sent, or what it means.
    pub explanation: String,
}

impl MessageDescription {
    fn bully(text: impl Into<String>, explanation: impl Into<String>) -> Option<MessageDescription> {
        Some(MessageDescription { layer: ConsensusProtocol::Bully, text: text.into(), explanation: explanation.into() })
    }

    fn raft(text: impl Into<String>, explanation: impl Into<String>) -> Option<MessageDescription> {
        Some(MessageDescription { layer: ConsensusProtocol::Raft, text: text.into(), explanation: explanation.into() })
    }
}

/// Describes a message, or returns `None` for heartbeats and other background traffic that would clutter the trace.
/// `freezes_loads` indicates whether a node reports the same load to every caller within an election.
pub fn describe_message(
    content: &SimMessageBody,
    from: u16,
    to: u16,
    freezes_loads: bool,
) -> Option<MessageDescription> {
    match content {
        SimMessageBody::Heartbeat(_) | SimMessageBody::StateSync => None,
        SimMessageBody::Election(message) => describe_election_message(message, to, freezes_loads),
        SimMessageBody::Request(request) => {
            describe_raft_request(&codec::decode::<RaftRequestEnvelope>(request).ok()?.request)
        }
        SimMessageBody::Response(request, response) => {
            let RaftRequestEnvelope { request, .. } = codec::decode(request).ok()?;
            describe_raft_response(&request, &codec::decode(response).ok()?, from, to)
        }
    }
}

fn format_log_length(last: Option<&LogId>) -> String {
    match last.map_or(0, |last| last.index() + 1) {
        1 => "1 entry".to_owned(),
        count => format!("{count} entries"),
    }
}

fn describe_raft_request(request: &RaftRpcRequest) -> Option<MessageDescription> {
    match request {
        RaftRpcRequest::Vote(vote_request) => {
            let term = vote_request.vote.leader_id().term;
            let explanation = format!(
                "The request includes the candidate's log length: {}. Nodes do not vote for a candidate with a \
                 shorter log, which could be missing entries.",
                format_log_length(vote_request.last_log.as_ref())
            );
            MessageDescription::raft(format!("RequestVote: term {term}"), explanation)
        }
        RaftRpcRequest::PreVote(vote_request) => MessageDescription::raft(
            format!("PreVote: term {}", vote_request.vote.leader_id().term),
            "This is a trial vote. The term starts only if a majority would grant its vote, so a node that cannot \
             win does not disrupt the cluster.",
        ),
        RaftRpcRequest::Append(AppendRequest { entries, .. }) if !entries.is_empty() => {
            let last = entries.last()?;
            let range = match entries.len() {
                1 => format!("entry {}", last.log_id.index() + 1),
                _ => format!("entries {} to {}", entries.first()?.log_id.index() + 1, last.log_id.index() + 1),
            };
            MessageDescription::raft(
                format!("AppendEntries: {range}"),
                "An entry is committed once a majority, including the leader, has it on disk.",
            )
        }
        RaftRpcRequest::Transfer(_) => MessageDescription::raft("TransferLeader", "A planned leadership transfer."),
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
            MessageDescription::raft(
                "Pre-vote granted",
                "The voter has no contact with a leader, and its log is not longer than the candidate's. This is not \
                 a binding vote.",
            )
        }
        (RaftRpcRequest::Vote(_), RaftRpcResponse::Vote(RequestVoteResponse { is_granted: true, vote, .. })) => {
            let term = vote.leader_id().term;
            let explanation = format!(
                "The voter had not voted in term {term}, and its log is not longer than the candidate's. The vote is \
                 now on disk, so it cannot vote again in this term."
            );
            MessageDescription::raft(format!("Vote granted: term {term}"), explanation)
        }
        (
            RaftRpcRequest::Vote(vote_request) | RaftRpcRequest::PreVote(vote_request),
            RaftRpcResponse::Vote(RequestVoteResponse { vote, last_log, .. }),
        ) => {
            let (term, voted_for) = (vote.leader_id().term, vote.leader_id().voted_for.node.0);
            let explanation = if term > vote_request.vote.leader_id().term {
                format!("Term {term} has already started.")
            } else if term == vote_request.vote.leader_id().term && voted_for == voter {
                format!("The voter has already voted for itself in term {term}. Each node has one vote per term.")
            } else if term == vote_request.vote.leader_id().term && voted_for != candidate {
                format!(
                    "The voter has already voted for node {voted_for} in term {term}. Each node has one vote per term."
                )
            } else if *last_log > vote_request.last_log {
                format!("The voter's log is longer, with {}.", format_log_length(last_log.as_ref()))
            } else {
                "The voter was recently in contact with a leader.".to_owned()
            };
            MessageDescription::raft("Vote rejected", explanation)
        }
        (RaftRpcRequest::Append(append), RaftRpcResponse::Append(append_response)) => match append_response {
            AppendResponse::HigherVote(vote) => {
                let term = vote.leader_id().term;
                MessageDescription::raft(
                    format!("Append rejected: higher term {term}"),
                    "Any node that sees a higher term adopts it, including a former leader.",
                )
            }
            AppendResponse::Conflict => MessageDescription::raft(
                "Append rejected: log conflict",
                "The leader backtracks to the last entry on which both logs agree, and the follower truncates \
                 everything after it.",
            ),
            _ if append.entries.is_empty() => None,
            _ => MessageDescription::raft(
                "Append succeeded",
                "The entries are on the follower's disk and will survive a crash.",
            ),
        },
        _ => None,
    }
}

fn describe_election_message(message: &ElectionMessage, to: u16, freezes_loads: bool) -> Option<MessageDescription> {
    match message {
        ElectionMessage::LoadQuery { vacancy: Some(vacancy), cause, .. } => MessageDescription::bully(
            format!("LoadQuery: your load, and is node {} down?", vacancy.node),
            format!(
                "The sender calls an election because of node {}: {cause}. Each receiver checks that node \
                 independently.",
                vacancy.node
            ),
        ),
        ElectionMessage::LoadQuery { cause, .. } => {
            MessageDescription::bully("LoadQuery: your load?", format!("The sender calls an election: {cause}."))
        }
        ElectionMessage::LoadResponse { standing, .. } => {
            let verdict = match standing.finding {
                ProbeVerdict::Alive => "leader reachable",
                ProbeVerdict::Gone => "leader unreachable",
                ProbeVerdict::RaftSilent => "leader's Raft unresponsive",
                ProbeVerdict::Unknown => "leader status unknown",
            };
            MessageDescription::bully(
                format!("LoadResponse: load {}, {verdict}", standing.load),
                match freezes_loads {
                    true => {
                        "The sender reports the same load throughout this election, so every caller ranks the nodes \
                         identically."
                    }
                    false => "In this run, the sender may use a different load when it ranks the nodes itself.",
                },
            )
        }
        ElectionMessage::Election { standings, campaign, .. } => {
            let loads: Vec<String> = standings
                .iter()
                .map(|standing| format!("node {} with load {}", standing.member.node, standing.load))
                .collect();
            let failure_note = match campaign {
                CampaignKind::AgreedDeath => {
                    "A majority confirmed that the previous leader failed, so there is no need to wait."
                }
                _ => "Not all nodes confirmed that the previous leader failed.",
            };
            let is_first = standings.first().is_none_or(|first| first.member.node.0 == to);
            let explanation = match is_first {
                true => format!("The least-loaded node is nominated: {}. {failure_note}", format_list(loads)),
                false => "The first nominee did not win within one second, so the next node is nominated.".to_owned(),
            };
            MessageDescription::bully("Election: you are nominated", explanation)
        }
        ElectionMessage::Ok { .. } => MessageDescription::bully(
            "OK: nomination accepted",
            "The nominee has checked the load responses included in the nomination.",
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
            MessageDescription::bully(format!("Coordinator: elected in term {}", leadership.term), explanation)
        }
        ElectionMessage::HandingOver { cause, .. } => {
            MessageDescription::bully("HandingOver: transferring leadership", format!("{cause}."))
        }
    }
}
