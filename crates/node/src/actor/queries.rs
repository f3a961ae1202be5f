//! Request-response messages of the node actor. Only [`PlaceJobs`] mutates state, because the coordinator assigns the
//! announced jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::{Handler, Message, MessageResult};
use image_cloud_base::config::max_supported_version;
use image_cloud_base::time;
use image_cloud_load::completion_time::ExplainedChoice;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::job::{EncryptionRequest, EncryptionResponse, JobAnnouncementBatch};
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::state_sync::StateSyncResponse;
use image_cloud_protocol::status::NodeStatus;
use image_cloud_protocol::units::format::format_size;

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
pub(crate) struct GetSyncState;

/// A client's request to assign announced image jobs to nodes.
#[derive(Message)]
#[rtype(result = "Vec<EncryptionResponse>")]
pub(crate) struct PlaceJobs(pub JobAnnouncementBatch, pub PlacementHints);

/// Requests this node's status.
#[derive(Message)]
#[rtype(result = "Box<NodeStatus>")]
pub(crate) struct GetStatus;

/// Requests the time since each member's last heartbeat.
#[derive(Message)]
#[rtype(result = "BTreeMap<MemberId, Duration>")]
pub(crate) struct GetLastContact;

impl Handler<GetSyncState> for NodeActor {
    type Result = MessageResult<GetSyncState>;

    fn handle(&mut self, _: GetSyncState, _context: &mut Self::Context) -> Self::Result {
        MessageResult(self.core.sync_state())
    }
}

impl Handler<PlaceJobs> for NodeActor {
    type Result = Vec<EncryptionResponse>;

    fn handle(&mut self, PlaceJobs(batch, hints): PlaceJobs, _context: &mut Self::Context) -> Self::Result {
        let requests = &batch.requests;
        let instantaneous_load = self.jobs.sample_load().pressure;
        // The sizes and hints are untrusted input, so a panic here must not stop the node. A placement is only advice,
        // so the node can respond without one.
        let placed = isolate(|| {
            panic_if_requested("placement");
            self.core.place_jobs(time::now(), requests, hints, instantaneous_load)
        });
        let outcomes = placed.unwrap_or_else(|| self.core.unplaced_outcomes(requests, instantaneous_load));
        for (request, outcome) in requests.iter().zip(&outcomes) {
            if let Some(node) = outcome.response.placement {
                self.record_placement(request, node, outcome.reason.as_ref());
            }
        }
        outcomes.into_iter().map(|outcome| outcome.response).collect()
    }
}

impl Handler<GetLastContact> for NodeActor {
    type Result = MessageResult<GetLastContact>;

    fn handle(&mut self, _: GetLastContact, _context: &mut Self::Context) -> Self::Result {
        MessageResult(self.core.peers.heartbeat_ages(time::now()))
    }
}

impl Handler<GetStatus> for NodeActor {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _context: &mut Self::Context) -> Self::Result {
        let now = time::now();
        let shared = &self.shared;
        let LoadSample { load, counters, report, added: added_load, .. } = self.jobs.sample_load();
        let (resources, warnings) = shared.signs.lock().clone();
        let raft_view = &self.core.raft;
        let without_quorum = time_without_quorum(shared);
        // A node that has lost contact with a quorum reports no coordinator.
        let coordinator = if without_quorum.is_some() { None } else { self.core.election.coordinator() };
        let usage = process_stats::latest();

        // Some fields have older names: `level` is the cluster version, and `stands_by` means standby mode.
        let status = NodeStatus {
            node: self.node_id(),
            incarnation: shared.member.incarnation,
            address: shared.address.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: self.raft.cluster_version(),
            newest_level: max_supported_version(),
            state: self.core.lifecycle.state(),
            stands_by: false,
            is_outsider: self.core.election.is_excluded(),
            old_copy: self.peers.membership_status().borrow().stale_data(),
            lost_majority: lost_majority(&self.peers, &self.raft, shared),
            role: self.role(),
            term: raft_view.term,
            coordinator,
            without_quorum_ms: without_quorum.map(|elapsed| elapsed.as_millis() as u64),
            cause: coordinator.and_then(|coordinator| self.raft.election_cause(coordinator)),
            load,
            load_parts: Some(report.parts),
            added_load,
            planned_transfer: self.core.election.planned_transfer(now),
            workers: self.workers,
            queued: counters.queued,
            running: counters.running,
            jobs_done: counters.done,
            jobs_refused: counters.refused,
            repeats_answered: counters.repeated,
            placements: self.placements,
            commit: raft_view.commit,
            applied: raft_view.applied,
            last_log: raft_view.last_log,
            uptime_ms: now.since(self.started_at).as_millis() as u64,
            cpu_ms: usage.cpu.as_millis() as u64,
            memory_bytes: usage.memory_bytes,
            cluster_id: self.worker_context.cluster_id.get().map(ToString::to_string),
            faults: self.peers.faults().active_faults(),
            wrong_clocks: self.skewed_clocks.clone(),
            resources,
            warnings,
            peers: self.core.peers.statuses(now, |node| self.link_problem(node)),
        };
        MessageResult(Box::new(status))
    }
}

impl NodeActor {
    /// Describes the problem with the connection to `node`, if it is down or drops log entries.
    fn link_problem(&self, node: NodeId) -> Option<String> {
        if let Some(error) = self.peers.last_dial_error(node) {
            return Some(error);
        }
        let member = self.core.peers.membership().resolve_member(node)?;
        if self.raft.group().loses_entries_to(member) {
            let message = "heartbeats arrive but log entries do not; check whether the link drops large packets (MTU)";
            return Some(message.to_owned());
        }
        None
    }

    /// Counts and logs a placement. `reason` is `None` if the client chose the node.
    fn record_placement(&mut self, request: &EncryptionRequest, node: NodeId, reason: Option<&ExplainedChoice>) {
        let EncryptionRequest { request_id, operation, size_bytes } = request;
        if reason.is_some() {
            self.placements += 1;
        }
        let destination = || match reason {
            Some(explained) => explained.describe(),
            None => format!("node {node}, the client's own choice"),
        };
        console::show_job(Some(node), || format!("{} to {}", format_size(*size_bytes), destination()));
        console::detail!(
            Debug,
            "node {}: assigned {operation} {request_id} ({size_bytes} bytes) to {}",
            self.node_id(),
            destination()
        );
    }
}
