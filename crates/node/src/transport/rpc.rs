//! A persistent request/response connection to one peer, opened either eagerly or on first use.
//!
//! One task owns the connection. It writes the frames from a queue, and passes each response to its *waiter*: the
//! caller that waits for the response with that request ID. If the connection is lost, all waiters receive an error.
//!
//! The [`FailureGate`] is closed while this node simulates a failure, and a link is *cut* during a simulated partition.
//! In both cases, frames are dropped.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::protocol::codec::{CodecError, MAX_MESSAGE_BYTES};
use image_cloud_base::protocol::peer_frame::{PeerWireFrame, max_transfer_time};
use image_cloud_core::pause_detector::Arrival;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use crate::pause;
use crate::transport::connector::PeerConnector;
use crate::transport::dial::OutboundPeerConnection;
use crate::transport::failure_gate::FailureGate;
use crate::transport::faults::FaultInjector;
use crate::transport::framing::{PeerProtocolError, write_with_timeout};

/// Maximum number of messages queued per connection.
pub(crate) const SEND_QUEUE_CAPACITY: usize = 64;

/// Write timeout for a frame delayed by fault injection, on top of its transfer time.
const DELAYED_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// A message that was not delivered or a request that received no response. The peer may still have received it, except
/// in the case of `UnknownNode`, `Busy` and `TooLong`.
#[derive(Debug, Error)]
pub enum RpcError {
    /// The node is not a member or, before the first membership, not in the configuration.
    #[error("no such node in the cluster")]
    UnknownNode,
    #[error("send queue is full ({SEND_QUEUE_CAPACITY} messages)")]
    Busy,
    /// There is no connection, or it closed before the response arrived.
    #[error("not connected: {0}")]
    Unreachable(String),
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The message exceeds the frame size limit.
    #[error(transparent)]
    TooLong(#[from] CodecError),
    #[error("response type does not match the request")]
    WrongAnswer,
}

/// A frame queued for the peer. For a request, `waiter` holds its ID and response channel.
#[derive(Debug)]
pub(crate) struct OutgoingFrame {
    pub frame: Vec<u8>,
    pub waiter: Option<(u64, ResponseSender)>,
    pub timeout: Duration,
    /// If the frame forwards a client's request, when that request arrived at this node.
    pub forwarded: Option<Arrival>,
}

/// Delivers the response to a waiter, or the reason why there is none.
pub(crate) type ResponseSender = oneshot::Sender<Result<PeerWireFrame, String>>;

/// Runs until the sender of `queue` is dropped.
pub(crate) async fn run(mut connector: PeerConnector, gate: FailureGate, mut queue: mpsc::Receiver<OutgoingFrame>) {
    let mut connection: Option<OutboundPeerConnection> = None;
    let mut waiters: BTreeMap<u64, ResponseSender> = BTreeMap::new();
    let mut injector = connector.fault_injector();
    // Set when fault injection drops a request or response. Real TCP would retransmit it or close the connection, so
    // close the connection once the fault is healed.
    let mut has_dropped_frames = false;
    loop {
        // Connections used by elections and by a new leader are opened eagerly, to keep handshakes out of the failover
        // path.
        let needs_reconnect = connection.is_none() && connector.purpose.is_preconnected();
        // Each branch returns a reason if the connection must be closed.
        let close_reason = tokio::select! {
            // Wait for the backoff to end, and for a permit that limits the concurrent handshakes.
            _permit = connector.wait_for_turn(&gate), if needs_reconnect => {
                if !gate.is_closed() {
                    connection = connector.connect().await.ok();
                }
                None
            }
            outgoing = queue.recv() => {
                let Some(outgoing) = outgoing else { return };
                let is_request = outgoing.waiter.is_some();
                if is_request && connector.faults.is_outbound_cut(connector.peer_id) {
                    // `send` drops this request, but keeps its waiter.
                    has_dropped_frames = true;
                }
                send(&mut connector, &gate, &mut injector, &mut connection, &mut waiters, outgoing).await
            }
            () = connector.faults.wait_until_healed(&gate, connector.peer_id), if has_dropped_frames => {
                Some("messages were lost".to_owned())
            }
            () = connector.wait_until_unreachable(), if connection.is_some() => {
                Some("the peer is unreachable".to_owned())
            }
            delayed = injector.next_delayed() => match &mut connection {
                Some(connection) if !gate.is_closed() => {
                    write(connection, &delayed, DELAYED_WRITE_TIMEOUT + max_transfer_time(delayed.len())).await
                },
                _ => None,
            },
            response = read_response(&mut connection) => {
                if gate.is_closed() || connector.faults.is_inbound_cut(connector.peer_id) {
                    // `deliver_response` drops this response.
                    has_dropped_frames = true;
                }
                deliver_response(&connector, &gate, &mut waiters, response)
            }
        };
        if let Some(reason) = close_reason {
            has_dropped_frames = false;
            connection = None;
            injector.clear();
            fail_all(&mut waiters, &reason);
        }
    }
}

/// Reads the next frame from the peer. Never resolves while disconnected.
async fn read_response(
    connection: &mut Option<OutboundPeerConnection>,
) -> Result<Option<PeerWireFrame>, PeerProtocolError> {
    match connection {
        Some(connection) => connection.reader.message(MAX_MESSAGE_BYTES).await,
        None => std::future::pending().await,
    }
}

/// Sends a frame, unless fault injection delays or drops it. Returns the reason if the connection was lost.
async fn send(
    connector: &mut PeerConnector,
    gate: &FailureGate,
    injector: &mut FaultInjector,
    connection: &mut Option<OutboundPeerConnection>,
    waiters: &mut BTreeMap<u64, ResponseSender>,
    outgoing: OutgoingFrame,
) -> Option<String> {
    // Forget the callers that have stopped waiting, e.g. after a timeout.
    waiters.retain(|_, waiter| !waiter.is_closed());
    let is_abandoned = outgoing.waiter.as_ref().is_some_and(|(_, waiter)| waiter.is_closed());
    if gate.is_closed() || is_abandoned {
        return None;
    }
    if connector.faults.is_outbound_cut(connector.peer_id) {
        // Let the caller time out, as it would if the response were lost.
        if let Some((id, waiter)) = outgoing.waiter {
            waiters.insert(id, waiter);
        }
        return None;
    }

    if connection.is_none() {
        if !connector.may_connect() {
            fail_request(outgoing, "backing off after a failed connection attempt");
            return None;
        }
        match connector.connect().await {
            Ok(new_connection) => *connection = Some(new_connection),
            Err(error) => {
                fail_request(outgoing, &error.to_string());
                return None;
            }
        }
    }
    let Some(connection) = connection else { return None };

    // If this process was suspended after a client's request arrived, the request is outdated and must not be executed.
    // The leader rejects such a request only on a connection from before the suspension (`peer_pauses.rs`). This
    // connection may be newer, so the sender checks too.
    if let Some(arrival) = outgoing.forwarded
        && pause::observe().has_paused_since(arrival)
    {
        fail_request(outgoing, "this node was paused before it sent the request");
        return None;
    }
    if let Some((id, waiter)) = outgoing.waiter {
        waiters.insert(id, waiter);
    }
    match injector.submit(outgoing.frame) {
        Some(frame) => write(connection, &frame, outgoing.timeout).await,
        // The frame was delayed or dropped, and the connection stays open.
        None => None,
    }
}

/// Writes a frame. Returns the reason if the connection was lost.
async fn write(connection: &mut OutboundPeerConnection, frame: &[u8], timeout: Duration) -> Option<String> {
    match write_with_timeout(&mut connection.writer, frame, timeout).await {
        Ok(()) => None,
        Err(error) => Some(error.to_string()),
    }
}

fn fail_request(outgoing: OutgoingFrame, reason: &str) {
    if let Some((_, waiter)) = outgoing.waiter {
        // The caller may have timed out and dropped the receiver.
        let _ = waiter.send(Err(reason.to_owned()));
    }
}

/// Routes a response to the waiting caller. Returns the reason if the connection was lost.
fn deliver_response(
    connector: &PeerConnector,
    gate: &FailureGate,
    waiters: &mut BTreeMap<u64, ResponseSender>,
    response: Result<Option<PeerWireFrame>, PeerProtocolError>,
) -> Option<String> {
    let frame = match response {
        Ok(Some(frame)) => frame,
        Ok(None) => return Some("the peer closed the connection".to_owned()),
        Err(error) => return Some(error.to_string()),
    };
    if connector.faults.is_inbound_cut(connector.peer_id) {
        // The waiter stays until it times out, or until the link heals and `run` closes the connection.
        return None;
    }
    let id = match &frame {
        PeerWireFrame::StateSyncResponse { id, .. }
        | PeerWireFrame::RaftResponse { id, .. }
        | PeerWireFrame::ChangeResponse { id, .. }
        | PeerWireFrame::KeptResponse { id, .. } => id,
        _ => return Some("the peer sent a frame that is not a response".to_owned()),
    };
    let waiter = waiters.remove(id);
    if let Some(waiter) = waiter
        && !gate.is_closed()
    {
        let _ = waiter.send(Ok(frame));
    }
    None
}

fn fail_all(waiters: &mut BTreeMap<u64, ResponseSender>, reason: &str) {
    for (_, waiter) in std::mem::take(waiters) {
        let _ = waiter.send(Err(reason.to_owned()));
    }
}
