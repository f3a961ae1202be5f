//! The state that exists only while this node is the Raft leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::ElectionCause;
use image_cloud_base::time::MonotonicTime;

use super::check_quorum::QuorumContact;
use super::{Election, ElectionEffect};

/// Created when Raft confirms this node in a term, and dropped when that term ends. A transfer and the cooldown are not
/// part of it, because they outlast the term.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Leadership {
    pub term: Term,
    pub quorum: QuorumContact,
    /// Age of the latest Raft message that a quorum has acknowledged. `None` if it is not measured, or not needed.
    pub quorum_ack_age: Option<Duration>,
    pub targets: TransferTargets,
    /// Time that an entry has waited for a quorum acknowledgment.
    pub unacked_time: Duration,
    /// What slow disks added to a commit when this term began, if the predecessor left because its replication stalled.
    pub initial_disk_delay: Duration,
    /// Whether a transfer has failed, so that Raft rejects writes.
    pub is_transfer_stuck: bool,
}

/// What a coordinator has learned about the nodes that could take over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct TransferTargets {
    /// For each better node, the time since which it has been continuously better.
    pub better_since: BTreeMap<NodeId, MonotonicTime>,
    /// When the loads were last compared.
    pub last_compared: MonotonicTime,
    /// Targets that were not ready to take over. A coordinator that must step down tries them last.
    pub rejected: BTreeSet<NodeId>,
    /// Earliest time at which a coordinator that must step down may try the next target.
    pub retry_at: MonotonicTime,
}

impl TransferTargets {
    /// Records that `node` was not ready to take over.
    pub fn record_rejection(&mut self, retry_at: MonotonicTime, node: NodeId) {
        self.rejected.insert(node);
        self.retry_at = retry_at;
    }
}

impl Election {
    /// Starts or ends this node's leadership to match the Raft state.
    pub(super) fn update_leadership(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let term = (self.raft.leader == Some(self.local_id())).then_some(self.raft.term);
        if self.leadership.as_ref().map(|leadership| leadership.term) != term {
            effects.extend(self.is_silent().then_some(ElectionEffect::SpeakAgain));
            let was_stalled =
                self.current_transfer_notice(now).is_some_and(|notice| notice.cause == ElectionCause::HandOver);
            let initial_disk_delay = if was_stalled { self.slow_disk_delay() } else { Duration::ZERO };
            self.leadership = term.map(|term| Leadership { term, initial_disk_delay, ..Leadership::default() });
        }
    }

    pub(super) fn is_leader_in(&self, term: Term) -> bool {
        self.leadership.as_ref().is_some_and(|leadership| leadership.term == term)
    }

    pub(super) fn leadership_in(&mut self, term: Term) -> Option<&mut Leadership> {
        self.leadership.as_mut().filter(|leadership| leadership.term == term)
    }
}
