//! The node actor: converts messages into inputs for the pure state machines and executes their effects. It contains no
//! decision logic.

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, AsyncContext, Context, Handler, Message};
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::{ElectionMessage, ElectionResult, Heartbeat};
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::membership::warning_of_size;
use image_cloud_base::protocol::status::{RaftRole, WrongClock};
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::{self, Moment};
use image_cloud_core::election::{self, RaftView};
use image_cloud_core::membership::Membership;
use image_cloud_core::recovery;
use tokio::sync::watch;

use crate::actor::node_core::{CoreInput, Cores, Measured};
use crate::jobs::{Desk, Tools};
use crate::raft::{Command, RaftNode};
use crate::state::{Shared, View};
use crate::transport::{Gate, Links, OwnStatus};
use crate::upgrade::begin_with_newest_level;

mod effects;
pub mod node_core;
pub mod process_stats;
mod queries;

pub use queries::{Announced, HeardAsked, StatusAsked, SyncAsked};

/// Peer messages are sent with `try_send` and dropped if the mailbox is full, which is equivalent to packet loss.
const MAILBOX: usize = 1024;

/// The components and settings of a [`NodeActor`].
pub struct Parts {
    /// State shared with other threads.
    pub shared: Arc<Shared>,
    /// Keys and limits for the image workers.
    pub tools: Arc<Tools>,
    /// The queue of image jobs.
    pub desk: Desk,
    /// Connections to peers.
    pub links: Links,
    /// Blocks peer traffic while the node is Failed.
    pub gate: Gate,
    pub raft: RaftNode,
    /// Number of image workers.
    pub workers: u32,
    /// Tick interval.
    pub tick: Duration,
    pub cores: Cores,
}

/// The actor that drives one cluster node.
pub struct NodeActor {
    parts: Parts,
    memberships: watch::Receiver<Membership>,
    /// Number of jobs that this node has assigned as coordinator.
    placements: u64,
    /// An election that this node won but has not yet recorded. It is proposed once the node has applied an entry from
    /// its own term.
    unrecorded: Option<ElectionResult>,
    /// Members whose clock skew has already been reported. Empty unless this node is the leader.
    wrong_clocks: Vec<WrongClock>,
    started: Moment,
}

impl NodeActor {
    /// Creates the actor without starting it.
    pub fn new(parts: Parts) -> Self {
        let mut memberships = parts.raft.memberships();
        memberships.mark_changed();
        NodeActor {
            parts,
            memberships,
            placements: 0,
            unrecorded: None,
            wrong_clocks: Vec::new(),
            started: time::now(),
        }
    }

    fn me(&self) -> NodeId {
        self.parts.shared.node()
    }

    fn tick(&mut self, context: &mut Context<Self>) {
        let now = time::now();
        let (load, pressure, counters) = self.parts.desk.load();
        let raft = &self.parts.raft;
        let measured = Measured {
            load,
            pressure,
            workers: self.parts.workers,
            jobs_accepted: counters.accepted,
            last_append: raft.group().last_append(),
            disk_waits: raft.disk_waits(),
            unconfirmed: raft.unconfirmed(),
            round_trip: raft.group().round_trip(),
        };
        let effects = self.parts.cores.tick(now, measured);
        self.perform(effects, context);
        self.report_wrong_clocks();
    }

    /// On the leader, reports each member whose clock has become skewed. Cluster time tolerates a single bad clock, but
    /// signatures created on that machine are rejected.
    fn report_wrong_clocks(&mut self) {
        let leads = self.parts.cores.raft.leader == Some(self.me());
        let wrong = if leads { self.parts.raft.wrong_clocks() } else { Vec::new() };
        let reported = std::mem::replace(&mut self.wrong_clocks, wrong);
        for clock in self.wrong_clocks.iter().filter(|clock| reported.iter().all(|old| old.node != clock.node)) {
            let text = clock.to_string();
            self.parts.shared.record(log::Level::Warn, EventKind::Alarm { text });
        }
    }

    fn propose(&self, command: Command) {
        let (raft, me) = (self.parts.raft.clone(), self.me());
        tokio::spawn(async move {
            let what = command.to_string();
            if let Err(error) = raft.group().propose(command).await {
                log::warn!("node {me}: not committed: {what}: {error}");
            }
        });
    }

    fn publish(&self) {
        let Cores { recovery, raft, election, .. } = &self.parts.cores;
        let view = View { state: recovery.state(), term: raft.term, coordinator: election.coordinator() };
        self.parts.shared.publish(view);
    }

    fn role(&self) -> RaftRole {
        let view = &self.parts.cores.raft;
        let votes = view.voters.contains(&self.parts.shared.member);
        match view.leader {
            Some(leader) if leader == self.me() => RaftRole::Leader,
            _ if !votes && !view.voters.is_empty() => RaftRole::Learner,
            _ if self.parts.cores.election.phase() == election::Phase::Campaigning => RaftRole::Candidate,
            _ => RaftRole::Follower,
        }
    }
}

