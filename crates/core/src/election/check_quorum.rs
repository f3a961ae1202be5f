//! Check-quorum (E8): a coordinator that loses contact with a quorum mutes itself.
//!
//! In an asymmetric partition, the coordinator's messages may still arrive. They would keep the other nodes from
//! electing a replacement, even though this coordinator cannot commit anything.

use std::time::Duration;

use image_cloud_base::protocol::membership::majority;
use image_cloud_base::time::MonotonicTime;

use super::leadership::QuorumContact;
use super::{Election, ElectionEffect};

impl Election {
    /// Whether this node is a leader that has been without a quorum for too long.
    pub(super) fn is_muted(&self) -> bool {
        let quorum = self.leadership.as_ref().map(|leadership| leadership.quorum);
        matches!(quorum, Some(QuorumContact::Lost { is_muted: true, .. }))
    }

    /// Mutes or unmutes this node based on the number of reachable voters. A peer is reachable if it has sent a
    /// heartbeat since this process started and is not currently suspected.
    pub(super) fn check_quorum(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let nodes = self.nodes();
        let is_reachable = |node| self.peer_reports.contains_key(node) && !self.suspected.contains_key(node);
        let reachable = nodes.iter().filter(|node| **node == self.local_id() || is_reachable(node)).count();
        let (was_muted, timeout) = (self.is_muted(), self.quorum_loss_timeout());
        let Some(leadership) = &mut self.leadership else { return };
        leadership.quorum = match leadership.quorum {
            _ if reachable >= majority(nodes.len()) => QuorumContact::Reachable,
            QuorumContact::Reachable => QuorumContact::Lost { since: now, is_muted: false },
            QuorumContact::Lost { since, .. } => QuorumContact::Lost { since, is_muted: now.since(since) >= timeout },
        };
        if self.is_muted() != was_muted {
            effects.push(if was_muted { ElectionEffect::SpeakAgain } else { ElectionEffect::FallSilent });
        }
    }

    /// Delay between suspecting too many peers and muting.
    ///
    /// Suspecting a peer already takes one suspicion timeout, so the total is two suspicion timeouts or three round
    /// trips, whichever is longer. On a high-latency link, retransmitting a lost packet takes that long.
    fn quorum_loss_timeout(&self) -> Duration {
        let suspicion_timeout = self.settings.suspicion;
        suspicion_timeout.max((3 * self.round_trip).saturating_sub(suspicion_timeout))
    }
}
