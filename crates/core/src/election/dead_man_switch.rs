//! The dead-man switch (E6): if no coordinator is known for some seconds, Raft elects by itself. With strategy `raft` it always does.

use std::time::Duration;

use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::Moment;

use super::{Effect, Election, NativeElections, Strategy};

/// Since when no coordinator has been known, and since when the switch has been on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DeadMan {
    without_since: Option<Moment>,
    switched_on_at: Option<Moment>,
}

impl DeadMan {
    /// Takes the coordinator that is known now, if there is one.
    pub fn note(&mut self, now: Moment, coordinator: Option<Leadership>) {
        self.without_since = match coordinator {
            Some(_) => None,
            None => self.without_since.or(Some(now)),
        };
    }

    /// Begins to count anew how long no coordinator is known. A Failed node took part in nothing, so that time does not count.
    pub fn begin_anew(&mut self) {
        self.without_since = None;
    }

    /// For how long no coordinator has been known.
    pub fn lasted(&self, now: Moment) -> Duration {
        self.without_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Whether no coordinator has been known for at least `duration`.
    pub fn has_lasted(&self, now: Moment, duration: Duration) -> bool {
        self.without_since.is_some_and(|since| now.since(since) >= duration)
    }

    pub fn native(&self) -> NativeElections {
        if self.switched_on_at.is_some() { NativeElections::On } else { NativeElections::Off }
    }

    /// Whether there has been a coordinator since the switch was turned on. Until then Raft's own elections get the time that they need.
    fn has_served(&self) -> bool {
        self.switched_on_at.is_some_and(|switched| self.without_since.is_none_or(|since| since > switched))
    }
}

impl Election {
    /// Switches Raft's own elections on when they are needed.
    pub(super) fn watch_dead_man(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let is_wanted = match self.settings.strategy {
            Strategy::Raft => true,
            Strategy::Bully => {
                self.is_voter() && self.takes_part() && self.dead_man.has_lasted(now, self.settings.dead_man)
            }
        };
        if is_wanted && self.dead_man.switched_on_at.is_none() {
            self.dead_man.switched_on_at = Some(now);
            effects.push(Effect::NativeElections(NativeElections::On));
        }
    }

    /// A majority answered a round, so the Bully election works. Switches Raft's own elections off if they have found a coordinator.
    pub(super) fn relieve_dead_man(&mut self, effects: &mut Vec<Effect>) {
        if self.dead_man.has_served() {
            self.dead_man.switched_on_at = None;
            effects.push(Effect::NativeElections(NativeElections::Off));
        }
    }
}
