//! The node actor: converts messages into inputs for the pure state machines and executes their effects. It contains no
//! decision logic.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, SpawnHandle, WrapFuture};
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::platform::process::TIMER_RESOLUTION;
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::membership::cluster_size_warning;
use image_cloud_base::protocol::status::{ClockSkew, NodeState, RaftRole};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::task::spawn;
use image_cloud_base::time::{self, MonotonicTime};
use image_cloud_base::timer::sleep_until;
use image_cloud_core::election::{self, RaftView};
use image_cloud_core::membership::Membership;
use tokio::sync::watch;

use crate::actor::host::ActorHost;
use crate::actor::node_core::{HeartbeatDetails, NodeCore, NodeCoreEffect, NodeCoreInput};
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
mod narrator;
pub mod node_core;
pub mod outgoing_heartbeat;
pub mod process_stats;
mod queries;
mod report;

pub use components::NodeActorComponents;
pub use queries::{GetLastContact, GetStatus, GetSyncState, PlaceJobs};

/// Peer messages are sent with `try_send` and dropped if the mailbox is full, which is equivalent to packet loss.
const MAILBOX_CAPACITY: usize = 1024;

/// The actor that drives one cluster node.
pub struct NodeActor {
    /// Makes every decision.
    core: NodeCore,
    raft: RaftNode,
    peers: PeerPool,
    /// Blocks peer traffic while the node is Failed.
    gate: FailureGate,
    jobs: JobQueue,
    workers: u32,
    worker_context: Arc<WorkerContext>,
    /// What other threads read.
    shared: Arc<SharedNodeState>,
    memberships: watch::Receiver<Membership>,
    /// Number of jobs that this node has assigned as coordinator.
    placements: u64,
    /// Members whose clock skew has already been reported. Empty unless this node is the leader.
    skewed_clocks: Vec<ClockSkew>,
    started_at: MonotonicTime,
    last_tick: MonotonicTime,
    timer: Option<SpawnHandle>,
    narrator: narrator::Narrator,
}

impl NodeActor {
    /// Creates the actor without starting it.
    pub fn new(components: NodeActorComponents) -> Self {
        let mut memberships = components.raft.memberships();
        memberships.mark_changed();
        NodeActor {
            core: components.cores,
            raft: components.raft,
            peers: components.links,
            gate: components.gate,
            jobs: components.desk,
            workers: components.workers,
            worker_context: components.tools,
            shared: components.shared,
            memberships,
            placements: 0,
            skewed_clocks: Vec::new(),
            started_at: time::now(),
            last_tick: time::now(),
            timer: None,
            narrator: narrator::Narrator::default(),
        }
    }

    fn node_id(&self) -> NodeId {
        self.shared.node()
    }

    fn tick(&mut self, context: &mut Context<Self>) {
        panic_if_requested("actor");
        let now = time::now();
        let planned = self.core.tick_due().unwrap_or(now).since(std::mem::replace(&mut self.last_tick, now));
        self.jobs.record_tick(now, planned + TIMER_RESOLUTION);
        let sample = self.jobs.sample_load();
        let timings = executor::raft_timings(self.raft.group(), self.raft.disk_wait_time());
        let effects = self.core.on_tick(now, self.workers, &sample, timings);
        *self.shared.heartbeat_acks.lock() = self.core.election.heartbeat_acks(now);
        *self.shared.agreeing_peers.lock() = self.core.agreeing_peers();
        *self.shared.quorum_round_trip.lock() = self.core.election.quorum_round_trip();
        self.perform(effects, context);
        self.report_clock_skew();
        self.narrate(|narrator, core| narrator.tick(now, core));
        console::summarize_jobs(now, sample.load);
    }

    fn narrate(&mut self, describe: impl FnOnce(&mut narrator::Narrator, &NodeCore) -> Option<String>) {
        if console::is_concise()
            && let Some(text) = describe(&mut self.narrator, &self.core)
        {
            log::info!("{text}");
        }
    }

