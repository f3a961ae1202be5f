//! Cluster membership as stored in the log, and membership change requests.
//!
//! A member is identified by its node ID and its *incarnation*, the random ID of its data directory. A node that loses
//! its data therefore becomes a different member.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::address::HostAndPort;
use crate::id::{Incarnation, LogPosition, MemberId, NodeId};

/// HTTP routes for membership.
pub mod route {
    /// `GET` lists the members. `POST` changes the membership.
    pub const MEMBERS: &str = "/api/v1/cluster/members";
    /// Request header: the change applies only to the membership with this [`commit`](super::MemberList::commit).
    pub const IF_MEMBERSHIP: &str = "x-if-membership";
    /// Request header: with `true`, a member may leave although it may hold the only copy of an image.
    pub const ALLOW_IMAGE_LOSS: &str = "x-allow-image-loss";
}

/// Maximum timeout for a new member to catch up, in milliseconds: one hour.
pub const MAX_CATCH_UP_TIMEOUT_MS: u64 = 3_600_000;

/// Default timeout for a new member to catch up, in milliseconds: one minute.
pub const DEFAULT_CATCH_UP_TIMEOUT_MS: u64 = 60_000;

/// Maximum cluster size. More voters would make the cluster slower, not safer.
pub const MAX_MEMBERS: usize = 31;

/// Maximum lag, in entries, at which a member is considered caught up. Some lag must be allowed, because under
/// load the latest entries are always in flight. This many entries fill four append messages.
pub const MAX_CATCH_UP_LAG: u64 = 128;

/// Default offset of the peer port from the HTTP port.
pub const PEER_PORT_OFFSET: u16 = 1000;
/// The offset from a node's HTTP port to its share link port.
pub const SHARE_LINK_PORT_OFFSET: u16 = 2000;

/// Returns the quorum size for this many voters.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns a warning if the voter count is one or even, because such clusters tolerate fewer failures than users
/// expect.
pub fn cluster_size_warning(voters: usize) -> Option<String> {
    match voters {
        0 => None,
        1 => Some(
            "a single voter tolerates no failures: the ledger is unavailable while it is down, and its disk holds \
             the only copy; hint: use 3, 5 or 7 nodes"
                .to_owned(),
        ),
        _ if voters.is_multiple_of(2) => {
            let quorum = majority(voters);
            let tolerated = voters - quorum;
            Some(format!(
                "{voters} voters have a failure tolerance of {tolerated}, the same as {}, because the quorum is \
                 {quorum}; hint: use an odd number of voters",
                voters - 1
            ))
        }
        _ => None,
    }
}

/// A member's addresses. They are stored in the membership, so all nodes agree on them regardless of local
/// configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "Place")]
pub struct MemberAddresses {
    /// The address for client requests.
    pub http: HostAndPort,
    /// The address for connections from other nodes.
    pub peer: HostAndPort,
    /// Time the member was added, in Unix milliseconds. `None` for initial members.
    pub since_unix_ms: Option<u64>,
}

/// For tests only, including the Raft library's test suite.
impl Default for MemberAddresses {
    fn default() -> Self {
        let localhost = HostAndPort::Name("localhost".to_owned(), 1);
        MemberAddresses::new(localhost.clone(), localhost)
    }
}

impl MemberAddresses {
    /// Creates the addresses of an initial member, or of a node that has not joined yet.
    pub fn new(http: impl Into<HostAndPort>, peer: impl Into<HostAndPort>) -> Self {
        MemberAddresses { http: http.into(), peer: peer.into(), since_unix_ms: None }
    }

    /// Derives the peer address by adding [`PEER_PORT_OFFSET`] to the HTTP port. Returns `None` if the result exceeds
    /// 65535.
    pub fn from_http(http: &HostAndPort) -> Option<Self> {
        let port = http.port().checked_add(PEER_PORT_OFFSET)?;
        Some(MemberAddresses::new(http.clone(), http.with_port(port)))
    }

    /// Returns whether both addresses match, ignoring the join time.
    pub fn has_same_addresses(&self, other: &MemberAddresses) -> bool {
        self.http == other.http && self.peer == other.peer
    }

    /// Returns whether the two share an address, which prevents two nodes from using them simultaneously.
    pub fn overlaps(&self, other: &MemberAddresses) -> bool {
        let other_uses = |address: &HostAndPort| *address == other.http || *address == other.peer;
        other_uses(&self.http) || other_uses(&self.peer)
    }
}

/// A member's role in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// Counts toward the quorum.
    Voter,
    /// Replicates the log, but does not count toward the quorum yet.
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

/// A member's status, as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberStatus {
    /// The node ID.
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
    /// Voter or learner.
    pub role: MemberRole,
    /// The client address, as `host:port`.
    pub address: String,
    /// The peer address, as `host:port`.
    pub peer_address: String,
    /// Time the member was added, in Unix milliseconds. Null for initial members.
    pub since_unix_ms: Option<u64>,
    /// Time since the responding node last received a heartbeat from this member, in milliseconds. Null for the
    /// responding node itself, or if none was received.
    pub last_seen_ms: Option<u64>,
    /// Number of log entries known to be replicated to this member. Reported only by the leader.
    pub entries: Option<u64>,
}

/// Response body of `GET /api/v1/cluster/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Members)]
pub struct MemberList {
    /// The responding node.
    pub node: NodeId,
    /// Whether the responding node is the leader, in which case the list should be up to date.
    pub leads: bool,
    /// Commit index of the entry that established this membership.
    pub commit: u64,
    /// Number of entries in the responding node's log.
    pub entries: u64,
    /// Whether a change of voters is in progress.
    pub is_changing: bool,
    /// The members, sorted by node and incarnation.
    pub members: Vec<MemberStatus>,
    /// Warnings about this membership, for the operator.
    pub warnings: Vec<String>,
}

