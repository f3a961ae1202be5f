//! The counters that a node adds to its status, so that a load generator needs no second request for `/metrics`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Response header of the status: [`NodeCounters`] as JSON. Nodes in standby do not send it.
pub const NODE_COUNTERS: &str = "x-node-counters";

/// The types of election messages, by step of the election.
pub const ELECTION_STEPS: [(&str, &[&str]); 4] = [
    ("Load queries", &["load_query", "load_response"]),
    ("Nomination", &["election", "ok", "handing_over", "transfer"]),
    ("Raft votes", &["vote_request", "vote_response"]),
    ("Announcement", &["coordinator"]),
];

/// Numbers of messages by type. A missing type is zero.
pub type MessageCounts = BTreeMap<String, u64>;

/// Totals since the node started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeCounters {
    /// The time of all workers on all jobs, including unfinished and abandoned ones.
    pub worker_busy_ms: u64,
    pub election_messages: MessageCounts,
}
