//! Per-peer state of the failure detector.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::{Cause, Finding, RoundId};
use image_cloud_base::time::Moment;

use super::{Effect, OVERDUE_TICKS};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    /// When the last heartbeat arrived, or `None` before the first.
    pub heard: Option<Moment>,
    /// Number of consecutive ticks on which the heartbeat was overdue.
    pub overdue_ticks: u8,
    /// The cause of the current suspicion, if any.
    pub suspicion: Option<Cause>,
    pub probing: Option<Probing>,
    connection: Connection,
    /// Rounds waiting for a verdict on this peer, with their request times. Only each initiator's latest round is kept.
    asked: BTreeMap<NodeId, (RoundId, Moment)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Connection {
    #[default]
    Open,
    Closed,
}

/// An in-progress series of probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Probing {
    /// Remaining probes, including the current one.
    pub tries_left: u32,
    /// Activity from the peer since the current probe started.
    heard_since: HeardSince,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum HeardSince {
    Nothing,
    Heartbeat,
}

impl Peer {
    pub fn hear(&mut self, now: Moment) {
        self.heard = Some(now);
        self.connection = Connection::Open;
        if let Some(probing) = &mut self.probing {
            probing.heard_since = HeardSince::Heartbeat;
        }
    }

    /// Records that the connection closed and starts a new probe series, replacing any in progress.
    pub fn close(&mut self, tries: u32) {
        self.connection = Connection::Closed;
        self.probing = Some(Probing { tries_left: tries, heard_since: HeardSince::Nothing });
    }

    /// Registers a round as waiting for a verdict. Returns whether a probe must be sent.
    pub fn ask(&mut self, now: Moment, round: RoundId, tries: u32) -> bool {
        self.asked.insert(round.caller, (round, now));
        let is_under_way = self.probing.is_some();
        if !is_under_way {
            // One probe is enough while the connection is open. If the peer dies now, the connection closes, which
            // starts a new series.
            let tries_left = if self.connection == Connection::Closed { tries } else { 1 };
            self.probing = Some(Probing { tries_left, heard_since: HeardSince::Nothing });
        }
        !is_under_way
    }

    /// Whether any round has waited at least `patience` for a verdict.
    pub fn is_awaited(&self, now: Moment, patience: Duration) -> bool {
        self.asked.values().any(|(_, since)| now.since(*since) >= patience)
    }

    /// Starts the next probe in the series.
    pub fn begin_probe(&mut self) {
        if let Some(probing) = &mut self.probing {
            probing.heard_since = HeardSince::Nothing;
        }
    }

    /// Whether a heartbeat arrived after the current probe started. It overrides a refused connection, because the node
    /// may have just restarted.
    pub fn was_heard_since_the_probe(&self) -> bool {
        self.probing.is_some_and(|probing| probing.heard_since == HeardSince::Heartbeat)
    }

    /// Ends the probe series and reports the verdict to all waiting rounds.
    pub fn conclude(&mut self, node: NodeId, finding: Finding, effects: &mut Vec<Effect>) {
        self.probing = None;
        for (round, _) in std::mem::take(&mut self.asked).into_values() {
            effects.push(Effect::Found { round, node, finding });
        }
    }

    /// Records a tick. Returns whether the heartbeat has been overdue for enough consecutive ticks.
    pub fn count_tick(&mut self, now: Moment, suspicion: Duration) -> bool {
        let is_silent = self.heard.is_some_and(|heard| now.since(heard) > suspicion);
        self.overdue_ticks = if is_silent { self.overdue_ticks.saturating_add(1).min(OVERDUE_TICKS) } else { 0 };
        self.overdue_ticks >= OVERDUE_TICKS
    }
}
