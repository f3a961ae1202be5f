//! A fluid model of TCP between one computer with clients and the nodes. Rates are in bytes per second, and times in
//! seconds.
//!
//! Transfers share each link about fairly, and a full link delays small messages. Packet loss limits each connection's
//! rate. A connection whose packets are dropped retransmits after ever longer pauses.
//!
//! The caller alternates between `plan`, which sets each transfer's rate, and `advance`, which moves the bytes.

use std::ops::Range;
use std::time::Duration;

use image_cloud_client::api::client_core::{ExchangeId, RECORD_BYTES};
use image_cloud_protocol::time::MonotonicTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// One megabit per second, in bytes per second.
pub const MBIT: f64 = 125_000.0;

/// The direction from the clients to a node.
pub(super) const UP: usize = 0;
/// The direction from a node to the clients.
pub(super) const DOWN: usize = 1;

/// Linux's minimum retransmission timeout.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);

/// How often a moving message is checked for packet loss.
const CHECK_INTERVAL: Duration = RETRANSMISSION_TIMEOUT;

/// How long a connection keeps its share of an unsteady link, on average: twenty round trips through a 100 ms queue.
const SHARE_INTERVAL: Duration = Duration::from_secs(2);

/// The weights of a connection whose share keeps changing.
const CHANGING_WEIGHTS: Range<f64> = 0.3..1.7;

/// Mathis's formula gives the rate of a lossy TCP connection as `segment size * C / (round trip * sqrt(loss))`. This is
/// its numerator, with the value of `C` for delayed acknowledgments.
const MATHIS_BYTES: f64 = 1448.0 * 0.87;

/// How a link or a host treats connections, from best to worst.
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
    /// The probability that a packet is lost.
    pub loss: f64,
    pub reach: Reach,
}

impl NodeLink {
    pub const FAST: NodeLink = NodeLink { rate: 1e5 * MBIT, round_trip: 0.001, loss: 0.0, reach: Reach::Open };

    /// The highest rate of one connection, by Mathis's formula. It is infinite without loss.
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
    arrived_bytes: f64,
    /// `false` until the latency has passed, and while the message waits for a retransmission.
    is_moving: bool,
    /// The time of the next *check*, which decides whether the message moves, and with what weight.
    next_check_at: MonotonicTime,
    /// The pause after the next dropped packet.
    backoff: Duration,
    /// The message's share of a link, relative to other messages. It varies around 1.
    weight: f64,
    rate: f64,
    /// How many bytes of the body the receiver has seen. `None` until it has seen the head.
    delivered: Option<u64>,
}

/// The part of an HTTP message that has arrived, or the refusal of its connection.
pub(super) enum Delivery {
    Head,
    Body(u64),
    End,
    Refused,
}

pub struct Network {
    /// The rates of the link that all clients share, indexed by direction: upload, then download.
    pub client_link: [f64; 2],
    pub links: Vec<NodeLink>,
    /// What a full link adds to the round trip of a small message.
    pub queue_delay: f64,
    /// An exchange's round trip is longer by a random part of this.
    pub jitter: f64,
    /// Whether shares and queues keep changing even without packet loss, as they do with BBR and Reno.
    pub is_unsteady: bool,
    /// How each node's process treats connections.
    pub(super) hosts: Vec<Reach>,
    messages: Vec<Message>,
}

impl Network {
    pub(super) fn new(nodes: usize) -> Network {
        Network {
            client_link: [1e6 * MBIT; 2],
            links: vec![NodeLink::FAST; nodes],
            hosts: vec![Reach::Open; nodes],
            queue_delay: 0.0,
            jitter: 0.0,
            is_unsteady: false,
            messages: Vec::new(),
        }
    }

    /// Returns the reach of the node's link or of its host, whichever is worse.
    pub(super) fn reach(&self, node: usize) -> Reach {
        self.links[node].reach.max(self.hosts[node])
    }

    /// Starts to send a message with a body of `bytes`. It replaces any earlier message of the exchange.
    pub(super) fn send(&mut self, at: MonotonicTime, id: ExchangeId, node: usize, direction: usize, bytes: u64) {
        self.close(id);
        let link = self.links[node];
        // A full link delays a message without a body. A message with a body gets a lower rate instead.
        let mut queue_wait = if bytes == 0 { self.queue_wait(link, direction) } else { 0.0 };
        // Seeding with the ID gives a request and its response the same jitter.
        let mut rng = SmallRng::seed_from_u64(id);
        let jitter = self.jitter * rng.random::<f64>();
        if self.is_unsteady {
            queue_wait *= rng.random::<f64>();
        }
        let round_trip = link.round_trip + jitter;
        let next_check_at = at + Duration::from_secs_f64(round_trip / 2.0 + queue_wait);
        self.messages.push(Message {
            id,
            node,
            direction,
            bytes,
            arrived_bytes: 0.0,
            is_moving: false,
            next_check_at,
            backoff: RETRANSMISSION_TIMEOUT,
            weight: 1.0,
            rate: 0.0,
            delivered: None,
        });
    }

    /// Returns how long a small message waits behind the transfers in its direction.
    fn queue_wait(&self, link: NodeLink, direction: usize) -> f64 {
        let mut longest_wait: f64 = 0.0;
        for other in self.messages.iter().filter(|other| other.direction == direction) {
            // A transfer that runs below the rate that packet loss allows is limited by the link, so it fills the
            // link's queue. The wait behind that transfer is at most the time for its remaining bytes.
            let rate_allowed_by_loss = link.connection_rate() * other.weight;
            let fills_queue = other.rate > 0.0 && other.rate < rate_allowed_by_loss;
            if fills_queue {
                longest_wait = longest_wait.max(other.remaining_bytes() / other.rate);
            }
        }
        let max_one_way_wait = self.queue_delay / 2.0;
        longest_wait.min(max_one_way_wait)
    }

