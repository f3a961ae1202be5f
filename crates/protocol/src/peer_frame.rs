//! Framing for node-to-node connections, inside TLS.
//!
//! Each side first sends the six-byte [`preamble`], followed by frames. A frame is a big-endian `u32` length (at most
//! [`MAX_MESSAGE_BYTES`](crate::codec::MAX_MESSAGE_BYTES)) and a payload encoded with
//! [`codec`](crate::codec). The dialer's first frame is a [`PeerHandshakeRequest`], the listener's first
//! frame is a [`PeerHandshakeResponse`], and all later frames are [`PeerWireFrame`]s.
//!
//! The *dialer* is the node that opens the connection, and the *listener* accepts it. An *incarnation* is the random ID
//! of a node's data directory. A *blob* is a file that the cluster stores for a user.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

use crate::blobs::{BlobRequest, BlobResponse};
use crate::cluster_version::ClusterVersion;
use crate::election::{ElectionMessage, Heartbeat};
use crate::heartbeat_acks::HeartbeatAcks;
use crate::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use crate::load::LoadReport;
use crate::membership::HandshakeNodeStatus;
use crate::state_sync::{StateSync, StateSyncResponse};
use crate::status::StaleData;

/// The first four bytes of every connection, in both directions.
pub(crate) const MAGIC: [u8; 4] = *b"ICNP";

/// Size of the preamble in bytes.
pub const PREAMBLE_BYTES: usize = 6;

/// Maximum size of a [`PeerHandshakeRequest`] or [`PeerHandshakeResponse`], enough for two long hostnames. Bounds the
/// memory that an unknown peer can make a node buffer.
pub const MAX_HANDSHAKE_BYTES: usize = 1024;

/// Minimum supported bandwidth between nodes, in bytes per second.
const MIN_BANDWIDTH_BYTES_PER_SEC: usize = 128 << 10;

/// Returns the time needed to transfer `bytes` at the minimum supported bandwidth.
pub const fn max_transfer_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes * 1000 / MIN_BANDWIDTH_BYTES_PER_SEC) as u64)
}

/// Encodes the connection preamble for a cluster version.
pub fn preamble(version: ClusterVersion) -> [u8; PREAMBLE_BYTES] {
    let mut bytes = [0; PREAMBLE_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(&MAGIC);
    bytes[MAGIC.len()..].copy_from_slice(&version.0.to_be_bytes());
    bytes
}

/// The peer is not using the node protocol.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "peer is not using the node protocol (first bytes: \"{}\"); hint: check that the HTTP port and the node port are \
     not swapped",
    .found.escape_ascii()
)]
pub struct UnknownProtocolError {
    /// The first four bytes.
    pub found: [u8; 4],
}

/// Parses a preamble and returns its cluster version.
///
/// # Errors
/// Returns [`UnknownProtocolError`] if the magic bytes do not match.
pub fn parse_preamble(bytes: [u8; PREAMBLE_BYTES]) -> Result<ClusterVersion, UnknownProtocolError> {
    let [magic @ .., version_high, version_low] = bytes;
    if magic != MAGIC {
        return Err(UnknownProtocolError { found: magic });
    }
    Ok(ClusterVersion(u16::from_be_bytes([version_high, version_low])))
}

/// Two nodes cannot communicate because one runs a binary that is too old for the cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum VersionMismatchError {
    /// This node's binary is too old.
    #[error(
        "this binary is older than the cluster, which requires {cluster}; hint: install the same release as the \
         other nodes"
    )]
    TooOldHere {
        /// The cluster version.
        cluster: ClusterVersion,
    },
    /// The peer's binary is too old.
    #[error("the peer's binary is older than {cluster}, which this node requires; hint: run `client upgrade`")]
    TooOldThere {
        /// The cluster version.
        cluster: ClusterVersion,
    },
}

