//! The node actor, which connects a node's pure state machines ([`NodeCore`]) to its timer, its peers and Raft.
//!
//! The actor makes no decisions. It handles every event in the same three steps:
//!
//! 1. A message arrives, or the timer fires (a *tick*).
//! 2. The core processes the event and returns *effects*, such as "send this message" or "probe that port".
//! 3. The actor executes the effects (`executor.rs`), logs them (`report.rs`) and sets the timer for the next tick.
//!
//! An effect that takes time runs as a background task, whose result returns to the actor as a [`NodeCoreEvent`].
//! Requests for the node's status and for job placements are handled in `queries.rs`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use actix::{Actor, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message, SpawnHandle, WrapFuture};
use image_cloud_base::platform::process::TIMER_RESOLUTION;
use image_cloud_base::task::spawn;
use image_cloud_base::time;
use image_cloud_base::timer::sleep_until;
use image_cloud_core::election::{ElectionEffect, ElectionInput, ElectionPhase, RaftView};
use image_cloud_core::membership::Membership;
use image_cloud_core::node_lifecycle::NodeLifecycleInput;
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::cluster_size_warning;
use image_cloud_protocol::peer_frame::PeerHeartbeat;
use image_cloud_protocol::status::{ClockSkew, NodeState, RaftRole};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use tokio::sync::watch;

use crate::actor::host::ActorHost;
use crate::actor::narrator::Narrator;
use crate::actor::node_core::{NodeCore, NodeCoreEffect, NodeCoreEvent, TickSample};
use crate::cluster_upgrade::initialize_cluster_version;
use crate::console::{self, detail};
use crate::jobs::{JobQueue, WorkerContext};
use crate::panic_injection::panic_if_requested;
use crate::raft::{RaftCommand, RaftNode};
use crate::state::SharedNodeState;
use crate::supervisor::Supervisor;
use crate::transport::{FailureGate, OwnMembershipStatus, PeerPool};

mod components;
pub mod executor;
mod host;
mod message_log;
mod narrator;
pub mod node_core;
pub mod outgoing_heartbeat;
pub mod process_stats;
mod queries;
mod report;
mod traced;

pub(crate) use components::NodeActorComponents;
pub(crate) use queries::{GetLastContact, GetStatus, GetSyncState, PlaceJobs};

/// Peer messages are sent with `try_send` and dropped if the mailbox is full, which is equivalent to packet loss.
const MAILBOX_CAPACITY: usize = 1024;

/// The actor that drives one cluster node.
pub(crate) struct NodeActor {
    /// Makes every decision.
    core: NodeCore,
    raft: RaftNode,
    peers: PeerPool,
    /// Blocks peer traffic during a simulated failure.
    gate: FailureGate,
    jobs: JobQueue,
    /// Number of image workers.
    workers: u32,
    worker_context: Arc<WorkerContext>,
    /// The state that other threads read, e.g. the HTTP handlers and the heartbeat task.
    shared: Arc<SharedNodeState>,
    /// Receives each new membership from Raft.
    memberships: watch::Receiver<Membership>,
    /// Number of jobs that this node has assigned as coordinator.
    placements: u64,
    /// Members whose clock skew has already been reported. Empty unless this node is the leader.
    skewed_clocks: Vec<ClockSkew>,
    started_at: MonotonicTime,
    last_tick: MonotonicTime,
    /// The timer of the next tick.
    timer: Option<SpawnHandle>,
    narrator: Narrator,
    /// Whether [`initialize_cluster_version`] has returned. Elections are recorded only afterwards.
    is_version_decided: bool,
}

impl Actor for NodeActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(MAILBOX_CAPACITY);

        // A restarted node must know its stored voters, or its first tick would try to bootstrap the cluster again.
        let raft_views = self.raft.views();
        let stored_view = raft_views.borrow().clone();
        if stored_view.voters.is_empty() {
            // A new node must know that its log is empty, or after a slow startup its first tick would make it Active.
            let overwritten = self.raft.group().overwritten_entries();
            self.core.step(time::now(), NodeLifecycleInput::Log { length: stored_view.last_log.length, overwritten });
        } else {
            self.handle(RaftChanged(stored_view), context);
        }

        // Tick immediately, so that the local load is known before the first message arrives.
        self.tick(context);

        self.decide_cluster_version(context);
        spawn(forward_raft_changes(raft_views, context.address()));
        spawn(forward_membership_dispute(self.peers.membership_status(), context.address()));
        detail!(Info, "node {}: started in state Recovering", self.node_id());
    }

    fn stopped(&mut self, _context: &mut Self::Context) {
        // This also runs after a normal shutdown. It is harmless then, because nothing watches the supervisor any more.
        Supervisor::current().fail("the node actor stopped unexpectedly".to_owned());
    }
}

