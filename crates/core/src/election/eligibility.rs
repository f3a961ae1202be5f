//! Nodes that must keep out of elections. An empty node whose incarnation is no voter keeps out until it becomes one (E0). A node with an
//! older copy of its data keeps out for good.
//!
//! Two nodes may initialise the cluster at the same time. Both then write the same first entry, because they take each member's addresses
//! from that member's own greeting.

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::time::Moment;

use super::{Effect, Election, FirstStart, REPORT_INTERVAL};

/// Whether this node must keep out of elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Belonging {
    /// No peer has shown this node a membership to which it does not belong.
    #[default]
    Undisputed,
    /// This node has an empty log, and a peer has shown it a membership without its incarnation. Either the node is new, or its disk was
    /// wiped. In the second case its old incarnation is a voter, so the node could vote twice.
    Outsider,
    /// This node's data is an older copy, which lacks later votes. So this node could vote twice, too.
    OldCopy,
}

impl Belonging {
    /// A node that was started to join a cluster keeps out from the beginning.
    pub fn at_start(first_start: FirstStart) -> Self {
        match first_start {
            FirstStart::Never => Belonging::Outsider,
            FirstStart::Everybody | FirstStart::Majority => Belonging::Undisputed,
        }
    }
}

impl Election {
    /// Reads the voters that a peer named in its answer. If this node has an empty log and is not among them, it keeps out.
    pub(super) fn shown(&mut self, voters: &[MemberId], effects: &mut Vec<Effect>) {
        let is_left_out = !voters.is_empty() && !voters.contains(&self.settings.me);
        if is_left_out {
            self.shut_out(effects);
        }
    }

    /// A peer says that the cluster has begun without this incarnation. A node with a log ignores that, because its own log names the
    /// voters.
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

    /// Keeps this node out for good, because its data is an older copy.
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

    /// Whether this node must keep out of every election. A new incarnation keeps out until its own Raft lists it as a voter.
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

    /// Whether this node knows no membership yet. Then, as far as it knows, all logs are empty.
    pub(super) fn is_before_first_start(&self) -> bool {
        self.raft.voters.is_empty()
    }

    /// Reports the nodes that the first start waits for, and reports them again when they change. There is at most one report a second,
    /// because a late answer may change them only for a moment.
    pub(super) fn wait_for(&mut self, now: Moment, missing: Vec<NodeId>, effects: &mut Vec<Effect>) {
        let is_news = |(at, said): &(Moment, Vec<NodeId>)| *said != missing && now.since(*at) >= REPORT_INTERVAL;
        if self.calls.last_waiting.as_ref().is_none_or(is_news) {
            self.calls.last_waiting = Some((now, missing.clone()));
            effects.push(Effect::Waiting { missing });
        }
    }
}
