//! The simulated network: latency, loss and partitions.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::peer_frame::RaftConnectionKind;
use image_cloud_node::raft::{RaftTransport, TransportError};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::RngExt;

use super::{SLOTS, SimRaftGroup, SimWorld};

/// Latency of a refused connection attempt.
const CONNECTION_REFUSED_DELAY: Duration = Duration::from_micros(200);

/// A message between two nodes, identified by slot index.
#[derive(Clone)]
pub struct SimMessage {
    /// Sequence number across all messages in the simulation.
    pub number: u64,
    pub from: usize,
    pub to: usize,
    pub body: SimMessageBody,
    /// Whether the link is cut.
    pub is_cut: bool,
}

/// The payload of a message.
#[derive(Clone)]
pub enum SimMessageBody {
    /// An encoded Raft request.
    Request(Arc<[u8]>),
    /// An encoded Raft request and its response, in that order.
    Response(Arc<[u8]>, Arc<[u8]>),
    Election(Box<ElectionMessage>),
    Heartbeat(Box<Heartbeat>),
    /// A recovering node's state sync request, or the response to it.
    StateSync,
}

/// Controls message latency and loss. Without a model, both are random.
pub trait NetworkModel: Send + Sync {
    /// Called when a message is sent. Returns its latency, or `None` to drop it. Messages on a cut link are always
    /// dropped.
    fn on_send(&self, message: &SimMessage) -> Option<Duration>;
    /// Called when a message arrives. `is_received` is `false` if the receiver crashed in the meantime.
    fn on_arrival(&self, message: &SimMessage, is_received: bool);
}

pub(super) struct SimTransport {
    pub world: SimWorld,
    pub from: usize,
    pub epoch: u64,
}

impl RaftTransport for SimTransport {
    fn call(
        &self,
        to: MemberId,
        _: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (world, from, epoch) = (self.world.clone(), self.from, self.epoch);
        let (sender, receiver) = (world.member(from), to);
        let to = to.node.0 as usize - 1;
        *world.state().request_counts.entry((from, to)).or_default() += 1;
        let request: Arc<[u8]> = request.into();
        let exchange = async move {
            if world.running_group(to).is_none() {
                SimRuntime::sleep(CONNECTION_REFUSED_DELAY).await;
                return Err(TransportError::Unreachable("connection refused".to_owned()));
            }
            if !world.transmit(from, to, SimMessageBody::Request(request.clone())).await || world.epoch(from) != epoch {
                return std::future::pending().await;
            }
            // The connection is refused if a different incarnation is listening, or if the receiver knows that the
            // sender was removed.
            let accepts =
                |group: &SimRaftGroup| group.me() == receiver && !group.membership().removed.contains(&sender);
            let Some((group, target_epoch)) = world.running_group(to).filter(|(group, _)| accepts(group)) else {
                return Err(TransportError::Unreachable("connection refused".to_owned()));
            };
            // The receiver handles the request even if the sender has stopped waiting for the response.
            let bytes = request.to_vec();
            let response = SimRuntime::spawn(async move {
                group.receive(sender, bytes, |_| unreachable!("the simulation does not forward writes")).await
            })
            .await;
            let response = response.unwrap_or_default();
            let body = SimMessageBody::Response(request, response.as_slice().into());
            if world.epoch(to) != target_epoch || !world.transmit(to, from, body).await {
                return std::future::pending().await;
            }
            Ok(response)
        };
        Box::pin(async move { SimRuntime::timeout(timeout, exchange).await.unwrap_or(Err(TransportError::Timeout)) })
    }
}

impl SimWorld {
    /// Sets the network model that controls message delivery.
    pub fn with_network(self, network: Arc<dyn NetworkModel>) -> SimWorld {
        SimWorld { network: Some(network), ..self }
    }

    /// Waits for the message's latency. Returns `true` if it is delivered to a node that stayed up throughout.
    pub async fn transmit(&self, from: usize, to: usize, body: SimMessageBody) -> bool {
        let (number, default_latency, is_cut, epoch) = {
            let mut state = self.state();
            let loss_rate = state.loss_rate;
            let is_lost = state.rng.random_bool(loss_rate);
            let micros = state.rng.random_range(100..3_000);
            let default_latency = (!is_lost).then_some(Duration::from_micros(micros));
            state.messages_sent += 1;
            let is_cut = state.cut_links.contains(&(from, to)) || state.failed.contains(&from);
            (state.messages_sent, default_latency, is_cut, state.slots[to].epoch)
        };
        let message = SimMessage { number, from, to, body, is_cut };
        let latency = self.network.as_ref().map_or(default_latency, |network| network.on_send(&message));
        let Some(latency) = latency.filter(|_| !is_cut) else { return false };
        SimRuntime::sleep(latency).await;
        let is_running = self.running_group(to).is_some_and(|(_, current_epoch)| current_epoch == epoch);
        let is_received = is_running && !self.state().failed.contains(&to);
        if let Some(network) = &self.network {
            network.on_arrival(&message, is_received);
        }
        is_received
    }

    /// Partitions a node from all others, either in both directions or outbound only.
    pub fn isolate(&self, index: usize, block_inbound: bool) {
        let mut state = self.state();
        for other in (0..SLOTS).filter(|other| *other != index) {
            state.cut_links.insert((index, other));
            if block_inbound {
                state.cut_links.insert((other, index));
            }
        }
    }

    /// Cuts or heals a link in both directions.
    pub fn set_cut(&self, node: usize, other: usize, is_cut: bool) {
        let mut state = self.state();
        for link in [(node, other), (other, node)] {
            if is_cut {
                state.cut_links.insert(link);
            } else {
                state.cut_links.remove(&link);
            }
        }
    }

    /// Drops all messages from and to a node, or stops doing so. Its port still accepts connections.
    pub fn set_failed(&self, index: usize, is_failed: bool) {
        let failed = &mut self.state().failed;
        failed.retain(|other| *other != index);
        failed.extend(is_failed.then_some(index));
    }

    /// Cuts a link in one direction.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.state().cut_links.insert((from, to));
    }

    /// Returns `true` if the link from `from` to `to` is cut.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.state().cut_links.contains(&(from, to))
    }

    pub fn heal_network(&self) {
        self.state().cut_links.clear();
    }

    pub fn set_loss_rate(&self, loss_rate: f64) {
        self.state().loss_rate = loss_rate;
    }

    /// Returns the number of requests sent from one node to another.
    pub fn request_count(&self, from: usize, to: usize) -> usize {
        self.state().request_counts.get(&(from, to)).copied().unwrap_or_default()
    }
}
