//! Connects the node's executor to the simulated runtime and network.
//!
//! The executor carries out the effects that a node's core requests, through a [`NodeHost`]. A node is identified by
//! the `index` of its slot, which stands for one computer. The slot's `epoch` changes whenever its process exits, so an
//! epoch identifies one process.

use std::time::Duration;

use crate::runtime::SimRuntime;
use futures::future::BoxFuture;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_node::actor::executor::NodeHost;
use image_cloud_node::actor::node_core::{NodeCore, NodeCoreEvent};
use image_cloud_node::raft::handle::RaftGroup;
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::PeerTrafficClass;
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};
use openraft::AsyncRuntime;

use super::{SimCluster, now};
use crate::raft_cluster::{SimMessageBody, addresses_of, index_of};

/// One process of a simulated node.
pub(super) struct SimHost<'a> {
    pub cluster: &'a SimCluster,
    pub index: usize,
    pub epoch: u64,
    pub group: RaftGroup<SimRuntime>,
}

impl NodeHost for SimHost<'_> {
    type Runtime = SimRuntime;

    fn raft(&self) -> &RaftGroup<SimRuntime> {
        &self.group
    }

    fn spawn(&self, task: BoxFuture<'static, Option<NodeCoreEvent>>) {
        let cluster = self.cluster.clone();
        let index = self.index;
        let epoch = self.epoch;
        SimRuntime::spawn(async move {
            let Some(input) = task.await else { return };
            let is_alive = cluster.world.wait_while_paused(index, epoch).await;
            if is_alive {
                cluster.step(index, input);
            }
        });
    }

    fn send(&self, to: NodeId, message: ElectionMessage) {
        let cluster = self.cluster.clone();
        let from = self.index;
        let to = index_of(to);
        // Record each announced election win for the later checks.
        if let ElectionMessage::Coordinator { leadership, .. } = &message {
            cluster.nodes.lock().unwrap()[from].own_leadership = Some(*leadership);
            cluster.all_leaderships.lock().unwrap().insert(*leadership);
        }
        let sender = self.group.me();
        SimRuntime::spawn(async move {
            let body = SimMessageBody::Election(Box::new(message.clone()));
            if cluster.deliver(sender, to, PeerTrafficClass::Control, body).await {
                cluster.step(to, NodeCoreEvent::Message { from: sender, message });
            }
        });
    }

    fn probe(&self, node: NodeId, timeout: Duration) -> BoxFuture<'static, PortProbeOutcome> {
        let world = self.cluster.world.clone();
        let from = self.index;
        Box::pin(async move { world.probe(from, index_of(node), timeout).await })
    }

    fn sync_state(
        &self,
        peer: NodeId,
        _: StateSync,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<StateSyncResponse>> {
        let cluster = self.cluster.clone();
        let from = self.index;
        let to = index_of(peer);
        let sender = self.group.me();
        let exchange = async move {
            if !cluster.deliver(sender, to, PeerTrafficClass::Control, SimMessageBody::StateSync).await {
                return None;
            }
            let response = cluster.inspect(to, NodeCore::sync_state)?;
            let has_arrived = cluster.world.transmit(to, from, SimMessageBody::StateSync).await;
            has_arrived.then_some(response)
        };
        Box::pin(async move { SimRuntime::timeout(timeout, exchange).await.ok().flatten() })
    }

    fn addresses(&self, member: MemberId) -> Option<MemberAddresses> {
        Some(addresses_of(index_of(member.node)))
    }

    fn set_muted(&self, is_muted: bool) {
        self.cluster.nodes.lock().unwrap()[self.index].throttle.set_muted(now(), is_muted);
    }

    fn set_failed(&self, is_failed: bool) {
        self.cluster.world.set_failed(self.index, is_failed);
    }
}