/// The kind of traffic on a connection. Each kind uses a separate connection to avoid head-of-line blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "Purpose")]
pub enum PeerTrafficClass {
    /// A one-way heartbeat stream. Its closure signals that the sender is down.
    Heartbeat,
    /// Election messages and state sync.
    Control,
    /// Raft requests and responses.
    Raft(RaftConnectionKind),
    /// Handshake only. The leader uses it to identify the node at an address before adding that node as a member.
    Admission,
    /// Requests to replicate blobs, the files *kept* for users.
    #[serde(rename = "Kept")]
    Blob,
    /// The *pieces* (chunks) of blobs. A replication request completes only after its chunks have arrived, so the chunks
    /// must not queue behind it on the same connection.
    Pieces,
}

impl PeerTrafficClass {
    /// Returns whether the connection is established ahead of use. Elections and a new leader's first append cannot
    /// afford a handshake.
    pub const fn is_preconnected(self) -> bool {
        match self {
            PeerTrafficClass::Heartbeat
            | PeerTrafficClass::Control
            | PeerTrafficClass::Raft(
                RaftConnectionKind::Vote | RaftConnectionKind::Append | RaftConnectionKind::Lease,
            ) => true,
            PeerTrafficClass::Raft(RaftConnectionKind::Snapshot | RaftConnectionKind::Write)
            | PeerTrafficClass::Admission
            | PeerTrafficClass::Blob
            | PeerTrafficClass::Pieces => false,
        }
    }
}

impl fmt::Display for PeerTrafficClass {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            PeerTrafficClass::Heartbeat => "heartbeat",
            PeerTrafficClass::Control => "control",
            PeerTrafficClass::Admission => "admission",
            PeerTrafficClass::Blob => "blob",
            PeerTrafficClass::Pieces => "blob chunk",
            PeerTrafficClass::Raft(RaftConnectionKind::Vote) => "raft vote",
            PeerTrafficClass::Raft(RaftConnectionKind::Append) => "raft append",
            PeerTrafficClass::Raft(RaftConnectionKind::Lease) => "raft lease",
            PeerTrafficClass::Raft(RaftConnectionKind::Snapshot) => "raft snapshot",
            PeerTrafficClass::Raft(RaftConnectionKind::Write) => "raft write",
        })
    }
}

