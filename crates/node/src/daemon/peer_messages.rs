//! Dispatches peer messages to the actor. Raft RPCs bypass the actor's mailbox and go directly to Raft.

use std::io;
use std::net::{IpAddr, TcpListener};
use std::sync::Arc;

use futures::future::BoxFuture;
use image_cloud_base::time;
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::message_summary::Endpoint;
use image_cloud_protocol::peer_frame::PeerHeartbeat;
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};

use crate::actor::node_core::NodeCoreEvent;
use crate::actor::{GetSyncState, HeartbeatReceived};
use crate::console::log_message;
use crate::pause;
use crate::services::{Node, SharedKeys};
use crate::transport::FailureGate;
use crate::transport::listener::{self, PeerListenerConfig, PeerMessageHandler};

/// Serves the node protocol for a node.
#[derive(Clone)]
pub struct PeerServer {
    pub node: Arc<Node>,
    pub config: PeerListenerConfig,
    pub gate: FailureGate,
}

impl PeerServer {
    /// Returns the task that accepts connections. `discovery_host` is `None` for a socket on the node's own address.
    /// For an additional socket that `discovery.rs` opens, it is that socket's IP address.
    pub fn serve(&self, socket: TcpListener, discovery_host: Option<IpAddr>) -> io::Result<BoxFuture<'static, ()>> {
        socket.set_nonblocking(true)?;
        let PeerServer { node, config, gate } = self.clone();
        let faults = node.faults.clone();
        let handler = Arc::new(InboundPeerHandler { node, discovery_host });
        let socket = tokio::net::TcpListener::from_std(socket)?;
        Ok(Box::pin(listener::serve(socket, config, gate, faults, handler)))
    }
}

pub(super) struct InboundPeerHandler {
    pub node: Arc<Node>,
    pub discovery_host: Option<IpAddr>,
}

impl InboundPeerHandler {
    /// Logs a message dropped because the actor's mailbox is full. Dropping is safe: senders already retry to tolerate
    /// network loss.
    fn log_dropped(&self, description: &str) {
        // After the process was paused, the queued messages arrive in a burst. The pause has its own warning.
        if pause::observe().is_draining() {
            return;
        }
        log::warn!(
            "node {}: dropped {description}, because too many messages arrived at once",
            self.node.shared.node()
        );
    }
}

impl PeerMessageHandler for InboundPeerHandler {
    fn heartbeat(&self, received: PeerHeartbeat) {
        let member = received.heartbeat.member;
        // If another computer reaches this node at an additional address, tell discovery to move the node there.
        if self.discovery_host.is_some() && self.node.join.remote_members().contains(&member) {
            self.node.shared.reachability.reached_address.send_replace(self.discovery_host);
        }
        self.node.peers.record_heartbeat(member);
        if let Some(bytes) = received.report.and_then(|report| report.disk_headroom_bytes) {
            self.node.raft.record_disk_headroom(member, bytes);
        }
        if self.node.actor.try_send(HeartbeatReceived { received, at: time::now() }).is_err() {
            self.log_dropped("a heartbeat");
        }
    }

    fn connected(&self, member: MemberId, source: IpAddr) {
        self.node.peers.record_source(member, source);
    }

    fn closed(&self, member: MemberId) {
        if self.node.actor.try_send(NodeCoreEvent::Disconnected(member)).is_err() {
            self.log_dropped("a disconnect notification");
        }
    }

    fn election(&self, from: MemberId, message: ElectionMessage) {
        if self.node.actor.try_send(NodeCoreEvent::Message { from, message }).is_err() {
            self.log_dropped("an election message");
        }
    }

    async fn state_sync(&self, request: StateSync) -> StateSyncResponse {
        let node = self.node.shared.node();
        let peer = request.node;
        log_message(node, Endpoint::Node(peer), Endpoint::Node(node), &request);
        match self.node.actor.send(GetSyncState).await {
            Ok(response) => {
                log_message(node, Endpoint::Node(node), Endpoint::Node(peer), &response);
                response
            }
            // The node is stopping. Send no response and let the peer time out.
            Err(_) => std::future::pending().await,
        }
    }

    async fn change(&self, request: Vec<u8>) -> Vec<u8> {
        self.node.membership.clone().handle_forwarded_change(&request).await
    }

    async fn raft(&self, from: MemberId, request: Vec<u8>) -> Vec<u8> {
        self.node.raft.receive(from, request).await
    }

    /// The wire format groups the requests for secrets with those for blobs.
    async fn blob_request(&self, from: MemberId, request: BlobRequest) -> BlobResponse {
        let Node { blobs, key_sync, token_sync, .. } = &*self.node;
        match request {
            BlobRequest::Take(blob) => blobs.fetch_upload(from, blob).await,
            BlobRequest::Piece { file, from: offset } => blobs.read_chunk(file, offset).await,
            BlobRequest::Pieces(requests) => BlobResponse::Pieces(blobs.read_chunks(requests).await),
            BlobRequest::Keys { current } => match key_sync.share_keys(from, current).await {
                Some(SharedKeys { current, old, .. }) => BlobResponse::Keys { current, old },
                None => BlobResponse::Missing,
            },
            BlobRequest::KeysAndRetirements { current } => match key_sync.share_keys(from, current).await {
                Some(SharedKeys { current, old, retirements }) => {
                    BlobResponse::KeysAndRetirements { current, old, retirements }
                }
                None => BlobResponse::Missing,
            },
            BlobRequest::AdminToken => {
                token_sync.share_token(from).await.map_or(BlobResponse::Missing, BlobResponse::AdminToken)
            }
        }
    }
}