    /// On the leader, reports each member whose clock has become skewed. Cluster time tolerates a single bad clock, but
    /// signatures created on that machine are rejected.
    fn report_clock_skew(&mut self) {
        let is_leader = self.core.raft.leader == Some(self.node_id());
        let skewed = if is_leader { self.raft.skewed_clocks() } else { Vec::new() };
        let reported = std::mem::replace(&mut self.skewed_clocks, skewed);
        for clock in self.skewed_clocks.iter().filter(|clock| reported.iter().all(|old| old.node != clock.node)) {
            let text = clock.to_string();
            self.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
    }

    /// Publishes the current view, then executes and reports the effects in order.
    fn perform(&mut self, effects: Vec<NodeCoreEffect>, context: &mut Context<Self>) {
        // A suspicion may have cleared the coordinator, but its event must name the previous one.
        let previous_coordinator = self.shared.view().coordinator;
        self.publish_view();
        for effect in effects {
            executor::execute(&ActorHost { node: self, context }, &effect);
            self.narrate(|narrator, core| narrator.effect(core, &effect));
            self.report(effect, previous_coordinator);
        }
        self.record_election(context);
        if let Some(due) = self.core.schedule_tick(time::now()) {
            let timer = sleep_until(due).into_actor(self).map(|(), actor, context| {
                actor.timer = None;
                actor.tick(context);
            });
            self.timer.replace(context.spawn(timer)).map(|previous| context.cancel_future(previous));
        }
    }

    /// Proposes the next record of the election history, if one is due.
    fn record_election(&mut self, context: &Context<Self>) {
        let NodeActor { core, raft, peers, .. } = self;
        let last_recorded = || raft.group().machine().last_recorded_election();
        let Some(result) = core.election_to_record(time::now(), last_recorded) else { return };
        if last_recorded().is_none() {
            spawn(initialize_cluster_version(raft.clone(), peers.clone()));
        }
        executor::propose(&ActorHost { node: self, context }, RaftCommand::RecordElection(result));
    }

    fn publish_view(&self) {
        let is_syncing = self.core.recovery.state_for_elections() == NodeState::Recovering;
        self.shared.is_syncing.store(is_syncing, Ordering::Relaxed);
        self.shared.publish(executor::leadership_view(&self.core));
    }

    fn role(&self) -> RaftRole {
        let view = &self.core.raft;
        let is_voter = view.voters.contains(&self.shared.member);
        match view.leader {
            Some(leader) if leader == self.node_id() => RaftRole::Leader,
            _ if !is_voter && !view.voters.is_empty() => RaftRole::Learner,
            _ if self.core.election.phase() == election::ElectionPhase::Campaigning => RaftRole::Candidate,
            _ => RaftRole::Follower,
        }
    }
}

impl Actor for NodeActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(MAILBOX_CAPACITY);
        let mut views = self.raft.views();
        // Without the stored membership, the first tick would try to bootstrap the cluster again.
        let stored = views.borrow().clone();
        if !stored.voters.is_empty() {
            self.handle(RaftChanged(stored), context);
        }
        // Tick immediately, so that the local load is known before the first message arrives.
        self.tick(context);

        let actor = context.address();
        spawn(async move {
            loop {
                let view = views.borrow_and_update().clone();
                if actor.send(RaftChanged(view)).await.is_err() || views.changed().await.is_err() {
                    return;
                }
            }
        });
        let mut local_status = self.peers.membership_status();
        let actor = context.address();
        spawn(async move {
            if local_status.wait_for(|status| *status == OwnMembershipStatus::Unknown).await.is_ok() {
                // A closed mailbox means that the node is already stopping.
                let _ = actor.send(NodeCoreInput::Election(election::ElectionInput::NotAMember)).await;
            }
        });
        detail!(Info, "node {}: started in state Recovering", self.node_id());
    }

    fn stopped(&mut self, _context: &mut Self::Context) {
        // After a normal shutdown, the supervisor is no longer observed.
        Supervisor::current().fail("the node actor stopped unexpectedly".to_owned());
    }
}

/// The Raft state changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RaftChanged(pub RaftView);

/// A heartbeat from a peer.
#[derive(Message)]
#[rtype(result = "()")]
pub struct HeartbeatReceived {
    pub heartbeat: Heartbeat,
    /// Arrival time, excluding any wait in the mailbox.
    pub at: MonotonicTime,
}

/// A heartbeat from a peer, with what later cluster versions add. They form one message, so that no job is placed
/// between them.
#[derive(Message)]
#[rtype(result = "()")]
pub(crate) struct DetailedHeartbeatReceived {
    pub heartbeat: HeartbeatReceived,
    pub details: HeartbeatDetails,
}

/// A peer's heartbeat connection closed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct PeerConnectionClosed(pub MemberId);

/// An election message from a peer.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ElectionMessageReceived {
    pub from: MemberId,
    pub message: ElectionMessage,
}

