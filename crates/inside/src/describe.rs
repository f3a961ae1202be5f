//! Human-readable descriptions of node-to-node messages.

use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::{CampaignKind, ElectionMessage, ProbeVerdict};
use image_cloud_base::units::format::format_list;
use image_cloud_node::raft::messages::{
    AppendRequest, AppendResponse, Envelope, Request, RequestVoteResponse, Response,
};
use image_cloud_node::raft::types::LogId;
use serde::Serialize;
use sim::raft_cluster::MessageBody;

/// The protocol that a message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProtocolLayer {
    /// Leader nomination.
    Bully,
    /// Voting and log replication.
    Raft,
}

/// Display text for a message.
#[derive(Clone, Debug, PartialEq)]
pub struct MessageDescription {
    pub layer: ProtocolLayer,
    /// A one-line summary.
    pub text: String,
    /// Why the message is sent, or what it means.
    pub explanation: String,
}

impl MessageDescription {
    fn bully(text: impl Into<String>, explanation: impl Into<String>) -> Option<MessageDescription> {
        Some(MessageDescription { layer: ProtocolLayer::Bully, text: text.into(), explanation: explanation.into() })
    }

    fn raft(text: impl Into<String>, explanation: impl Into<String>) -> Option<MessageDescription> {
        Some(MessageDescription { layer: ProtocolLayer::Raft, text: text.into(), explanation: explanation.into() })
    }
}