/// Request body of `POST /api/v1/cluster/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ChangeRequest)]
pub struct MembershipChangeRequest {
    /// Add, replace or remove.
    pub change: MembershipChangeKind,
    /// The node to add, replace or remove.
    pub node: NodeId,
    /// The new member's client address. Required for add and replace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<HostAndPort>,
    /// The new member's peer address. Defaults to `address` with the port increased by 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub peer_address: Option<HostAndPort>,
    /// Timeout for the new member to catch up, in milliseconds. Defaults to one minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

impl MembershipChangeRequest {
    /// Returns the timeout for the new member to catch up.
    pub fn catch_up_timeout(&self) -> Duration {
        Duration::from_millis(self.wait_ms.unwrap_or(DEFAULT_CATCH_UP_TIMEOUT_MS))
    }

    /// Returns whether `membership` already reflects this change.
    pub fn is_applied_in(&self, membership: &MemberList) -> bool {
        let incarnations: Vec<_> = membership.members.iter().filter(|member| member.node == self.node).collect();
        match self.change {
            MembershipChangeKind::Remove => incarnations.is_empty(),
            MembershipChangeKind::Add | MembershipChangeKind::Replace => {
                let Some(address) = &self.address else { return false };
                // During a replacement, the old and the new incarnation may both be listed.
                let [member] = incarnations.as_slice() else { return false };
                let is_voter_at_address = member.role == MemberRole::Voter && member.address == address.to_string();
                is_voter_at_address && !membership.is_changing
            }
        }
    }
}

/// The type of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = MemberChange)]
#[serde(rename = "Change")]
pub enum MembershipChangeKind {
    /// Add a new node.
    Add,
    /// Replace a member with a new incarnation, or move it to a new address.
    Replace,
    /// Remove a node.
    Remove,
}

impl fmt::Display for MembershipChangeKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            MembershipChangeKind::Add => "add",
            MembershipChangeKind::Replace => "replace",
            MembershipChangeKind::Remove => "remove",
        })
    }
}

/// The result of a completed membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MembersChanged)]
pub struct MembershipChangeResponse {
    /// Human-readable description of the change.
    pub done: String,
    /// The resulting membership.
    pub members: MemberList,
}

/// The identity and status that a node returns when it accepts a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Introduction")]
pub struct HandshakeNodeStatus {
    /// The node ID and current incarnation.
    pub member: MemberId,
    /// The node's advertised addresses.
    #[serde(rename = "place")]
    pub addresses: MemberAddresses,
    /// The node's last log position.
    pub last_log: LogPosition,
}

/// Formats the operator message for a permanent loss of quorum, including recovery steps.
pub fn format_quorum_loss(lost: &[NodeId], survivor: NodeId) -> String {
    format!(
        "a majority of the members has lost its data (node {}), so the cluster cannot commit and `client members \
         replace` will not work; hint: if their latest data still exists (on old disks, or from before a backup was \
         restored), stop these nodes, put the data back and start them. Otherwise, stop all nodes and run `cloud-node \
         rescue {survivor}` to preview recovery from a node that still has its data. If no node has any, run \
         `cloud-node restore FILE NODE` to restore a backup",
        format_node_ids(lost.iter().copied())
    )
}

pub fn format_node_ids(nodes: impl IntoIterator<Item = NodeId>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_or_even_voter_count_warns() {
        assert_eq!([0, 3, 5, 7].map(cluster_size_warning), [const { None }; 4]);
        assert!(cluster_size_warning(1).unwrap().contains("tolerates no failures"));
        let warning = |voters| cluster_size_warning(voters).unwrap();
        assert_eq!(
            warning(2),
            "2 voters have a failure tolerance of 0, the same as 1, because the quorum is 2; hint: use an odd number \
             of voters"
        );
        assert_eq!(
            warning(4),
            "4 voters have a failure tolerance of 1, the same as 3, because the quorum is 3; hint: use an odd number \
             of voters"
        );
    }

    #[test]
    fn peer_port_is_offset_from_http_port_unless_it_overflows() {
        for host in ["127.0.0.1", "[::1]", "localhost", "node-1.example"] {
            let address = |port| format!("{host}:{port}").parse::<HostAndPort>().unwrap();
            assert_eq!(
                MemberAddresses::from_http(&address(8001)),
                Some(MemberAddresses::new(address(8001), address(9001)))
            );
            assert_eq!(
                MemberAddresses::from_http(&address(64_535)).map(|addresses| addresses.peer),
                Some(address(65_535))
            );
            assert_eq!(MemberAddresses::from_http(&address(64_536)), None);
        }
    }

    #[test]
    fn one_shared_port_is_an_overlap_but_not_a_match() {
        let address = |port| HostAndPort::Name("localhost".to_owned(), port);
        let at = |http, peer| MemberAddresses::new(address(http), address(peer));
        for other in [at(1, 3), at(3, 1), at(2, 3), at(3, 2)] {
            assert!(at(1, 2).overlaps(&other), "{other:?}");
            assert!(!at(1, 2).has_same_addresses(&other), "{other:?}");
        }
        assert!(!at(1, 2).overlaps(&at(3, 4)));
    }

    #[test]
    fn quorum_loss_suggests_rescuing_the_survivor() {
        let text = format_quorum_loss(&[NodeId(1), NodeId(3)], NodeId(2));
        assert!(text.contains("(node 1, 3)") && text.contains("`cloud-node rescue 2`"), "{text}");
    }
}
