//! Opens a connection to a peer: TCP, TLS, preamble, hello, and verification of the peer's identity.
//!
//! The *preamble* identifies the protocol and the cluster version. The *hello* is the handshake request, which says who
//! is calling, whom it expects to reach and what the connection is for.
//!
//! An *incarnation* is a node with one particular data directory.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::platform::net;
use image_cloud_base::time;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_protocol::membership::HandshakeNodeStatus;
use image_cloud_protocol::peer_frame;
use image_cloud_protocol::peer_frame::{
    HandshakeRejection, MAX_HANDSHAKE_BYTES, PeerHandshakeRequest, PeerHandshakeResponse, PeerTrafficClass,
    VersionMismatchError,
};
use thiserror::Error;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::TcpStream;

use crate::transport::dns::{DnsLookupError, pending_lookup_error, resolve};
use crate::transport::framing::{FrameReader, PeerProtocolError, encode_frame, write_with_timeout};
use crate::transport::tls::{NodeTlsConfig, PeerTlsStream};

/// A failed connection attempt.
#[derive(Debug, Error)]
pub enum DialError {
    #[error(transparent)]
    NoAddress(#[from] DnsLookupError),
    #[error("connection refused by {address} (no node is running there)")]
    Refused { address: HostAndPort },
    #[error("{address} did not respond within {} ms", .limit.as_millis())]
    Silent { address: HostAndPort, limit: Duration },
    /// One of the two nodes rejected the other in the handshake.
    #[error("{address}: {rejection}")]
    Unwelcome { address: HostAndPort, rejection: HandshakeRejection },
    /// A socket, TLS or protocol error.
    #[error("{address}: {error}")]
    Wire { address: HostAndPort, error: PeerProtocolError },
}

impl DialError {
    /// Returns whether the error needs operator action, such as fixing the configuration or upgrading a binary.
    pub(crate) fn is_misconfiguration(&self) -> bool {
        match self {
            DialError::NoAddress(_) => true,
            DialError::Unwelcome { rejection, .. } => {
                // These two rejections stop once the membership has reached all nodes.
                let is_temporary = matches!(
                    rejection,
                    HandshakeRejection::NotAMember { .. } | HandshakeRejection::AnotherIncarnation { .. }
                );
                !is_temporary
            }
            DialError::Wire { error, .. } => {
                matches!(
                    error,
                    PeerProtocolError::Foreign(_) | PeerProtocolError::OtherVersion(_) | PeerProtocolError::Tls(_)
                )
            }
            DialError::Refused { .. } | DialError::Silent { .. } => false,
        }
    }
}

/// A connection that has completed the handshake.
#[derive(Debug)]
pub struct OutboundPeerConnection {
    pub(crate) reader: FrameReader<ReadHalf<PeerTlsStream>>,
    pub(crate) writer: WriteHalf<PeerTlsStream>,
    /// The peer's identity, addresses and log position from the handshake.
    pub(crate) introduction: HandshakeNodeStatus,
}

/// The node to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialTarget {
    pub node: NodeId,
    /// The expected incarnation; `None` accepts any.
    pub incarnation: Option<Incarnation>,
    /// The peer's node protocol address.
    pub address: HostAndPort,
    /// The cluster version to use on this connection.
    pub version: ClusterVersion,
}

/// Time to wait for a connection attempt before also trying the host's next IP address.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// How long sent data may remain unacknowledged before Linux closes the connection. Unlike `watchdog.rs`, this also
/// detects a single broken connection, e.g. one that a firewall has forgotten. The value allows for resending a lost
/// packet, which takes three round trips. A working cluster has round trips of at most 1.2 s, the leader's default
/// lease.
const TCP_USER_TIMEOUT: Duration = Duration::from_millis(3_600);

/// The time limits of a connection attempt, from its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DialTimeouts {
    /// For the name lookup and the TCP connection.
    pub connect: Duration,
    pub total: Duration,
}

impl DialTimeouts {
    pub const fn within(timeout: Duration) -> DialTimeouts {
        DialTimeouts { connect: timeout, total: timeout }
    }

    /// Allows four times `connect` in total: a round trip each for TCP, TLS and the hello, and one for a lost packet.
    /// Once a host has responded, waiting is better than starting over, which adds load to a busy computer or link.
    pub const fn patient(connect: Duration) -> DialTimeouts {
        DialTimeouts { connect, total: connect.saturating_mul(4) }
    }
}

/// Connects and completes the handshake within `timeout`.
///
/// `log_position` resolves to this node's current term and last log position. It must be polled only after the TLS
/// handshake, or a leader could mistake an outdated position for lost log entries. See
/// [`AckedLogPositions::check_stale_data`](image_cloud_core::membership::connection_policy::AckedLogPositions::check_stale_data).
pub async fn dial(
    tls: &NodeTlsConfig,
    local_id: MemberId,
    target: DialTarget,
    purpose: PeerTrafficClass,
    timeout: Duration,
    log_position: impl Future<Output = (Term, LogPosition)>,
) -> Result<OutboundPeerConnection, DialError> {
    dial_within(tls, local_id, target, purpose, DialTimeouts::within(timeout), log_position).await
}

