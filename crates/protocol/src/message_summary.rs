//! One-line descriptions of messages, for the simulator's trace and for `RUST_LOG=debug`:
//!
//! ```text
//! n2 -> n3 LoadQuery: is n1 in term 1 gone?
//! n3 -> n2 LoadResponse: load 0.20, log 3@1, Active, verdict Gone
//! client -> n3 EncryptionRequest: job 898373
//! ```
//!
//! `n2` is node 2, and `log 3@1` is a log of three entries that ends in term 1.

use std::fmt;

use crate::election::{CandidateStatus, ElectionMessage};
use crate::id::{LogPosition, NodeId, RequestId};
use crate::job::{EncryptionRequest, EncryptionResponse};
use crate::state_sync::{StateSync, StateSyncResponse};
use crate::status::ElectedCoordinator;
use crate::units::format::pluralize;

/// Enough of a request ID to tell the jobs on a screen apart, while the client's log line still fits in 80 columns.
const JOB_ID_DIGITS: usize = 6;

/// The name of a message, and its most important fields.
pub struct MessageSummary {
    pub name: &'static str,
    /// Empty if the name says everything.
    details: String,
}

impl MessageSummary {
    pub fn new(name: &'static str, details: String) -> Self {
        MessageSummary { name, details }
    }

    /// Formats the message with its sender and receiver.
    pub fn line(&self, from: Endpoint<'_>, to: Endpoint<'_>) -> String {
        let MessageSummary { name, details } = self;
        let separator = if details.is_empty() { "" } else { ": " };
        format!("{from} -> {to} {name}{separator}{details}")
    }
}

/// The sender or receiver of a message.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Endpoint<'a> {
    Client,
    Node(NodeId),
    /// A node whose ID the client does not know yet.
    Url(&'a str),
}

impl fmt::Display for Endpoint<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Client => formatter.write_str("client"),
            Endpoint::Node(node) => write!(formatter, "n{node}"),
            Endpoint::Url(url) => formatter.write_str(url),
        }
    }
}

impl From<&ElectionMessage> for MessageSummary {
    fn from(message: &ElectionMessage) -> Self {
        match message {
            ElectionMessage::LoadQuery { vacancy: suspected_leader, .. } => {
                let question = suspected_leader.map(|leader| format!("is {} gone?", describe_leadership(leader)));
                Self::new("LoadQuery", question.unwrap_or_default())
            }
            ElectionMessage::LoadResponse { standing, .. } => {
                let CandidateStatus { load, last_log, state, verdict, .. } = standing;
                let log = describe_log(*last_log);
                Self::new("LoadResponse", format!("load {load}, {log}, {state}, verdict {verdict:?}"))
            }
            ElectionMessage::Election { standings, .. } => Self::new("Election", describe_ranking(standings)),
            ElectionMessage::Ok { .. } => Self::new("Ok", String::new()),
            ElectionMessage::Coordinator { leadership, .. } => {
                Self::new("Coordinator", format!("term {}", leadership.term))
            }
            ElectionMessage::Transferring { .. } => Self::new("HandingOver", String::new()),
        }
    }
}

impl From<&StateSync> for MessageSummary {
    fn from(request: &StateSync) -> Self {
        let entries = pluralize(request.applied, "entry", "entries");
        Self::new("StateSync", format!("{entries} applied"))
    }
}

impl From<&StateSyncResponse> for MessageSummary {
    fn from(response: &StateSyncResponse) -> Self {
        let details = if response.active { describe_catch_up(response) } else { "not Active".to_owned() };
        Self::new("StateSyncResponse", details)
    }
}

impl From<&EncryptionRequest> for MessageSummary {
    fn from(request: &EncryptionRequest) -> Self {
        Self::new("EncryptionRequest", describe_job(request.request_id))
    }
}

impl From<&EncryptionResponse> for MessageSummary {
    fn from(response: &EncryptionResponse) -> Self {
        let job = describe_job(response.request_id);
        Self::new("EncryptionResponse", format!("{job}, load {}, {}", response.load, response.state))
    }
}

pub fn describe_leadership(ElectedCoordinator { node, term }: ElectedCoordinator) -> String {
    format!("n{node} in term {term}")
}

pub fn describe_log(LogPosition { term, length }: LogPosition) -> String {
    format!("log {length}@{term}")
}

pub fn describe_ranking(standings: &[CandidateStatus]) -> String {
    let entries: Vec<_> = standings.iter().map(|entry| format!("n{}={}", entry.member.node, entry.load)).collect();
    format!("ranking {}", entries.join(" "))
}

pub fn describe_catch_up(response: &StateSyncResponse) -> String {
    format!("catch up to entry {}", response.commit)
}

fn describe_job(id: RequestId) -> String {
    let mut digits = id.to_string();
    digits.truncate(JOB_ID_DIGITS);
    format!("job {digits}")
}
