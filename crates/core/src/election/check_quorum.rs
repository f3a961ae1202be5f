//! Makes a coordinator that has lost contact with the majority fall silent, so that the others can replace it.
//!
//! Suppose that node 1 coordinates three nodes with the default timings, and a firewall starts to drop its input:
//!
//! ```text
//!   0 ms  Node 1 receives nothing, so it cannot commit a write.
//!         Its own heartbeats still arrive, so nodes 2 and 3 see no reason for an election.
//! 154 ms  Node 1 has missed the heartbeats of both peers. It waits another 150 ms, in case they return.
//! 304 ms  They have not returned. Node 1 stops acting as coordinator, and falls silent.
//! 455 ms  Nodes 2 and 3 have had no heartbeat from node 1 for 150 ms, so they start an election.
//! 464 ms  Node 3 is the new coordinator.
//! ```
//!
//! This rule is called *check-quorum*, and is E8 among the numbered rules in `mod.rs`. The times are those of
//! `tests/elections/e8_coordinator_without_quorum_mutes_itself.txt`.
//!
//! # Stages
//!
//! The coordinator is Raft's *leader*, and a majority is a *quorum*. A leader without a quorum goes through the stages
//! of [`LossStage`], until the quorum returns or the leader learns of a successor. Above, node 1 is `Waiting` from
//! 154 ms, and `Silent` from 304 ms.
//!
//! ```text
//! Waiting ──▶ Silent ◀──▶ Retrying
//! ```
//!
//! In the last two stages the leader is *muted*, which means that it does not act as coordinator.
//!
//! A silent leader sends only one heartbeat per second, and no Raft appends. It therefore gets no Raft acknowledgments,
//! and must retry after 4.8 s to find out whether the quorum is back. A retry also helps a voter with a lagging log,
//! which may not know that the leader is a member until the leader's entries arrive.
//!
//! # Causes
//!
//! The leader has lost its quorum if one of three things is [`Missing`]:
//!
//! 1. The peers' heartbeats, as above. The inbound links are cut.
//! 2. The acknowledgments of its own heartbeats. The outbound links are cut.
//! 3. Raft's acknowledgments, for longer than the *lease*: the 1.2 s for which followers reject other candidates after
//!    a Raft message from the leader. This reveals other faults, such as a long round trip or a hung Raft task. It
//!    counts only if a peer reaches a majority without this node, because an election would not help when all links
//!    are congested.

use std::time::Duration;

use image_cloud_protocol::membership::majority;
use image_cloud_protocol::time::MonotonicTime;

use super::peers::{PeerElectionStatus, RAFT_HEARTBEATS_PER_LEASE};
use super::{Election, ElectionEffect};

/// Duration of the silent stage, in leases. It must be long enough for the followers to elect another leader. They may
/// trust the old leader for one more lease. If they also disagree on the membership, they then have to wait three
/// seconds, until Raft's own elections are enabled as a fallback (E6).
const SILENT_STAGE_LEASES: u32 = 4;

/// A leader's contact with a quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum QuorumContact {
    #[default]
    Reachable,
    Lost {
        cause: Missing,
        stage: LossStage,
        /// When the timer of `stage` started.
        since: MonotonicTime,
    },
}

/// The cause of a quorum loss: what the leader does not receive. Each variant implies that more of the link works than
/// the one before it, and compares as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Missing {
    /// The peers' heartbeats do not arrive.
    Heartbeats,
    /// The peers' heartbeats arrive, but do not acknowledge those of the leader.
    HeartbeatAcks,
    /// Heartbeats pass in both directions, but the leader's Raft messages are not acknowledged.
    RaftAcks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum LossStage {
    /// The node still acts as coordinator.
    Waiting,
    /// The node sends no appends, and only one heartbeat per second.
    Silent,
    /// The node sends again, but does not act as coordinator.
    Retrying,
}

impl Election {
    pub(super) fn record_quorum_ack_age(&mut self, age: Option<Duration>) {
        if let Some(leader_state) = &mut self.leader_state {
            let needs_acks = self.raft.voters.len() > 1;
            // A leader without any acknowledgment is treated like one whose acknowledgment is very old.
            let age = age.unwrap_or(Duration::MAX);
            leader_state.quorum_ack_age = if needs_acks { Some(age) } else { None };
        }
    }

    /// Whether this node is a leader that has been without a quorum for too long.
    pub(super) fn is_muted(&self) -> bool {
        matches!(self.loss_stage(), Some(LossStage::Silent | LossStage::Retrying))
    }

    pub(super) fn is_silent(&self) -> bool {
        self.loss_stage() == Some(LossStage::Silent)
    }

    pub(super) fn loss_stage(&self) -> Option<LossStage> {
        let QuorumContact::Lost { stage, .. } = self.leader_state.as_ref()?.quorum else { return None };
        Some(stage)
    }