/// One of the Raft connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "Lane")]
pub enum RaftConnectionKind {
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

impl RaftConnectionKind {
    /// All kinds of Raft connection.
    pub const ALL: [RaftConnectionKind; 5] = [
        RaftConnectionKind::Vote,
        RaftConnectionKind::Append,
        RaftConnectionKind::Lease,
        RaftConnectionKind::Snapshot,
        RaftConnectionKind::Write,
    ];
}

/// The dialer's handshake frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Hello")]
pub struct PeerHandshakeRequest {
    /// The dialing node.
    pub member: MemberId,
    /// The node that the dialer expects to reach.
    pub to: NodeId,
    /// The expected incarnation of that node, or `None` if the dialer has no membership yet.
    pub incarnation: Option<Incarnation>,
    pub purpose: PeerTrafficClass,
    /// The latest term known to the dialer.
    pub term: Term,
    /// The dialer's last log position.
    pub last_log: LogPosition,
}

/// The listener's handshake frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Welcome")]
pub enum PeerHandshakeResponse {
    /// The connection is established.
    Accepted(HandshakeNodeStatus),
    /// The connection is rejected and will be closed.
    Refused(HandshakeRejection),
}

/// The reason a node rejected a connection.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename = "Refusal")]
pub enum HandshakeRejection {
    /// The dialer has the listener's ID: the node dialed itself, or two processes share an ID.
    #[error(
        "node {node} received a connection from a node with the same ID; hint: this is harmless while the node replaces \
         an earlier one at the same address; otherwise stop the duplicate and give each node a unique ID and address, \
         in config/cluster.toml before the first start or with `client members replace {node} ADDRESS` afterward"
    )]
    SameNode {
        /// The duplicate ID.
        node: NodeId,
    },
    /// The dialer is not in the listener's configuration, which applies until a membership exists.
    #[error(
        "node {caller} is not in the configuration of node {here}; hint: add it to config/cluster.toml on every node"
    )]
    UnknownNode {
        /// The listening node.
        here: NodeId,
        /// The dialing node.
        caller: NodeId,
    },
    /// The dialer was removed from the cluster. It shuts down on receiving this rejection.
    #[error("node {} was removed from the cluster ({caller}), and cannot rejoin with this data directory", .caller.node)]
    Removed {
        /// The dialing node.
        caller: MemberId,
    },
    /// The dialer is not in the listener's view of the membership, which may not include a newly added member yet.
    #[error(
        "{caller} is not a member of this cluster; hint: run `client members add {} ADDRESS` if the cluster \
         formed without it, or `client members replace {} ADDRESS` if it lost its data", .caller.node, .caller.node
    )]
    NotAMember {
        /// The dialing node.
        caller: MemberId,
    },
    /// A node has stale data: its directory was rolled back, losing votes and entries that it had acknowledged.
    ///
    /// Either side may be the stale one. First the leader rejects a stale dialer, which tells that node of the problem.
    /// From then on, the stale node also rejects the nodes that dial it.
    // The node's address is not known here, so the suggested command has the placeholder ADDRESS.
    #[error("{}", StaleData { has: *.has, had: *.had }.recovery_message(.caller.node, "ADDRESS"))]
    #[serde(rename = "OldCopy")]
    StaleData {
        /// The node with stale data. Unlike in the other variants, this may be the listener.
        caller: MemberId,
        /// Where the node's log ends now.
        has: LogPosition,
        /// Where the log ended before the rollback, as acknowledged to the leader.
        had: LogPosition,
    },
    /// A different incarnation of the node is listening at this address.
    #[error("expected node {asked} at this address, but found node {here}, which has a different data directory")]
    AnotherIncarnation {
        /// The member that the dialer expected.
        asked: MemberId,
        /// The listening node.
        here: MemberId,
    },
    /// A different node is listening at this address.
    #[error(
        "expected node {asked} at this address, but found node {here}; hint: fix config/cluster.toml before the \
         first start, or run `client members replace {asked} ADDRESS` afterward"
    )]
    WrongNode {
        /// The node that the dialer expected.
        asked: NodeId,
        /// The listening node.
        here: NodeId,
    },
    /// The node ID in the dialer's handshake does not match its certificate.
    #[error(
        "node {claimed} presented the certificate of node {certified}; hint: give each node the secrets generated \
         for it"
    )]
    NotCertified {
        /// The node ID in the handshake.
        claimed: NodeId,
        /// The node ID in the certificate.
        certified: NodeId,
    },
}

/// The frames that can follow the handshake. Append a new one at the end, and send it only at a cluster version that
/// has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "NodeFrame")]
pub enum PeerWireFrame {
    /// Only received: a node of release 0.7 or 0.8 sends this until it has applied its cluster's version entry.
    Heartbeat(Heartbeat),
    /// Sent on [`PeerTrafficClass::Control`] connections. Has no response frame: replies are separate election
    /// messages.
    Election(ElectionMessage),
    /// Sent on [`PeerTrafficClass::Control`] connections.
    StateSync {
        /// Correlation ID.
        id: u64,
        request: StateSync,
    },
    /// The response to [`PeerWireFrame::StateSync`].
    StateSyncResponse {
        /// The request's correlation ID.
        id: u64,
        response: StateSyncResponse,
    },
    /// Sent on [`PeerTrafficClass::Raft`] connections.
    Raft {
        /// Correlation ID.
        id: u64,
        /// The request, decoded by the Raft adapter.
        request: OpaqueBytes,
    },
    /// The response to [`PeerWireFrame::Raft`].
    RaftResponse {
        /// The request's correlation ID.
        id: u64,
        /// The response, decoded by the Raft adapter.
        response: OpaqueBytes,
    },
    /// A membership change for the leader. Sent on [`PeerTrafficClass::Control`] connections.
    Change {
        /// Correlation ID.
        id: u64,
        /// The request, as JSON.
        request: OpaqueBytes,
    },
    /// The response to [`PeerWireFrame::Change`].
    ChangeResponse {
        /// The request's correlation ID.
        id: u64,
        /// The response, as JSON.
        response: OpaqueBytes,
    },
    /// A blob request. Sent on [`PeerTrafficClass::Blob`] and [`PeerTrafficClass::Pieces`] connections.
    #[serde(rename = "Kept")]
    Blob {
        /// Correlation ID.
        id: u64,
        request: BlobRequest,
    },
    /// The response to [`PeerWireFrame::Blob`].
    #[serde(rename = "KeptResponse")]
    BlobResponse {
        /// The request's correlation ID.
        id: u64,
        response: BlobResponse,
    },
    /// Only received, like [`PeerWireFrame::Heartbeat`].
    HeartbeatWithLoad(Heartbeat, LoadReport),
    /// Sent on [`PeerTrafficClass::Heartbeat`] connections.
    HeartbeatWithAcks(HeartbeatFrame),
}