impl NodeActor {
    /// Creates the actor without starting it.
    pub fn new(components: NodeActorComponents) -> Self {
        let mut memberships = components.raft.memberships();
        // The first call of `apply_membership_change` must apply the membership that Raft already has.
        memberships.mark_changed();
        NodeActor {
            core: components.cores,
            raft: components.raft,
            peers: components.peers,
            gate: components.gate,
            jobs: components.jobs,
            workers: components.workers,
            worker_context: components.worker_context,
            shared: components.shared,
            memberships,
            placements: 0,
            skewed_clocks: Vec::new(),
            started_at: time::now(),
            last_tick: time::now(),
            timer: None,
            narrator: Narrator::default(),
            is_version_decided: false,
        }
    }

    fn node_id(&self) -> NodeId {
        self.shared.node()
    }

    /// Passes the current time and the node's measurements to the core.
    fn tick(&mut self, context: &mut Context<Self>) {
        panic_if_requested("actor");
        let now = time::now();
        self.record_tick_timing(now);

        let jobs = self.jobs.sample_load();
        let load = jobs.load;
        let raft = executor::raft_timings(self.raft.group(), self.raft.disk_wait_time());
        self.step(now, NodeCoreEvent::Tick(TickSample { workers: self.workers, jobs, raft }), context);
        self.publish_peer_state(now);

        self.report_clock_skew();
        if console::is_concise() {
            show_narration(self.narrator.on_tick(now, &self.core));
        }
        console::summarize_jobs(now, load);
    }

    /// Passes an event to the core, publishes its new state, executes and reports the effects, and sets the timer.
    fn step(&mut self, now: MonotonicTime, event: NodeCoreEvent, context: &mut Context<Self>) {
        traced::trace_event(self.node_id(), &event);
        let effects = self.core.step(now, event);

        // The core forgets a coordinator that it suspects of failure. The report of that suspicion must still name the
        // coordinator, so read the previously published one before it is overwritten.
        let previous_coordinator = self.shared.view().coordinator;
        self.publish_view();

        for effect in effects {
            if let NodeCoreEffect::Election(ElectionEffect::Send { to, message }) = &effect {
                self.log_election_message(self.node_id(), *to, message);
            }
            executor::execute(&ActorHost { actor: self, context }, &effect);
            if console::is_concise() {
                show_narration(self.narrator.on_effect(&self.core, &effect));
            }
            self.report(effect, previous_coordinator);
        }

        self.propose_election_record(context);
        if let Some(due) = self.core.schedule_tick(time::now()) {
            self.set_timer(due, context);
        }
    }

    /// Schedules the next tick for `due`, and cancels the timer that was set before.
    fn set_timer(&mut self, due: MonotonicTime, context: &mut Context<Self>) {
        let sleep = sleep_until(due).into_actor(self);
        let sleep_then_tick = sleep.map(|(), actor, context| {
            actor.timer = None;
            actor.tick(context);
        });
        let timer = context.spawn(sleep_then_tick);
        if let Some(previous_timer) = self.timer {
            context.cancel_future(previous_timer);
        }
        self.timer = Some(timer);
    }

    /// Reports this tick to the job queue, which measures the load. A late tick means that the node is starved of CPU.
    fn record_tick_timing(&mut self, now: MonotonicTime) {
        let due = self.core.tick_due().unwrap_or(now);
        let planned_interval = due.since(self.last_tick);
        self.last_tick = now;
        // Even on an idle machine, a timer can be late by its resolution.
        self.jobs.record_tick(now, planned_interval + TIMER_RESOLUTION);
    }