    /// Mutes or unmutes this node.
    pub(super) fn check_quorum(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(leader_state) = &self.leader_state else { return };
        let was_silent = self.is_silent();
        let contact = self.next_contact(now, leader_state.quorum, leader_state.quorum_ack_age);
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.quorum = contact;
        }
        let is_silent = self.is_silent();
        if is_silent != was_silent {
            effects.push(if is_silent { ElectionEffect::Mute } else { ElectionEffect::Unmute });
        }
    }

    /// Returns the state that follows `contact`. `ack_age` is the age of a quorum's latest Raft acknowledgment, or
    /// `None` if it is not measured.
    fn next_contact(&self, now: MonotonicTime, contact: QuorumContact, ack_age: Option<Duration>) -> QuorumContact {
        let Some(cause) = self.missing_from_quorum(ack_age) else { return QuorumContact::Reachable };
        let newly_lost = QuorumContact::Lost { cause, stage: LossStage::Waiting, since: now };
        let QuorumContact::Lost { cause: previous_cause, stage, since } = contact else { return newly_lost };

        if should_restart_wait(stage, previous_cause, cause) {
            return newly_lost;
        }

        // A follower acknowledges nothing while it syncs a vote. The timer
        // therefore restarts while a slow disk is syncing (E9).
        let awaits_raft_acks = cause == Missing::RaftAcks && stage != LossStage::Silent;
        if awaits_raft_acks && self.is_waiting_for_slow_disk() {
            return QuorumContact::Lost { cause, stage, since: now };
        }

        if self.is_stage_over(stage, cause, now.since(since), ack_age) {
            let next_stage = match stage {
                LossStage::Waiting | LossStage::Retrying => LossStage::Silent,
                LossStage::Silent => LossStage::Retrying,
            };
            return QuorumContact::Lost { cause, stage: next_stage, since: now };
        }

        // The stage continues, and only the cause is updated. `HeartbeatAcks` never replaces another cause, because
        // peers stop acknowledging a silent node even if the link works.
        let updated_cause = if cause == Missing::HeartbeatAcks { previous_cause } else { cause };
        QuorumContact::Lost { cause: updated_cause, stage, since }
    }

    /// Returns the first cause of a quorum loss that applies, if any.
    fn missing_from_quorum(&self, ack_age: Option<Duration>) -> Option<Missing> {
        if !self.is_quorum(|peer| !self.suspects(peer.member.node)) {
            Some(Missing::Heartbeats)
        } else if !self.is_quorum(|peer| self.is_linked(peer)) {
            Some(Missing::HeartbeatAcks)
        } else if self.has_lease_expired(ack_age) && self.is_participating() && self.has_possible_successor() {
            Some(Missing::RaftAcks)
        } else {
            None
        }
    }

    /// Whether a leader that has spent `elapsed` in `stage` moves on to the next stage.
    fn is_stage_over(&self, stage: LossStage, cause: Missing, elapsed: Duration, ack_age: Option<Duration>) -> bool {
        // A pause of this process also expires the lease, so the leader gets two Raft heartbeats to renew it.
        let raft_ack_timeout = 2 * self.settings.lease / RAFT_HEARTBEATS_PER_LEASE;
        match stage {
            LossStage::Waiting => match cause {
                Missing::Heartbeats | Missing::HeartbeatAcks => elapsed >= self.quorum_loss_timeout(),
                Missing::RaftAcks => elapsed >= raft_ack_timeout,
            },
            // Only `ack_age` can show that a retry has failed. Without it, a retry would never end, so none starts.
            LossStage::Silent => ack_age.is_some() && elapsed >= SILENT_STAGE_LEASES * self.settings.lease,
            LossStage::Retrying => self.has_lease_expired(ack_age) && elapsed >= raft_ack_timeout,
        }
    }

    fn has_lease_expired(&self, ack_age: Option<Duration>) -> bool {
        ack_age.is_some_and(|age| age > self.settings.lease)
    }

    /// Whether this node and the peers that satisfy `condition` are a majority.
    pub(super) fn is_quorum(&self, condition: impl Fn(&PeerElectionStatus) -> bool) -> bool {
        let nodes = self.nodes();
        let mut count = 0;
        for node in &nodes {
            if *node == self.local_id() || self.peer_reports.get(node).is_some_and(&condition) {
                count += 1;
            }
        }
        count >= majority(nodes.len())
    }

    /// Delay between suspecting too many peers and muting.
    ///
    /// Counted from the last heartbeat, the leader waits for two suspicion timeouts or three round trips, whichever is
    /// longer. On a high-latency link, retransmitting a lost packet takes three round trips.
    fn quorum_loss_timeout(&self) -> Duration {
        // The measured round trip may be that of a single slow follower, so it is capped.
        let raft_heartbeat_interval = self.settings.lease / RAFT_HEARTBEATS_PER_LEASE;
        let round_trip = self.round_trip.min(raft_heartbeat_interval);

        let suspicion_timeout = self.settings.heartbeat_timeout;
        let total_wait = Duration::max(2 * suspicion_timeout, 3 * round_trip);
        // One suspicion timeout has already passed by the time that the peers are suspected.
        total_wait - suspicion_timeout
    }
}

/// Whether a change of cause sends the leader back to the start of [`LossStage::Waiting`].
fn should_restart_wait(stage: LossStage, previous_cause: Missing, cause: Missing) -> bool {
    match stage {
        // Each cause is timed separately.
        LossStage::Waiting => cause != previous_cause,
        // A greater cause, e.g. `RaftAcks` after `Heartbeats`, means that a link has returned. The acknowledgments
        // need time to follow.
        LossStage::Silent | LossStage::Retrying => cause > previous_cause,
    }
}
