//! Request-response messages of the node actor. Only [`Announced`] mutates state, because the coordinator assigns the
//! announced jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::{Handler, Message, MessageResult};
use image_cloud_base::config::newest_level;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::job::{Announcement, EncryptionResponse};
use image_cloud_base::protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_base::protocol::status::{NodeState, NodeStatus};
use image_cloud_base::time::{self, Moment};
use image_cloud_core::placement;

use super::NodeActor;
use crate::actor::process_stats;
use crate::state::quorum::{lost_majority, without_quorum};

/// A recovering peer's request for the coordinator, the placement table and the log index to catch up to.
#[derive(Message)]
#[rtype(result = "StateSyncResponse")]
pub struct SyncAsked(pub StateSync);

/// A client's request to assign announced image jobs to nodes.
#[derive(Message)]
#[rtype(result = "Vec<EncryptionResponse>")]
pub struct Announced(pub Announcement);

/// Requests this node's status.
#[derive(Message)]
#[rtype(result = "Box<NodeStatus>")]
pub struct StatusAsked;

/// Requests the time since each member's last heartbeat.
#[derive(Message)]
#[rtype(result = "BTreeMap<MemberId, Duration>")]
pub struct HeardAsked;

impl Handler<SyncAsked> for NodeActor {
    type Result = MessageResult<SyncAsked>;

    fn handle(&mut self, SyncAsked(request): SyncAsked, _context: &mut Self::Context) -> Self::Result {
        let active = self.parts.cores.recovery.state_for_elections() == NodeState::Active;
        verbose!("node {}: node {} asks for the state (it has applied {})", self.me(), request.node, request.applied);
        MessageResult(StateSyncResponse {
            node: self.me(),
            active,
            coordinator: self.parts.cores.election.coordinator(),
            placements: self.parts.cores.placement.entries(),
            commit: self.parts.cores.raft.commit,
        })
    }
}

impl Handler<Announced> for NodeActor {
    type Result = Vec<EncryptionResponse>;

    fn handle(&mut self, Announced(announcement): Announced, _context: &mut Self::Context) -> Self::Result {
        let now = time::now();
        let me = self.me();
        let state = self.parts.cores.recovery.state();
        let coordinator = self.parts.cores.election.coordinator();
        let leads = coordinator.is_some_and(|coordinator| coordinator.node == me);
        let (_, load, _) = self.parts.desk.load();
        let mut answers = Vec::with_capacity(announcement.requests.len());
        for request in announcement.requests {
            let request_id = request.request_id;
            let placement = if leads { self.place(now) } else { None };
            if let Some(node) = placement {
                verbose!(
                    "node {me}: places {} {request_id} ({} bytes) on node {node}",
                    request.operation,
                    request.size_bytes
                );
            }
            answers.push(EncryptionResponse { request_id, node: me, state, load, coordinator, placement });
        }
        answers
    }
}

impl NodeActor {
    /// Describes the problem with the connection to `node`, if it is down or drops log entries.
    fn problem_with(&self, node: NodeId) -> Option<String> {
        let loses_entries = || {
            let member = self.parts.cores.peers.membership().member_named(node)?;
            let what = "heartbeats get through, and entries do not: does the link lose large packets (MTU)?";
            self.parts.raft.group().loses_entries_to(member).then(|| what.to_owned())
        };
        self.parts.links.problem(node).or_else(loses_entries)
    }

    /// Chooses the node for one job. Called only on the coordinator.
    fn place(&mut self, now: Moment) -> Option<NodeId> {
        self.parts.cores.placement.step(now, placement::Input::Place).into_iter().find_map(|effect| match effect {
            placement::Effect::Placed(node) => {
                self.placements += 1;
                Some(node)
            }
            placement::Effect::NoActiveNode => None,
        })
    }
}

impl Handler<HeardAsked> for NodeActor {
    type Result = MessageResult<HeardAsked>;

    fn handle(&mut self, _: HeardAsked, _context: &mut Self::Context) -> Self::Result {
        MessageResult(self.parts.cores.peers.silences(time::now()))
    }
}

impl Handler<StatusAsked> for NodeActor {
    type Result = MessageResult<StatusAsked>;

    fn handle(&mut self, _: StatusAsked, _context: &mut Self::Context) -> Self::Result {
        let now = time::now();
        let shared = &self.parts.shared;
        let (load, _, counters) = self.parts.desk.load();
        let usage = process_stats::usage();
        let signs = shared.signs.lock().clone();
        let view = &self.parts.cores.raft;
        let without_quorum = without_quorum(shared);
        let coordinator = self.parts.cores.election.coordinator().filter(|_| without_quorum.is_none());
        MessageResult(Box::new(NodeStatus {
            node: self.me(),
            incarnation: shared.member.incarnation,
            address: shared.address.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: self.parts.raft.level(),
            newest_level: newest_level(),
            state: self.parts.cores.recovery.state(),
            stands_by: false,
            is_outsider: self.parts.cores.election.is_outsider(),
            old_copy: self.parts.links.own_status().borrow().old_copy(),
            lost_majority: lost_majority(&self.parts.links, &self.parts.raft, shared),
            role: self.role(),
            term: view.term,
            coordinator,
            without_quorum_ms: without_quorum.map(|quiet| quiet.as_millis() as u64),
            cause: coordinator.and_then(|coordinator| self.parts.raft.cause_of(coordinator)),
            load,
            workers: self.parts.workers,
            queued: counters.queued,
            running: counters.running,
            jobs_done: counters.done,
            jobs_refused: counters.refused,
            repeats_answered: counters.repeated,
            placements: self.placements,
            commit: view.commit,
            applied: view.applied,
            last_log: view.last_log,
            uptime_ms: now.since(self.started).as_millis() as u64,
            cpu_ms: usage.cpu.as_millis() as u64,
            memory_bytes: usage.memory_bytes,
            cluster_id: self.parts.tools.cluster_id.get().map(ToString::to_string),
            faults: self.parts.links.faults().standing(),
            wrong_clocks: self.wrong_clocks.clone(),
            resources: signs.0,
            warnings: signs.1,
            peers: self.parts.cores.peers.statuses(now, |node| self.problem_with(node)),
        }))
    }
}