/// A heartbeat with its sender's load, and with acknowledgments of the peers' heartbeats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "LaterFrame")]
pub enum HeartbeatFrame {
    Heartbeat(Heartbeat, LoadReport, HeartbeatAcks),
    /// A heartbeat between two followers, with the time within which the next one follows.
    SparseHeartbeat(Heartbeat, LoadReport, HeartbeatAcks, Duration),
}

/// A received heartbeat, whichever frame carried it. A node of release 0.7 or 0.8 omits `report` or `acks` until it has
/// applied its cluster's version entry.
#[derive(Clone, Debug)]
pub struct PeerHeartbeat {
    pub heartbeat: Heartbeat,
    pub report: Option<LoadReport>,
    pub acks: Option<HeartbeatAcks>,
    /// The time until the next heartbeat, if the peer sends them at a reduced rate.
    pub sparse_interval: Option<Duration>,
}

impl From<Heartbeat> for PeerHeartbeat {
    fn from(heartbeat: Heartbeat) -> PeerHeartbeat {
        PeerHeartbeat { heartbeat, report: None, acks: None, sparse_interval: None }
    }
}

impl From<HeartbeatFrame> for PeerHeartbeat {
    fn from(frame: HeartbeatFrame) -> PeerHeartbeat {
        match frame {
            HeartbeatFrame::Heartbeat(heartbeat, report, acks) => {
                PeerHeartbeat { heartbeat, report: Some(report), acks: Some(acks), sparse_interval: None }
            }
            HeartbeatFrame::SparseHeartbeat(heartbeat, report, acks, interval) => {
                PeerHeartbeat { heartbeat, report: Some(report), acks: Some(acks), sparse_interval: Some(interval) }
            }
        }
    }
}

/// A payload that this module forwards without decoding.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct OpaqueBytes(pub Vec<u8>);

impl fmt::Debug for OpaqueBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

impl Serialize for OpaqueBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for OpaqueBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BytesVisitor;
        impl serde::de::Visitor<'_> for BytesVisitor {
            type Value = OpaqueBytes;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<OpaqueBytes, E> {
                Ok(OpaqueBytes(bytes.to_vec()))
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<OpaqueBytes, E> {
                Ok(OpaqueBytes(bytes))
            }
        }
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn unknown_protocol_error_quotes_first_bytes() {
        assert_eq!(parse_preamble(preamble(ClusterVersion(9))), Ok(ClusterVersion(9)));
        let error = parse_preamble(*b"GET / ").unwrap_err();
        assert!(error.to_string().contains("\"GET \""), "{error}");
    }

    #[test]
    fn opaque_bytes_are_encoded_without_overhead() {
        let frame = PeerWireFrame::Raft { id: 1, request: OpaqueBytes(vec![200; 1000]) };
        let bytes = codec::encode(&frame).unwrap();
        assert!(bytes.len() < 1010, "{}", bytes.len());
        assert_eq!(codec::decode::<PeerWireFrame>(&bytes).unwrap(), frame);
    }
}
