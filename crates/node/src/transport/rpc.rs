//! A persistent request/response connection to one peer, opened either eagerly or on first use.
//!
//! One task owns the connection. It writes the frames from a queue, and passes each response to its *waiter*: the
//! caller that waits for the response with that request ID. If the connection is lost, all waiters receive an error.
//!
//! The [`FailureGate`] is closed while this node simulates a failure, and a link is *cut* during a simulated partition.
//! In both cases, frames are dropped.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_core::pause_detector::Arrival;
use image_cloud_protocol::codec::{CodecError, MAX_MESSAGE_BYTES};
use image_cloud_protocol::peer_frame::{PeerWireFrame, max_transfer_time};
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
    UnexpectedResponse,
}

/// A frame queued for the peer. For a request, `waiter` holds its ID and response channel.
#[derive(Debug)]
pub(crate) struct OutgoingFrame {
    pub frame: Vec<u8>,
    pub waiter: Option<(u64, ResponseSender)>,
    pub timeout: Duration,
    /// If the frame forwards a client's request, when that request arrived at this node.
    pub client_request_arrival: Option<Arrival>,
}

/// Delivers the response to a waiter, or the reason why there is none.
pub(crate) type ResponseSender = oneshot::Sender<Result<PeerWireFrame, String>>;

/// The connection and everything in flight on it. All of this is reset when the connection closes.
struct ConnectionState {
    injector: FaultInjector,
    /// The waiters by request ID.
    waiters: BTreeMap<u64, ResponseSender>,
    connection: Option<OutboundPeerConnection>,
    /// Whether a simulated fault has dropped a request or response. Real TCP would retransmit the frame or close the
    /// connection, so `run` closes the connection once the fault is healed.
    has_dropped_frames: bool,
}

/// What to do with the connection after an event.
enum NextStep {
    Continue,
    Close { reason: String },
}

/// Runs until the sender of `queue` is dropped.
pub(crate) async fn run(mut connector: PeerConnector, gate: FailureGate, mut queue: mpsc::Receiver<OutgoingFrame>) {
    let mut state = ConnectionState {
        injector: connector.fault_injector(),
        waiters: BTreeMap::new(),
        connection: None,
        has_dropped_frames: false,
    };
    loop {
        // Connections used by elections and by a new leader are opened eagerly, to keep handshakes out of the failover
        // path.
        let needs_reconnect = state.connection.is_none() && connector.purpose.is_preconnected();
        let next_step = tokio::select! {
            // Wait for the backoff to end, and for a permit that limits the concurrent handshakes.
            _permit = connector.wait_for_turn(&gate), if needs_reconnect => {
                if !gate.is_closed() {
                    state.connection = connector.connect().await.ok();
                }
                NextStep::Continue
            }
            outgoing = queue.recv() => {
                let Some(outgoing) = outgoing else { return };
                state.send(&mut connector, &gate, outgoing).await
            }
            () = connector.faults.wait_until_healed(&gate, connector.peer_id), if state.has_dropped_frames => {
                NextStep::Close { reason: "messages were lost".to_owned() }
            }
            () = connector.wait_until_unreachable(), if state.connection.is_some() => {
                NextStep::Close { reason: "the peer is unreachable".to_owned() }
            }
            delayed = state.injector.next_delayed() => match &mut state.connection {
                Some(connection) if !gate.is_closed() => {
                    let timeout = DELAYED_WRITE_TIMEOUT + max_transfer_time(delayed.len());
                    write(connection, &delayed, timeout).await
                }
                _ => NextStep::Continue,
            },
            response = read_response(&mut state.connection) => match response {
                Ok(Some(frame)) => state.deliver_response(&connector, &gate, frame),
                Ok(None) => NextStep::Close { reason: "the peer closed the connection".to_owned() },
                Err(error) => NextStep::Close { reason: error.to_string() },
            },
        };
        if let NextStep::Close { reason } = next_step {
            state.close(&reason);
        }
    }
}

