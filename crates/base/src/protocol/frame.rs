//! Framing for node-to-node connections, inside TLS.
//!
//! Each side first sends the six-byte [`preamble`], followed by frames. A frame is a big-endian `u32` length (at most
//! [`LIMIT_BYTES`](crate::protocol::codec::LIMIT_BYTES)) and a payload encoded with [`codec`](crate::protocol::codec).
//! The dialer's first frame is a [`Hello`], the listener's first frame is a [`Welcome`], and all later frames are
//! [`NodeFrame`]s.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

use crate::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use crate::protocol::blobs::{KeptRequest, KeptResponse};
use crate::protocol::cluster_version::Level;
use crate::protocol::election::{ElectionMessage, Heartbeat};
use crate::protocol::membership::Introduction;
use crate::protocol::state_sync::{StateSync, StateSyncResponse};
use crate::protocol::status::OldCopy;

/// The first four bytes of every connection, in both directions.
pub const MAGIC: [u8; 4] = *b"ICNP";

/// Size of the preamble in bytes.
pub const PREAMBLE_BYTES: usize = 6;

/// Maximum size of a [`Hello`] or [`Welcome`], enough for two long hostnames. Bounds the memory that an unknown peer
/// can make a node buffer.
pub const HELLO_LIMIT_BYTES: usize = 1024;

/// Minimum supported bandwidth between nodes, in bytes per second.
const SLOWEST_LINK: usize = 128 << 10;

/// Returns the time needed to transfer `bytes` at the minimum supported bandwidth.
pub const fn time_on_the_way(bytes: usize) -> Duration {
    Duration::from_millis((bytes * 1000 / SLOWEST_LINK) as u64)
}

/// Encodes the connection preamble for a cluster version.
pub fn preamble(level: Level) -> [u8; PREAMBLE_BYTES] {
    let mut bytes = [0; PREAMBLE_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..].copy_from_slice(&level.0.to_be_bytes());
    bytes
}

/// The peer is not using the node protocol.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "the other side does not speak the node protocol (its first bytes are \"{}\"): \
     is this the HTTP port, or an HTTP request to the node port?",
    .found.escape_ascii()
)]
pub struct ForeignProtocol {
    /// The first four bytes.
    pub found: [u8; 4],
}

/// Parses a preamble and returns its cluster version.
///
/// # Errors
/// Returns [`ForeignProtocol`] if the magic bytes do not match.
pub fn level_of(bytes: [u8; PREAMBLE_BYTES]) -> Result<Level, ForeignProtocol> {
    let [a, b, c, d, high, low] = bytes;
    let found = [a, b, c, d];
    if found == MAGIC { Ok(Level(u16::from_be_bytes([high, low]))) } else { Err(ForeignProtocol { found }) }
}

/// Two nodes cannot communicate because one runs a binary that is too old for the cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum OtherLevel {
    /// This node's binary is too old.
    #[error(
        "the cluster works like {cluster}, and this program is older: install the release that the other nodes have"
    )]
    TooOldHere {
        /// The cluster version.
        cluster: Level,
    },
    /// The peer's binary is too old.
    #[error(
        "the cluster works like {cluster}, and the program there is older: install {cluster} or a newer release there"
    )]
    TooOldThere {
        /// The cluster version.
        cluster: Level,
    },
}

/// The kind of traffic on a connection. Each kind uses a separate connection to avoid head-of-line blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Purpose {
    /// A one-way heartbeat stream. Its closure signals that the sender is down.
    Heartbeat,
    /// Election messages and state sync.
    Control,
    /// Raft requests and responses.
    Raft(Lane),
    /// Handshake only. The leader uses it to identify the node at an address before adding that node as a member.
    Admission,
    /// Blob replication requests.
    Kept,
    /// Blob chunks. Separate from replication requests, which wait for the chunks and must not block them.
    Pieces,
}

