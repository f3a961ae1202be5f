//! Connects the executor to a real node's runtime and network.

use std::time::Duration;

use actix::{AsyncContext, Context};
use futures::future::BoxFuture;
use image_cloud_base::task::spawn;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::message_summary::Endpoint::Node;
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};

use super::NodeActor;
use super::executor::NodeHost;
use super::node_core::NodeCoreEvent;
use crate::console::log_message;
use crate::raft::handle::RaftGroup;
use crate::raft::types::Tokio;

pub(super) struct ActorHost<'a> {
    pub actor: &'a NodeActor,
    pub context: &'a Context<NodeActor>,
}

impl NodeHost for ActorHost<'_> {
    type Runtime = Tokio;

    fn raft(&self) -> &RaftGroup<Tokio> {
        self.actor.raft.group()
    }

    fn spawn(&self, task: BoxFuture<'static, Option<NodeCoreEvent>>) {
        let mailbox = self.context.address();
        spawn(async move {
            if let Some(event) = task.await {
                // A closed mailbox means that the node is already stopping.
                let _ = mailbox.send(event).await;
            }
        });
    }

    fn send(&self, to: NodeId, message: ElectionMessage) {
        let node = self.actor.shared.node();
        let metric_label = match message {
            ElectionMessage::LoadQuery { .. } => "load_query",
            ElectionMessage::LoadResponse { .. } => "load_response",
            ElectionMessage::Election { .. } => "election",
            ElectionMessage::Ok { .. } => "ok",
            ElectionMessage::Coordinator { .. } => "coordinator",
            ElectionMessage::Transferring { .. } => "handing_over",
        };
        self.raft().votes().count_sent(metric_label);
        if let Err(error) = self.actor.peers.election(to, message) {
            verbose!("node {node}: dropped a message to node {to}: {error}");
        }
    }

    fn probe(&self, node: NodeId, timeout: Duration) -> BoxFuture<'static, PortProbeOutcome> {
        let peers = self.actor.peers.clone();
        Box::pin(async move { peers.probe(node, timeout).await })
    }

    fn sync_state(
        &self,
        peer: NodeId,
        request: StateSync,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<StateSyncResponse>> {
        let peers = self.actor.peers.clone();
        let node = request.node;
        log_message(node, Node(node), Node(peer), &request);
        Box::pin(async move {
            match peers.state_sync(peer, request, timeout).await {
                Ok(response) => {
                    log_message(node, Node(peer), Node(node), &response);
                    Some(response)
                }
                Err(error) => {
                    verbose!("node {node}: StateSync request to node {peer} failed: {error}");
                    None
                }
            }
        })
    }

    fn addresses(&self, member: MemberId) -> Option<MemberAddresses> {
        if member == self.actor.shared.member {
            let own_addresses = self.actor.shared.addresses.clone();
            return Some(own_addresses);
        }
        // The peer with this node ID may be a different member, e.g. a replacement.
        let (peer, addresses) = self.actor.peers.peer_identity(member.node)?;
        if peer == member { Some(addresses) } else { None }
    }

    fn set_muted(&self, is_muted: bool) {
        self.actor.peers.set_muted(is_muted);
    }

    fn set_failed(&self, is_failed: bool) {
        if is_failed { self.actor.gate.close() } else { self.actor.gate.open() }
    }
}
