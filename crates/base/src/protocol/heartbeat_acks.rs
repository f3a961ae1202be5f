//! The acknowledgments inside a heartbeat, from which a node learns whether its own heartbeats arrive, and how soon.

use serde::{Deserialize, Serialize};

use crate::id::MemberId;
use crate::time::MonotonicTime;

/// The acknowledgments that accompany each heartbeat from cluster version 11.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HeartbeatAcks {
    /// The sender's clock. Peers only echo it.
    pub sent_at: MonotonicTime,
    /// The voters whose heartbeats the sender currently receives.
    pub peers: Vec<PeerAck>,
}

/// The acknowledgment of one peer's heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerAck {
    pub member: MemberId,
    /// The peer's latest `sent_at`, plus the time since it arrived. The peer's clock is one round trip ahead of this
    /// when it receives the acknowledgment. `None` if the peer sends no acknowledgments.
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

    /// Returns the same acknowledgments for sending at a later time.
    pub fn delayed_until(&self, now: MonotonicTime) -> HeartbeatAcks {
        let delay = |ack: &PeerAck| PeerAck { echo: ack.echo.map(|echo| echo + now.since(self.sent_at)), ..*ack };
        HeartbeatAcks { sent_at: now, peers: self.peers.iter().map(delay).collect() }
    }
}
