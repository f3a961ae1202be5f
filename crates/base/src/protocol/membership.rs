//! The members of the cluster as they stand in the log, and the requests that change them.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{Incarnation, LogPosition, MemberId, NodeId};
use crate::protocol::address::Address;

/// Routes of the membership.
pub mod route {
    /// `GET`: the members; `POST`: change them.
    pub const MEMBERS: &str = "/api/v1/cluster/members";
}

/// The longest time that a change may wait until a new member has the log, in milliseconds: an hour.
pub const LONGEST_WAIT_MS: u64 = 3_600_000;

/// How long a change waits by default until a new member has the log, in milliseconds: a minute.
pub const WAIT_MS: u64 = 60_000;

/// The most members: more voters make a cluster slower, not safer.
pub const MEMBERS_LIMIT: usize = 31;

/// A member that lacks at most this many entries counts as nearly caught up. That is four full messages: under load the last entries are
/// always still on their way.
pub const NEARLY_CAUGHT_UP: u64 = 128;

/// How far the port of the node protocol is above the HTTP port, unless the configuration names it.
pub const PEER_PORT_DISTANCE: u16 = 1000;

/// How many votes are a majority of this many voters.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Warns about a number of voters that survives fewer losses than people expect: a single one, or an even number.
pub fn warning_of_size(voters: usize) -> Option<String> {
    match voters {
        1 => Some(
            "one voter survives no loss: while it is away the ledger stops, and its disk is the only copy; use 3, 5 or 7 nodes"
                .to_owned(),
        ),
        even if even > 0 && even.is_multiple_of(2) => {
            let (survives, needed) = (even - majority(even), majority(even));
            let loss = if survives == 0 { "no loss".to_owned() } else { format!("the loss of {survives}") };
            Some(format!(
                "{even} voters survive {loss}, no more than {} would, as a majority is {needed} of them: use an odd number",
                even - 1
            ))
        }
        _ => None,
    }
}

/// The addresses of a member. They stand in the membership, so all nodes know them, whatever their configuration says.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Place {
    /// Where the member listens for people and programs.
    pub http: Address,
    /// Where the member listens for the other nodes.
    pub peer: Address,
    /// When the member was added, in milliseconds since 1970; none for the first members of the cluster.
    pub since_unix_ms: Option<u64>,
}

/// Only tests need this, among them the test suite that the Raft library provides.
impl Default for Place {
    fn default() -> Self {
        let here = Address::Name("localhost".to_owned(), 1);
        Place::new(here.clone(), here)
    }
}

impl Place {
    /// The place of a node that begins a cluster, or of one that is not a member yet.
    pub fn new(http: impl Into<Address>, peer: impl Into<Address>) -> Self {
        Place { http: http.into(), peer: peer.into(), since_unix_ms: None }
    }

    /// The place of a node whose port for other nodes is [`PEER_PORT_DISTANCE`] above its HTTP port; none if that would be over 65535.
    pub fn beside(http: &Address) -> Option<Self> {
        let port = http.port().checked_add(PEER_PORT_DISTANCE)?;
        Some(Place::new(http.clone(), http.with_port(port)))
    }

    /// Whether both addresses are the same. When the members were added does not matter.
    pub fn is_at(&self, other: &Place) -> bool {
        (&self.http, &self.peer) == (&other.http, &other.peer)
    }

    /// Whether the places share an address, so that two nodes cannot use them at the same time.
    pub fn overlaps(&self, other: &Place) -> bool {
        [&self.http, &self.peer].iter().any(|address| [&other.http, &other.peer].contains(address))
    }
}

/// What a member does in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// It counts for majorities.
    Voter,
    /// It gets the log and does not count yet.
    Learner,
}

impl fmt::Display for MemberRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            MemberRole::Voter => "voter",
            MemberRole::Learner => "learner",
        })
    }
}

/// One member, as a node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberStatus {
    /// The node as people name it.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Voter or learner.
    pub role: MemberRole,
    /// Where it answers people and programs, `host:port`.
    pub address: String,
    /// Where it answers other nodes, `host:port`.
    pub peer_address: String,
    /// When it was taken in, in milliseconds since 1970; none for those that the cluster began with.
    pub since_unix_ms: Option<u64>,
    /// Milliseconds since its last heartbeat at the node that answers; none for that node itself, and if there was none.
    pub last_seen_ms: Option<u64>,
    /// Entries of the log that it is known to have; only the leader knows.
    pub entries: Option<u64>,
}

