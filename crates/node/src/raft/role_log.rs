//! Logs each change of this node's Raft role: follower, candidate, leader or learner.

use image_cloud_protocol::id::{MemberId, NodeId, Term};
use image_cloud_protocol::status::RaftRole;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::console::detail;
use crate::raft::handle::RaftGroup;
use crate::raft::types::{Tokio, Vote};

/// Logs role changes until Raft stops.
pub(super) async fn log_role_changes(group: RaftGroup<Tokio>) {
    let Ok((term, _)) = group.log_end().await else { return };
    let mut tracker = RoleTracker::new(group.me(), term);
    let mut metrics = group.raft().server_metrics();
    loop {
        let (state, vote) = {
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.vote)
        };
        for line in tracker.observe(state, vote, || group.take_candidacy_reason()) {
            detail!(Info, "node {}: {line}", group.me().node);
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Derives role changes from samples of Raft's state. A short candidacy can fall between two samples, so a candidacy
/// is detected by what it leaves behind: a vote for this node in a new term.
struct RoleTracker {
    me: MemberId,
    /// The stored term at startup. A vote for this node in that term was cast before the restart.
    initial_term: Term,
    last_logged: Option<LoggedRole>,
    last_candidacy_term: Term,
}

/// What a log line said about this node's role.
#[derive(Clone, Copy, PartialEq)]
struct LoggedRole {
    role: RaftRole,
    term: Term,
    /// The leader, if it is known and is another node.
    leader: Option<NodeId>,
}

impl RoleTracker {
    fn new(me: MemberId, initial_term: Term) -> RoleTracker {
        RoleTracker { me, initial_term, last_logged: None, last_candidacy_term: initial_term }
    }

    /// Returns a line for each change since the previous sample.
    fn observe(
        &mut self,
        state: ServerState,
        vote: Vote,
        candidacy_reason: impl FnOnce() -> &'static str,
    ) -> Vec<String> {
        let term = Term(vote.leader_id().term);
        let mut lines = Vec::new();
        let is_new_candidacy = vote.leader_id().voted_for == self.me && term > self.last_candidacy_term;
        if is_new_candidacy {
            self.last_candidacy_term = term;
            self.last_logged = Some(LoggedRole { role: RaftRole::Candidate, term, leader: None });
            lines.push(format!("became candidate for term {term}: {}", candidacy_reason()));
        }

        if let Some(current) = self.settled_role(state, vote)
            && self.should_log(current)
        {
            let role = current.role;
            lines.push(match current.leader {
                Some(leader) => format!("became {role} in term {term}; the leader is node {leader}"),
                None => format!("became {role} in term {term}"),
            });
            self.last_logged = Some(current);
        }
        lines
    }

    /// Returns this node's role. Returns `None` during a candidacy or a shutdown, and for leadership from before the
    /// restart.
    fn settled_role(&self, state: ServerState, vote: Vote) -> Option<LoggedRole> {
        let term = Term(vote.leader_id().term);
        let voted_for = vote.leader_id().voted_for;
        // A vote is committed once a quorum has granted it, which makes `voted_for` the leader.
        let is_elected = vote.is_committed() && voted_for == self.me;
        let is_following = vote.is_committed() && voted_for != self.me;
        let leader = is_following.then_some(voted_for.node);
        let is_vote_since_startup = term > self.initial_term;
        let role = match state {
            ServerState::Leader if is_elected && is_vote_since_startup => RaftRole::Leader,
            ServerState::Follower => RaftRole::Follower,
            ServerState::Learner => RaftRole::Learner,
            _ => return None,
        };
        Some(LoggedRole { role, term, leader })
    }

    /// Winning an election and stepping down are logged immediately. Other changes are logged once the leader is known.
    fn should_log(&self, current: LoggedRole) -> bool {
        if self.last_logged == Some(current) {
            return false;
        }
        let was_leader_or_candidate =
            self.last_logged.is_some_and(|logged| matches!(logged.role, RaftRole::Leader | RaftRole::Candidate));
        current.role == RaftRole::Leader || was_leader_or_candidate || current.leader.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `(state, term, voted_for, is_committed)` samples to the tracker of node 1.
    fn lines(initial_term: u64, samples: &[(ServerState, u64, u16, bool)]) -> Vec<String> {
        let member = |node| MemberId { node: NodeId(node), ..MemberId::default() };
        let mut tracker = RoleTracker::new(member(1), Term(initial_term));
        let observe = |&(state, term, node, is_committed): &(ServerState, u64, u16, bool)| {
            let vote =
                if is_committed { Vote::new_committed(term, member(node)) } else { Vote::new(term, member(node)) };
            tracker.observe(state, vote, || "election timeout")
        };
        samples.iter().flat_map(observe).collect()
    }

    #[test]
    fn each_role_change_is_logged_once() {
        use ServerState::{Candidate, Follower, Leader};
        let samples = [
            (Follower, 1, 2, true),
            (Candidate, 2, 1, false),
            (Candidate, 2, 1, false),
            (Leader, 2, 1, true),
            (Leader, 2, 1, true),
            (Follower, 3, 3, false),
            (Follower, 3, 3, true),
        ];
        let expected = [
            "became follower in term 1; the leader is node 2",
            "became candidate for term 2: election timeout",
            "became leader in term 2",
            "became follower in term 3",
            "became follower in term 3; the leader is node 3",
        ];
        assert_eq!(lines(0, &samples), expected);
    }

    #[test]
    fn candidacy_between_samples_is_logged_but_one_before_a_restart_is_not() {
        let won = [(ServerState::Leader, 4, 1, true)];
        assert_eq!(lines(3, &won), ["became candidate for term 4: election timeout", "became leader in term 4"]);
        assert_eq!(lines(4, &won), [""; 0]);
    }
}
