//! Opens a connection to a peer: TCP, TLS, preamble, hello, and verification of the peer's identity.
//!
//! Replication connections are opened before a node becomes leader and stay idle until then. If the peer's host has
//! disappeared in the meantime, the connection closes after 2 s without an acknowledgment.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::frame::{self, HELLO_LIMIT_BYTES, Hello, OtherLevel, Purpose, Refusal, Welcome};
use image_cloud_base::protocol::membership::Introduction;
use image_cloud_core::failure_detector::ProbeOutcome;
use rustix::net::sockopt;
use thiserror::Error;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::TcpStream;

use crate::transport::dns::{NoAddress, resolve, unanswered};
use crate::transport::framing::{FrameReader, WireError, encode_frame, write_within};
use crate::transport::tls::{NodeTls, PeerStream};

/// A failed connection attempt.
#[derive(Debug, Error)]
pub enum DialError {
    #[error(transparent)]
    NoAddress(#[from] NoAddress),
    #[error("{address} refuses connections: no node runs there")]
    Refused { address: Address },
    #[error("{address} did not answer within {} ms", .limit.as_millis())]
    Silent { address: Address, limit: Duration },
    #[error("{address}: {refusal}")]
    Unwelcome { address: Address, refusal: Refusal },
    #[error("{address}: {error}")]
    Wire { address: Address, error: WireError },
}

impl DialError {
    /// Returns whether the error needs operator action, such as fixing the configuration or upgrading a binary.
    pub fn is_misconfiguration(&self) -> bool {
        match self {
            // Both resolve once the membership has reached all nodes.
            DialError::Unwelcome {
                refusal: Refusal::NotAMember { .. } | Refusal::AnotherIncarnation { .. }, ..
            } => false,
            DialError::NoAddress(_) | DialError::Unwelcome { .. } => true,
            DialError::Wire { error, .. } => {
                matches!(error, WireError::Foreign(_) | WireError::OtherLevel(_) | WireError::Tls(_))
            }
            DialError::Refused { .. } | DialError::Silent { .. } => false,
        }
    }
}

/// A connection that has completed the handshake.
#[derive(Debug)]
pub struct Connection {
    pub reader: FrameReader<ReadHalf<PeerStream>>,
    pub writer: WriteHalf<PeerStream>,
    /// The peer's identity, addresses and log position from the handshake.
    pub introduction: Introduction,
}

/// The node to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub node: NodeId,
    /// The expected incarnation; `None` accepts any.
    pub incarnation: Option<Incarnation>,
    /// The peer's node protocol address.
    pub address: Address,
    /// The cluster version to use on this connection.
    pub level: Level,
}

/// Time to wait for a connection attempt before also trying the host's next IP address.
const NEXT_PLACE: Duration = Duration::from_millis(250);

/// How long sent data may remain unacknowledged before the connection is closed. By default, TCP would keep a
/// connection broken by a power loss or a firewall open for many minutes, and after a long partition its backoff would
/// delay the next retransmission by as long as the partition lasted.
const UNHEARD_MS: u32 = 2_000;

/// Connects and completes the handshake within `timeout`.
///
/// `log_position` resolves to this node's current term and last log position. It must be polled only after the TLS
/// handshake: see [`Confirmed::refusal`](image_cloud_core::membership::connection_policy::Confirmed::refusal).
pub async fn dial(
    tls: &NodeTls,
    me: MemberId,
    to: Target,
    purpose: Purpose,
    limit: Duration,
    end: impl Future<Output = (Term, LogPosition)>,
) -> Result<Connection, DialError> {
    let address = to.address.clone();
    match tokio::time::timeout(limit, greet(tls, me, to, purpose, limit, end)).await {
        Ok(result) => result,
        Err(_) => Err(unanswered(&address).map_or(DialError::Silent { address, limit }, DialError::NoAddress)),
    }
}

