//! The node lifecycle: Active → Failed → Recovering → Active, and finally Stopping. A node starts in Recovering.
//!
//! # Failure walkthrough
//!
//! 1. `client fail 2 --for 5s` puts node 2 into the Failed state. It sends nothing and ignores incoming messages, but
//!    its connections stay open. Running jobs finish, but their responses are dropped.
//! 2. When the failure ends, the node is Recovering. It sends a `StateSync` request to the coordinator, or to any
//!    Active peer if the coordinator does not respond. The response contains the coordinator, the placement table and
//!    the target log index.
//! 3. Once Raft has caught up to that index, the node is Active.
//!
//! After two seconds without a coordinator, the node accepts jobs anyway, because sealing does not need the ledger. It
//! syncs once a coordinator is confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

/// Recovery timeouts and delays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This node.
    pub me: NodeId,
    /// Response timeout before trying the next peer.
    pub answer_limit: Duration,
    /// Retry delay after a response from a peer that is not Active.
    pub pause: Duration,
    /// Time without a coordinator after which the node accepts jobs without being in sync.
    pub jobs_only_after: Duration,
    /// How long the node measures its load before accepting jobs.
    pub warm_up: Duration,
}

impl Settings {
    /// Returns the default settings for node `me`.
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

/// An input to the recovery state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Timer tick.
    Tick,
    /// Whether the node is excluded from the cluster. Until it becomes a member, it has nothing to recover and accepts
    /// no jobs.
    Outsider(bool),
    /// A simulated failure started.
    Failed {
        /// Human-readable reason.
        why: String,
    },
    /// The simulated failure ended.
    FailureOver,
    /// Shutdown was requested. A Failed node stays Failed, because it cannot notify its peers.
    Stop {
        /// Human-readable reason.
        why: String,
    },
    /// The confirmed coordinator, if one is known.
    Coordinator(Option<Leadership>),
    /// The reachable Active peers.
    ActivePeers(BTreeSet<NodeId>),
    /// A response to [`Effect::AskStateSync`].
    Synced(StateSyncResponse),
    /// Raft's apply progress.
    Applied {
        /// Number of applied entries.
        applied: u64,
        /// Whether an entry from this node's own leader term has been applied.
        own_term: bool,
    },
}

/// A side effect requested by the recovery state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Log and publish the transition.
    StateChanged {
        from: NodeState,
        to: NodeState,
        /// Human-readable reason.
        why: String,
    },
    /// Send a `StateSync` request to `peer` and report the response as [`Input::Synced`].
    AskStateSync {
        peer: NodeId,
        /// Number of entries that this node has applied.
        applied: u64,
        /// Response timeout. A later response is ignored.
        limit: Duration,
    },
    /// Adopt the coordinator and the placement table from the response.
    Adopt(StateSyncResponse),
    /// Commit an entry to confirm that this node is still leader. Only a leader with a quorum can commit.
    ProveLeadership,
    /// The node is in sync again.
    Recovered {
        /// The node that served the sync.
        from: Option<NodeId>,
        /// Number of entries caught up.
        entries: u64,
        /// Time since the failure ended or the process started.
        took: Duration,
    },
}

/// Progress of the state sync.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Sync {
    /// In sync.
    Done,
    /// Choosing a peer, or waiting for its response.
    Asking { asked: Option<(NodeId, Moment)>, tried: BTreeSet<NodeId>, not_before: Moment },
    /// Waiting for Raft to reach the commit index in the response.
    CatchingUp { answer: StateSyncResponse },
}

/// One node's lifecycle state and recovery progress.
#[derive(Clone, Debug)]
pub struct Recovery {
    settings: Settings,
    state: NodeState,
    sync: Sync,
    /// When the last recovery started.
    since: Moment,
    /// Number of applied entries when the last recovery started.
    applied_before: u64,
    applied: u64,
    own_term: bool,
    coordinator: Option<Leadership>,
    leaderless_since: Option<Moment>,
    active_peers: BTreeSet<NodeId>,
    is_outsider: bool,
}

impl Recovery {
    /// Creates the state of a freshly started node, which is Recovering.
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

    /// The client-visible state, which determines whether the node accepts jobs.
    pub fn state(&self) -> NodeState {
        self.state
    }

    /// The state used in elections, where a node that accepts jobs without being in sync counts as Recovering (E5).
    pub fn state_for_elections(&self) -> NodeState {
        if self.state == NodeState::Active && self.sync != Sync::Done { NodeState::Recovering } else { self.state }
    }

    /// Processes one input and returns the resulting effects.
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
        // Accept a response only from the most recently queried peer, and only if that peer is Active.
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

    /// Whether this node is coordinator and has committed an entry in its term since recovery started. Local state
    /// alone is not proof, because the node may have missed an election while it was Failed.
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

    /// Requests a sync from the coordinator first, then from the Active peers. A peer that times out is retried after
    /// the others.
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
        // A leader does not query peers, because only a quorum can confirm it.
        *asked = match next {
            _ if coordinator == Some(me) => {
                // First wait for the entry that every leader appends at the start of its term, which may be sufficient
                // proof.
                if asked.is_some() {
                    effects.push(Effect::ProveLeadership);
                }
                Some((me, now))
            }
            Some(peer) => {
                // Allow twice the timeout. A sole peer is queried again, and its late response to the first request is
                // still accepted.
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