    pub(super) fn close(&mut self, id: ExchangeId) {
        self.messages.retain(|message| message.id != id);
    }

    /// Gives each transfer its max-min fair rate, and returns the next time at which a rate may change.
    pub(super) fn plan(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        let rates = [self.rates_per_weight(UP), self.rates_per_weight(DOWN)];
        for message in &mut self.messages {
            message.rate =
                if message.is_moving { rates[message.direction][message.node] * message.weight } else { 0.0 };
        }
        self.messages.iter().map(|message| message.next_change(now)).min()
    }

    /// Returns, for each node, the rate that a transfer of weight 1 gets in this direction.
    fn rates_per_weight(&self, direction: usize) -> Vec<f64> {
        let mut weights = vec![0.0; self.links.len()];
        for message in &self.messages {
            if message.direction == direction && message.is_moving && self.reach(message.node) == Reach::Open {
                weights[message.node] += message.weight;
            }
        }

        // Divide the clients' link among the nodes, slowest node first. If a node's own link is too slow for its share,
        // the unused rate goes to the faster nodes.
        let rate_limit = |node: usize| (self.links[node].rate / weights[node]).min(self.links[node].connection_rate());
        let mut busy_nodes: Vec<usize> = (0..self.links.len()).filter(|node| weights[*node] > 0.0).collect();
        busy_nodes.sort_by(|a, b| rate_limit(*a).total_cmp(&rate_limit(*b)));

        let mut rates = vec![0.0; self.links.len()];
        let mut remaining_rate = self.client_link[direction];
        let mut remaining_weight: f64 = weights.iter().sum();
        for node in busy_nodes {
            rates[node] = rate_limit(node).min(remaining_rate / remaining_weight);
            remaining_rate -= rates[node] * weights[node];
            remaining_weight -= weights[node];
        }
        rates
    }

    /// Moves the bytes at the planned rates. Returns what has arrived, each with its exchange and direction.
    pub(super) fn advance(
        &mut self,
        before: MonotonicTime,
        now: MonotonicTime,
        rng: &mut SmallRng,
    ) -> Vec<(ExchangeId, usize, Delivery)> {
        let elapsed = now.since(before).as_secs_f64();
        let mut deliveries = Vec::new();
        // A message is removed once it is refused or complete.
        self.messages.retain_mut(|message| {
            message.arrived_bytes += message.rate * elapsed;
            if now >= message.next_check_at {
                let link = &self.links[message.node];
                let reach = link.reach.max(self.hosts[message.node]);
                if reach == Reach::Refusing {
                    deliveries.push((message.id, message.direction, Delivery::Refused));
                    return false;
                }
                message.run_check(now, reach, link.loss, rng);
                if self.is_unsteady && rng.random_bool(CHECK_INTERVAL.div_duration_f64(SHARE_INTERVAL)) {
                    message.weight = rng.random_range(CHANGING_WEIGHTS);
                }
            }
            if !message.is_moving {
                return true;
            }
            message.deliver_arrived(&mut deliveries);
            !message.is_complete()
        });
        deliveries
    }
}

impl Message {
    fn remaining_bytes(&self) -> f64 {
        self.bytes as f64 - self.arrived_bytes
    }

    fn is_complete(&self) -> bool {
        self.arrived_bytes >= self.bytes as f64
    }

    /// Returns the time of the next check, or of the completion at the current rate if that is earlier.
    fn next_change(&self, now: MonotonicTime) -> MonotonicTime {
        // At a rate of zero, the division yields infinity and the cast saturates, so the next check comes first. The
        // lower bound on the bytes keeps that true for an empty message, where 0 / 0 would yield NaN.
        let seconds_left = self.remaining_bytes().max(1e-3) / self.rate;
        let micros_rounded_up = (seconds_left * 1e6 + 1.0) as u64;
        self.next_check_at.min(MonotonicTime(now.0.saturating_add(micros_rounded_up)))
    }

    /// Decides whether the message's packets get through until the next check, and schedules that check.
    fn run_check(&mut self, now: MonotonicTime, reach: Reach, loss: f64, rng: &mut SmallRng) {
        self.is_moving = reach == Reach::Open && !rng.random_bool(loss);
        if self.is_moving {
            self.next_check_at = now + CHECK_INTERVAL;
            self.backoff = RETRANSMISSION_TIMEOUT;
        } else {
            self.next_check_at = now + self.backoff;
            self.backoff *= 2;
        }

        // With loss, a connection's share keeps changing. Without loss, it is fixed once the head has arrived.
        if loss > 0.0 {
            self.weight = rng.random_range(CHANGING_WEIGHTS);
        } else if self.delivered.is_none() {
            self.weight = rng.random_range(0.7..1.3);
        }
    }

    /// Appends the parts that the receiver has not seen yet. The receiver only sees whole TLS records.
    fn deliver_arrived(&mut self, deliveries: &mut Vec<(ExchangeId, usize, Delivery)>) {
        if self.delivered.is_none() {
            deliveries.push((self.id, self.direction, Delivery::Head));
        }
        let whole_records = self.arrived_bytes as u64 / RECORD_BYTES;
        let visible_bytes = if self.is_complete() { self.bytes } else { whole_records * RECORD_BYTES };
        let new_bytes = visible_bytes - self.delivered.unwrap_or(0);
        self.delivered = Some(visible_bytes);
        if new_bytes > 0 {
            deliveries.push((self.id, self.direction, Delivery::Body(new_bytes)));
        }
        if self.is_complete() {
            deliveries.push((self.id, self.direction, Delivery::End));
        }
    }
}