/// Answer of `GET /api/v1/cluster/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    /// Who answers.
    pub node: NodeId,
    /// Whether it leads, so that the list is the latest as far as it knows.
    pub leads: bool,
    /// Entries of the log up to and including the one that brought this membership.
    pub commit: u64,
    /// Entries of the log of the node that answers.
    pub entries: u64,
    /// Whether a change of voters has begun and is not finished.
    pub is_changing: bool,
    /// The members, by node and incarnation.
    pub members: Vec<MemberStatus>,
    /// What the operator should know about this membership.
    pub warnings: Vec<String>,
}

/// What is to be changed. Body of `POST /api/v1/cluster/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeRequest {
    /// Add, replace or remove.
    pub change: Change,
    /// Which node.
    pub node: NodeId,
    /// Where the new member answers people and programs; for add and replace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Address>,
    /// Where it answers other nodes; by default the port of `address` + 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub peer_address: Option<Address>,
    /// How long the new member may take to catch up, in milliseconds; by default a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

impl ChangeRequest {
    /// How long the new member may take to catch up.
    pub fn wait(&self) -> Duration {
        Duration::from_millis(self.wait_ms.unwrap_or(WAIT_MS))
    }
}

/// The kinds of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = MemberChange)]
pub enum Change {
    /// A node that was not there.
    Add,
    /// Another incarnation of a node that is there; or the same incarnation at another address.
    Replace,
    /// A node leaves.
    Remove,
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Change::Add => "add",
            Change::Replace => "replace",
            Change::Remove => "remove",
        })
    }
}

/// A change that is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MembersChanged)]
pub struct Changed {
    /// What was done, for people.
    pub done: String,
    /// The membership now.
    pub members: Members,
}

/// How a node introduces itself to another one that connects to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The node in its present incarnation.
    pub member: MemberId,
    /// The addresses that the node gives for itself.
    pub place: Place,
    /// Where the node's log ends.
    pub last_log: LogPosition,
}

impl ChangeRequest {
    /// Whether the membership is as the change would make it.
    pub fn is_done_in(&self, members: &Members) -> bool {
        let mut of_node = members.members.iter().filter(|member| member.node == self.node);
        match (self.change, &self.address) {
            (Change::Remove, _) => of_node.next().is_none(),
            (Change::Add | Change::Replace, Some(address)) => {
                let others = of_node.clone().count();
                let is_there =
                    |member: &MemberStatus| member.role == MemberRole::Voter && member.address == address.to_string();
                others == 1 && of_node.any(is_there) && !members.is_changing
            }
            (Change::Add | Change::Replace, None) => false,
        }
    }
}

/// Explains the loss of a majority, and what the operator can do.
pub fn without_majority(lost: &[NodeId], left: NodeId) -> String {
    format!(
        "a majority of the members has lost its data (node {}): nothing can be committed any more, so `client members replace` cannot help. \
         If their latest data still exists, on old disks or from before a backup was restored, stop these nodes, put it back, and start \
         them. Otherwise stop all nodes, and go on from one that still has its data: `cloud-node rescue {left}` says what would be left. Where \
         none has, `cloud-node restore FILE NODE` goes on from a backup",
        names(lost.iter().copied())
    )
}

pub fn names(nodes: impl IntoIterator<Item = NodeId>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_voter_and_an_even_number_of_voters_cause_a_warning() {
        assert_eq!([0, 3, 5, 7].map(warning_of_size), [const { None }; 4]);
        assert!(warning_of_size(1).unwrap().contains("survives no loss"));
        let words = |voters| warning_of_size(voters).unwrap();
        assert_eq!(
            words(2),
            "2 voters survive no loss, no more than 1 would, as a majority is 2 of them: use an odd number"
        );
        assert_eq!(
            words(4),
            "4 voters survive the loss of 1, no more than 3 would, as a majority is 3 of them: use an odd number"
        );
    }

    #[test]
    fn the_node_port_is_1000_above_the_http_port_unless_that_is_too_high() {
        for host in ["127.0.0.1", "[::1]", "localhost", "node-1.example"] {
            let address = |port| format!("{host}:{port}").parse::<Address>().unwrap();
            assert_eq!(Place::beside(&address(8001)), Some(Place::new(address(8001), address(9001))));
            assert_eq!(Place::beside(&address(64_535)).map(|place| place.peer), Some(address(65_535)));
            assert_eq!(Place::beside(&address(64_536)), None);
        }
    }
}
