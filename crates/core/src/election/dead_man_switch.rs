//! The dead-man switch (E6): enables Raft's native elections after a few seconds without a coordinator. With strategy
//! `raft`, they are always enabled.

use std::time::Duration;

use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::Moment;

use super::{Effect, Election, NativeElections, Strategy};

/// Tracks how long the cluster has been leaderless and when native elections were enabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DeadMan {
    without_since: Option<Moment>,
    switched_on_at: Option<Moment>,
}

impl DeadMan {
    /// Updates the leaderless timer from the currently known coordinator.
    pub fn note(&mut self, now: Moment, coordinator: Option<Leadership>) {
        self.without_since = match coordinator {
            Some(_) => None,
            None => self.without_since.or(Some(now)),
        };
    }

    /// Resets the leaderless timer. Time spent in the Failed state does not count, because the node was not
    /// participating.
    pub fn begin_anew(&mut self) {
        self.without_since = None;
    }

    /// How long no coordinator has been known.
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

    /// Whether there has been a coordinator since the switch was enabled. Until then, native elections are left to run.
    fn has_served(&self) -> bool {
        self.switched_on_at.is_some_and(|switched| self.without_since.is_none_or(|since| since > switched))
    }
}

impl Election {
    /// Enables native elections when they are needed.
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

    /// Disables native elections if they have produced a coordinator. Called when a quorum responds to a round, which
    /// shows that the Bully election works.
    pub(super) fn relieve_dead_man(&mut self, effects: &mut Vec<Effect>) {
        if self.dead_man.has_served() {
            self.dead_man.switched_on_at = None;
            effects.push(Effect::NativeElections(NativeElections::Off));
        }
    }
}
