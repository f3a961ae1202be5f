//! The frames on a connection between two nodes, inside TLS.
//!
//! Each side opens with the six bytes of the [`preamble`]; then come frames: a length (`u32`, big endian, at most
//! [`LIMIT_BYTES`](crate::protocol::codec::LIMIT_BYTES)) and that many bytes, encoded by [`codec`](crate::protocol::codec). The first frame
//! of the caller is a [`Hello`], the first frame of the answerer a [`Welcome`], every other one a [`NodeFrame`].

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

/// The most bytes of a [`Hello`] or a [`Welcome`], which is enough for two long host names. A stranger cannot make a node buffer more.
pub const HELLO_LIMIT_BYTES: usize = 1024;

/// The slowest link that nodes work over, in bytes a second.
const SLOWEST_LINK: usize = 128 << 10;

/// How long a message of this many bytes may take on the slowest link.
pub const fn time_on_the_way(bytes: usize) -> Duration {
    Duration::from_millis((bytes * 1000 / SLOWEST_LINK) as u64)
}

/// The preamble of a connection at this level.
pub fn preamble(level: Level) -> [u8; PREAMBLE_BYTES] {
    let mut bytes = [0; PREAMBLE_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..].copy_from_slice(&level.0.to_be_bytes());
    bytes
}

/// The other side speaks another protocol.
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

/// The level of a preamble.
///
/// # Errors
/// [`ForeignProtocol`].
pub fn level_of(bytes: [u8; PREAMBLE_BYTES]) -> Result<Level, ForeignProtocol> {
    let [a, b, c, d, high, low] = bytes;
    let found = [a, b, c, d];
    if found == MAGIC { Ok(Level(u16::from_be_bytes([high, low]))) } else { Err(ForeignProtocol { found }) }
}

/// Two nodes cannot communicate, because the program of one of them is too old to know the cluster's level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum OtherLevel {
    /// The old program runs on this node.
    #[error(
        "the cluster works like {cluster}, and this program is older: install the release that the other nodes have"
    )]
    TooOldHere {
        /// The cluster's level.
        cluster: Level,
    },
    /// The old program runs on the other node.
    #[error(
        "the cluster works like {cluster}, and the program there is older: install {cluster} or a newer release there"
    )]
    TooOldThere {
        /// The cluster's level.
        cluster: Level,
    },
}

/// The purpose of a connection. Each purpose has its own connection, so that no message waits behind one of another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Purpose {
    /// A one-way stream of heartbeats; its end says that the sender is gone.
    Heartbeat,
    /// Election messages and state sync.
    Control,
    /// Raft's requests and responses.
    Raft(Lane),
    /// Nothing but the greeting. The leader learns from it which node answers at an address, before it adds that node as a member.
    Admission,
    /// Requests to take a file that the cluster keeps.
    Kept,
    /// The pieces of these files. They do not wait behind those requests, which wait for them.
    Pieces,
}

impl Purpose {
    /// Whether the connection is opened before it is needed. Neither an election nor the first entry of a new leader can wait for a
    /// handshake.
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

/// Raft's connections to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// Votes, pre-votes and leadership transfer.
    Vote,
    /// Log entries.
    Append,
    /// Empty appends, which keep the leader's lease.
    Lease,
    /// Snapshots in chunks.
    Snapshot,
    /// Writes that a member got from its clients and forwards to the leader.
    Write,
}

impl Lane {
    /// All lanes.
    pub const ALL: [Lane; 5] = [Lane::Vote, Lane::Append, Lane::Lease, Lane::Snapshot, Lane::Write];
}

/// The first frame of the node that connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The node that connects.
    pub member: MemberId,
    /// The node that the caller means to reach.
    pub to: NodeId,
    /// The incarnation of that node; none while the caller knows of no membership.
    pub incarnation: Option<Incarnation>,
    pub purpose: Purpose,
    /// The latest term that the caller knows.
    pub term: Term,
    /// Where the caller's log ends.
    pub last_log: LogPosition,
}

/// The first frame of the node that is connected to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection stands.
    Accepted(Introduction),
    /// The connection will be closed.
    Refused(Refusal),
}