/// Describes a message, or returns `None` for heartbeats and other background traffic that would clutter the trace.
/// `freezes_loads` indicates whether a node reports the same load to every caller within an election.
pub fn describe_message(content: &MessageBody, from: u16, to: u16, freezes_loads: bool) -> Option<MessageDescription> {
    match content {
        MessageBody::Heartbeat(_) | MessageBody::StateSync => None,
        MessageBody::Election(message) => describe_election_message(message, to, freezes_loads),
        MessageBody::Request(request) => describe_raft_request(&codec::decode::<Envelope>(request).ok()?.request),
        MessageBody::Response(request, response) => {
            let Envelope { request, .. } = codec::decode(request).ok()?;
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

fn describe_raft_request(request: &Request) -> Option<MessageDescription> {
    match request {
        Request::Vote(vote_request) => {
            let term = vote_request.vote.leader_id().term;
            let explanation = format!(
                "It says how long its log is, too: {}. Nobody votes for a node with a shorter log, which would lack something.",
                format_log_length(vote_request.last_log.as_ref())
            );
            MessageDescription::raft(format!("Do I get your vote in term {term}?"), explanation)
        }
        Request::PreVote(vote_request) => MessageDescription::raft(
            format!("Would I get your vote in term {}?", vote_request.vote.leader_id().term),
            "It only asks. The term begins when a majority would say yes, so a node that cannot win disturbs nobody.",
        ),
        Request::Append(AppendRequest { entries, .. }) if !entries.is_empty() => {
            let last = entries.last()?;
            let range = match entries.len() {
                1 => format!("entry {}", last.log_id.index() + 1),
                _ => format!("entries {} to {}", entries.first()?.log_id.index() + 1, last.log_id.index() + 1),
            };
            MessageDescription::raft(
                format!("Write {range} into your log."),
                "An entry counts when a majority has it on disk. The leader itself is one of them.",
            )
        }
        Request::Transfer(_) => MessageDescription::raft("Take over from me.", "A planned change of the leader."),
        _ => None,
    }
}

fn describe_raft_response(
    request: &Request,
    response: &Response,
    voter: u16,
    candidate: u16,
) -> Option<MessageDescription> {
    match (request, response) {
        (Request::PreVote(_), Response::Vote(RequestVoteResponse { is_granted: true, .. })) => {
            MessageDescription::raft(
                "Yes, you would.",
                "It hears no leader, and its own log is not longer. This is no vote yet.",
            )
        }
        (Request::Vote(_), Response::Vote(RequestVoteResponse { is_granted: true, vote, .. })) => {
            let term = vote.leader_id().term;
            let explanation = format!(
                "It had not voted in term {term}, and its own log is not longer. The vote is on its disk now: it has no second one in this term."
            );
            MessageDescription::raft(format!("Yes, you get my vote in term {term}."), explanation)
        }
        (
            Request::Vote(vote_request) | Request::PreVote(vote_request),
            Response::Vote(RequestVoteResponse { vote, last_log, .. }),
        ) => {
            let (term, voted_for) = (vote.leader_id().term, vote.leader_id().voted_for.node.0);
            let explanation = if term > vote_request.vote.leader_id().term {
                format!("Term {term} has begun already.")
            } else if term == vote_request.vote.leader_id().term && voted_for == voter {
                format!("It has voted in term {term} already: for itself. Each node has one vote in a term.")
            } else if term == vote_request.vote.leader_id().term && voted_for != candidate {
                format!("It has voted in term {term} already: for node {voted_for}. Each node has one vote in a term.")
            } else if *last_log > vote_request.last_log {
                format!("Its own log is longer, with {}.", format_log_length(last_log.as_ref()))
            } else {
                "It has heard a leader a moment ago.".to_owned()
            };
            MessageDescription::raft("No.", explanation)
        }
        (Request::Append(append), Response::Append(append_response)) => match append_response {
            AppendResponse::HigherVote(vote) => {
                let term = vote.leader_id().term;
                MessageDescription::raft(
                    format!("No: term {term} has begun."),
                    "Whoever hears of a later term follows it, an old leader too.",
                )
            }
            AppendResponse::Conflict => MessageDescription::raft(
                "That does not follow what I have.",
                "The leader goes back until both logs agree, and the follower throws away what stands behind that place.",
            ),
            _ if append.entries.is_empty() => None,
            _ => MessageDescription::raft("It is on my disk.", "It cannot be lost there by a crash."),
        },
        _ => None,
    }
}

fn describe_election_message(message: &ElectionMessage, to: u16, freezes_loads: bool) -> Option<MessageDescription> {
    match message {
        ElectionMessage::LoadQuery { vacancy: Some(vacancy), cause, .. } => MessageDescription::bully(
            format!("How busy are you? Is node {} gone?", vacancy.node),
            format!(
                "It calls an election, because of node {}: {cause}. Whoever is asked looks for itself.",
                vacancy.node
            ),
        ),
        ElectionMessage::LoadQuery { cause, .. } => {
            MessageDescription::bully("How busy are you?", format!("It calls an election: {cause}."))
        }
        ElectionMessage::LoadResponse { standing, .. } => {
            let verdict = match standing.finding {
                ProbeVerdict::Alive => "it answers me",
                ProbeVerdict::Gone => "it is gone",
                ProbeVerdict::RaftSilent => "its Raft is silent",
                ProbeVerdict::Unknown => "I do not know",
            };
            MessageDescription::bully(
                format!("My load is {}, and {verdict}.", standing.load),
                match freezes_loads {
                    true => {
                        "For this election it will always name the same load, so that all who ask rank the nodes alike."
                    }
                    false => "In this run it may take another load when it ranks the nodes itself.",
                },
            )
        }
        ElectionMessage::Election { standings, campaign, .. } => {
            let loads: Vec<String> = standings
                .iter()
                .map(|standing| format!("node {} with {}", standing.member.node, standing.load))
                .collect();
            let failure_note = match campaign {
                CampaignKind::AgreedDeath => "A majority found the old leader gone, so nobody has to wait.",
                _ => "Not everybody found the old leader gone.",
            };
            let is_first = standings.first().is_none_or(|first| first.member.node.0 == to);
            let explanation = match is_first {
                true => format!("The least busy node is nominated: {}. {failure_note}", format_list(loads)),
                false => "The first choice has had a second to win, and has not: the next one is nominated.".to_owned(),
            };
            MessageDescription::bully("You should lead: ask for votes.", explanation)
        }
        ElectionMessage::Ok { .. } => {
            MessageDescription::bully("I will.", "It has checked the answers that came with the nomination.")
        }
        ElectionMessage::Coordinator { leadership, result } => {
            let explanation = match result.votes.len() {
                0 => "Nobody has voted for it.".to_owned(),
                votes => {
                    format!("It has {votes} of {} votes: those of nodes {}.", result.voters, format_list(&result.votes))
                }
            };
            MessageDescription::bully(format!("I lead in term {}.", leadership.term), explanation)
        }
        ElectionMessage::HandingOver { cause, .. } => {
            MessageDescription::bully("I hand over to you.", format!("{cause}."))
        }
    }
}
