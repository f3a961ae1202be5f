//! An accepted connection: passes each frame to the handler, and writes the responses.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_core::pause_detector::Arrival;
use image_cloud_protocol::blobs::BlobRequest;
use image_cloud_protocol::codec::MAX_MESSAGE_BYTES;
use image_cloud_protocol::election::Heartbeat;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::peer_frame::{
    OpaqueBytes, PeerHandshakeRequest, PeerHeartbeat, PeerTrafficClass, PeerWireFrame,
};
use image_cloud_protocol::state_sync::StateSync;

use super::{ConnectionCloseReason, PeerFrameReader, PeerListener, PeerMessageHandler, PeerWriteHalf, WRITE_TIMEOUT};
use crate::pause;
use crate::transport::faults::FaultInjector;
use crate::transport::framing::{PeerProtocolError, encode_frame, write_with_timeout};
use crate::transport::is_forwarded_request;

/// Maximum number of requests handled concurrently per connection. Further requests stay in the socket buffer.
pub(super) const MAX_CONCURRENT_REQUESTS: usize = 16;

/// What became of a frame from the peer.
enum FrameOutcome {
    NoResponseNeeded,
    RequestAccepted { request: InboundPeerRequest, arrival: Arrival },
    RequestDropped,
    CloseConnection,
}

impl<I: PeerMessageHandler> PeerListener<I> {
    /// Reads frames and writes the responses, until the peer disconnects or this node must close the connection.
    pub(super) async fn serve_frames(
        &self,
        hello: &PeerHandshakeRequest,
        opened_at: Arrival,
        mut reader: PeerFrameReader,
        mut writer: PeerWriteHalf,
    ) -> Result<(), ConnectionCloseReason> {
        let peer = hello.member.node;
        let mut injector = FaultInjector::new(self.faults.clone(), peer);
        let mut running_requests = FuturesUnordered::new();
        // Whether a simulated fault has dropped a request or a response. The peer then waits in vain, so the connection
        // is closed once the fault is healed, which makes the peer retry.
        let mut has_dropped_frames = false;
        loop {
            let has_capacity = running_requests.len() < MAX_CONCURRENT_REQUESTS;
            tokio::select! {
                received = reader.message(MAX_MESSAGE_BYTES), if has_capacity => {
                    let Some(frame) = received? else { return Ok(()) };
                    match self.receive_frame(hello, opened_at, frame)? {
                        FrameOutcome::NoResponseNeeded => {}
                        FrameOutcome::RequestAccepted { request, arrival } => {
                            let response = self.handle_request(hello.member, request);
                            running_requests.push(pause::serve_request(arrival, response));
                        }
                        FrameOutcome::RequestDropped => has_dropped_frames = true,
                        FrameOutcome::CloseConnection => return Ok(()),
                    }
                }
                () = self.faults.wait_until_healed(&self.gate, peer), if has_dropped_frames => return Ok(()),
                Some(response) = running_requests.next() => {
                    if self.gate.is_closed() || self.faults.is_outbound_cut(peer) {
                        // The injector or `write_if_gate_is_open` is about to drop this response.
                        has_dropped_frames = true;
                    }
                    let frame = encode_frame(&response).map_err(PeerProtocolError::from)?;
                    drop(response);
                    if let Some(undelayed_frame) = injector.submit(frame) {
                        self.write_if_gate_is_open(&mut writer, &undelayed_frame).await?;
                    }
                }
                delayed_frame = injector.next_delayed() => {
                    self.write_if_gate_is_open(&mut writer, &delayed_frame).await?;
                }
            }
        }
    }

    async fn write_if_gate_is_open(&self, writer: &mut PeerWriteHalf, frame: &[u8]) -> Result<(), PeerProtocolError> {
        if self.gate.is_closed() {
            return Ok(());
        }
        write_with_timeout(writer, frame, WRITE_TIMEOUT).await.map_err(PeerProtocolError::from)
    }

    /// Dispatches a frame, unless a simulated fault or a pause prevents that. `opened_at` marks the start of the
    /// connection.
    fn receive_frame(
        &self,
        hello: &PeerHandshakeRequest,
        opened_at: Arrival,
        frame: PeerWireFrame,
    ) -> Result<FrameOutcome, ConnectionCloseReason> {
        let peer = hello.member.node;
        if self.gate.is_closed() || self.faults.is_inbound_cut(peer) {
            return Ok(if is_request(&frame) { FrameOutcome::RequestDropped } else { FrameOutcome::NoResponseNeeded });
        }

        // Mark this moment, so that the handler can tell whether this node is paused before it executes the request.
        let arrival = pause::observe().fresh_arrival();

        // A follower's forwarded write may also have waited in the socket while either node was paused. Its client may
        // have completed it elsewhere by now, so executing it could apply it twice. Closing the connection is safe: if
        // the write is in fact recent, the follower or its client repeats it on a new connection.
        let has_paused_since_opened = self.peer_pauses.observe(peer).is_stale(opened_at);
        if has_paused_since_opened && is_forwarded_request(hello.purpose, &frame) {
            return Ok(FrameOutcome::CloseConnection);
        }

        match self.dispatch(hello, frame)? {
            Some(request) => Ok(FrameOutcome::RequestAccepted { request, arrival }),
            None => Ok(FrameOutcome::NoResponseNeeded),
        }
    }