impl Purpose {
    /// Returns whether the connection is established ahead of use. Elections and a new leader's first append cannot
    /// afford a handshake.
    pub const fn is_kept_open(self) -> bool {
        match self {
            Purpose::Heartbeat | Purpose::Control | Purpose::Raft(Lane::Vote | Lane::Append | Lane::Lease) => true,
            Purpose::Raft(Lane::Snapshot | Lane::Write) | Purpose::Admission | Purpose::Kept | Purpose::Pieces => false,
        }
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Purpose::Heartbeat => "heartbeat",
            Purpose::Control => "control",
            Purpose::Admission => "admission",
            Purpose::Kept => "kept",
            Purpose::Pieces => "pieces",
            Purpose::Raft(Lane::Vote) => "raft vote",
            Purpose::Raft(Lane::Append) => "raft append",
            Purpose::Raft(Lane::Lease) => "raft lease",
            Purpose::Raft(Lane::Snapshot) => "raft snapshot",
            Purpose::Raft(Lane::Write) => "raft write",
        })
    }
}

/// One of the Raft connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// Votes, pre-votes and leadership transfer.
    Vote,
    /// Log entries.
    Append,
    /// Empty appends that renew the leader's lease.
    Lease,
    /// Snapshot chunks.
    Snapshot,
    /// Client writes that a member forwards to the leader.
    Write,
}

impl Lane {
    /// All lanes.
    pub const ALL: [Lane; 5] = [Lane::Vote, Lane::Append, Lane::Lease, Lane::Snapshot, Lane::Write];
}

/// The dialer's handshake frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The dialing node.
    pub member: MemberId,
    /// The node that the dialer expects to reach.
    pub to: NodeId,
    /// The expected incarnation of that node, or `None` if the dialer has no membership yet.
    pub incarnation: Option<Incarnation>,
    pub purpose: Purpose,
    /// The latest term known to the dialer.
    pub term: Term,
    /// The dialer's last log position.
    pub last_log: LogPosition,
}

/// The listener's handshake frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection is established.
    Accepted(Introduction),
    /// The connection is rejected and will be closed.
    Refused(Refusal),
}

/// The reason a node rejected a connection.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The dialer has the listener's ID: the node dialed itself, or two processes share an ID.
    #[error(
        "node {node} was called by a node with the same id: stop the one that should not be; each node has an id and an address of its \
         own: before the first start correct config/cluster.toml, later `client members replace {node} ADDRESS`"
    )]
    SameNode {
        /// The duplicate ID.
        node: NodeId,
    },
    /// The dialer is not in the listener's configuration, which applies until a membership exists.
    #[error("node {here} knows no node {caller}: add it to config/cluster.toml of every node")]
    UnknownNode {
        /// The listening node.
        here: NodeId,
        /// The dialing node.
        caller: NodeId,
    },
    /// The dialer was removed from the cluster. It shuts down on receiving this rejection.
    #[error("node {} was removed from the cluster ({caller}): its data directory will not be a member again", .caller.node)]
    Removed {
        /// The dialing node.
        caller: MemberId,
    },
    /// The dialer is not in the listener's view of the membership, which may not include a newly added member yet.
    #[error(
        "{caller} is no member of this cluster: `client members add {} ADDRESS` lets a new node in, `client members replace {} ADDRESS` \
         a node with an empty disk", .caller.node, .caller.node
    )]
    NotAMember {
        /// The dialing node.
        caller: MemberId,
    },
    /// The node has stale data: its directory was rolled back, losing votes and entries that it had acknowledged. The
    /// leader notifies the node, which then rejects its own incoming connections with this reason.
    #[error("{}", OldCopy { has: *.has, had: *.had }.advice(.caller.node, "ADDRESS"))]
    OldCopy {
        /// The node with stale data.
        caller: MemberId,
        /// The last log position in the stale data.
        has: LogPosition,
        /// The last log position that the node had acknowledged to the leader.
        had: LogPosition,
    },
    /// A different incarnation of the node is listening at this address.
    #[error("node {asked} was expected at this address, node {here} answers: its data directory is another one")]
    AnotherIncarnation {
        /// The member that the dialer expected.
        asked: MemberId,
        /// The listening node.
        here: MemberId,
    },
    /// A different node is listening at this address.
    #[error(
        "node {asked} was expected at this address, node {here} answers: before the first start correct config/cluster.toml, later \
         `client members replace {asked} ADDRESS`"
    )]
    WrongNode {
        /// The node that the dialer expected.
        asked: NodeId,
        /// The listening node.
        here: NodeId,
    },
    /// The node ID in the dialer's handshake does not match its certificate.
    #[error(
        "node {claimed} showed the certificate of node {certified}: give each node the secrets that were made for it"
    )]
    NotCertified {
        /// The node ID in the handshake.
        claimed: NodeId,
        /// The node ID in the certificate.
        certified: NodeId,
    },
}

