//! Check-quorum (E8): a coordinator that loses contact with a quorum mutes itself.
//!
//! In an asymmetric partition, the coordinator's messages may still arrive. They would keep the other nodes from
//! electing a replacement, even though this coordinator cannot commit anything.

use std::time::Duration;

use image_cloud_base::protocol::membership::majority;
use image_cloud_base::time::Moment;

use super::{Effect, Election};

impl Election {
    /// Mutes or unmutes this node based on the number of reachable voters. A peer is reachable if it has sent a
    /// heartbeat since this process started and is not currently suspected.
    pub(super) fn listen_for_majority(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let nodes = self.nodes();
        let is_heard = |node| self.peer_reports.contains_key(node) && !self.suspected.contains_key(node);
        let heard = nodes.iter().filter(|node| **node == self.me() || is_heard(node)).count();
        let is_deaf = self.leads_in(self.raft.term) && heard < majority(nodes.len());
        self.deaf_since = is_deaf.then(|| self.deaf_since.unwrap_or(now));
        let is_cut_off = self.deaf_since.is_some_and(|since| now.since(since) >= self.patience_with_silence());
        if is_cut_off != self.is_cut_off {
            self.is_cut_off = is_cut_off;
            effects.push(if is_cut_off { Effect::FallSilent } else { Effect::SpeakAgain });
        }
    }

    /// Delay between suspecting too many peers and muting.
    ///
    /// Suspecting a peer already takes one suspicion timeout, so the total is two suspicion timeouts or three round
    /// trips, whichever is longer. On a high-latency link, retransmitting a lost packet takes that long.
    fn patience_with_silence(&self) -> Duration {
        let suspicion = self.settings.suspicion;
        suspicion.max((3 * self.round_trip).saturating_sub(suspicion))
    }
}
