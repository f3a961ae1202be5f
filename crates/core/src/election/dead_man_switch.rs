//! The dead-man switch: a fallback in case the load-based Bully election produces no coordinator.
//!
//! Raft's *native* elections, which its own randomized timeouts start, are normally disabled. The switch enables them
//! after a few seconds without a coordinator. With strategy `raft`, they are always enabled. Either way, they are
//! suspended while slow disks sync votes. These are rules E6 and E9 in `mod.rs`.

use std::time::Duration;

use image_cloud_protocol::status::ElectedCoordinator;
use image_cloud_protocol::time::MonotonicTime;

use super::{Election, ElectionEffect, ElectionStrategy, RaftElectionToggle};

/// Tracks how long the cluster has been leaderless and when native elections were enabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DeadManSwitch {
    leaderless_since: Option<MonotonicTime>,
    enabled_at: Option<MonotonicTime>,
    /// Whether slow disks keep native elections off for now, even if they are enabled.
    is_suspended: bool,
}

impl DeadManSwitch {
    /// Updates the leaderless timer from the currently known coordinator.
    pub fn observe(&mut self, now: MonotonicTime, coordinator: Option<ElectedCoordinator>) {
        if coordinator.is_some() {
            self.leaderless_since = None;
        } else if self.leaderless_since.is_none() {
            self.leaderless_since = Some(now);
        }
    }

    /// Resets the leaderless timer. Time spent in the Failed state does not count, because the node was not
    /// participating.
    pub fn reset_timer(&mut self) {
        self.leaderless_since = None;
    }

    /// How long no coordinator has been known.
    pub fn leaderless_duration(&self, now: MonotonicTime) -> Duration {
        self.leaderless_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Whether no coordinator has been known for at least `duration`.
    pub fn is_leaderless_for(&self, now: MonotonicTime, duration: Duration) -> bool {
        self.leaderless_since.is_some_and(|since| now.since(since) >= duration)
    }

    pub fn native_elections(&self) -> RaftElectionToggle {
        if self.enabled_at.is_some() && !self.is_suspended { RaftElectionToggle::On } else { RaftElectionToggle::Off }
    }

    fn has_had_coordinator_since_enabled(&self) -> bool {
        let Some(enabled_at) = self.enabled_at else { return false };
        match self.leaderless_since {
            Some(lost_coordinator_at) => lost_coordinator_at > enabled_at,
            // There is a coordinator now.
            None => true,
        }
    }
}

impl Election {
    /// Enables native elections when they are needed.
    pub(super) fn update_dead_man_switch(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let previous = self.dead_man_switch.native_elections();
        // A new election would discard a vote that a slow disk is syncing (E9). While there is a coordinator, the disk
        // is syncing log entries instead, so there is no vote to protect.
        let is_suspended = self.is_waiting_for_slow_disk() && self.coordinator().is_none();
        let should_enable = match self.settings.strategy {
            ElectionStrategy::Raft => true,
            ElectionStrategy::Bully => {
                self.is_voter()
                    && !is_suspended
                    && self.is_participating()
                    && self.dead_man_switch.is_leaderless_for(now, self.settings.leaderless_timeout)
            }
        };
        if should_enable && self.dead_man_switch.enabled_at.is_none() {
            self.dead_man_switch.enabled_at = Some(now);
        }
        self.dead_man_switch.is_suspended = is_suspended;
        let current = self.dead_man_switch.native_elections();
        if current != previous {
            effects.push(ElectionEffect::NativeElections(current));
        }
    }

    /// Disables native elections if they have produced a coordinator. Called when a quorum responds to a round, which
    /// shows that the Bully election works.
    pub(super) fn release_dead_man_switch(&mut self, effects: &mut Vec<ElectionEffect>) {
        if self.dead_man_switch.has_had_coordinator_since_enabled() {
            self.dead_man_switch.enabled_at = None;
            effects.push(ElectionEffect::NativeElections(RaftElectionToggle::Off));
        }
    }
}
