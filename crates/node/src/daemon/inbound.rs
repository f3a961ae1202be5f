//! Dispatches peer messages to the actor. Raft RPCs bypass the actor's mailbox and go directly to Raft.

use std::sync::Arc;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::blobs::{KeptRequest, KeptResponse};
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_base::time;

use crate::actor::{ElectionArrived, HeartbeatArrived, PeerClosed, SyncAsked};
use crate::services::Node;
use crate::transport::listener::Inbound;

pub struct InboundHandler(pub Arc<Node>);

impl InboundHandler {
    /// Logs a message dropped because the actor's mailbox is full. Dropping is safe: senders already retry to tolerate
    /// network loss.
    fn dropped(&self, what: &str) {
        log::warn!("node {}: overloaded, {what} is dropped", self.0.shared.node());
    }
}

impl Inbound for InboundHandler {
    fn heartbeat(&self, heartbeat: Heartbeat) {
        if self.0.actor.try_send(HeartbeatArrived { heartbeat, at: time::now() }).is_err() {
            self.dropped("a heartbeat");
        }
    }

    fn closed(&self, member: MemberId) {
        if self.0.actor.try_send(PeerClosed(member)).is_err() {
            self.dropped("the end of a connection");
        }
    }

    fn election(&self, from: MemberId, message: ElectionMessage) {
        if self.0.actor.try_send(ElectionArrived { from, message }).is_err() {
            self.dropped("an election message");
        }
    }

    async fn state_sync(&self, request: StateSync) -> StateSyncResponse {
        match self.0.actor.send(SyncAsked(request)).await {
            Ok(response) => response,
            // The node is stopping. Send no response and let the peer time out.
            Err(_) => std::future::pending().await,
        }
    }

    async fn change(&self, request: Vec<u8>) -> Vec<u8> {
        self.0.membership.clone().change_for_peer(&request).await
    }

    async fn raft(&self, from: MemberId, request: Vec<u8>) -> Vec<u8> {
        self.0.ledger.raft.receive(from, request).await
    }

    async fn kept(&self, from: MemberId, request: KeptRequest) -> KeptResponse {
        self.0.kept.answer(from, request).await
    }
}