async fn greet(
    tls: &NodeTls,
    me: MemberId,
    to: Target,
    purpose: Purpose,
    limit: Duration,
    end: impl Future<Output = (Term, LogPosition)>,
) -> Result<Connection, DialError> {
    let Target { node, incarnation, address, level } = to;
    let wire = |error: WireError| DialError::Wire { address: address.clone(), error };
    let stream = connect(&address).await?;
    stream.set_nodelay(true).map_err(|error| wire(error.into()))?;
    sockopt::set_tcp_user_timeout(&stream, UNHEARD_MS).map_err(|error| wire(io::Error::from(error).into()))?;
    let stream = tls.connect(node, stream).await.map_err(|error| wire(error.into()))?;
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = FrameReader::new(reader);

    let mut opening = frame::preamble(level).to_vec();
    let (term, last_log) = end.await;
    let hello = Hello { member: me, to: node, incarnation, purpose, term, last_log };
    opening.extend(encode_frame(&hello).map_err(|error| wire(error.into()))?);
    write_within(&mut writer, &opening, limit).await.map_err(|error| wire(error.into()))?;
    match reader.preamble().await.map_err(wire)? {
        None => return Err(wire(WireError::Truncated)),
        Some(theirs) if theirs == level => {}
        Some(theirs) if theirs < level => return Err(wire(OtherLevel::TooOldThere { cluster: level }.into())),
        Some(cluster) => return Err(wire(OtherLevel::TooOldHere { cluster }.into())),
    }
    match reader.message(HELLO_LIMIT_BYTES).await.map_err(wire)? {
        Some(Welcome::Accepted(introduction)) => {
            let here = introduction.member;
            let asked = incarnation.map(|incarnation| MemberId { node, incarnation });
            match asked.filter(|asked| *asked != here) {
                _ if here.node != node => {
                    Err(DialError::Unwelcome { address, refusal: Refusal::WrongNode { asked: node, here: here.node } })
                }
                Some(asked) => {
                    Err(DialError::Unwelcome { address, refusal: Refusal::AnotherIncarnation { asked, here } })
                }
                None => Ok(Connection { reader, writer, introduction }),
            }
        }
        Some(Welcome::Refused(refusal)) => Err(DialError::Unwelcome { address, refusal }),
        None => Err(wire(WireError::Truncated)),
    }
}

/// Connects to the first of the host's IP addresses that responds (Happy Eyeballs, RFC 8305). The next address is tried
/// when an attempt fails or is slow. If all fail, returns the first error, because the resolver sorts unreachable
/// addresses last.
async fn connect(address: &Address) -> Result<TcpStream, DialError> {
    let mut places = resolve(address).await?.into_iter();
    let (mut attempts, mut failed) = (FuturesUnordered::new(), None);
    loop {
        match places.next() {
            Some(place) => attempts.push(TcpStream::connect(place)),
            None if attempts.is_empty() => break,
            None => {}
        }
        tokio::select! {
            Some(outcome) = attempts.next() => match outcome {
                Ok(stream) => return Ok(stream),
                Err(error) => failed = failed.or(Some(error)),
            },
            () = tokio::time::sleep(NEXT_PLACE), if places.len() > 0 => {}
        }
    }
    let error = failed.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into());
    Err(match error.kind() {
        io::ErrorKind::ConnectionRefused => DialError::Refused { address: address.clone() },
        _ => DialError::Wire { address: address.clone(), error: error.into() },
    })
}

/// Checks whether `address` accepts TCP connections, without sending any data.
pub async fn probe(address: &Address, limit: Duration) -> ProbeOutcome {
    match tokio::time::timeout(limit, connect(address)).await {
        Ok(Ok(_)) => ProbeOutcome::Connected,
        Ok(Err(DialError::Refused { .. })) => ProbeOutcome::Refused,
        Ok(Err(_)) | Err(_) => ProbeOutcome::NoAnswer,
    }
}
