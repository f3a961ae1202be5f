//! The acknowledgments inside a heartbeat, from which a node learns whether its own heartbeats arrive, and how soon.
//!
//! Node A measures its round-trip time to node B like this:
//!
//! 1. A's heartbeat carries `sent_at`, the time on A's clock.
//! 2. B's heartbeats return an *echo*: that `sent_at`, plus the time that has passed since B received it.
//! 3. A subtracts the echo from its current time. What remains is the time that both heartbeats spent in transit.

use serde::{Deserialize, Serialize};

use crate::id::MemberId;
use crate::time::MonotonicTime;

/// The acknowledgments that accompany each heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HeartbeatAcks {
    /// The time of sending, on the sender's clock. Peers echo it without comparing it with their own clocks.
    pub sent_at: MonotonicTime,
    /// The voters whose heartbeats the sender currently receives.
    pub peers: Vec<PeerAck>,
}

/// The acknowledgment of one peer's heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerAck {
    pub member: MemberId,
    /// The peer's latest `sent_at`, plus the time since it arrived. `None` if the peer's heartbeats have no `sent_at`.
    pub echo: Option<MonotonicTime>,
    /// Whether this peer would count toward the sender's quorum.
    pub is_reachable: bool,
}

impl PeerAck {
    pub fn new(member: MemberId, echo: Option<MonotonicTime>, is_reachable: bool) -> PeerAck {
        PeerAck { member, echo, is_reachable }
    }
}

impl HeartbeatAcks {
    pub fn new(sent_at: MonotonicTime, peers: Vec<PeerAck>) -> HeartbeatAcks {
        HeartbeatAcks { sent_at, peers }
    }

    /// Returns the same acknowledgments for sending at a later time. The delay is added to each echo, so that peers do
    /// not count it as round-trip time.
    pub fn delayed_until(&self, now: MonotonicTime) -> HeartbeatAcks {
        let delay = now.since(self.sent_at);
        let mut peers = self.peers.clone();
        for ack in &mut peers {
            ack.echo = ack.echo.map(|echo| echo + delay);
        }
        HeartbeatAcks { sent_at: now, peers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_added_to_every_echo() {
        let acks = |sent_at, echoes: [Option<u64>; 3]| {
            let peers = echoes.map(|echo| PeerAck::new(MemberId::default(), echo.map(MonotonicTime), true));
            HeartbeatAcks::new(MonotonicTime(sent_at), peers.to_vec())
        };
        let delayed = acks(500, [Some(100), None, Some(900)]).delayed_until(MonotonicTime(530));
        assert_eq!(delayed, acks(530, [Some(130), None, Some(930)]));
    }
}