impl Actor for NodeActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(MAILBOX);
        // Tick immediately, so that the local load is known before the first message arrives.
        self.tick(context);
        context.run_interval(self.parts.tick, Self::tick);
        let mut views = self.parts.raft.views();
        let node = context.address();
        tokio::spawn(async move {
            loop {
                let view = views.borrow_and_update().clone();
                if node.send(RaftChanged(view)).await.is_err() || views.changed().await.is_err() {
                    return;
                }
            }
        });
        let mut own_status = self.parts.links.own_status();
        let node = context.address();
        tokio::spawn(async move {
            if own_status.wait_for(|status| *status == OwnStatus::Unknown).await.is_ok() {
                // A closed mailbox means that the node is already stopping.
                let _ = node.send(CoreInput::Election(election::Input::NotAMember)).await;
            }
        });
        log::info!("node {}: started in state Recovering", self.me());
    }
}

/// The Raft state changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RaftChanged(pub RaftView);

/// A heartbeat from a peer.
#[derive(Message)]
#[rtype(result = "()")]
pub struct HeartbeatArrived {
    pub heartbeat: Heartbeat,
    /// Arrival time, excluding any wait in the mailbox.
    pub at: Moment,
}

/// A peer's heartbeat connection closed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct PeerClosed(pub MemberId);

/// An election message from a peer.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ElectionArrived {
    pub from: MemberId,
    pub message: ElectionMessage,
}

/// Stops the node for the given reason: it rejects new jobs and transfers leadership if it is the leader. Returns
/// `true` if the process should wait for the transfer, i.e. this node is the leader and a peer is reachable.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct StopCommanded(pub &'static str);

impl Handler<RaftChanged> for NodeActor {
    type Result = ();

    fn handle(&mut self, RaftChanged(view): RaftChanged, context: &mut Self::Context) {
        let now = time::now();
        if let (None, Some(id)) = (self.parts.tools.cluster_id.get(), self.parts.raft.cluster_id()) {
            log::info!("node {}: the cluster id is {id}", self.me());
            // Cannot fail: only this actor sets the ID, and it is still unset.
            let _ = self.parts.tools.cluster_id.set(id);
        }
        self.follow_membership(now, context);
        let effects = self.parts.cores.see_raft(now, view);
        self.perform(effects, context);
        if self.parts.cores.has_applied_own_term()
            && let Some(result) = self.unrecorded.take()
        {
            if self.parts.raft.elections().is_empty() {
                let (raft, links) = (self.parts.raft.clone(), self.parts.links.clone());
                tokio::spawn(begin_with_newest_level(raft, links));
            }
            self.propose(Command::RecordElection(result));
        }
    }
}

impl Handler<HeartbeatArrived> for NodeActor {
    type Result = ();

    fn handle(&mut self, HeartbeatArrived { heartbeat, at }: HeartbeatArrived, context: &mut Self::Context) {
        if self.parts.cores.has_failed() {
            return;
        }
        self.parts.raft.hear_clock(heartbeat.member, Date(heartbeat.unix_ms), at);
        self.parts.shared.hear(heartbeat.member, at);
        let effects = self.parts.cores.hear(at, heartbeat);
        self.perform(effects, context);
    }
}

impl Handler<PeerClosed> for NodeActor {
    type Result = ();

    fn handle(&mut self, PeerClosed(member): PeerClosed, context: &mut Self::Context) {
        let effects = self.parts.cores.lose_connection(time::now(), member);
        self.perform(effects, context);
    }
}

impl Handler<ElectionArrived> for NodeActor {
    type Result = ();

    fn handle(&mut self, ElectionArrived { from, message }: ElectionArrived, context: &mut Self::Context) {
        verbose!("node {}: from node {}: {message:?}", self.me(), from.node);
        let effects = self.parts.cores.receive(time::now(), from, message);
        self.perform(effects, context);
    }
}

/// Lets background tasks and commands send inputs directly to the state machines.
impl Message for CoreInput {
    type Result = ();
}

impl Handler<CoreInput> for NodeActor {
    type Result = ();

    fn handle(&mut self, input: CoreInput, context: &mut Self::Context) {
        let effects = self.parts.cores.step(time::now(), input);
        self.perform(effects, context);
    }
}

impl NodeActor {
    /// Propagates a membership change, first to the peer connections and then to the state machines.
    fn follow_membership(&mut self, now: Moment, context: &mut Context<Self>) {
        let membership = {
            let membership = self.memberships.borrow_and_update();
            if !membership.has_changed() {
                return;
            }
            membership.clone()
        };
        self.parts.links.follow(&membership);
        if membership.voters != self.parts.cores.peers.membership().voters && !membership.is_changing() {
            let voters: Vec<String> = membership.voters.iter().map(ToString::to_string).collect();
            log::info!("node {}: the voters are {}", self.me(), voters.join(", "));
            if let Some(warning) = warning_of_size(membership.voters.len()) {
                log::warn!("node {}: {warning}", self.me());
            }
        }
        let effects = self.parts.cores.follow(now, membership);
        self.perform(effects, context);
    }
}

impl Handler<StopCommanded> for NodeActor {
    type Result = bool;

    fn handle(&mut self, StopCommanded(why): StopCommanded, context: &mut Self::Context) -> bool {
        let now = time::now();
        let cores = &mut self.parts.cores;
        let mut effects = cores.step(now, recovery::Input::Stop { why: why.to_owned() });
        let (load, _, _) = self.parts.desk.load();
        let state = cores.recovery.state_for_elections();
        effects.extend(cores.step(now, election::Input::Own { load, state }));
        self.perform(effects, context);
        self.role() == RaftRole::Leader && self.parts.cores.peers.is_anybody_there(now)
    }
}
