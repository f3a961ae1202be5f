//! The states of a node: Active → Failed → Recovering → Active, and Stopping at the end. A node starts in Recovering.
//!
//! # The journey of a failure
//!
//! 1. `client fail 2 --for 5s` makes node 2 Failed. It sends nothing and ignores whatever arrives. Its connections stay open. Running jobs
//!    finish, but their answers are dropped.
//! 2. When the time is over, the node is Recovering. It asks the coordinator for `StateSync`, or any Active peer if the coordinator does
//!    not answer. The answer has the coordinator, the placement table and the log index to reach.
//! 3. When Raft has caught up to that index, the node is Active.
//!
//! If there is no coordinator for two seconds, the node takes jobs anyway, because sealing needs no ledger. It syncs later, when a
//! coordinator is confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

/// How long the steps of a recovery take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This node.
    pub me: NodeId,
    /// How long to wait for an answer before the next peer is asked.
    pub answer_limit: Duration,
    /// Pause before the next question, after an answer from a peer that is not Active.
    pub pause: Duration,
    /// How long a node waits for a coordinator before it takes jobs without being in sync.
    pub jobs_only_after: Duration,
    /// How long the node measures its load before it takes jobs.
    pub warm_up: Duration,
}

impl Settings {
    /// The defaults for one node.
    pub fn new(me: NodeId) -> Self {
        Settings {
            me,
            answer_limit: Duration::from_secs(1),
            pause: Duration::from_millis(20),
            jobs_only_after: Duration::from_secs(2),
            warm_up: Duration::from_millis(50),
        }
    }
}

/// What can happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Time passes.
    Tick,
    /// Whether the node is kept out of the cluster. Until it becomes a member, it has nothing to recover and takes no jobs.
    Outsider(bool),
    /// The simulated failure begins.
    Failed {
        /// Why, for people.
        why: String,
    },
    /// The simulated failure is over.
    FailureOver,
    /// The node is told to stop. A Failed node stays Failed, because it can tell nobody that it stops.
    Stop {
        /// Why, for people.
        why: String,
    },
    /// The confirmed coordinator that this node knows, or none.
    Coordinator(Option<Leadership>),
    /// The Active peers that this node hears.
    ActivePeers(BTreeSet<NodeId>),
    /// An answer to [`Effect::AskStateSync`].
    Synced(StateSyncResponse),
    /// Raft's progress.
    Applied {
        /// Entries applied.
        applied: u64,
        /// Whether the applied entries include one of the term in which this node leads.
        own_term: bool,
    },
}

/// What is to be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Log and publish the transition.
    StateChanged {
        /// Before.
        from: NodeState,
        /// After.
        to: NodeState,
        /// Why, for people.
        why: String,
    },
    /// Ask this peer for `StateSync`; the answer comes as [`Input::Synced`].
    AskStateSync {
        peer: NodeId,
        /// Entries that this node has applied.
        applied: u64,
        /// How long the answer may take. A later one is ignored.
        limit: Duration,
    },
    /// Take over the coordinator and the placement table from the answer.
    Adopt(StateSyncResponse),
    /// This node believes that it leads. Have an entry committed as proof, because only a leader with a majority can do that.
    ProveLeadership,
    /// The node is in sync again.
    Recovered {
        /// The node that answered.
        from: Option<NodeId>,
        /// Entries that were missing.
        entries: u64,
        /// Time since the failure ended, or since the start.
        took: Duration,
    },
}

/// How far the node has come in getting in sync.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Sync {
    /// In sync.
    Done,
    /// Looking for a peer to ask, or waiting for its answer.
    Asking { asked: Option<(NodeId, Moment)>, tried: BTreeSet<NodeId>, not_before: Moment },
    /// The answer is here. Raft must catch up to the entry that it names.
    CatchingUp { answer: StateSyncResponse },
}

/// The state of one node, and how far its recovery has come.
#[derive(Clone, Debug)]
pub struct Recovery {
    settings: Settings,
    state: NodeState,
    sync: Sync,
    /// When the last recovery began.
    since: Moment,
    /// Entries that were applied when the last recovery began.
    applied_before: u64,
    applied: u64,
    own_term: bool,
    coordinator: Option<Leadership>,
    leaderless_since: Option<Moment>,
    active_peers: BTreeSet<NodeId>,
    is_outsider: bool,
}

impl Recovery {
    /// A node that has just started. It is Recovering.
    pub fn new(settings: Settings, now: Moment) -> Self {
        Recovery {
            settings,
            state: NodeState::Recovering,
            sync: Sync::Asking { asked: None, tried: BTreeSet::new(), not_before: now },
            since: now,
            applied_before: 0,
            applied: 0,
            own_term: false,
            coordinator: None,
            leaderless_since: Some(now),
            active_peers: BTreeSet::new(),
            is_outsider: false,
        }
    }

    /// The state as clients see it: whether the node takes jobs.
    pub fn state(&self) -> NodeState {
        self.state
    }

    /// The state for elections. A node that takes jobs without being in sync counts as Recovering there (rule E5).
    pub fn state_for_elections(&self) -> NodeState {
        if self.state == NodeState::Active && self.sync != Sync::Done { NodeState::Recovering } else { self.state }
    }

