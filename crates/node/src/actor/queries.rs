//! Request-response messages of the node actor. Only [`PlaceJobs`] mutates state, because the coordinator assigns the
//! announced jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::{Handler, Message, MessageResult};
use image_cloud_base::completion_time::JobSize;
use image_cloud_base::config::max_supported_version;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::job::{EncryptionRequest, EncryptionResponse, JobAnnouncementBatch};
use image_cloud_base::protocol::placement::PlacementHints;
use image_cloud_base::protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_base::protocol::status::NodeStatus;
use image_cloud_base::time::{self, MonotonicTime};
use image_cloud_base::units::format::format_size;

use super::NodeActor;
use crate::actor::process_stats;
use crate::console;
use crate::jobs::LoadSample;
use crate::panic_injection::panic_if_requested;
use crate::state::quorum::{lost_majority, time_without_quorum};
use crate::supervisor::isolate;

/// A recovering peer's request for the coordinator, the placement table and the log index to catch up to.
#[derive(Message)]
#[rtype(result = "StateSyncResponse")]
pub struct GetSyncState(pub StateSync);

/// A client's request to assign announced image jobs to nodes.
#[derive(Message)]
#[rtype(result = "Vec<EncryptionResponse>")]
pub struct PlaceJobs(pub JobAnnouncementBatch, pub PlacementHints);

/// Requests this node's status.
#[derive(Message)]
#[rtype(result = "Box<NodeStatus>")]
pub struct GetStatus;

/// Requests the time since each member's last heartbeat.
#[derive(Message)]
#[rtype(result = "BTreeMap<MemberId, Duration>")]
pub struct GetLastContact;

impl Handler<GetSyncState> for NodeActor {
    type Result = MessageResult<GetSyncState>;

    fn handle(&mut self, GetSyncState(request): GetSyncState, _context: &mut Self::Context) -> Self::Result {
        verbose!(
            "node {}: StateSync request from node {} (applied: {})",
            self.node_id(),
            request.node,
            request.applied
        );
        MessageResult(self.components.cores.sync_state())
    }
}

impl Handler<PlaceJobs> for NodeActor {
    type Result = Vec<EncryptionResponse>;

    fn handle(&mut self, PlaceJobs(announcement, mut hints): PlaceJobs, _context: &mut Self::Context) -> Self::Result {
        let now = time::now();
        let node_id = self.node_id();
        let state = self.components.cores.recovery.state();
        let coordinator = self.components.cores.election.coordinator();
        let is_coordinator = coordinator.is_some_and(|coordinator| coordinator.node == node_id);
        let (_, load, _) = self.components.desk.load();
        let mut responses = Vec::with_capacity(announcement.requests.len());
        let mut chosen = std::mem::take(&mut hints.chosen).into_iter();
        for request in announcement.requests {
            let (request_id, chosen) = (request.request_id, chosen.next().flatten());
            // The client chooses the size and the hints, and a placement is only advice.
            let placement = is_coordinator.then(|| isolate(|| self.place_job(now, &request, chosen, &mut hints)));
            let placement = placement.flatten().flatten();
            responses.push(EncryptionResponse { request_id, node: node_id, state, load, coordinator, placement });
        }
        responses
    }
}

impl NodeActor {
    /// Describes the problem with the connection to `node`, if it is down or drops log entries.
    fn link_problem(&self, node: NodeId) -> Option<String> {
        let entry_loss = || {
            let member = self.components.cores.peers.membership().resolve_member(node)?;
            let message = "heartbeats arrive but log entries do not; check whether the link drops large packets (MTU)";
            self.components.raft.group().loses_entries_to(member).then(|| message.to_owned())
        };
        self.components.links.last_dial_error(node).or_else(entry_loss)
    }

    /// Chooses the node for one job, unless its client has `chosen` one, and logs the decision. Called only on the
    /// coordinator.
    fn place_job(
        &mut self,
        now: MonotonicTime,
        EncryptionRequest { request_id, operation, size_bytes }: &EncryptionRequest,
        chosen: Option<NodeId>,
        hints: &mut PlacementHints,
    ) -> Option<NodeId> {
        panic_if_requested("placement");
        // A job that has been sent is not pending: the node's next heartbeat includes it, if the last one did not.
        let size = JobSize::new(*operation, *size_bytes);
        let node = chosen.or_else(|| self.components.cores.placement.place(now, size, hints))?;
        self.placements += u64::from(chosen.is_none());
        console::show_job(Some(node), || {
            let (size, nodes) = (format_size(*size_bytes), self.components.cores.placement.entries());
            let load =
                nodes.iter().find(|entry| entry.node == node).map(|entry| format!(", whose load is {}", entry.load));
            format!(
                "{}placed a job of {size} on node {node}{}",
                if chosen.is_some() { "a client " } else { "" },
                load.unwrap_or_default()
            )
        });
        let decider = if chosen.is_some() { "the client " } else { "" };
        verbose!(
            "node {}: {decider}assigned {operation} {request_id} ({size_bytes} bytes) to node {node}",
            self.node_id()
        );
        Some(node)
    }
}

impl Handler<GetLastContact> for NodeActor {
    type Result = MessageResult<GetLastContact>;

    fn handle(&mut self, _: GetLastContact, _context: &mut Self::Context) -> Self::Result {
        MessageResult(self.components.cores.peers.heartbeat_ages(time::now()))
    }
}

impl Handler<GetStatus> for NodeActor {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _context: &mut Self::Context) -> Self::Result {
        let now = time::now();
        let shared = &self.components.shared;
        let LoadSample { load, counters, report, added, .. } = self.components.desk.sample_load();
        let health = shared.signs.lock().clone();
        let view = &self.components.cores.raft;
        let without_quorum = time_without_quorum(shared);
        let coordinator = self.components.cores.election.coordinator().filter(|_| without_quorum.is_none());
        let usage = process_stats::latest();
        let status = NodeStatus {
            node: self.node_id(),
            incarnation: shared.member.incarnation,
            address: shared.address.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: self.components.raft.cluster_version(),
            newest_level: max_supported_version(),
            state: self.components.cores.recovery.state(),
            stands_by: false,
            is_outsider: self.components.cores.election.is_excluded(),
            old_copy: self.components.links.membership_status().borrow().stale_data(),
            lost_majority: lost_majority(&self.components.links, &self.components.raft, shared),
            role: self.role(),
            term: view.term,
            coordinator,
            without_quorum_ms: without_quorum.map(|elapsed| elapsed.as_millis() as u64),
            cause: coordinator.and_then(|coordinator| self.components.raft.election_cause(coordinator)),
            load,
            load_parts: Some(report.parts),
            added_load: added,
            planned_transfer: self.components.cores.election.planned_transfer(now),
            workers: self.components.workers,
            queued: counters.queued,
            running: counters.running,
            jobs_done: counters.done,
            jobs_refused: counters.refused,
            repeats_answered: counters.repeated,
            placements: self.placements,
            commit: view.commit,
            applied: view.applied,
            last_log: view.last_log,
            uptime_ms: now.since(self.started_at).as_millis() as u64,
            cpu_ms: usage.cpu.as_millis() as u64,
            memory_bytes: usage.memory_bytes,
            cluster_id: self.components.tools.cluster_id.get().map(ToString::to_string),
            faults: self.components.links.faults().active_faults(),
            wrong_clocks: self.skewed_clocks.clone(),
            resources: health.0,
            warnings: health.1,
            peers: self.components.cores.peers.statuses(now, |node| self.link_problem(node)),
        };
        MessageResult(Box::new(status))
    }
}