/// A frame sent after the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeFrame {
    /// Sent on [`Purpose::Heartbeat`] connections.
    Heartbeat(Heartbeat),
    /// Sent on [`Purpose::Control`] connections. Has no response frame: replies are separate election messages.
    Election(ElectionMessage),
    /// Sent on [`Purpose::Control`] connections.
    StateSync {
        /// Correlation ID.
        id: u64,
        request: StateSync,
    },
    /// The response to [`NodeFrame::StateSync`].
    StateSyncResponse {
        /// The request's correlation ID.
        id: u64,
        response: StateSyncResponse,
    },
    /// Sent on [`Purpose::Raft`] connections.
    Raft {
        /// Correlation ID.
        id: u64,
        /// The request, decoded by the Raft adapter.
        request: Opaque,
    },
    /// The response to [`NodeFrame::Raft`].
    RaftResponse {
        /// The request's correlation ID.
        id: u64,
        /// The response, decoded by the Raft adapter.
        response: Opaque,
    },
    /// A membership change for the leader. Sent on [`Purpose::Control`] connections.
    Change {
        /// Correlation ID.
        id: u64,
        /// The request, as JSON.
        request: Opaque,
    },
    /// The response to [`NodeFrame::Change`].
    ChangeResponse {
        /// The request's correlation ID.
        id: u64,
        /// The response, as JSON.
        response: Opaque,
    },
    /// A blob request. Sent on [`Purpose::Kept`] and [`Purpose::Pieces`] connections.
    Kept {
        /// Correlation ID.
        id: u64,
        request: KeptRequest,
    },
    /// The response to [`NodeFrame::Kept`].
    KeptResponse {
        /// The request's correlation ID.
        id: u64,
        response: KeptResponse,
    },
}

/// A payload that this module forwards without decoding.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Opaque(pub Vec<u8>);

impl fmt::Debug for Opaque {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

impl Serialize for Opaque {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Opaque {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;
        impl serde::de::Visitor<'_> for Bytes {
            type Value = Opaque;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Opaque, E> {
                Ok(Opaque(bytes.to_vec()))
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Opaque, E> {
                Ok(Opaque(bytes))
            }
        }
        deserializer.deserialize_byte_buf(Bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec;

    #[test]
    fn the_error_for_a_foreign_protocol_quotes_its_first_bytes() {
        assert_eq!(level_of(preamble(Level(9))), Ok(Level(9)));
        let error = level_of(*b"GET / ").unwrap_err();
        assert!(error.to_string().contains("\"GET \""), "{error}");
    }

    #[test]
    fn opaque_bytes_are_encoded_without_overhead() {
        let frame = NodeFrame::Raft { id: 1, request: Opaque(vec![200; 1000]) };
        let bytes = codec::encode(&frame).unwrap();
        assert!(bytes.len() < 1010, "{}", bytes.len());
        assert_eq!(codec::decode::<NodeFrame>(&bytes).unwrap(), frame);
    }
}