/// Stops the node for the given reason: it rejects new jobs and transfers leadership if it is the leader. Returns
/// `true` if the process should wait for the transfer, i.e. this node is the leader and a peer is reachable.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct StopNode(pub &'static str);

impl Handler<RaftChanged> for NodeActor {
    type Result = ();

    fn handle(&mut self, RaftChanged(view): RaftChanged, context: &mut Self::Context) {
        let now = time::now();
        if let (None, Some(id)) = (self.worker_context.cluster_id.get(), self.raft.cluster_id()) {
            detail!(Info, "node {}: cluster ID is {id}", self.node_id());
            // Cannot fail: only this actor sets the ID, and it is still unset.
            let _ = self.worker_context.cluster_id.set(id);
        }
        self.sync_membership(now, context);
        let effects = self.core.on_raft_state(now, view, self.raft.group().overwritten_entries());
        self.perform(effects, context);
    }
}

impl Handler<HeartbeatReceived> for NodeActor {
    type Result = ();

    fn handle(&mut self, heartbeat: HeartbeatReceived, context: &mut Self::Context) {
        self.handle(DetailedHeartbeatReceived { heartbeat, details: HeartbeatDetails::default() }, context);
    }
}

impl Handler<DetailedHeartbeatReceived> for NodeActor {
    type Result = ();

    fn handle(&mut self, message: DetailedHeartbeatReceived, context: &mut Self::Context) {
        let DetailedHeartbeatReceived { heartbeat: HeartbeatReceived { heartbeat, at }, details } = message;
        if !self.core.has_failed() {
            self.raft.record_clock_sample(heartbeat.member, UnixMillis(heartbeat.unix_ms), at);
            self.shared.record_heartbeat(heartbeat.member, at);
        }
        let effects = self.core.on_detailed_heartbeat(at, heartbeat, details);
        self.perform(effects, context);
    }
}

impl Handler<PeerConnectionClosed> for NodeActor {
    type Result = ();

    fn handle(&mut self, PeerConnectionClosed(member): PeerConnectionClosed, context: &mut Self::Context) {
        let effects = self.core.on_disconnect(time::now(), member);
        self.perform(effects, context);
    }
}

impl Handler<ElectionMessageReceived> for NodeActor {
    type Result = ();

    fn handle(
        &mut self,
        ElectionMessageReceived { from, message }: ElectionMessageReceived,
        context: &mut Self::Context,
    ) {
        verbose!("node {}: from node {}: {message:?}", self.node_id(), from.node);
        if let ElectionMessage::Coordinator { result, .. } = &message {
            self.narrate(|narrator, _| narrator.election(result));
        }
        let effects = self.core.receive(time::now(), from, message);
        self.perform(effects, context);
    }
}

/// Lets background tasks and commands send inputs directly to the state machines.
impl Message for NodeCoreInput {
    type Result = ();
}

impl Handler<NodeCoreInput> for NodeActor {
    type Result = ();

    fn handle(&mut self, input: NodeCoreInput, context: &mut Self::Context) {
        let effects = self.core.step(time::now(), input);
        self.perform(effects, context);
    }
}

impl NodeActor {
    /// Propagates a membership change, first to the peer connections and then to the state machines.
    fn sync_membership(&mut self, now: MonotonicTime, context: &mut Context<Self>) {
        let membership = {
            let membership = self.memberships.borrow_and_update();
            if !membership.has_changed() {
                return;
            }
            membership.clone()
        };
        self.peers.update_membership(&membership);
        if membership.voters != self.core.peers.membership().voters && !membership.is_changing() {
            let voters: Vec<String> = membership.voters.iter().map(ToString::to_string).collect();
            detail!(Info, "node {}: voters are now {}", self.node_id(), voters.join(", "));
            if let Some(warning) = cluster_size_warning(membership.voters.len()) {
                detail!(Warn, "node {}: {warning}", self.node_id());
            }
        }
        let effects = self.core.on_membership_change(now, membership);
        self.perform(effects, context);
    }
}

impl Handler<StopNode> for NodeActor {
    type Result = bool;

    fn handle(&mut self, StopNode(reason): StopNode, context: &mut Self::Context) -> bool {
        let now = time::now();
        let effects = self.core.on_stop(now, reason, self.jobs.sample_load().load);
        self.perform(effects, context);
        self.role() == RaftRole::Leader && self.core.peers.has_reachable_peer(now)
    }
}
