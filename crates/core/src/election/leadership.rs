//! The state that exists only while this node is the Raft leader.

use std::time::Duration;

use image_cloud_base::id::Term;
use image_cloud_base::time::MonotonicTime;

use super::check_quorum::QuorumContact;
use super::leadership_transfer::{STALLED_COMMIT, TransferState};
use super::{Election, ElectionEffect};

/// Created when Raft confirms this node in a term, and dropped when that term ends. A transfer and its policy are not
/// part of it, because they outlast the term.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Leadership {
    pub term: Term,
    pub quorum: QuorumContact,
    /// Age of the latest Raft message that a quorum has acknowledged. `None` if it is not measured, or not needed.
    pub quorum_ack_age: Option<Duration>,
    /// Time that an entry has waited for a quorum acknowledgment.
    pub unacked_time: Duration,
}

impl Election {
    /// Starts or ends this node's leadership to match the Raft state.
    pub(super) fn update_leadership(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let is_raft_leader = self.raft.leader == Some(self.local_id());
        let is_unchanged = if is_raft_leader { self.is_leader_in(self.raft.term) } else { self.leadership.is_none() };
        if is_unchanged {
            return;
        }

        // Muting and a stuck transfer both end with the term in which they began.
        if self.is_silent() {
            effects.push(ElectionEffect::SpeakAgain);
        }
        if self.transfer == TransferState::Stuck {
            self.transfer = TransferState::Idle;
        }
        self.leadership = None;
        self.policy.reset_term();

        if is_raft_leader {
            self.leadership = Some(Leadership { term: self.raft.term, ..Leadership::default() });
            let follows_stall = self.current_transfer_notice(now).is_some_and(|notice| notice.cause == STALLED_COMMIT);
            if follows_stall {
                self.policy.record_takeover_after_stall(self.slow_disk_delay());
            }
        }
    }

    pub(super) fn is_leader_in(&self, term: Term) -> bool {
        self.leadership.as_ref().is_some_and(|leadership| leadership.term == term)
    }
}
