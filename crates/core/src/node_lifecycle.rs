//! The node lifecycle: Active → Failed → Recovering → Active, and finally Stopping. A node starts in Recovering.
//!
//! [`NodeLifecycle`] is one node's state machine. It does no I/O: [`NodeLifecycle::step`] takes an input and returns
//! effects. Most of it is the *sync*, in which a Recovering node catches up with the cluster. The *coordinator*
//! is the Raft leader, which also assigns jobs to nodes.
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
//! A node that is itself the coordinator sends no request. It is in sync once it has committed a new entry, which
//! proves that a quorum still follows it.
//!
//! If the sync takes more than two seconds, the node accepts jobs anyway, because encrypting images does not need the
//! ledger (the replicated state). The sync then continues in the background. Only a node that has an empty log, or is
//! excluded from the cluster, keeps waiting.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::state_sync::StateSyncResponse;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

/// One node's lifecycle state and recovery progress.
#[derive(Clone, Debug)]
pub struct NodeLifecycle {
    settings: NodeLifecycleSettings,
    state: NodeState,
    sync: StateSyncProgress,
    recovery_started_at: MonotonicTime,
    /// The start of the duration in the `Recovered` effect. It is later than `recovery_started_at` if the node
    /// had to wait for a cluster to sync with.
    duration_measured_from: MonotonicTime,
    /// Number of applied entries when the last recovery started.
    applied_at_start: u64,
    applied: u64,
    /// Whether an entry from this node's own term as leader has been applied.
    has_own_term_entry: bool,
    coordinator: Option<ElectedCoordinator>,
    /// When the node accepts jobs even if it is not in sync.
    accept_jobs_at: MonotonicTime,
    log: Option<LogCounts>,
    /// The log when the last recovery started.
    log_at_start: Option<LogCounts>,
    active_peers: BTreeSet<NodeId>,
    is_excluded: bool,
}

/// Recovery timeouts and delays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLifecycleSettings {
    /// This node.
    pub me: NodeId,
    /// Response timeout before trying the next peer.
    pub response_timeout: Duration,
    /// Retry delay after a response from a peer that is not Active.
    pub retry_delay: Duration,
    /// Time in the Recovering state after which the node accepts jobs without being in sync.
    pub jobs_only_after: Duration,
    /// How long the node measures its load before accepting jobs.
    pub warm_up: Duration,
}

impl NodeLifecycleSettings {
    /// Returns the default settings for node `me`.
    pub fn new(me: NodeId) -> Self {
        NodeLifecycleSettings {
            me,
            response_timeout: Duration::from_secs(1),
            retry_delay: Duration::from_millis(20),
            jobs_only_after: Duration::from_secs(2),
            warm_up: Duration::from_millis(50),
        }
    }
}

