//! The simulated network: latency, loss and partitions.
//!
//! A node is identified by the `index` of its slot, which stands for one computer. The slot's `epoch` changes whenever
//! its process exits, so an epoch identifies one process. A node gets a new incarnation, and so becomes a different
//! member, whenever its disk is replaced.

use std::sync::Arc;
use std::time::Duration;

use crate::runtime::SimRuntime;
use futures::future::BoxFuture;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_node::raft::forward_to_leader::{ForwardingHost, handle_forwarded_write};
use image_cloud_node::raft::{RaftTransport, TransportError};
use image_cloud_protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::peer_frame::RaftConnectionKind;
use image_cloud_protocol::time::MonotonicTime;
use openraft::AsyncRuntime;
use rand::RngExt;

use super::{SimRaftGroup, SimWorld, index_of};
use crate::runtime::now;

/// Latency of a refused connection attempt.
const CONNECTION_REFUSED_DELAY: Duration = Duration::from_micros(200);

/// The time that a connection attempt takes if the host responds.
const CONNECT_TIME: Duration = Duration::from_micros(400);

/// One direction of the link between two slots.
#[derive(Clone, Copy, Default)]
pub(super) struct SimLink {
    is_cut: bool,
    loss_rate: f64,
    /// Added to the latency of each message.
    delay: Duration,
    /// When the delay of the last message ends. Later messages do not overtake it.
    delayed_until: MonotonicTime,
    /// Number of Raft requests sent.
    requests: usize,
}

impl SimLink {
    /// Queues a message behind the delayed ones, and returns its own delay.
    fn delay_next_message(&mut self, now: MonotonicTime) -> Duration {
        self.delayed_until = self.delayed_until.max(now + self.delay);
        self.delayed_until.since(now)
    }
}

/// A message between two nodes, identified by slot index.
#[derive(Clone)]
pub struct SimMessage {
    /// Sequence number across all messages in the simulation.
    pub number: u64,
    pub from: usize,
    pub to: usize,
    pub body: SimMessageBody,
    /// Whether the link is cut, or the sender is in a simulated failure.
    pub is_cut: bool,
    /// The random latency that applies without a model, or `None` if the message is lost at random.
    pub latency: Option<Duration>,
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
    /// A write that `late_writes` forwards to the leader.
    Forwarded,
}

/// Controls message latency and loss. Without a model, both are random.
pub trait NetworkModel: Send + Sync {
    /// Called when a message is sent. Returns its latency, or `None` to drop it. Messages on a cut link are always
    /// dropped.
    fn on_send(&self, message: &SimMessage) -> Option<Duration>;
    /// Called when a message arrives. `is_received` is `false` if the receiver crashed in the meantime.
    fn on_arrival(&self, message: &SimMessage, is_received: bool);
}

/// The Raft transport of the process that runs in slot `from` during `epoch`.
pub(super) struct SimTransport {
    pub world: SimWorld,
    pub from: usize,
    pub epoch: u64,
}

enum RpcOutcome {
    Response(Vec<u8>),
    Refused,
    /// The request or the response was lost, or one of the two processes exited.
    Lost,
}

impl RaftTransport for SimTransport {
    fn call(
        &self,
        receiver: MemberId,
        _: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let world = self.world.clone();
        let from = self.from;
        let sender_epoch = self.epoch;
        let sender = world.member(from);
        let to = index_of(receiver.node);
        world.state().links[from][to].requests += 1;
        let request: Arc<[u8]> = request.into();

        let exchange = async move {
            if world.running_group(to).is_none() && world.is_host_reachable(from, to) {
                SimRuntime::sleep(CONNECTION_REFUSED_DELAY).await;
                return RpcOutcome::Refused;
            }
            let is_sender_alive = world.wait_while_paused(from, sender_epoch).await;
            if !is_sender_alive {
                return RpcOutcome::Lost;
            }
            let is_delivered = world.transmit(from, to, SimMessageBody::Request(request.clone())).await;
            if !is_delivered || world.epoch(from) != sender_epoch {
                return RpcOutcome::Lost;
            }

            let Some(ledger) = world.ledger(to) else { return RpcOutcome::Refused };
            if !accepts_connection(ledger.raft(), sender, receiver) {
                return RpcOutcome::Refused;
            }
            let receiver_epoch = world.epoch(to);
            let handle_write = |write| handle_forwarded_write(&ledger, write);
            let response = ledger.raft().receive(sender, request.to_vec(), handle_write).await;
            let body = SimMessageBody::Response(request, response.as_slice().into());
            let is_receiver_alive = world.wait_while_paused(to, receiver_epoch).await;
            if !is_receiver_alive {
                return RpcOutcome::Lost;
            }
            let is_response_delivered = world.transmit(to, from, body).await;
            if is_response_delivered { RpcOutcome::Response(response) } else { RpcOutcome::Lost }
        };

        Box::pin(async move {
            // The request stays in flight after the sender has stopped waiting for the response.
            let exchange = SimRuntime::spawn(exchange);
            let response = async {
                match exchange.await {
                    Ok(RpcOutcome::Response(response)) => Ok(response),
                    Ok(RpcOutcome::Refused) => Err(TransportError::Unreachable("connection refused".to_owned())),
                    // No response will arrive, so wait for the timeout.
                    Ok(RpcOutcome::Lost) | Err(_) => std::future::pending().await,
                }
            };
            SimRuntime::timeout(timeout, response).await.unwrap_or(Err(TransportError::Timeout))
        })
    }
}