pub(crate) async fn dial_within(
    tls: &NodeTlsConfig,
    local_id: MemberId,
    target: DialTarget,
    purpose: PeerTrafficClass,
    timeouts: DialTimeouts,
    log_position: impl Future<Output = (Term, LogPosition)>,
) -> Result<OutboundPeerConnection, DialError> {
    let address = target.address.clone();
    let deadline = time::now() + timeouts.total;
    let Ok(connected) = tokio::time::timeout(timeouts.connect, connect_tcp(&address)).await else {
        // If the name lookup is what has timed out, report that instead of an unresponsive host.
        return match pending_lookup_error(&address) {
            Some(error) => Err(DialError::NoAddress(error)),
            None => Err(DialError::Silent { address, limit: timeouts.connect }),
        };
    };
    let stream = connected?;

    let remaining = deadline.since(time::now());
    let pending_handshake = handshake(tls, local_id, target, purpose, stream, remaining, log_position);
    match tokio::time::timeout(remaining, pending_handshake).await {
        Ok(result) => result,
        Err(_) => Err(DialError::Silent { address, limit: timeouts.total }),
    }
}

async fn handshake(
    tls: &NodeTlsConfig,
    local_id: MemberId,
    target: DialTarget,
    purpose: PeerTrafficClass,
    stream: TcpStream,
    timeout: Duration,
    log_position: impl Future<Output = (Term, LogPosition)>,
) -> Result<OutboundPeerConnection, DialError> {
    let DialTarget { node, incarnation, address, version } = target;
    let wire_error = |error: PeerProtocolError| DialError::Wire { address: address.clone(), error };
    stream.set_nodelay(true).map_err(|error| wire_error(error.into()))?;
    net::set_user_timeout(&stream, TCP_USER_TIMEOUT).map_err(|error| wire_error(error.into()))?;
    let stream = tls.connect(node, stream).await.map_err(|error| wire_error(error.into()))?;
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = FrameReader::new(reader);

    let mut request = peer_frame::preamble(version).to_vec();
    let (term, last_log) = log_position.await;
    let hello = PeerHandshakeRequest { member: local_id, to: node, incarnation, purpose, term, last_log };
    request.extend(encode_frame(&hello).map_err(|error| wire_error(error.into()))?);
    write_with_timeout(&mut writer, &request, timeout).await.map_err(|error| wire_error(error.into()))?;

    let Some(peer_version) = reader.preamble().await.map_err(wire_error)? else {
        return Err(wire_error(PeerProtocolError::Truncated));
    };
    check_version(version, peer_version).map_err(wire_error)?;

    let introduction = match reader.message(MAX_HANDSHAKE_BYTES).await.map_err(wire_error)? {
        Some(PeerHandshakeResponse::Accepted(introduction)) => introduction,
        Some(PeerHandshakeResponse::Refused(rejection)) => return Err(DialError::Unwelcome { address, rejection }),
        None => return Err(wire_error(PeerProtocolError::Truncated)),
    };
    if let Err(rejection) = check_identity(introduction.member, node, incarnation) {
        return Err(DialError::Unwelcome { address, rejection });
    }
    Ok(OutboundPeerConnection { reader, writer, introduction })
}

/// Checks that the peer has responded with the cluster version that this node requested.
fn check_version(requested: ClusterVersion, peer_version: ClusterVersion) -> Result<(), PeerProtocolError> {
    if peer_version < requested {
        return Err(VersionMismatchError::TooOldThere { cluster: requested }.into());
    }
    if peer_version > requested {
        return Err(VersionMismatchError::TooOldHere { cluster: peer_version }.into());
    }
    Ok(())
}

/// Checks that the member that has responded is `node`, and has `incarnation` if one is expected.
fn check_identity(actual: MemberId, node: NodeId, incarnation: Option<Incarnation>) -> Result<(), HandshakeRejection> {
    if actual.node != node {
        return Err(HandshakeRejection::WrongNode { asked: node, here: actual.node });
    }
    if let Some(incarnation) = incarnation
        && incarnation != actual.incarnation
    {
        return Err(HandshakeRejection::AnotherIncarnation { asked: MemberId { node, incarnation }, here: actual });
    }
    Ok(())
}

/// Connects to the first of the host's IP addresses that responds (Happy Eyeballs, RFC 8305). The next address is tried
/// when an attempt fails or is slow. If all fail, returns the first error, because the resolver sorts unreachable
/// addresses last.
async fn connect_tcp(address: &HostAndPort) -> Result<TcpStream, DialError> {
    let mut untried = resolve(address).await?.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut first_error = None;
    while untried.len() > 0 || !attempts.is_empty() {
        if let Some(socket_addr) = untried.next() {
            attempts.push(net::connect(socket_addr));
        }
        tokio::select! {
            Some(result) = attempts.next() => match result {
                Ok(stream) => return Ok(stream),
                Err(error) => first_error = first_error.or(Some(error)),
            },
            () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
    let error = first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into());
    Err(match error.kind() {
        io::ErrorKind::ConnectionRefused => DialError::Refused { address: address.clone() },
        _ => DialError::Wire { address: address.clone(), error: error.into() },
    })
}

/// Checks whether `address` accepts TCP connections, without sending any data.
pub async fn probe(address: &HostAndPort, timeout: Duration) -> PortProbeOutcome {
    let Ok(connected) = tokio::time::timeout(timeout, connect_tcp(address)).await else {
        return PortProbeOutcome::NoResponse;
    };
    match connected {
        Ok(_) => PortProbeOutcome::Connected,
        Err(DialError::Refused { .. }) => PortProbeOutcome::Refused,
        Err(_) => PortProbeOutcome::NoResponse,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_identity_is_reported_as_expected_and_found() {
        let here = MemberId::from(2);
        let wrong_node = HandshakeRejection::WrongNode { asked: NodeId(3), here: NodeId(2) };
        assert_eq!(check_identity(here, NodeId(3), None), Err(wrong_node));
        let asked = MemberId { incarnation: Incarnation(7), ..here };
        let replaced = HandshakeRejection::AnotherIncarnation { asked, here };
        assert_eq!(check_identity(here, asked.node, Some(asked.incarnation)), Err(replaced));
    }
}
