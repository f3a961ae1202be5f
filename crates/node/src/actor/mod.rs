//! The node actor: converts messages into inputs for the pure state machines and executes their effects. It contains no
//! decision logic.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, SpawnHandle, WrapFuture};
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::platform::process::TIMER_RESOLUTION;
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_base::protocol::load::LoadReport;
use image_cloud_base::protocol::membership::cluster_size_warning;
use image_cloud_base::protocol::status::{ClockSkew, NodeState, RaftRole};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::task::spawn;
use image_cloud_base::time::{self, MonotonicTime};
use image_cloud_base::timer::sleep_until;
use image_cloud_core::election::{self, RaftView};
use image_cloud_core::membership::Membership;
use image_cloud_core::node_lifecycle;
use tokio::sync::watch;

use crate::actor::host::ActorHost;
use crate::actor::node_core::{NodeCore, NodeCoreEffect, NodeCoreInput, NodeTickMeasurements};
use crate::cluster_upgrade::initialize_cluster_version;
use crate::console::{self, detail};
use crate::jobs::{JobQueue, LoadSample, WorkerContext};
use crate::panic_injection::panic_if_requested;
use crate::raft::{RaftCommand, RaftNode};
use crate::state::{NodeLeadershipView, SharedNodeState};
use crate::supervisor::Supervisor;
use crate::transport::{FailureGate, OwnMembershipStatus, PeerPool};

pub mod executor;
mod host;
mod narrator;
pub mod node_core;
pub mod process_stats;
mod queries;
mod report;

pub use queries::{GetLastContact, GetStatus, GetSyncState, PlaceJobs};

/// Peer messages are sent with `try_send` and dropped if the mailbox is full, which is equivalent to packet loss.
const MAILBOX_CAPACITY: usize = 1024;

/// The components and settings of a [`NodeActor`].
pub struct NodeActorComponents {
    /// State shared with other threads.
    pub shared: Arc<SharedNodeState>,
    /// Keys and limits for the image workers.
    pub tools: Arc<WorkerContext>,
    /// The queue of image jobs.
    pub desk: JobQueue,
    /// Connections to peers.
    pub links: PeerPool,
    /// Blocks peer traffic while the node is Failed.
    pub gate: FailureGate,
    pub raft: RaftNode,
    /// Number of image workers.
    pub workers: u32,
    /// Unused: `cores` schedules the ticks.
    pub tick: Duration,
    pub cores: NodeCore,
}

/// The actor that drives one cluster node.
pub struct NodeActor {
    components: NodeActorComponents,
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
            components,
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
        self.components.shared.node()
    }

    fn tick(&mut self, context: &mut Context<Self>) {
        panic_if_requested("actor");
        let now = time::now();
        let planned =
            self.components.cores.tick_due().unwrap_or(now).since(std::mem::replace(&mut self.last_tick, now));
        self.components.desk.record_tick(now, planned + TIMER_RESOLUTION);
        let LoadSample { load, pressure, counters, report, .. } = self.components.desk.sample_load();
        let raft = &self.components.raft;
        let sample = NodeTickMeasurements {
            load,
            pressure,
            workers: self.components.workers,
            jobs_accepted: counters.accepted,
            last_append: raft.group().last_append(),
            disk_waits: raft.disk_wait_time(),
            unconfirmed: raft.quorum_wait_time(),
            round_trip: raft.group().round_trip(),
        };
        self.components.cores.election.record_quorum_ack_age(raft.group().quorum_ack_age());
        let effects = self.components.cores.tick(now, sample);
        *self.components.shared.heartbeat_acks.lock() = self.components.cores.election.heartbeat_acks(now);
        *self.components.shared.agreeing_peers.lock() = self.components.cores.agreeing_peers();
        *self.components.shared.quorum_round_trip.lock() = self.components.cores.election.quorum_round_trip();
        self.components.cores.on_load_report(now, self.components.shared.member, report);
        self.perform(effects, context);
        self.report_clock_skew();
        self.narrate(|narrator, core| narrator.tick(now, core));
        console::summarize_jobs(now, load);
    }

    fn narrate(&mut self, describe: impl FnOnce(&mut narrator::Narrator, &NodeCore) -> Option<String>) {
        if console::is_concise()
            && let Some(text) = describe(&mut self.narrator, &self.components.cores)
        {
            log::info!("{text}");
        }
    }

    /// On the leader, reports each member whose clock has become skewed. Cluster time tolerates a single bad clock, but
    /// signatures created on that machine are rejected.
    fn report_clock_skew(&mut self) {
        let is_leader = self.components.cores.raft.leader == Some(self.node_id());
        let skewed = if is_leader { self.components.raft.skewed_clocks() } else { Vec::new() };
        let reported = std::mem::replace(&mut self.skewed_clocks, skewed);
        for clock in self.skewed_clocks.iter().filter(|clock| reported.iter().all(|old| old.node != clock.node)) {
            let text = clock.to_string();
            self.components.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
    }

    /// Publishes the current view, then executes and reports the effects in order.
    fn perform(&mut self, effects: Vec<NodeCoreEffect>, context: &mut Context<Self>) {
        // A suspicion may have cleared the coordinator, but its event must name the previous one.
        let previous_coordinator = self.components.shared.view().coordinator;
        self.publish_view();
        for effect in effects {
            executor::execute(&ActorHost { node: &self.components, context }, &effect);
            self.narrate(|narrator, core| narrator.effect(core, &effect));
            self.report(effect, previous_coordinator);
        }
        self.record_election(context);
        if let Some(due) = self.components.cores.schedule_tick(time::now()) {
            let timer = sleep_until(due).into_actor(self).map(|(), actor, context| {
                actor.timer = None;
                actor.tick(context);
            });
            self.timer.replace(context.spawn(timer)).map(|previous| context.cancel_future(previous));
        }
    }

    /// Proposes the next record of the election history, if one is due.
    fn record_election(&mut self, context: &Context<Self>) {
        let NodeActorComponents { cores, raft, links, .. } = &mut self.components;
        let last_recorded = || raft.group().machine().last_recorded_election();
        let Some(result) = cores.election_to_record(time::now(), last_recorded) else { return };
        if last_recorded().is_none() {
            spawn(initialize_cluster_version(raft.clone(), links.clone()));
        }
        executor::propose(&ActorHost { node: &self.components, context }, RaftCommand::RecordElection(result));
    }

    fn publish_view(&self) {
        let NodeCore { recovery, raft, election, .. } = &self.components.cores;
        let view = NodeLeadershipView { state: recovery.state(), term: raft.term, coordinator: election.coordinator() };
        let is_syncing = recovery.state_for_elections() == NodeState::Recovering;
        self.components.shared.is_syncing.store(is_syncing, Ordering::Relaxed);
        self.components.shared.publish(view);
    }

    fn role(&self) -> RaftRole {
        let view = &self.components.cores.raft;
        let is_voter = view.voters.contains(&self.components.shared.member);
        match view.leader {
            Some(leader) if leader == self.node_id() => RaftRole::Leader,
            _ if !is_voter && !view.voters.is_empty() => RaftRole::Learner,
            _ if self.components.cores.election.phase() == election::ElectionPhase::Campaigning => RaftRole::Candidate,
            _ => RaftRole::Follower,
        }
    }
}

