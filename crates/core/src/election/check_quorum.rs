//! A coordinator that hears no majority falls silent (E8). A firewall or a fault may block only one direction, so that its messages still
//! arrive. As long as they do, nobody elects another coordinator, though this one can commit nothing.

use std::time::Duration;

use image_cloud_base::protocol::membership::majority;
use image_cloud_base::time::Moment;

use super::{Effect, Election};

impl Election {
    /// Falls silent or speaks again, depending on how many voters this node hears. A node counts as heard if it has sent a heartbeat since
    /// this process started, and is not suspected now.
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

    /// How long a coordinator waits, after it suspects too many nodes, before it falls silent. A suspected node has been silent for the
    /// suspicion time already. Together that makes twice the suspicion time, or three round trips if they take longer, because over a long
    /// link a lost packet is sent again only after that time.
    fn patience_with_silence(&self) -> Duration {
        let suspicion = self.settings.suspicion;
        suspicion.max((3 * self.round_trip).saturating_sub(suspicion))
    }
}