    /// Publishes the node's state, term and coordinator to the other threads.
    fn publish_view(&self) {
        // For elections, a node counts as Recovering until it has synced its state, even if it already accepts jobs.
        let is_syncing = self.core.lifecycle.state_for_elections() == NodeState::Recovering;
        self.shared.is_syncing.store(is_syncing, Ordering::Relaxed);
        self.shared.publish(executor::leadership_view(&self.core));
    }

    /// Publishes the core's knowledge of the peers to the other threads.
    fn publish_peer_state(&self, now: MonotonicTime) {
        *self.shared.heartbeat_acks.lock() = self.core.election.heartbeat_acks(now);
        *self.shared.agreeing_peers.lock() = self.core.agreeing_peers();
        *self.shared.quorum_round_trip.lock() = self.core.election.quorum_round_trip();
    }

    fn decide_cluster_version(&self, context: &mut Context<Self>) {
        let decision = initialize_cluster_version(self.raft.clone(), self.peers.clone()).into_actor(self);
        context.spawn(decision.map(|(), actor, context| {
            actor.is_version_decided = true;
            actor.propose_election_record(context);
        }));
    }

    /// Proposes the next record of the replicated election history, if one is due.
    fn propose_election_record(&mut self, context: &Context<Self>) {
        if !self.is_version_decided {
            return;
        }
        let read_last_recorded_term = || self.raft.group().machine().last_recorded_election();
        let Some(result) = self.core.election_to_record(time::now(), read_last_recorded_term) else { return };
        executor::propose(&ActorHost { actor: self, context }, RaftCommand::RecordElection(result));
    }

    /// On the leader, warns about each member whose clock has become skewed. The cluster tolerates a single bad clock,
    /// but it rejects the requests that users sign on that machine.
    fn report_clock_skew(&mut self) {
        let is_leader = self.core.raft.leader == Some(self.node_id());
        let skewed_clocks = if is_leader { self.raft.skewed_clocks() } else { Vec::new() };
        for clock in &skewed_clocks {
            let is_reported = self.skewed_clocks.iter().any(|reported| reported.node == clock.node);
            if !is_reported {
                self.shared.record(log::Level::Warn, NodeEventKind::Alarm { text: clock.to_string() });
            }
        }
        self.skewed_clocks = skewed_clocks;
    }

    /// Passes the cluster ID to the image workers once Raft knows it. The workers cannot encrypt images without it.
    fn share_cluster_id_with_workers(&self) {
        let workers_have_id = self.worker_context.cluster_id.get().is_some();
        let Some(id) = self.raft.cluster_id() else { return };
        if !workers_have_id {
            detail!(Info, "node {}: cluster ID is {id}", self.node_id());
            // Cannot fail: only this actor sets the ID, and it is still unset.
            let _ = self.worker_context.cluster_id.set(id);
        }
    }

    /// Passes a changed membership first to the peer connections and then to the core.
    fn apply_membership_change(&mut self, now: MonotonicTime, context: &mut Context<Self>) {
        let Some(membership) = self.take_membership_change() else { return };
        self.peers.update_membership(&membership);

        let voters_changed = membership.voters != self.core.peers.membership().voters;
        if voters_changed && !membership.is_changing() {
            self.log_voters(&membership);
        }

        self.step(now, NodeCoreEvent::Membership(membership), context);
    }

    /// Returns the membership if it has changed since the last call.
    fn take_membership_change(&mut self) -> Option<Membership> {
        let membership = self.memberships.borrow_and_update();
        if membership.has_changed() { Some(membership.clone()) } else { None }
    }

    fn log_voters(&self, membership: &Membership) {
        let voters: Vec<String> = membership.voters.iter().map(ToString::to_string).collect();
        detail!(Info, "node {}: voters are now {}", self.node_id(), voters.join(", "));
        // A joining node replays the earlier memberships, whose sizes no longer matter.
        let is_voter = membership.voters.contains(&self.shared.member);
        if is_voter && let Some(warning) = cluster_size_warning(membership.voters.len()) {
            detail!(Warn, "node {}: {warning}", self.node_id());
        }
    }

