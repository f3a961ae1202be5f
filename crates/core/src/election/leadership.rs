//! The state that exists only while this node is the Raft leader.

use std::time::Duration;

use image_cloud_protocol::id::Term;
use image_cloud_protocol::time::MonotonicTime;

use super::check_quorum::QuorumContact;
use super::leadership_transfer::{STALLED_COMMIT, TransferState};
use super::{Election, ElectionEffect};

/// Created when Raft confirms this node as leader in a term, and dropped when that term ends. The state of a leadership
/// transfer is kept in [`Election`] instead, because a transfer outlasts the term.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LeaderState {
    pub term: Term,
    /// Whether this leader still reaches a quorum.
    pub quorum: QuorumContact,
    /// Age of the latest Raft message that a quorum has acknowledged. `None` until it is first measured, and if this
    /// node is the only voter.
    pub quorum_ack_age: Option<Duration>,
    /// Time that an entry has waited for a quorum acknowledgment.
    pub quorum_wait: Duration,
}

impl Election {
    /// Creates, replaces or drops the [`LeaderState`] to match the Raft state.
    pub(super) fn update_leader_state(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let is_raft_leader = self.raft.leader == Some(self.local_id());
        let remains_leader = is_raft_leader && self.is_leader_in(self.raft.term);
        let remains_follower = !is_raft_leader && self.leader_state.is_none();
        if remains_leader || remains_follower {
            return;
        }

        // A leader without a quorum becomes *silent*: it sends no appends (`check_quorum.rs`). A leader whose transfer
        // has timed out is *stuck*: it rejects writes (`leadership_transfer.rs`). Both conditions end with its term.
        if self.is_silent() {
            effects.push(ElectionEffect::Unmute);
        }
        if self.transfer == TransferState::Stuck {
            self.transfer = TransferState::Idle;
        }
        self.leader_state = None;
        self.policy.reset_term();

        if is_raft_leader {
            self.leader_state = Some(LeaderState { term: self.raft.term, ..LeaderState::default() });
            // If the previous leader stepped down because it could not commit, this node may face slow disks too. The
            // transfer policy then waits longer before it passes leadership on again.
            let follows_stall = self.current_transfer_notice(now).is_some_and(|notice| notice.cause == STALLED_COMMIT);
            if follows_stall {
                self.policy.record_takeover_after_stall(self.slow_disk_delay());
            }
        }
    }

    pub(super) fn is_leader_in(&self, term: Term) -> bool {
        self.leader_state.as_ref().is_some_and(|leader_state| leader_state.term == term)
    }
}
