//! Check-quorum (E8): a coordinator that loses contact with a quorum mutes itself.
//!
//! In an asymmetric partition, the coordinator's messages may still arrive. They would keep the other nodes from
//! electing a replacement, even though this coordinator cannot commit anything.

use std::time::Duration;

use image_cloud_base::protocol::membership::majority;
use image_cloud_base::time::MonotonicTime;

use super::{Election, ElectionEffect};

impl Election {
    /// Mutes or unmutes this node based on the number of reachable voters. A peer is reachable if it has sent a
    /// heartbeat since this process started and is not currently suspected.
    pub(super) fn check_quorum(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let nodes = self.nodes();
        let is_reachable = |node| self.peer_reports.contains_key(node) && !self.suspected.contains_key(node);
        let reachable = nodes.iter().filter(|node| **node == self.local_id() || is_reachable(node)).count();
        let lacks_quorum = self.is_leader_in(self.raft.term) && reachable < majority(nodes.len());
        self.quorum_lost_at = lacks_quorum.then(|| self.quorum_lost_at.unwrap_or(now));
        let is_partitioned = self.quorum_lost_at.is_some_and(|since| now.since(since) >= self.quorum_loss_timeout());
        if is_partitioned != self.is_partitioned {
            self.is_partitioned = is_partitioned;
            effects.push(if is_partitioned { ElectionEffect::FallSilent } else { ElectionEffect::SpeakAgain });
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
