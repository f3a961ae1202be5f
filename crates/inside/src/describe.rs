//! Human-readable descriptions of node-to-node messages.

use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::{Campaign, ElectionMessage, Finding};
use image_cloud_base::units::format::listed;
use image_cloud_node::raft::messages::{Append, Appended, Envelope, Request, Response, Voted};
use image_cloud_node::raft::types::LogId;
use serde::Serialize;
use sim::raft_cluster::Content;

/// The protocol that a message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// Leader nomination.
    Bully,
    /// Voting and log replication.
    Raft,
}

/// Display text for a message.
#[derive(Clone, Debug, PartialEq)]
pub struct Said {
    pub part: Part,
    /// A one-line summary.
    pub text: String,
    /// Why the message is sent, or what it means.
    pub why: String,
}

impl Said {
    fn bully(text: impl Into<String>, why: impl Into<String>) -> Option<Said> {
        Some(Said { part: Part::Bully, text: text.into(), why: why.into() })
    }

    fn raft(text: impl Into<String>, why: impl Into<String>) -> Option<Said> {
        Some(Said { part: Part::Raft, text: text.into(), why: why.into() })
    }
}

/// Describes a message, or returns `None` for heartbeats and other background traffic that would clutter the trace.
/// `freezes_loads` indicates whether a node reports the same load to every caller within an election.
pub fn said(content: &Content, from: u16, to: u16, freezes_loads: bool) -> Option<Said> {
    match content {
        Content::Heartbeat(_) | Content::StateSync => None,
        Content::Election(message) => election(message, to, freezes_loads),
        Content::Request(request) => asked(&codec::decode::<Envelope>(request).ok()?.request),
        Content::Answer(request, answer) => {
            let Envelope { request, .. } = codec::decode(request).ok()?;
            answered(&request, &codec::decode(answer).ok()?, from, to)
        }
    }
}

fn entries(last: Option<&LogId>) -> String {
    match last.map_or(0, |last| last.index() + 1) {
        1 => "1 entry".to_owned(),
        entries => format!("{entries} entries"),
    }
}

fn asked(request: &Request) -> Option<Said> {
    match request {
        Request::Vote(ask) => {
            let term = ask.vote.leader_id().term;
            let why = format!(
                "It says how long its log is, too: {}. Nobody votes for a node with a shorter log, which would lack something.",
                entries(ask.last_log.as_ref())
            );
            Said::raft(format!("Do I get your vote in term {term}?"), why)
        }
        Request::PreVote(ask) => Said::raft(
            format!("Would I get your vote in term {}?", ask.vote.leader_id().term),
            "It only asks. The term begins when a majority would say yes, so a node that cannot win disturbs nobody.",
        ),
        Request::Append(Append { entries, .. }) if !entries.is_empty() => {
            let last = entries.last()?;
            let what = match entries.len() {
                1 => format!("entry {}", last.log_id.index() + 1),
                _ => format!("entries {} to {}", entries.first()?.log_id.index() + 1, last.log_id.index() + 1),
            };
            Said::raft(
                format!("Write {what} into your log."),
                "An entry counts when a majority has it on disk. The leader itself is one of them.",
            )
        }
        Request::Transfer(_) => Said::raft("Take over from me.", "A planned change of the leader."),
        _ => None,
    }
}

fn answered(request: &Request, answer: &Response, voter: u16, candidate: u16) -> Option<Said> {
    match (request, answer) {
        (Request::PreVote(_), Response::Vote(Voted { is_granted: true, .. })) => {
            Said::raft("Yes, you would.", "It hears no leader, and its own log is not longer. This is no vote yet.")
        }
        (Request::Vote(_), Response::Vote(Voted { is_granted: true, vote, .. })) => {
            let term = vote.leader_id().term;
            let why = format!(
                "It had not voted in term {term}, and its own log is not longer. The vote is on its disk now: it has no second one in this term."
            );
            Said::raft(format!("Yes, you get my vote in term {term}."), why)
        }
        (Request::Vote(ask) | Request::PreVote(ask), Response::Vote(Voted { vote, last_log, .. })) => {
            let (term, holder) = (vote.leader_id().term, vote.leader_id().voted_for.node.0);
            let why = if term > ask.vote.leader_id().term {
                format!("Term {term} has begun already.")
            } else if term == ask.vote.leader_id().term && holder == voter {
                format!("It has voted in term {term} already: for itself. Each node has one vote in a term.")
            } else if term == ask.vote.leader_id().term && holder != candidate {
                format!("It has voted in term {term} already: for node {holder}. Each node has one vote in a term.")
            } else if *last_log > ask.last_log {
                format!("Its own log is longer, with {}.", entries(last_log.as_ref()))
            } else {
                "It has heard a leader a moment ago.".to_owned()
            };
            Said::raft("No.", why)
        }
        (Request::Append(append), Response::Append(appended)) => match appended {
            Appended::HigherVote(vote) => {
                let term = vote.leader_id().term;
                Said::raft(
                    format!("No: term {term} has begun."),
                    "Whoever hears of a later term follows it, an old leader too.",
                )
            }
            Appended::Conflict => Said::raft(
                "That does not follow what I have.",
                "The leader goes back until both logs agree, and the follower throws away what stands behind that place.",
            ),
            _ if append.entries.is_empty() => None,
            _ => Said::raft("It is on my disk.", "It cannot be lost there by a crash."),
        },
        _ => None,
    }
}

fn election(message: &ElectionMessage, to: u16, freezes_loads: bool) -> Option<Said> {
    match message {
        ElectionMessage::LoadQuery { vacancy: Some(vacancy), cause, .. } => Said::bully(
            format!("How busy are you? Is node {} gone?", vacancy.node),
            format!(
                "It calls an election, because of node {}: {cause}. Whoever is asked looks for itself.",
                vacancy.node
            ),
        ),
        ElectionMessage::LoadQuery { cause, .. } => {
            Said::bully("How busy are you?", format!("It calls an election: {cause}."))
        }
        ElectionMessage::LoadResponse { standing, .. } => {
            let found = match standing.finding {
                Finding::Alive => "it answers me",
                Finding::Gone => "it is gone",
                Finding::RaftSilent => "its Raft is silent",
                Finding::Unknown => "I do not know",
            };
            Said::bully(
                format!("My load is {}, and {found}.", standing.load),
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
            let gone = match campaign {
                Campaign::AgreedDeath => "A majority found the old leader gone, so nobody has to wait.",
                _ => "Not everybody found the old leader gone.",
            };
            let is_first = standings.first().is_none_or(|first| first.member.node.0 == to);
            let why = match is_first {
                true => format!("The least busy node is nominated: {}. {gone}", listed(loads)),
                false => "The first choice has had a second to win, and has not: the next one is nominated.".to_owned(),
            };
            Said::bully("You should lead: ask for votes.", why)
        }
        ElectionMessage::Ok { .. } => {
            Said::bully("I will.", "It has checked the answers that came with the nomination.")
        }
        ElectionMessage::Coordinator { leadership, result } => {
            let why = match result.votes.len() {
                0 => "Nobody has voted for it.".to_owned(),
                votes => {
                    format!("It has {votes} of {} votes: those of nodes {}.", result.voters, listed(&result.votes))
                }
            };
            Said::bully(format!("I lead in term {}.", leadership.term), why)
        }
        ElectionMessage::HandingOver { cause, .. } => Said::bully("I hand over to you.", format!("{cause}.")),
    }
}
