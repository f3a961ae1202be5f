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
//! If that takes more than two seconds in a cluster that has formed, the node accepts jobs anyway, because sealing does not
//! need the ledger. The sync continues in the background.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::time::MonotonicTime;

/// Recovery timeouts and delays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecoverySettings {
    /// This node.
    pub me: NodeId,
    /// Response timeout before trying the next peer.
    pub answer_limit: Duration,
    /// Retry delay after a response from a peer that is not Active.
    pub pause: Duration,
    /// Time in the Recovering state after which the node accepts jobs without being in sync.
    pub jobs_only_after: Duration,
    /// How long the node measures its load before accepting jobs.
    pub warm_up: Duration,
}

impl NodeRecoverySettings {
    /// Returns the default settings for node `me`.
    pub fn new(me: NodeId) -> Self {
        NodeRecoverySettings {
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
pub enum NodeRecoveryInput {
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
    Coordinator(Option<ElectedCoordinator>),
    /// The reachable Active peers.
    ActivePeers(BTreeSet<NodeId>),
    /// A response to [`NodeRecoveryEffect::AskStateSync`].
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
pub enum NodeRecoveryEffect {
    /// Log and publish the transition.
    StateChanged {
        from: NodeState,
        to: NodeState,
        /// Human-readable reason.
        why: String,
    },
    /// Send a `StateSync` request to `peer` and report the response as [`NodeRecoveryInput::Synced`].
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
        /// Number of entries that came from the coordinator. Those that were already in the local log do not count.
        entries: u64,
        /// Time since the failure ended or the process started.
        took: Duration,
    },
}

/// Progress of the state sync.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StateSyncProgress {
    /// In sync.
    Done,
    /// Choosing a peer, or waiting for its response.
    Requesting { in_flight: Option<(NodeId, MonotonicTime)>, tried: BTreeSet<NodeId>, not_before: MonotonicTime },
    /// Waiting for Raft to reach the commit index in the response.
    CatchingUp { response: StateSyncResponse },
}

#[derive(Clone, Copy, Debug)]
struct LogCounts {
    length: u64,
    overwritten: u64,
}

/// One node's lifecycle state and recovery progress.
#[derive(Clone, Debug)]
pub struct NodeRecovery {
    settings: NodeRecoverySettings,
    state: NodeState,
    sync: StateSyncProgress,
    /// When the last recovery started.
    started_at: MonotonicTime,
    /// The same, or when the node last had no cluster to sync with.
    sync_started_at: MonotonicTime,
    /// Number of applied entries when the last recovery started.
    applied_at_start: u64,
    applied: u64,
    has_own_term_entry: bool,
    coordinator: Option<ElectedCoordinator>,
    /// When the node accepts jobs even if it is not in sync.
    jobs_deadline: MonotonicTime,
    log: Option<LogCounts>,
    /// The log when the last recovery started.
    log_at_start: Option<LogCounts>,
    active_peers: BTreeSet<NodeId>,
    is_excluded: bool,
}

impl NodeRecovery {
    /// Creates the state of a freshly started node, which is Recovering.
    pub fn new(settings: NodeRecoverySettings, now: MonotonicTime) -> Self {
        NodeRecovery {
            jobs_deadline: now + settings.jobs_only_after,
            settings,
            state: NodeState::Recovering,
            sync: StateSyncProgress::Requesting { in_flight: None, tried: BTreeSet::new(), not_before: now },
            started_at: now,
            sync_started_at: now,
            applied_at_start: 0,
            applied: 0,
            has_own_term_entry: false,
            coordinator: None,
            log: None,
            log_at_start: None,
            active_peers: BTreeSet::new(),
            is_excluded: false,
        }
    }

    /// The client-visible state, which determines whether the node accepts jobs.
    pub fn state(&self) -> NodeState {
        self.state
    }

    /// The state used in elections, where a node that accepts jobs without being in sync counts as Recovering (E5).
    pub fn state_for_elections(&self) -> NodeState {
        if self.state == NodeState::Active && self.sync != StateSyncProgress::Done {
            NodeState::Recovering
        } else {
            self.state
        }
    }

    /// Records the length of the local log, and how many of its entries leaders have overwritten since startup. The
    /// first call must describe the log that the node started with.
    pub fn record_log(&mut self, length: u64, overwritten: u64) {
        self.log = Some(LogCounts { length, overwritten });
        self.log_at_start = self.log_at_start.or(self.log);
    }

    /// Returns the end of the delay that the state sync is waiting for, if any.
    pub fn deadline(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let deadline = match &self.sync {
            StateSyncProgress::Done => return None,
            StateSyncProgress::Requesting { in_flight: Some((_, sent_at)), .. } => {
                *sent_at + self.settings.answer_limit
            }
            StateSyncProgress::Requesting { not_before, .. } => *not_before,
            StateSyncProgress::CatchingUp { .. } => self.started_at + self.settings.warm_up,
        };
        [deadline, self.jobs_deadline].into_iter().filter(|deadline| *deadline > now).min()
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: MonotonicTime, input: NodeRecoveryInput) -> Vec<NodeRecoveryEffect> {
        let mut effects = Vec::new();
        // Encryption needs the cluster's ID, which is in its first log entry.
        let is_unformed = self.log.is_some_and(|log| log.length == 0);
        if is_unformed {
            self.jobs_deadline = now + self.settings.jobs_only_after;
        }
        let is_waiting = self.coordinator.is_none() && matches!(self.sync, StateSyncProgress::Requesting { .. });
        if is_waiting && (is_unformed || now >= self.jobs_deadline) {
            self.sync_started_at = now;
        }
        match input {
            NodeRecoveryInput::Failed { why: reason }
                if matches!(self.state, NodeState::Active | NodeState::Recovering) =>
            {
                self.transition_to(NodeState::Failed, reason, &mut effects);
            }
            NodeRecoveryInput::FailureOver if self.state == NodeState::Failed => {
                self.start_recovery(now);
                self.transition_to(NodeState::Recovering, "simulated failure ended".into(), &mut effects);
            }
            NodeRecoveryInput::Coordinator(coordinator) => {
                if let StateSyncProgress::Requesting { in_flight, .. } = &mut self.sync
                    && self.coordinator != coordinator
                {
                    *in_flight = None;
                }
                self.coordinator = coordinator;
            }
            NodeRecoveryInput::Stop { why: reason }
                if matches!(self.state, NodeState::Active | NodeState::Recovering) =>
            {
                self.transition_to(NodeState::Stopping, reason, &mut effects);
            }
            NodeRecoveryInput::ActivePeers(peers) => self.active_peers = peers,
            NodeRecoveryInput::Outsider(is_excluded) => {
                if is_excluded && !self.is_excluded && self.state == NodeState::Active {
                    self.start_recovery(now);
                    self.transition_to(NodeState::Recovering, "excluded from the cluster".into(), &mut effects);
                }
                if std::mem::replace(&mut self.is_excluded, is_excluded) {
                    self.jobs_deadline = now + self.settings.jobs_only_after;
                }
            }
            NodeRecoveryInput::Synced(response) if self.state != NodeState::Failed => {
                self.handle_sync_response(now, response, &mut effects);
            }
            NodeRecoveryInput::Applied { applied, own_term } => {
                (self.applied, self.has_own_term_entry) = (applied, own_term);
            }
            NodeRecoveryInput::Tick
            | NodeRecoveryInput::Failed { .. }
            | NodeRecoveryInput::FailureOver
            | NodeRecoveryInput::Stop { .. }
            | NodeRecoveryInput::Synced(_) => {}
        }
        if self.state != NodeState::Failed && !self.is_excluded {
            self.advance_sync(now, &mut effects);
        }
        effects
    }

    fn start_recovery(&mut self, now: MonotonicTime) {
        self.sync = StateSyncProgress::Requesting { in_flight: None, tried: BTreeSet::new(), not_before: now };
        (self.started_at, self.sync_started_at) = (now, now);
        self.applied_at_start = self.applied;
        self.log_at_start = self.log;
        self.jobs_deadline = now + self.settings.jobs_only_after;
    }

    fn handle_sync_response(
        &mut self,
        now: MonotonicTime,
        response: StateSyncResponse,
        effects: &mut Vec<NodeRecoveryEffect>,
    ) {
        let StateSyncProgress::Requesting { in_flight, tried, not_before } = &mut self.sync else { return };
        // Accept a response only from the most recently queried peer, and only if that peer is Active.
        if in_flight.is_none_or(|(peer, _)| peer != response.node) {
            return;
        }
        if !response.active {
            tried.insert(response.node);
            *in_flight = None;
            *not_before = now + self.settings.pause;
            return;
        }
        effects.push(NodeRecoveryEffect::Adopt(response.clone()));
        self.sync = StateSyncProgress::CatchingUp { response };
    }

    /// Whether this node is coordinator and has committed an entry in its term since recovery started. Local state
    /// alone is not proof, because the node may have missed an election while it was Failed.
    fn has_confirmed_leadership(&self) -> bool {
        let is_coordinator = self.coordinator.is_some_and(|coordinator| coordinator.node == self.settings.me);
        is_coordinator && self.has_own_term_entry && self.applied > self.applied_at_start
    }

    fn advance_sync(&mut self, now: MonotonicTime, effects: &mut Vec<NodeRecoveryEffect>) {
        if self.has_confirmed_leadership() {
            return self.finish(now, Some(self.settings.me), "confirmed as coordinator", effects);
        }
        match &self.sync {
            StateSyncProgress::Done => {}
            StateSyncProgress::CatchingUp { response } => {
                let is_caught_up = self.applied >= response.commit;
                let is_warmed_up = now.since(self.started_at) >= self.settings.warm_up;
                if is_caught_up && is_warmed_up {
                    let from = response.node;
                    self.finish(now, Some(from), &format!("in sync with node {from}"), effects);
                }
            }
            StateSyncProgress::Requesting { .. } => self.request_sync(now, effects),
        }
        if self.state == NodeState::Recovering && now >= self.jobs_deadline {
            let seconds = self.settings.jobs_only_after.as_secs_f64();
            let reason = match self.coordinator {
                None => {
                    format!("no coordinator for {seconds} s; accepting jobs and deferring sync until one is elected")
                }
                Some(_) => format!("not in sync after {seconds} s; accepting jobs while the sync continues"),
            };
            self.transition_to(NodeState::Active, reason, effects);
        }
    }

    /// Requests a sync from the coordinator first, then from the Active peers. A peer that times out is retried after
    /// the others.
    fn request_sync(&mut self, now: MonotonicTime, effects: &mut Vec<NodeRecoveryEffect>) {
        let StateSyncProgress::Requesting { in_flight, tried, not_before } = &mut self.sync else { return };
        if now < *not_before {
            return;
        }
        if let Some((peer, sent_at)) = *in_flight {
            if now.since(sent_at) < self.settings.answer_limit {
                return;
            }
            tried.insert(peer);
        }
        let local_id = self.settings.me;
        let coordinator = self.coordinator.map(|coordinator| coordinator.node);
        let candidates: Vec<NodeId> =
            coordinator.into_iter().chain(self.active_peers.iter().copied()).filter(|node| *node != local_id).collect();
        let next = candidates.iter().find(|node| !tried.contains(node)).or_else(|| {
            tried.clear();
            candidates.first()
        });
        // A leader does not query peers, because only a quorum can confirm it.
        *in_flight = match next {
            _ if coordinator == Some(local_id) => {
                // First wait for the entry that every leader appends at the start of its term, which may be sufficient
                // proof. So is any pending entry, and adding more would keep a slow cluster from ever catching up.
                if in_flight.is_some() && self.log.is_none_or(|log| log.length <= self.applied) {
                    effects.push(NodeRecoveryEffect::ProveLeadership);
                }
                Some((local_id, now))
            }
            Some(peer) => {
                // Allow twice the timeout. A sole peer is queried again, and its late response to the first request is
                // still accepted.
                let timeout = 2 * self.settings.answer_limit;
                effects.push(NodeRecoveryEffect::AskStateSync { peer: *peer, applied: self.applied, limit: timeout });
                Some((*peer, now))
            }
            None => None,
        };
    }

    fn finish(
        &mut self,
        now: MonotonicTime,
        from: Option<NodeId>,
        reason: &str,
        effects: &mut Vec<NodeRecoveryEffect>,
    ) {
        if self.sync == StateSyncProgress::Done || self.state == NodeState::Failed {
            return;
        }
        self.sync = StateSyncProgress::Done;
        if self.state == NodeState::Recovering {
            self.transition_to(NodeState::Active, reason.into(), effects);
        }
        let own_entries = self.log_at_start.zip(self.log).map_or(0, |(start, current)| {
            start.length.saturating_sub(current.overwritten.saturating_sub(start.overwritten))
        });
        let received = self.applied.saturating_sub(own_entries.max(self.applied_at_start));
        let entries = if from == Some(self.settings.me) { 0 } else { received };
        effects.push(NodeRecoveryEffect::Recovered { from, entries, took: now.since(self.sync_started_at) });
    }

    fn transition_to(&mut self, to: NodeState, reason: String, effects: &mut Vec<NodeRecoveryEffect>) {
        effects.push(NodeRecoveryEffect::StateChanged { from: self.state, to, why: reason });
        self.state = to;
    }
}

#[cfg(test)]
mod tests;
