//! What the failure detector knows of one peer.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::{Cause, Finding, RoundId};
use image_cloud_base::time::Moment;

use super::{Effect, OVERDUE_TICKS};

/// The state of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    /// When the peer's last heartbeat came; `None` before the first.
    pub heard: Option<Moment>,
    /// On how many ticks in a row the peer had been silent for too long.
    pub overdue_ticks: u8,
    /// How the peer's loss showed, while it is taken for lost.
    pub suspicion: Option<Cause>,
    pub probing: Option<Probing>,
    connection: Connection,
    /// The rounds that wait for a finding about the peer, and since when. Only the last round of each caller is kept.
    asked: BTreeMap<NodeId, (RoundId, Moment)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Connection {
    #[default]
    Open,
    Closed,
}

/// A series of probes under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Probing {
    /// How many probes are left, the present one included.
    pub tries_left: u32,
    /// What was heard of the peer since the present probe began.
    heard_since: HeardSince,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum HeardSince {
    Nothing,
    Heartbeat,
}

impl Peer {
    /// Notes a heartbeat of the peer.
    pub fn hear(&mut self, now: Moment) {
        self.heard = Some(now);
        self.connection = Connection::Open;
        if let Some(probing) = &mut self.probing {
            probing.heard_since = HeardSince::Heartbeat;
        }
    }

    /// The connection to the peer closed. That begins a new series of probes, even if one is under way.
    pub fn close(&mut self, tries: u32) {
        self.connection = Connection::Closed;
        self.probing = Some(Probing { tries_left: tries, heard_since: HeardSince::Nothing });
    }

    /// Notes that a round waits for a finding. Returns whether a probe must be sent.
    pub fn ask(&mut self, now: Moment, round: RoundId, tries: u32) -> bool {
        self.asked.insert(round.caller, (round, now));
        let is_under_way = self.probing.is_some();
        if !is_under_way {
            // While the connection is open, one probe is enough. If the peer dies at this moment, its connection closes, which begins a new
            // series.
            let tries_left = if self.connection == Connection::Closed { tries } else { 1 };
            self.probing = Some(Probing { tries_left, heard_since: HeardSince::Nothing });
        }
        !is_under_way
    }

    /// Whether some round has waited for a finding for at least `patience`.
    pub fn is_awaited(&self, now: Moment, patience: Duration) -> bool {
        self.asked.values().any(|(_, since)| now.since(*since) >= patience)
    }

    /// Begins the next probe of the series.
    pub fn begin_probe(&mut self) {
        if let Some(probing) = &mut self.probing {
            probing.heard_since = HeardSince::Nothing;
        }
    }

    /// Whether a heartbeat came after the present probe began. It outweighs a refusal, because the node may just have come back.
    pub fn was_heard_since_the_probe(&self) -> bool {
        self.probing.is_some_and(|probing| probing.heard_since == HeardSince::Heartbeat)
    }

    /// Ends the series of probes, and answers all rounds that wait for the finding.
    pub fn conclude(&mut self, node: NodeId, finding: Finding, effects: &mut Vec<Effect>) {
        self.probing = None;
        for (round, _) in std::mem::take(&mut self.asked).into_values() {
            effects.push(Effect::Found { round, node, finding });
        }
    }

    /// Counts a tick. Returns whether the peer has been silent on enough ticks in a row.
    pub fn count_tick(&mut self, now: Moment, suspicion: Duration) -> bool {
        let is_silent = self.heard.is_some_and(|heard| now.since(heard) > suspicion);
        self.overdue_ticks = if is_silent { self.overdue_ticks.saturating_add(1).min(OVERDUE_TICKS) } else { 0 };
        self.overdue_ticks >= OVERDUE_TICKS
    }
}