    /// Takes one input.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        match input {
            Input::Failed { why } if matches!(self.state, NodeState::Active | NodeState::Recovering) => {
                self.change_to(NodeState::Failed, why, &mut effects);
            }
            Input::FailureOver if self.state == NodeState::Failed => {
                self.begin_recovery(now);
                self.change_to(NodeState::Recovering, "the failure is over".into(), &mut effects);
            }
            Input::Coordinator(coordinator) => {
                if let Sync::Asking { asked, .. } = &mut self.sync
                    && self.coordinator != coordinator
                {
                    *asked = None;
                }
                self.coordinator = coordinator;
                self.leaderless_since = if coordinator.is_some() { None } else { self.leaderless_since.or(Some(now)) };
            }
            Input::Stop { why } if matches!(self.state, NodeState::Active | NodeState::Recovering) => {
                self.change_to(NodeState::Stopping, why, &mut effects);
            }
            Input::ActivePeers(peers) => self.active_peers = peers,
            Input::Outsider(is_outsider) => {
                if is_outsider && !self.is_outsider && self.state == NodeState::Active {
                    self.begin_recovery(now);
                    self.change_to(NodeState::Recovering, "it keeps out of the cluster".into(), &mut effects);
                }
                self.is_outsider = is_outsider;
            }
            Input::Synced(answer) if self.state != NodeState::Failed => self.take_answer(now, answer, &mut effects),
            Input::Applied { applied, own_term } => {
                (self.applied, self.own_term) = (applied, own_term);
            }
            Input::Tick | Input::Failed { .. } | Input::FailureOver | Input::Stop { .. } | Input::Synced(_) => {}
        }
        if self.state != NodeState::Failed && !self.is_outsider {
            self.continue_sync(now, &mut effects);
        }
        effects
    }

    fn begin_recovery(&mut self, now: Moment) {
        self.sync = Sync::Asking { asked: None, tried: BTreeSet::new(), not_before: now };
        self.since = now;
        self.applied_before = self.applied;
        self.leaderless_since = if self.coordinator.is_some() { None } else { Some(now) };
    }

    fn take_answer(&mut self, now: Moment, answer: StateSyncResponse, effects: &mut Vec<Effect>) {
        let Sync::Asking { asked, tried, not_before } = &mut self.sync else { return };
        // Only the answer of the peer that was asked last counts, and only an Active peer knows the state.
        if asked.is_none_or(|(peer, _)| peer != answer.node) {
            return;
        }
        if !answer.active {
            tried.insert(answer.node);
            *asked = None;
            *not_before = now + self.settings.pause;
            return;
        }
        effects.push(Effect::Adopt(answer.clone()));
        self.sync = Sync::CatchingUp { answer };
    }

    /// Whether this node leads, and has committed an entry in its term since the recovery began. That it believes to lead is no proof:
    /// while it was Failed, it heard nobody, and may have missed that another node was elected.
    fn has_proved_leadership(&self) -> bool {
        let leads = self.coordinator.is_some_and(|coordinator| coordinator.node == self.settings.me);
        leads && self.own_term && self.applied > self.applied_before
    }

    fn continue_sync(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        if self.has_proved_leadership() {
            return self.finish(now, Some(self.settings.me), "confirmed as coordinator", effects);
        }
        match &self.sync {
            Sync::Done => {}
            Sync::CatchingUp { answer } => {
                let caught_up = self.applied >= answer.commit;
                let warm = now.since(self.since) >= self.settings.warm_up;
                if caught_up && warm {
                    let from = answer.node;
                    self.finish(now, Some(from), &format!("in sync with node {from}"), effects);
                }
            }
            Sync::Asking { .. } => {
                self.ask(now, effects);
                let leaderless = self.leaderless_since.map_or(Duration::ZERO, |since| now.since(since));
                if self.state == NodeState::Recovering && leaderless >= self.settings.jobs_only_after {
                    let seconds = self.settings.jobs_only_after.as_secs_f64();
                    let why = format!("no coordinator for {seconds} s: takes jobs, will sync when one is confirmed");
                    self.change_to(NodeState::Active, why, effects);
                }
            }
        }
    }

    /// Asks the coordinator first, then the Active peers. A peer that does not answer in time is asked again after the others.
    fn ask(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Sync::Asking { asked, tried, not_before } = &mut self.sync else { return };
        if now < *not_before {
            return;
        }
        if let Some((peer, at)) = *asked {
            if now.since(at) < self.settings.answer_limit {
                return;
            }
            tried.insert(peer);
        }
        let me = self.settings.me;
        let coordinator = self.coordinator.map(|coordinator| coordinator.node);
        let candidates: Vec<NodeId> =
            coordinator.into_iter().chain(self.active_peers.iter().copied()).filter(|node| *node != me).collect();
        let next = candidates.iter().find(|node| !tried.contains(node)).or_else(|| {
            tried.clear();
            candidates.first()
        });
        // A node that leads asks no peer: only a majority can confirm it.
        *asked = match next {
            _ if coordinator == Some(me) => {
                // At first, wait for the entry with which every leader begins its term. It may be the proof already.
                if asked.is_some() {
                    effects.push(Effect::ProveLeadership);
                }
                Some((me, now))
            }
            Some(peer) => {
                // An answer may take twice the limit. If there is only one peer, it is asked again, and its late answer to the first
                // question still counts.
                let limit = 2 * self.settings.answer_limit;
                effects.push(Effect::AskStateSync { peer: *peer, applied: self.applied, limit });
                Some((*peer, now))
            }
            None => None,
        };
    }

    fn finish(&mut self, now: Moment, from: Option<NodeId>, why: &str, effects: &mut Vec<Effect>) {
        if self.sync == Sync::Done || self.state == NodeState::Failed {
            return;
        }
        self.sync = Sync::Done;
        if self.state == NodeState::Recovering {
            self.change_to(NodeState::Active, why.into(), effects);
        }
        let entries = self.applied.saturating_sub(self.applied_before);
        effects.push(Effect::Recovered { from, entries, took: now.since(self.since) });
    }

    fn change_to(&mut self, to: NodeState, why: String, effects: &mut Vec<Effect>) {
        effects.push(Effect::StateChanged { from: self.state, to, why });
        self.state = to;
    }
}

#[cfg(test)]
mod tests;