impl ConnectionState {
    /// Sends a frame, connecting first if necessary. Fault injection may delay or drop the frame.
    async fn send(&mut self, connector: &mut PeerConnector, gate: &FailureGate, outgoing: OutgoingFrame) -> NextStep {
        // Forget the callers that have stopped waiting, e.g. after a timeout.
        self.waiters.retain(|_, waiter| !waiter.is_closed());
        if connector.faults.is_outbound_cut(connector.peer_id) {
            self.drop_on_cut_link(gate, outgoing);
            return NextStep::Continue;
        }
        let is_abandoned = outgoing.waiter.as_ref().is_some_and(|(_, waiter)| waiter.is_closed());
        if gate.is_closed() || is_abandoned {
            return NextStep::Continue;
        }

        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => match connect_unless_backing_off(connector).await {
                Ok(connection) => self.connection.insert(connection),
                Err(reason) => {
                    fail_request(outgoing, &reason);
                    return NextStep::Continue;
                }
            },
        };

        // If this process was paused (suspended) after a client's request arrived, the client may have completed the
        // request elsewhere, so forwarding it could apply it twice. The leader catches that only on a connection from
        // before the pause (`peer_pauses.rs`). This connection may be newer, so check here too.
        if let Some(arrival) = outgoing.client_request_arrival
            && pause::observe().has_paused_since(arrival)
        {
            fail_request(outgoing, "this node was paused before it sent the request");
            return NextStep::Continue;
        }
        if let Some((id, waiter)) = outgoing.waiter {
            self.waiters.insert(id, waiter);
        }
        match self.injector.submit(outgoing.frame) {
            Some(frame) => write(connection, &frame, outgoing.timeout).await,
            // The injector has delayed or dropped the frame.
            None => NextStep::Continue,
        }
    }

    /// Drops an outgoing frame. The caller of a request keeps waiting, as it would in a real partition.
    fn drop_on_cut_link(&mut self, gate: &FailureGate, outgoing: OutgoingFrame) {
        let Some((id, waiter)) = outgoing.waiter else { return };
        self.has_dropped_frames = true;
        let is_abandoned = waiter.is_closed();
        if gate.is_closed() || is_abandoned {
            return;
        }
        self.waiters.insert(id, waiter);
    }

    /// Passes a response to its waiter, unless a simulated fault drops the response.
    fn deliver_response(&mut self, connector: &PeerConnector, gate: &FailureGate, frame: PeerWireFrame) -> NextStep {
        if connector.faults.is_inbound_cut(connector.peer_id) {
            // The waiter stays until it times out, or until the link heals and `run` closes the connection.
            self.has_dropped_frames = true;
            return NextStep::Continue;
        }
        let id = match &frame {
            PeerWireFrame::StateSyncResponse { id, .. }
            | PeerWireFrame::RaftResponse { id, .. }
            | PeerWireFrame::ChangeResponse { id, .. }
            | PeerWireFrame::BlobResponse { id, .. } => id,
            _ => return NextStep::Close { reason: "the peer sent a frame that is not a response".to_owned() },
        };
        let waiter = self.waiters.remove(id);
        if gate.is_closed() {
            self.has_dropped_frames = true;
        } else if let Some(waiter) = waiter {
            let _ = waiter.send(Ok(frame));
        }
        NextStep::Continue
    }

    /// Closes the connection, and fails all waiters with `reason`.
    fn close(&mut self, reason: &str) {
        self.has_dropped_frames = false;
        self.connection = None;
        self.injector.clear();
        for (_, waiter) in std::mem::take(&mut self.waiters) {
            let _ = waiter.send(Err(reason.to_owned()));
        }
    }
}

async fn connect_unless_backing_off(connector: &mut PeerConnector) -> Result<OutboundPeerConnection, String> {
    if !connector.may_connect() {
        return Err("backing off after a failed connection attempt".to_owned());
    }
    connector.connect().await.map_err(|error| error.to_string())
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

async fn write(connection: &mut OutboundPeerConnection, frame: &[u8], timeout: Duration) -> NextStep {
    match write_with_timeout(&mut connection.writer, frame, timeout).await {
        Ok(()) => NextStep::Continue,
        Err(error) => NextStep::Close { reason: error.to_string() },
    }
}

fn fail_request(outgoing: OutgoingFrame, reason: &str) {
    if let Some((_, waiter)) = outgoing.waiter {
        // The caller may have timed out and dropped the receiver.
        let _ = waiter.send(Err(reason.to_owned()));
    }
}