/// An input to the recovery state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeLifecycleInput {
    /// Timer tick.
    Tick,
    /// Whether the node is excluded from the cluster. Until it becomes a member, it has nothing to recover and accepts
    /// no jobs.
    Excluded(bool),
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
    /// A response to [`NodeLifecycleEffect::AskStateSync`].
    Synced(StateSyncResponse),
    /// The size of the local log. The first one describes the log that the node started with. It has no effects: the
    /// `Applied` or `Tick` that follows acts on it.
    Log {
        length: u64,
        /// Number of entries that leaders have overwritten since this process started.
        overwritten: u64,
    },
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
pub enum NodeLifecycleEffect {
    /// Log and publish the transition.
    StateChanged {
        from: NodeState,
        to: NodeState,
        /// Human-readable reason.
        why: String,
    },
    /// Send a `StateSync` request to `peer` and report the response as [`NodeLifecycleInput::Synced`].
    AskStateSync {
        peer: NodeId,
        /// Number of entries that this node has applied.
        applied: u64,
        /// Response timeout. A later response is ignored.
        timeout: Duration,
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
    Requesting(PeerSearch),
    /// Waiting for Raft to reach the commit index in the response.
    CatchingUp { response: StateSyncResponse },
}

/// The search for a peer that can serve the sync.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PeerSearch {
    in_flight: Option<InFlightRequest>,
    /// The peers that timed out or were not Active.
    tried: BTreeSet<NodeId>,
    /// The earliest time for the next request.
    next_request_at: MonotonicTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InFlightRequest {
    /// The queried peer. A coordinator that waits for its own entry to commit puts itself here.
    peer: NodeId,
    sent_at: MonotonicTime,
}

#[derive(Clone, Copy, Debug)]
struct LogCounts {
    /// Number of entries in the local log.
    length: u64,
    /// Number of entries that leaders have overwritten since this process started.
    overwritten: u64,
}

impl NodeLifecycle {
    /// Creates the state of a freshly started node, which is Recovering.
    pub fn new(settings: NodeLifecycleSettings, now: MonotonicTime) -> Self {
        NodeLifecycle {
            accept_jobs_at: now + settings.jobs_only_after,
            settings,
            state: NodeState::Recovering,
            sync: StateSyncProgress::Requesting(PeerSearch::new(now)),
            recovery_started_at: now,
            duration_measured_from: now,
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

    /// The state used in elections, where a node that accepts jobs without being in sync counts as Recovering.
    /// See rule E5 in `election/mod.rs`.
    pub fn state_for_elections(&self) -> NodeState {
        if self.state == NodeState::Active && self.sync != StateSyncProgress::Done {
            NodeState::Recovering
        } else {
            self.state
        }
    }

    fn record_log(&mut self, length: u64, overwritten: u64) {
        self.log = Some(LogCounts { length, overwritten });
        if self.log_at_start.is_none() {
            self.log_at_start = self.log;
        }
    }

    /// Returns the next time at which a timeout or delay of the sync ends, so that a tick is needed.
    pub fn deadline(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let sync_deadline = match &self.sync {
            StateSyncProgress::Done => return None,
            StateSyncProgress::Requesting(search) => match search.in_flight {
                Some(request) => request.sent_at + self.settings.response_timeout,
                None => search.next_request_at,
            },
            StateSyncProgress::CatchingUp { .. } => self.recovery_started_at + self.settings.warm_up,
        };
        [sync_deadline, self.accept_jobs_at].into_iter().filter(|deadline| *deadline > now).min()
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: MonotonicTime, input: NodeLifecycleInput) -> Vec<NodeLifecycleEffect> {
        let mut effects = Vec::new();
        // The log is only recorded here. The recovery acts on it at the next input.
        if let NodeLifecycleInput::Log { .. } = input {
            self.handle(now, input, &mut effects);
            return effects;
        }
        self.postpone_timers_without_cluster(now);
        self.handle(now, input, &mut effects);
        if self.state != NodeState::Failed && !self.is_excluded {
            self.advance_sync(now, &mut effects);
            self.accept_jobs_if_overdue(now, &mut effects);
        }
        effects
    }

    /// Restarts the timers while there is no cluster to sync with, so that the wait does not count as syncing.
    fn postpone_timers_without_cluster(&mut self, now: MonotonicTime) {
        // A node with an empty log cannot accept jobs: encryption needs the cluster's ID, which is in the first entry.
        let is_log_empty = self.log.is_some_and(|log| log.length == 0);
        if is_log_empty {
            self.accept_jobs_at = now + self.settings.jobs_only_after;
        }

        // A short election counts toward the reported duration of the recovery. The wait for a coordinator does not
        // count if the log is still empty, as in a new cluster, or once the wait has outlasted `accept_jobs_at`.
        let awaits_coordinator = self.coordinator.is_none() && matches!(self.sync, StateSyncProgress::Requesting(_));
        let has_waited_long = now >= self.accept_jobs_at;
        if awaits_coordinator && (is_log_empty || has_waited_long) {
            self.duration_measured_from = now;
        }
    }

    fn handle(&mut self, now: MonotonicTime, input: NodeLifecycleInput, effects: &mut Vec<NodeLifecycleEffect>) {
        let is_running = matches!(self.state, NodeState::Active | NodeState::Recovering);
        match input {
            NodeLifecycleInput::Tick => {}
            NodeLifecycleInput::Log { length, overwritten } => self.record_log(length, overwritten),
            NodeLifecycleInput::Failed { why } => {
                if is_running {
                    self.transition_to(NodeState::Failed, why, effects);
                }
            }
            NodeLifecycleInput::FailureOver => {
                if self.state == NodeState::Failed {
                    self.start_recovery(now);
                    self.transition_to(NodeState::Recovering, "simulated failure ended".into(), effects);
                }
            }
            NodeLifecycleInput::Stop { why } => {
                if is_running {
                    self.transition_to(NodeState::Stopping, why, effects);
                }
            }
            NodeLifecycleInput::Coordinator(coordinator) => self.set_coordinator(coordinator),
            NodeLifecycleInput::ActivePeers(peers) => self.active_peers = peers,
            NodeLifecycleInput::Excluded(is_excluded) => self.set_excluded(now, is_excluded, effects),
            NodeLifecycleInput::Synced(response) => {
                if self.state != NodeState::Failed {
                    self.handle_sync_response(now, response, effects);
                }
            }
            NodeLifecycleInput::Applied { applied, own_term } => {
                self.applied = applied;
                self.has_own_term_entry = own_term;
            }
        }
    }

    fn set_coordinator(&mut self, coordinator: Option<ElectedCoordinator>) {
        if coordinator == self.coordinator {
            return;
        }
        self.coordinator = coordinator;
        // Abandon the request in flight, so that the next one does not have to wait for its timeout.
        if let StateSyncProgress::Requesting(search) = &mut self.sync {
            search.in_flight = None;
        }
    }

    fn set_excluded(&mut self, now: MonotonicTime, is_excluded: bool, effects: &mut Vec<NodeLifecycleEffect>) {
        let was_excluded = self.is_excluded;
        self.is_excluded = is_excluded;
        if was_excluded {
            // The node could not sync while it was excluded, so the time allowed for the sync starts again.
            self.accept_jobs_at = now + self.settings.jobs_only_after;
        } else if is_excluded && self.state == NodeState::Active {
            self.start_recovery(now);
            self.transition_to(NodeState::Recovering, "excluded from the cluster".into(), effects);
        }
    }

    fn start_recovery(&mut self, now: MonotonicTime) {
        self.sync = StateSyncProgress::Requesting(PeerSearch::new(now));
        self.recovery_started_at = now;
        self.duration_measured_from = now;
        self.applied_at_start = self.applied;
        self.log_at_start = self.log;
        self.accept_jobs_at = now + self.settings.jobs_only_after;
    }

    fn handle_sync_response(
        &mut self,
        now: MonotonicTime,
        response: StateSyncResponse,
        effects: &mut Vec<NodeLifecycleEffect>,
    ) {
        let StateSyncProgress::Requesting(search) = &mut self.sync else { return };
        let is_from_queried_peer = search.in_flight.is_some_and(|request| request.peer == response.node);
        if !is_from_queried_peer {
            return;
        }
        // Only an Active peer can serve the sync.
        if !response.active {
            search.tried.insert(response.node);
            search.in_flight = None;
            search.next_request_at = now + self.settings.retry_delay;
            return;
        }
        effects.push(NodeLifecycleEffect::Adopt(response.clone()));
        self.sync = StateSyncProgress::CatchingUp { response };
    }

    /// Whether this node is coordinator and has committed an entry in its term since recovery started. Local state
    /// alone is not proof, because the node may have missed an election while it was Failed.
    fn has_confirmed_leadership(&self) -> bool {
        let is_coordinator = self.coordinator.is_some_and(|coordinator| coordinator.node == self.settings.me);
        is_coordinator && self.has_own_term_entry && self.applied > self.applied_at_start
    }

    fn advance_sync(&mut self, now: MonotonicTime, effects: &mut Vec<NodeLifecycleEffect>) {
        if self.has_confirmed_leadership() {
            self.finish_sync(now, self.settings.me, "confirmed as coordinator", effects);
            return;
        }
        match &self.sync {
            StateSyncProgress::Done => {}
            StateSyncProgress::CatchingUp { response } => {
                let is_caught_up = self.applied >= response.commit;
                let is_warmed_up = now.since(self.recovery_started_at) >= self.settings.warm_up;
                if is_caught_up && is_warmed_up {
                    let from = response.node;
                    self.finish_sync(now, from, &format!("in sync with node {from}"), effects);
                }
            }
            StateSyncProgress::Requesting(_) => self.request_sync(now, effects),
        }
    }

    /// Makes the node Active without being in sync, if the sync is taking too long.
    fn accept_jobs_if_overdue(&mut self, now: MonotonicTime, effects: &mut Vec<NodeLifecycleEffect>) {
        if self.state == NodeState::Recovering && now >= self.accept_jobs_at {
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
    fn request_sync(&mut self, now: MonotonicTime, effects: &mut Vec<NodeLifecycleEffect>) {
        let StateSyncProgress::Requesting(search) = &mut self.sync else { return };
        if now < search.next_request_at {
            return;
        }
        let response_timeout = self.settings.response_timeout;
        let mut has_timed_out = false;
        if let Some(request) = search.in_flight {
            has_timed_out = now.since(request.sent_at) >= response_timeout;
            if !has_timed_out {
                return;
            }
            search.tried.insert(request.peer);
        }

        let local_id = self.settings.me;
        let coordinator = self.coordinator.map(|coordinator| coordinator.node);
        let mut candidates: Vec<NodeId> = coordinator.iter().chain(&self.active_peers).copied().collect();
        candidates.retain(|node| *node != local_id);
        let next_peer = search.advance_to_next_peer(&candidates);

        if coordinator == Some(local_id) {
            // The coordinator does not query peers. It waits for an entry to commit, which confirms its leadership.
            // Every leader appends an entry at the start of its term, so a new entry is requested only after a timeout.
            // No entry is requested while others are pending, because more entries would keep a slow cluster behind.
            let has_pending_entries = self.log.is_some_and(|log| log.length > self.applied);
            if has_timed_out && !has_pending_entries {
                effects.push(NodeLifecycleEffect::ProveLeadership);
            }
            search.in_flight = Some(InFlightRequest { peer: local_id, sent_at: now });
        } else if let Some(peer) = next_peer {
            // If this is the only peer, it is queried again after the timeout. A late response to the first request is
            // then still accepted, so keep the request open for twice as long.
            let timeout = 2 * response_timeout;
            effects.push(NodeLifecycleEffect::AskStateSync { peer, applied: self.applied, timeout });
            search.in_flight = Some(InFlightRequest { peer, sent_at: now });
        } else {
            search.in_flight = None;
        }
    }

    /// Completes the sync. `from` is the peer that served it, or this node if it was confirmed as coordinator.
    fn finish_sync(&mut self, now: MonotonicTime, from: NodeId, reason: &str, effects: &mut Vec<NodeLifecycleEffect>) {
        if self.sync == StateSyncProgress::Done || self.state == NodeState::Failed {
            return;
        }
        self.sync = StateSyncProgress::Done;
        if self.state == NodeState::Recovering {
            self.transition_to(NodeState::Active, reason.into(), effects);
        }
        let entries = if from == self.settings.me { 0 } else { self.received_entries() };
        let took = now.since(self.duration_measured_from);
        effects.push(NodeLifecycleEffect::Recovered { from: Some(from), entries, took });
    }

    /// Returns how many of the applied entries arrived during this recovery.
    fn received_entries(&self) -> u64 {
        let already_present = self.retained_entries().max(self.applied_at_start);
        self.applied.saturating_sub(already_present)
    }

    /// Returns how many entries were in the log when the recovery started, and have not been overwritten since.
    fn retained_entries(&self) -> u64 {
        let Some(log_at_start) = self.log_at_start else { return 0 };
        let Some(log) = self.log else { return 0 };
        let overwritten_since_start = log.overwritten.saturating_sub(log_at_start.overwritten);
        log_at_start.length.saturating_sub(overwritten_since_start)
    }

    fn transition_to(&mut self, to: NodeState, reason: String, effects: &mut Vec<NodeLifecycleEffect>) {
        effects.push(NodeLifecycleEffect::StateChanged { from: self.state, to, why: reason });
        self.state = to;
    }
}

impl PeerSearch {
    fn new(now: MonotonicTime) -> Self {
        PeerSearch { in_flight: None, tried: BTreeSet::new(), next_request_at: now }
    }

    /// Picks the first candidate that has not been tried. Starts over once all have been.
    fn advance_to_next_peer(&mut self, candidates: &[NodeId]) -> Option<NodeId> {
        if let Some(untried) = candidates.iter().find(|node| !self.tried.contains(node)) {
            return Some(*untried);
        }
        self.tried.clear();
        candidates.first().copied()
    }
}

#[cfg(test)]
mod tests;
