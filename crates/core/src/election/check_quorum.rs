//! Check-quorum (E8): a coordinator that loses contact with a quorum mutes itself.
//!
//! In an asymmetric partition, the coordinator's messages may still reach some nodes. They would keep those nodes from
//! electing a replacement, even though this coordinator cannot commit anything.
//!
//! Missing heartbeats reveal a cut inbound link, and missing acknowledgments of its own heartbeats a cut outbound link.
//! Missing Raft acknowledgments take longer, but reveal other causes, such as a long round trip or a hung Raft task. They
//! count only if another node could do better: when all links are congested, an election would not help.
//!
//! A muted leader retries now and then. It gets no acknowledgments otherwise, and a voter whose log lags may not even
//! know it as a member until it has received its entries.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::time::MonotonicTime;

use super::peers::{PeerElectionStatus, RAFT_HEARTBEATS_PER_LEASE};
use super::{Election, ElectionEffect};

/// Time between two retries, in leases. A follower may trust the leader for one more lease, and then needs the
/// dead-man switch if its membership differs from that of its peers.
const MUTED_LEASES: u32 = 4;

/// A leader's contact with a quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum QuorumContact {
    #[default]
    Reachable,
    Lost {
        missing: Missing,
        stage: LossStage,
        since: MonotonicTime,
    },
}

/// What a leader lacks from a quorum, most basic first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Missing {
    Heartbeats,
    HeartbeatAcks,
    RaftAcks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum LossStage {
    /// The node still acts as coordinator.
    Waiting,
    Silent,
    /// The node sends again, but does not act as coordinator.
    Retrying,
}

impl Election {
    /// Records how long ago this leader sent the latest Raft message that a quorum has acknowledged, if there is one.
    pub fn record_quorum_ack_age(&mut self, age: Option<Duration>) {
        if let Some(leadership) = &mut self.leadership {
            let needs_acks = self.raft.voters.len() > 1;
            leadership.quorum_ack_age = needs_acks.then_some(age.unwrap_or(Duration::MAX));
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
        let QuorumContact::Lost { stage, .. } = self.leadership.as_ref()?.quorum else { return None };
        Some(stage)
    }

    /// Mutes or unmutes this node.
    pub(super) fn check_quorum(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(leadership) = &self.leadership else { return };
        let was_silent = self.is_silent();
        let quorum = self.next_contact(now, leadership.quorum, leadership.quorum_ack_age);
        if let Some(leadership) = &mut self.leadership {
            leadership.quorum = quorum;
        }
        if self.is_silent() != was_silent {
            effects.push(if was_silent { ElectionEffect::SpeakAgain } else { ElectionEffect::FallSilent });
        }
    }

    fn next_contact(&self, now: MonotonicTime, contact: QuorumContact, ack_age: Option<Duration>) -> QuorumContact {
        let has_acks = ack_age.is_none_or(|age| age <= self.settings.lease);
        let missing = if !self.is_quorum(|peer| !self.suspects(peer.member.node)) {
            Missing::Heartbeats
        } else if !self.is_quorum(|peer| self.is_linked(peer)) {
            Missing::HeartbeatAcks
        } else if !has_acks && self.is_participating() && self.has_possible_successor() {
            Missing::RaftAcks
        } else {
            return QuorumContact::Reachable;
        };
        let enter = |stage| QuorumContact::Lost { missing, stage, since: now };
        let QuorumContact::Lost { missing: was_missing, stage, since } = contact else {
            return enter(LossStage::Waiting);
        };
        let elapsed = now.since(since);
        // The wait covers two Raft heartbeats, because a pause of this process also expires the lease.
        let is_ack_overdue = elapsed >= 2 * self.settings.lease / RAFT_HEARTBEATS_PER_LEASE;
        let is_overdue =
            if missing == Missing::RaftAcks { is_ack_overdue } else { elapsed >= self.quorum_loss_timeout() };
        match stage {
            // A link has returned, and its outage explains whatever is still missing.
            _ if missing > was_missing => enter(LossStage::Waiting),
            LossStage::Waiting if missing < was_missing => enter(LossStage::Waiting),
            // A follower acknowledges nothing while it syncs a vote, or any entry before release 0.6.0.
            LossStage::Waiting | LossStage::Retrying if missing == Missing::RaftAcks && self.is_paused() => {
                enter(stage)
            }
            LossStage::Waiting if is_overdue => enter(LossStage::Silent),
            LossStage::Silent if ack_age.is_some() && elapsed >= MUTED_LEASES * self.settings.lease => {
                enter(LossStage::Retrying)
            }
            LossStage::Retrying if !has_acks && is_ack_overdue => enter(LossStage::Silent),
            // Peers stop acknowledging the heartbeats of a silent node, which says nothing about the link.
            _ if missing == Missing::HeartbeatAcks => contact,
            _ => QuorumContact::Lost { missing, stage, since },
        }
    }

    /// Whether this node and the peers that satisfy `condition` are a majority.
    pub(super) fn is_quorum(&self, condition: impl Fn(&PeerElectionStatus) -> bool) -> bool {
        let nodes = self.nodes();
        let counts = |node: &&NodeId| **node == self.local_id() || self.peer_reports.get(node).is_some_and(&condition);
        nodes.iter().filter(counts).count() >= majority(nodes.len())
    }

    /// Delay between suspecting too many peers and muting.
    ///
    /// Suspecting a peer already takes one suspicion timeout, so the total is two suspicion timeouts or three round
    /// trips, whichever is longer. On a high-latency link, retransmitting a lost packet takes that long. The sample
    /// may come from a single slow follower, so it counts only as far as elections allow for it.
    fn quorum_loss_timeout(&self) -> Duration {
        let suspicion_timeout = self.settings.suspicion;
        let round_trip = self.round_trip.min(self.settings.lease / RAFT_HEARTBEATS_PER_LEASE);
        suspicion_timeout.max((3 * round_trip).saturating_sub(suspicion_timeout))
    }
}