impl SimWorld {
    /// Sets the network model that controls message delivery.
    pub fn with_network(self, network: Arc<dyn NetworkModel>) -> SimWorld {
        SimWorld { network: Some(network), ..self }
    }

    /// Waits for the message's latency, and for a paused receiver. Returns `true` if it is delivered to a node that
    /// stayed up throughout.
    pub async fn transmit(&self, from: usize, to: usize, body: SimMessageBody) -> bool {
        let message = self.new_message(from, to, body);
        let injected_delay = self.state().links[from][to].delay_next_message(now());
        let receiver_epoch = self.epoch(to);
        // The model also sees the messages on a cut link, so that it can trace them.
        let latency = match &self.network {
            Some(network) => network.on_send(&message),
            None => message.latency,
        };
        let Some(latency) = latency else { return false };
        if message.is_cut {
            return false;
        }

        SimRuntime::sleep(injected_delay + latency).await;
        let is_receiver_alive = self.wait_while_paused(to, receiver_epoch).await;
        let is_received = is_receiver_alive && !self.state().slots[to].is_failed;
        if let Some(network) = &self.network {
            network.on_arrival(&message, is_received);
        }
        is_received
    }

    /// Numbers a message, and draws its latency and whether it is lost.
    fn new_message(&self, from: usize, to: usize, body: SimMessageBody) -> SimMessage {
        let mut state = self.state();
        let link = state.links[from][to];
        let is_lost = state.rng.random_bool(link.loss_rate);
        let latency = Duration::from_micros(state.rng.random_range(100..3_000));
        state.messages_sent += 1;
        SimMessage {
            number: state.messages_sent,
            from,
            to,
            body,
            is_cut: link.is_cut || state.slots[from].is_failed,
            latency: if is_lost { None } else { Some(latency) },
        }
    }

    /// Tries to connect to a node's port.
    pub(crate) async fn probe(&self, from: usize, to: usize, timeout: Duration) -> PortProbeOutcome {
        let connect_time = CONNECT_TIME + self.round_trip_delay(from, to);
        if !self.is_host_reachable(from, to) || connect_time > timeout {
            SimRuntime::sleep(timeout).await;
            return PortProbeOutcome::NoResponse;
        }
        SimRuntime::sleep(connect_time).await;
        if self.running_group(to).is_some() { PortProbeOutcome::Connected } else { PortProbeOutcome::Refused }
    }

    /// Whether the node neither serves nor refuses a client's connections.
    pub(crate) fn ignores_clients(&self, index: usize) -> bool {
        let is_off = self.state().slots[index].is_powered_off;
        is_off || self.is_paused(index) || self.state().slots[index].is_failed
    }

    /// Whether the computer at `to` has power, and a link to `from` in both directions.
    pub(crate) fn is_host_reachable(&self, from: usize, to: usize) -> bool {
        let state = self.state();
        let is_cut = state.links[from][to].is_cut || state.links[to][from].is_cut;
        !state.slots[to].is_powered_off && !is_cut
    }

    pub(crate) fn round_trip_delay(&self, from: usize, to: usize) -> Duration {
        let links = &self.state().links;
        links[from][to].delay + links[to][from].delay
    }

    /// Partitions a node from all others, either in both directions or outbound only.
    pub fn isolate(&self, index: usize, block_inbound: bool) {
        for other in self.slots().filter(|other| *other != index) {
            self.cut_one_way(index, other);
            if block_inbound {
                self.cut_one_way(other, index);
            }
        }
    }

    /// Cuts or heals a link in both directions.
    pub fn set_cut(&self, node: usize, other: usize, is_cut: bool) {
        let links = &mut self.state().links;
        links[node][other].is_cut = is_cut;
        links[other][node].is_cut = is_cut;
    }

    /// Drops all messages from and to a node, or stops doing so. Its port still accepts connections.
    pub fn set_failed(&self, index: usize, is_failed: bool) {
        self.state().slots[index].is_failed = is_failed;
    }

    /// Cuts a link in one direction.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.state().links[from][to].is_cut = true;
    }

    /// Returns `true` if the link from `from` to `to` is cut.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.state().links[from][to].is_cut
    }

    pub fn set_delay(&self, from: usize, to: usize, delay: Duration) {
        self.state().links[from][to].delay = delay;
    }

    pub(crate) fn set_loss_rate(&self, from: usize, to: usize, loss_rate: f64) {
        self.state().links[from][to].loss_rate = loss_rate;
    }

    /// Ends the faults of all links between these slots.
    pub(crate) fn heal_links(&self, slots: &[usize]) {
        let links = &mut self.state().links;
        for &from in slots {
            for &to in slots {
                let link = &mut links[from][to];
                link.is_cut = false;
                link.loss_rate = 0.0;
                link.delay = Duration::ZERO;
            }
        }
    }

    pub fn heal_network(&self) {
        self.heal_links(&self.slots().collect::<Vec<_>>());
    }

    /// Returns the number of Raft requests sent from one node to another.
    pub fn request_count(&self, from: usize, to: usize) -> usize {
        self.state().links[from][to].requests
    }
}

/// A node refuses a connection that is meant for another incarnation, or whose sender it knows to be removed.
fn accepts_connection(listener: &SimRaftGroup, sender: MemberId, receiver: MemberId) -> bool {
    listener.me() == receiver && !listener.machine().applied().state.removed().any(|removed| removed == sender)
}
