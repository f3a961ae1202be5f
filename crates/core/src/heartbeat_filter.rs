//! Lets a follower omit every second heartbeat while it has no news, because heartbeats are most of an idle node's work.
//!
//! A failure is detected no later for it, since the timeout runs from the last heartbeat. The coordinator omits none, so
//! that its link can stall for as long as possible without causing an election.

use std::time::Duration;

use image_cloud_base::protocol::election::Heartbeat;

/// Nothing is omitted unless the suspicion timeout has room for this many heartbeats.
const MIN_HEARTBEATS_PER_TIMEOUT: u32 = 7;

#[derive(Debug)]
pub struct HeartbeatFilter {
    may_omit: bool,
    /// The news in the previous heartbeat, if that was sent.
    previous: Option<Heartbeat>,
}

impl HeartbeatFilter {
    pub fn new(interval: Duration, suspicion: Duration) -> HeartbeatFilter {
        HeartbeatFilter { may_omit: suspicion >= MIN_HEARTBEATS_PER_TIMEOUT * interval, previous: None }
    }

    /// Returns whether to send the heartbeat that is due.
    pub fn admit(&mut self, heartbeat: &Heartbeat) -> bool {
        let news = Some(Heartbeat { unix_ms: 0, sequence: 0, ..heartbeat.clone() });
        let is_follower = heartbeat.coordinator.is_some_and(|coordinator| coordinator.node != heartbeat.member.node);
        let is_sent = !self.may_omit || !is_follower || self.previous != news;
        self.previous = news.filter(|_| is_sent);
        is_sent
    }
}
