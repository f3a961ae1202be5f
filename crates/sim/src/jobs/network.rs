//! A fluid model of TCP between one computer with clients and the nodes. Rates are in bytes per second, and times in
//! seconds.
//!
//! Transfers share each link about fairly, and a full link delays small messages. Packet loss limits each connection's
//! rate. A connection whose packets are dropped retransmits after ever longer pauses.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;
use image_cloud_client::api::client_core::{ExchangeId, RECORD_BYTES};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub const MBIT: f64 = 125_000.0;
pub(super) const UP: usize = 0;
pub(super) const DOWN: usize = 1;

/// Linux's minimum retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// The segment size times the constant of Mathis's formula, for delayed acknowledgments.
const MATHIS_BYTES: f64 = 1448.0 * 0.87;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    #[default]
    Open,
    Refusing,
    Dropping,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeLink {
    pub rate: f64,
    pub round_trip: f64,
    pub loss: f64,
    pub reach: Reach,
}

impl NodeLink {
    pub const FAST: NodeLink = NodeLink { rate: 1e5 * MBIT, round_trip: 0.001, loss: 0.0, reach: Reach::Open };

    /// The most that one connection carries.
    pub fn connection_rate(&self) -> f64 {
        MATHIS_BYTES / self.round_trip / self.loss.sqrt()
    }
}

/// A request or a response on its way.
struct Message {
    id: ExchangeId,
    node: usize,
    direction: usize,
    bytes: u64,
    arrived: f64,
    is_moving: bool,
    /// When the message next starts, retransmits or changes its weight.
    check_at: MonotonicTime,
    backoff: Duration,
    weight: f64,
    rate: f64,
    /// What the receiver has seen, once it has seen the head.
    delivered: Option<u64>,
}

pub(super) enum Delivery {
    Head,
    Body(u64),
    End,
    Refused,
}

pub struct Network {
    /// Up and down.
    pub client_link: [f64; 2],
    pub links: Vec<NodeLink>,
    /// What a full link adds to the round trip of a small message.
    pub queue_delay: f64,
    /// An exchange's round trip is longer by a random part of this.
    pub jitter: f64,
    /// How each node's process treats connections.
    pub(super) hosts: Vec<Reach>,
    messages: Vec<Message>,
}

impl Network {
    pub(super) fn new(nodes: usize) -> Network {
        let (links, hosts) = (vec![NodeLink::FAST; nodes], vec![Reach::Open; nodes]);
        Network { client_link: [1e6 * MBIT; 2], links, hosts, queue_delay: 0.0, jitter: 0.0, messages: Vec::new() }
    }

    pub(super) fn reach(&self, node: usize) -> Reach {
        self.links[node].reach.max(self.hosts[node])
    }

    /// Replaces the exchange's message.
    pub(super) fn send(&mut self, at: MonotonicTime, id: ExchangeId, node: usize, direction: usize, bytes: u64) {
        self.close(id);
        let link = self.links[node];
        // A connection that loss does not limit fills the queue, with at most its own bytes.
        let is_queued = |other: &&Message| {
            other.direction == direction && other.rate > 0.0 && other.rate < link.connection_rate() * other.weight
        };
        let queue =
            self.messages.iter().filter(is_queued).map(|other| (other.bytes as f64 - other.arrived) / other.rate);
        let queue = if bytes == 0 { queue.fold(0.0, f64::max).min(self.queue_delay / 2.0) } else { 0.0 };
        let round_trip = link.round_trip + self.jitter * SmallRng::seed_from_u64(id).random::<f64>();
        let check_at = at + Duration::from_secs_f64(round_trip / 2.0 + queue);
        self.messages.push(Message {
            id,
            node,
            direction,
            bytes,
            arrived: 0.0,
            is_moving: false,
            check_at,
            backoff: RETRANSMISSION,
            weight: 1.0,
            rate: 0.0,
            delivered: None,
        });
    }

    pub(super) fn close(&mut self, id: ExchangeId) {
        self.messages.retain(|message| message.id != id);
    }

    /// Gives each transfer its max-min fair rate, and returns when that next changes.
    pub(super) fn plan(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        let mut weights = vec![[0.0; 2]; self.links.len()];
        for message in
            self.messages.iter().filter(|message| message.is_moving && self.reach(message.node) == Reach::Open)
        {
            weights[message.node][message.direction] += message.weight;
        }
        let mut rates = vec![[0.0; 2]; self.links.len()];
        for way in [UP, DOWN] {
            let limit =
                |node: usize| (self.links[node].rate / weights[node][way]).min(self.links[node].connection_rate());
            let mut busy: Vec<usize> = (0..self.links.len()).filter(|node| weights[*node][way] > 0.0).collect();
            busy.sort_by(|a, b| limit(*a).total_cmp(&limit(*b)));
            let (mut left, mut sharing) = (self.client_link[way], weights.iter().map(|node| node[way]).sum::<f64>());
            for node in busy {
                rates[node][way] = limit(node).min(left / sharing);
                (left, sharing) = (left - rates[node][way] * weights[node][way], sharing - weights[node][way]);
            }
        }
        let next_change = |message: &mut Message| {
            message.rate = rates[message.node][message.direction] * message.weight * f64::from(message.is_moving);
            let micros = ((message.bytes as f64 - message.arrived).max(1e-3) / message.rate * 1e6 + 1.0) as u64;
            message.check_at.min(MonotonicTime(now.0.saturating_add(micros)))
        };
        self.messages.iter_mut().map(next_change).min()
    }

    /// Moves the bytes at the planned rates. Receivers see whole TLS records.
    pub(super) fn advance(
        &mut self,
        before: MonotonicTime,
        now: MonotonicTime,
        rng: &mut SmallRng,
    ) -> Vec<(ExchangeId, usize, Delivery)> {
        let (mut deliveries, elapsed) = (Vec::new(), now.since(before).as_secs_f64());
        self.messages.retain_mut(|message| {
            let (id, direction, link) = (message.id, message.direction, &self.links[message.node]);
            let mut deliver = |delivery| deliveries.push((id, direction, delivery));
            message.arrived += message.rate * elapsed;
            if now >= message.check_at {
                let reach = link.reach.max(self.hosts[message.node]);
                if reach == Reach::Refusing {
                    deliver(Delivery::Refused);
                    return false;
                }
                message.is_moving = reach == Reach::Open && !rng.random_bool(link.loss);
                let pause = if message.is_moving { RETRANSMISSION } else { message.backoff };
                (message.check_at, message.backoff) = (now + pause, if message.is_moving { pause } else { 2 * pause });
                if link.loss > 0.0 {
                    message.weight = rng.random_range(0.3..1.7);
                } else if message.delivered.is_none() {
                    message.weight = rng.random_range(0.7..1.3);
                }
            }
            if !message.is_moving {
                return true;
            }
            let is_complete = message.arrived >= message.bytes as f64;
            let visible =
                if is_complete { message.bytes } else { message.arrived as u64 / RECORD_BYTES * RECORD_BYTES };
            let earlier = message.delivered.replace(visible);
            let body = Some(visible - earlier.unwrap_or(0)).filter(|bytes| *bytes > 0).map(Delivery::Body);
            [earlier.is_none().then_some(Delivery::Head), body, is_complete.then_some(Delivery::End)]
                .into_iter()
                .flatten()
                .for_each(deliver);
            !is_complete
        });
        deliveries
    }
}