/// Why a node does not take a connection.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The caller has the same id: the node has called itself, or two processes run under one id.
    #[error(
        "node {node} was called by a node with the same id: stop the one that should not be; each node has an id and an address of its \
         own: before the first start correct config/cluster.toml, later `client members replace {node} ADDRESS`"
    )]
    SameNode {
        /// The id of both.
        node: NodeId,
    },
    /// The caller is not in the answering node's configuration, which counts while there is no membership.
    #[error("node {here} knows no node {caller}: add it to config/cluster.toml of every node")]
    UnknownNode {
        /// The node that answers.
        here: NodeId,
        /// The node that called.
        caller: NodeId,
    },
    /// The caller was removed from the members, and stops when it reads this.
    #[error("node {} was removed from the cluster ({caller}): its data directory will not be a member again", .caller.node)]
    Removed {
        /// The node that called.
        caller: MemberId,
    },
    /// The caller is no member as far as the answering node knows. That node may not have heard of a new member yet.
    #[error(
        "{caller} is no member of this cluster: `client members add {} ADDRESS` lets a new node in, `client members replace {} ADDRESS` \
         a node with an empty disk", .caller.node, .caller.node
    )]
    NotAMember {
        /// The node that called.
        caller: MemberId,
    },
    /// The data of a node was replaced by an older copy, so the node has forgotten votes and entries that it had confirmed. The leader
    /// tells the node, which from then on answers its own callers with this refusal.
    #[error("{}", OldCopy { has: *.has, had: *.had }.advice(.caller.node, "ADDRESS"))]
    OldCopy {
        /// The node with the older copy.
        caller: MemberId,
        /// Where the log of the copy ends.
        has: LogPosition,
        /// Where the log ended that the node had confirmed to the leader.
        had: LogPosition,
    },
    /// At this address lives another incarnation of the node.
    #[error("node {asked} was expected at this address, node {here} answers: its data directory is another one")]
    AnotherIncarnation {
        /// The node that the caller wanted to reach.
        asked: MemberId,
        /// The node that answers.
        here: MemberId,
    },
    /// Another node answers at this address.
    #[error(
        "node {asked} was expected at this address, node {here} answers: before the first start correct config/cluster.toml, later \
         `client members replace {asked} ADDRESS`"
    )]
    WrongNode {
        /// The node that the caller wanted to reach.
        asked: NodeId,
        /// The node that answers.
        here: NodeId,
    },
    /// The caller's greeting names another node than its certificate.
    #[error(
        "node {claimed} showed the certificate of node {certified}: give each node the secrets that were made for it"
    )]
    NotCertified {
        /// The name of the greeting.
        claimed: NodeId,
        /// The name in the certificate.
        certified: NodeId,
    },
}

/// Everything after the greeting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeFrame {
    /// On [`Purpose::Heartbeat`].
    Heartbeat(Heartbeat),
    /// On [`Purpose::Control`]. It has no response frame: an answer is an election message of its own.
    Election(ElectionMessage),
    /// On [`Purpose::Control`].
    StateSync {
        /// Matches the response to this request.
        id: u64,
        request: StateSync,
    },
    /// The answer to [`NodeFrame::StateSync`].
    StateSyncResponse {
        /// The id of the request.
        id: u64,
        response: StateSyncResponse,
    },
    /// On [`Purpose::Raft`].
    Raft {
        /// Matches the response to this request.
        id: u64,
        /// A request that only the Raft adapter understands.
        request: Opaque,
    },
    /// The answer to [`NodeFrame::Raft`].
    RaftResponse {
        /// The id of the request.
        id: u64,
        /// A response that only the Raft adapter understands.
        response: Opaque,
    },
    /// On [`Purpose::Control`]: a change of the members, for the leader.
    Change {
        /// Matches the response to this request.
        id: u64,
        /// The request, as JSON.
        request: Opaque,
    },
    /// The answer to [`NodeFrame::Change`].
    ChangeResponse {
        /// The id of the request.
        id: u64,
        /// The answer, as JSON.
        response: Opaque,
    },
    /// On [`Purpose::Kept`] or [`Purpose::Pieces`].
    Kept {
        /// Matches the response to this request.
        id: u64,
        request: KeptRequest,
    },
    /// The answer to [`NodeFrame::Kept`].
    KeptResponse {
        /// The id of the request.
        id: u64,
        response: KeptResponse,
    },
}

/// Bytes that this module passes on and does not decode.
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