    fn role(&self) -> RaftRole {
        let view = &self.core.raft;
        let is_bootstrapped = !view.voters.is_empty();
        let is_voter = view.voters.contains(&self.shared.member);
        if view.leader == Some(self.node_id()) {
            RaftRole::Leader
        } else if is_bootstrapped && !is_voter {
            RaftRole::Learner
        } else if self.core.election.phase() == ElectionPhase::Campaigning {
            RaftRole::Candidate
        } else {
            RaftRole::Follower
        }
    }
}

/// The Raft state changed.
#[derive(Message)]
#[rtype(result = "()")]
pub(crate) struct RaftChanged(pub RaftView);

impl Handler<RaftChanged> for NodeActor {
    type Result = ();

    fn handle(&mut self, RaftChanged(view): RaftChanged, context: &mut Self::Context) {
        let now = time::now();
        self.share_cluster_id_with_workers();
        self.apply_membership_change(now, context);
        let overwritten = self.raft.group().overwritten_entries();
        self.step(now, NodeCoreEvent::Raft { view, overwritten }, context);
    }
}

/// A heartbeat from a peer.
#[derive(Message)]
#[rtype(result = "()")]
pub(crate) struct HeartbeatReceived {
    pub received: PeerHeartbeat,
    /// Arrival time, excluding any wait in the mailbox.
    pub at: MonotonicTime,
}

impl Handler<HeartbeatReceived> for NodeActor {
    type Result = ();

    fn handle(&mut self, message: HeartbeatReceived, context: &mut Self::Context) {
        let HeartbeatReceived { received, at } = message;
        let heartbeat = &received.heartbeat;
        if !self.core.has_failed() {
            self.raft.record_clock_sample(heartbeat.member, UnixMillis(heartbeat.unix_ms), at);
            self.shared.record_heartbeat(heartbeat.member, at);
        }
        self.step(at, NodeCoreEvent::Heartbeat(received), context);
    }
}

/// The peer listener, commands and background tasks send events that need nothing from the actor.
impl Message for NodeCoreEvent {
    type Result = ();
}

impl Handler<NodeCoreEvent> for NodeActor {
    type Result = ();

    fn handle(&mut self, event: NodeCoreEvent, context: &mut Self::Context) {
        if let NodeCoreEvent::Message { from, message } = &event {
            self.log_election_message(from.node, self.node_id(), message);
            if let ElectionMessage::Coordinator { result, .. } = message
                && console::is_concise()
            {
                show_narration(self.narrator.on_election(result));
            }
        }
        self.step(time::now(), event, context);
    }
}

/// Stops the node for the given reason: it rejects new jobs and transfers leadership if it is the leader. Returns
/// `true` if the process should wait for the transfer, i.e. this node is the leader and a peer is reachable.
#[derive(Message)]
#[rtype(result = "bool")]
pub(crate) struct StopNode(pub &'static str);

impl Handler<StopNode> for NodeActor {
    type Result = bool;

    fn handle(&mut self, StopNode(reason): StopNode, context: &mut Self::Context) -> bool {
        let now = time::now();
        let load = self.jobs.sample_load().load;
        self.step(now, NodeCoreEvent::Stop { reason: reason.to_owned(), load }, context);
        self.role() == RaftRole::Leader && self.core.peers.has_reachable_peer(now)
    }
}

/// Sends Raft's current state and each later change to the actor, until Raft or the actor stops.
async fn forward_raft_changes(mut views: watch::Receiver<RaftView>, actor: Addr<NodeActor>) {
    loop {
        let view = views.borrow_and_update().clone();
        if actor.send(RaftChanged(view)).await.is_err() {
            return;
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Notifies the core the first time that a peer does not recognize this node as a member.
async fn forward_membership_dispute(mut statuses: watch::Receiver<OwnMembershipStatus>, actor: Addr<NodeActor>) {
    let is_disputed = statuses.wait_for(|status| *status == OwnMembershipStatus::Unknown).await.is_ok();
    if is_disputed {
        // A closed mailbox means that the node is already stopping.
        let _ = actor.send(NodeCoreEvent::from(ElectionInput::NotAMember)).await;
    }
}

/// Logs the [`Narrator`]'s text, which replaces the detailed log lines when the node runs in a terminal.
fn show_narration(text: Option<String>) {
    if let Some(text) = text {
        log::info!("{text}");
    }
}