impl Actor for NodeActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(MAILBOX_CAPACITY);
        let mut views = self.components.raft.views();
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
        let mut local_status = self.components.links.membership_status();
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
    pub report: Option<LoadReport>,
    pub acks: Option<HeartbeatAcks>,
    pub sparse_interval: Option<Duration>,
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
        if let (None, Some(id)) = (self.components.tools.cluster_id.get(), self.components.raft.cluster_id()) {
            detail!(Info, "node {}: cluster ID is {id}", self.node_id());
            // Cannot fail: only this actor sets the ID, and it is still unset.
            let _ = self.components.tools.cluster_id.set(id);
        }
        self.sync_membership(now, context);
        let overwritten = self.components.raft.group().overwritten_entries();
        self.components.cores.recovery.record_log(view.last_log.length, overwritten);
        let effects = self.components.cores.on_raft_change(now, view);
        self.perform(effects, context);
    }
}

impl Handler<HeartbeatReceived> for NodeActor {
    type Result = ();

    fn handle(&mut self, HeartbeatReceived { heartbeat, at }: HeartbeatReceived, context: &mut Self::Context) {
        if self.components.cores.has_failed() {
            return;
        }
        self.components.raft.record_clock_sample(heartbeat.member, UnixMillis(heartbeat.unix_ms), at);
        self.components.shared.record_heartbeat(heartbeat.member, at);
        let effects = self.components.cores.on_heartbeat(at, heartbeat);
        self.perform(effects, context);
    }
}

impl Handler<DetailedHeartbeatReceived> for NodeActor {
    type Result = ();

    fn handle(&mut self, message: DetailedHeartbeatReceived, context: &mut Self::Context) {
        let DetailedHeartbeatReceived { heartbeat, report, acks, sparse_interval } = message;
        let (member, at) = (heartbeat.heartbeat.member, heartbeat.at);
        Handler::<HeartbeatReceived>::handle(self, heartbeat, context);
        if let Some(report) = report {
            self.components.cores.on_load_report(at, member, report);
        }
        if let Some(interval) = sparse_interval {
            self.components.cores.on_sparse_interval(member, interval);
        }
        self.components.cores.election.record_acks(at, member, acks.as_ref());
    }
}

impl Handler<PeerConnectionClosed> for NodeActor {
    type Result = ();

    fn handle(&mut self, PeerConnectionClosed(member): PeerConnectionClosed, context: &mut Self::Context) {
        let effects = self.components.cores.on_disconnect(time::now(), member);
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
        let effects = self.components.cores.receive(time::now(), from, message);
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
        let effects = self.components.cores.step(time::now(), input);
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
        self.components.links.update_membership(&membership);
        if membership.voters != self.components.cores.peers.membership().voters && !membership.is_changing() {
            let voters: Vec<String> = membership.voters.iter().map(ToString::to_string).collect();
            detail!(Info, "node {}: voters are now {}", self.node_id(), voters.join(", "));
            if let Some(warning) = cluster_size_warning(membership.voters.len()) {
                detail!(Warn, "node {}: {warning}", self.node_id());
            }
        }
        let effects = self.components.cores.on_membership_change(now, membership);
        self.perform(effects, context);
    }
}

impl Handler<StopNode> for NodeActor {
    type Result = bool;

    fn handle(&mut self, StopNode(reason): StopNode, context: &mut Self::Context) -> bool {
        let now = time::now();
        let node_core = &mut self.components.cores;
        let mut effects = node_core.step(now, node_lifecycle::NodeRecoveryInput::Stop { why: reason.to_owned() });
        let (load, _, _) = self.components.desk.load();
        let state = node_core.recovery.state_for_elections();
        effects.extend(node_core.step(now, election::ElectionInput::Own { load, state }));
        self.perform(effects, context);
        self.role() == RaftRole::Leader && self.components.cores.peers.has_reachable_peer(now)
    }
}