    /// Passes a one-way message to the handler, or returns the request if the frame needs a response.
    fn dispatch(
        &self,
        hello: &PeerHandshakeRequest,
        frame: PeerWireFrame,
    ) -> Result<Option<InboundPeerRequest>, ConnectionCloseReason> {
        let purpose = hello.purpose;
        let deliver_heartbeat = |received: PeerHeartbeat| {
            check_heartbeat(hello, &received.heartbeat)?;
            self.handler.heartbeat(received);
            Ok(None)
        };
        // Each type of frame is allowed only on a connection with the matching purpose.
        match frame {
            PeerWireFrame::Heartbeat(heartbeat) => deliver_heartbeat(heartbeat.into()),
            PeerWireFrame::HeartbeatWithLoad(heartbeat, report) => {
                deliver_heartbeat(PeerHeartbeat { report: Some(report), ..heartbeat.into() })
            }
            PeerWireFrame::HeartbeatWithAcks(frame) => deliver_heartbeat(frame.into()),
            PeerWireFrame::Election(message) if purpose == PeerTrafficClass::Control => {
                self.handler.election(hello.member, message);
                Ok(None)
            }
            PeerWireFrame::StateSync { id, request } if purpose == PeerTrafficClass::Control => {
                Ok(Some(InboundPeerRequest::StateSync { id, request }))
            }
            PeerWireFrame::Change { id, request } if purpose == PeerTrafficClass::Control => {
                Ok(Some(InboundPeerRequest::MembershipChange { id, request: request.0 }))
            }
            PeerWireFrame::Raft { id, request } if matches!(purpose, PeerTrafficClass::Raft(_)) => {
                Ok(Some(InboundPeerRequest::Raft { id, request: request.0 }))
            }
            PeerWireFrame::Blob { id, request }
                if matches!(purpose, PeerTrafficClass::Blob | PeerTrafficClass::Pieces) =>
            {
                Ok(Some(InboundPeerRequest::Blob { id, request }))
            }
            frame => Err(ConnectionCloseReason::UnexpectedFrame { frame_type: frame_type(&frame), purpose }),
        }
    }

    async fn handle_request(&self, from: MemberId, request: InboundPeerRequest) -> PeerWireFrame {
        match request {
            InboundPeerRequest::StateSync { id, request } => {
                PeerWireFrame::StateSyncResponse { id, response: self.handler.state_sync(request).await }
            }
            InboundPeerRequest::MembershipChange { id, request } => {
                PeerWireFrame::ChangeResponse { id, response: OpaqueBytes(self.handler.change(request).await) }
            }
            InboundPeerRequest::Raft { id, request } => {
                PeerWireFrame::RaftResponse { id, response: OpaqueBytes(self.handler.raft(from, request).await) }
            }
            InboundPeerRequest::Blob { id, request } => {
                PeerWireFrame::BlobResponse { id, response: self.handler.blob_request(from, request).await }
            }
        }
    }
}

/// Checks that a heartbeat has arrived on the heartbeat connection of the member that it names.
fn check_heartbeat(hello: &PeerHandshakeRequest, heartbeat: &Heartbeat) -> Result<(), ConnectionCloseReason> {
    if hello.purpose != PeerTrafficClass::Heartbeat {
        return Err(ConnectionCloseReason::UnexpectedFrame { frame_type: "heartbeat", purpose: hello.purpose });
    }
    if heartbeat.member != hello.member {
        return Err(ConnectionCloseReason::IdentityMismatch { claimed: heartbeat.member, authenticated: hello.member });
    }
    Ok(())
}

enum InboundPeerRequest {
    StateSync { id: u64, request: StateSync },
    MembershipChange { id: u64, request: Vec<u8> },
    Raft { id: u64, request: Vec<u8> },
    Blob { id: u64, request: BlobRequest },
}

/// Returns whether the frame expects a response.
fn is_request(frame: &PeerWireFrame) -> bool {
    matches!(
        frame,
        PeerWireFrame::Raft { .. }
            | PeerWireFrame::StateSync { .. }
            | PeerWireFrame::Change { .. }
            | PeerWireFrame::Blob { .. }
    )
}

fn frame_type(frame: &PeerWireFrame) -> &'static str {
    match frame {
        PeerWireFrame::Heartbeat(_) | PeerWireFrame::HeartbeatWithLoad(..) | PeerWireFrame::HeartbeatWithAcks(_) => {
            "heartbeat"
        }
        PeerWireFrame::Election(_) => "election message",
        PeerWireFrame::StateSync { .. } => "state sync",
        PeerWireFrame::StateSyncResponse { .. } => "state sync response",
        PeerWireFrame::Raft { .. } => "Raft request",
        PeerWireFrame::RaftResponse { .. } => "Raft response",
        PeerWireFrame::Change { .. } => "membership change request",
        PeerWireFrame::ChangeResponse { .. } => "membership change response",
        PeerWireFrame::Blob { .. } => "blob request",
        PeerWireFrame::BlobResponse { .. } => "blob response",
    }
}
