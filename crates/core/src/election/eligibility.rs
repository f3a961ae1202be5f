//! Election eligibility. An empty node is excluded from elections until its incarnation becomes a voter (E0). A node
//! with stale data is excluded permanently.
//!
//! Two nodes may bootstrap the cluster concurrently. Both write the same first entry, because they take each member's
//! addresses from that member's handshake.

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::time::Moment;

use super::{Effect, Election, FirstStart, REPORT_INTERVAL};

/// Whether this node may participate in elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Belonging {
    /// No peer has reported a membership that excludes this node.
    #[default]
    Undisputed,
    /// This node has an empty log, and a peer reported a membership without its incarnation. The node is either new or
    /// was wiped. If it was wiped, its old incarnation is a voter, so it could vote twice.
    Outsider,
    /// This node's data is a stale copy that lacks later votes, so it could also vote twice.
    OldCopy,
}

impl Belonging {
    /// Returns the eligibility at startup. A node that is joining an existing cluster starts out excluded.
    pub fn at_start(first_start: FirstStart) -> Self {
        match first_start {
            FirstStart::Never => Belonging::Outsider,
            FirstStart::Everybody | FirstStart::Majority => Belonging::Undisputed,
        }
    }
}

impl Election {
    /// Excludes this node if its log is empty and it is missing from the voters in a peer's response.
    pub(super) fn shown(&mut self, voters: &[MemberId], effects: &mut Vec<Effect>) {
        let is_left_out = !voters.is_empty() && !voters.contains(&self.settings.me);
        if is_left_out {
            self.shut_out(effects);
        }
    }

    /// Handles a peer's report that the cluster was bootstrapped without this incarnation. A node with a log ignores
    /// the report, because its own log lists the voters.
    pub(super) fn shut_out(&mut self, effects: &mut Vec<Effect>) {
        if self.raft.voters.is_empty() && self.membership == Belonging::Undisputed {
            let node = self.me();
            let why = format!(
                "node {node} has an empty data directory ({}), with which it is no member: `client members replace {node} ADDRESS` takes it \
                 in with this node's HTTP address, or `client members add` if there was no node {node} before; if a majority of the \
                 members has lost its data, `client status` says what is left to do",
                self.settings.me
            );
            self.stay_outside(Belonging::Outsider, why, effects);
        }
    }

    /// Permanently excludes this node because its data is stale.
    pub(super) fn keep_out(&mut self, why: String, effects: &mut Vec<Effect>) {
        if self.membership != Belonging::OldCopy {
            self.stay_outside(Belonging::OldCopy, why, effects);
        }
    }

    fn stay_outside(&mut self, membership: Belonging, why: String, effects: &mut Vec<Effect>) {
        self.membership = membership;
        self.round = None;
        self.candidacy = None;
        effects.push(Effect::Alarm(why));
    }

    /// Whether this node is excluded from all elections. A new incarnation is excluded until its local Raft state lists
    /// it as a voter.
    pub fn is_outsider(&self) -> bool {
        match self.membership {
            Belonging::Undisputed => false,
            Belonging::Outsider => !self.is_voter(),
            Belonging::OldCopy => true,
        }
    }

    pub(super) fn is_voter(&self) -> bool {
        self.raft.voters.contains(&self.settings.me)
    }

    /// Whether this node has no membership yet, i.e. the cluster is not known to be bootstrapped.
    pub(super) fn is_before_first_start(&self) -> bool {
        self.raft.voters.is_empty()
    }

    /// Reports the nodes that bootstrap is waiting for, initially and on every change. Limited to one report per
    /// second, because a late response can change the set briefly.
    pub(super) fn wait_for(&mut self, now: Moment, missing: Vec<NodeId>, effects: &mut Vec<Effect>) {
        let is_news = |(at, said): &(Moment, Vec<NodeId>)| *said != missing && now.since(*at) >= REPORT_INTERVAL;
        if self.calls.last_waiting.as_ref().is_none_or(is_news) {
            self.calls.last_waiting = Some((now, missing.clone()));
            effects.push(Effect::Waiting { missing });
        }
    }
}
