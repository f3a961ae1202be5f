//! Connects the node's executor to the simulated runtime and network.

use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::ElectionMessage;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_base::protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_node::actor::executor::NodeHost;
use image_cloud_node::actor::node_core::{NodeCore, NodeCoreInput};
use image_cloud_node::raft::handle::RaftGroup;
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;

use super::{SimCluster, now};
use crate::raft_cluster::{SimMessageBody, member, members};

/// The time that a connection attempt takes if the host responds.
const CONNECT_TIME: Duration = Duration::from_micros(400);

/// One process of a simulated node.
pub(super) struct SimHost<'a> {
    pub cluster: &'a SimCluster,
    pub index: usize,
    pub epoch: u64,
    pub group: RaftGroup<SimRuntime>,
}

fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

impl NodeHost for SimHost<'_> {
    type Runtime = SimRuntime;

    fn raft(&self) -> &RaftGroup<SimRuntime> {
        &self.group
    }

    fn spawn(&self, task: BoxFuture<'static, Option<NodeCoreInput>>) {
        let (cluster, index, epoch) = (self.cluster.clone(), self.index, self.epoch);
        SimRuntime::spawn(async move {
            if let Some(input) = task.await.filter(|_| cluster.is_alive(index, epoch)) {
                cluster.send_input(index, input);
            }
        });
    }

    fn send(&self, to: NodeId, message: ElectionMessage) {
        let (cluster, from, to) = (self.cluster.clone(), self.index, index_of(to));
        if let ElectionMessage::Coordinator { leadership, .. } = &message {
            cluster.nodes.lock().unwrap()[from].announced = Some(*leadership);
            cluster.winners.lock().unwrap().insert(*leadership);
        }
        SimRuntime::spawn(async move {
            if cluster.world.transmit(from, to, SimMessageBody::Election(Box::new(message.clone()))).await {
                cluster.drive(to, |core| core.receive(now(), member(from), message));
            }
        });
    }

    fn probe(&self, node: NodeId, timeout: Duration) -> BoxFuture<'static, PortProbeOutcome> {
        let (cluster, from, to) = (self.cluster.clone(), self.index, index_of(node));
        Box::pin(async move {
            let is_paused = cluster.nodes.lock().unwrap()[to].is_paused;
            if (cluster.world.is_cut(from, to) || cluster.world.is_cut(to, from)) && !is_paused {
                SimRuntime::sleep(timeout).await;
                return PortProbeOutcome::NoAnswer;
            }
            SimRuntime::sleep(CONNECT_TIME).await;
            cluster.inspect(to, |_| PortProbeOutcome::Connected).unwrap_or(PortProbeOutcome::Refused)
        })
    }

    fn sync_state(
        &self,
        peer: NodeId,
        _: StateSync,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<StateSyncResponse>> {
        let (cluster, from, to) = (self.cluster.clone(), self.index, index_of(peer));
        let exchange = async move {
            cluster.world.transmit(from, to, SimMessageBody::StateSync).await.then_some(())?;
            let response = cluster.inspect(to, NodeCore::sync_state)?;
            cluster.world.transmit(to, from, SimMessageBody::StateSync).await.then_some(response)
        };
        Box::pin(async move { SimRuntime::timeout(timeout, exchange).await.ok().flatten() })
    }

    fn addresses(&self, member: MemberId) -> Option<MemberAddresses> {
        members().remove(&member)
    }

    fn set_muted(&self, is_muted: bool) {
        self.cluster.nodes.lock().unwrap()[self.index].muted_since = is_muted.then(now);
    }

    fn set_failed(&self, is_failed: bool) {
        self.cluster.world.set_failed(self.index, is_failed);
    }
}
