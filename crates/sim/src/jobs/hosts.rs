//! What jobs need from the rest of a node, and a stand-in for runs without Raft.
//!
//! Before a client uploads a job, it *announces* the job to the nodes. The coordinator responds with a *placement*: the
//! node that should run the job. The client's hints can name a node that it has already chosen.

use std::time::Duration;

use image_cloud_core::job_placement::{JobPlacementInput, JobPlacementSettings, NodeLoadReport, NodeLoadTable};
use image_cloud_load::completion_time::JobSize;
use image_cloud_node::jobs::LoadSample;
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::job::{EncryptionRequest, EncryptionResponse};
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

use super::node::JobNode;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);

/// The nodes that host the job queues, identified by index. The node at index 0 has the ID 1.
pub trait Hosts {
    fn is_active(&self, node: usize) -> bool;

    /// Returns a node's response to each job that a client announces. The coordinator's responses also place the jobs.
    fn announce(
        &mut self,
        now: MonotonicTime,
        node: usize,
        requests: &[EncryptionRequest],
        hints: PlacementHints,
    ) -> Vec<EncryptionResponse>;

    /// Called whenever time has passed.
    fn observe(&mut self, _now: MonotonicTime, _nodes: &mut [JobNode]) {}
}

/// All nodes are Active, and the first one is the coordinator.
pub struct FixedCoordinator {
    /// Whether heartbeats omit the backlog and the speed, as in an old release.
    pub reports_only_load: bool,
    table: NodeLoadTable,
    /// When the nodes next report their loads.
    heartbeat_at: MonotonicTime,
}

impl Default for FixedCoordinator {
    fn default() -> Self {
        let table = NodeLoadTable::new(JobPlacementSettings::default());
        FixedCoordinator { reports_only_load: false, table, heartbeat_at: MonotonicTime(0) }
    }
}

impl Hosts for FixedCoordinator {
    fn is_active(&self, _: usize) -> bool {
        true
    }

    fn announce(
        &mut self,
        now: MonotonicTime,
        node: usize,
        requests: &[EncryptionRequest],
        mut hints: PlacementHints,
    ) -> Vec<EncryptionResponse> {
        let is_coordinator = node == 0;
        let mut client_choices = std::mem::take(&mut hints.chosen).into_iter();
        let mut responses = Vec::with_capacity(requests.len());
        for request in requests {
            let client_choice = client_choices.next().flatten();
            let placement = if !is_coordinator {
                None
            } else if client_choice.is_some() {
                client_choice
            } else {
                let size = JobSize::new(request.operation, request.size_bytes);
                self.table.place(now, size, &mut hints).map(|explained| explained.choice.node)
            };
            responses.push(EncryptionResponse {
                request_id: request.request_id,
                node: NodeId(node as u16 + 1),
                state: NodeState::Active,
                load: Default::default(),
                coordinator: Some(ElectedCoordinator { term: Term(1), node: NodeId(1) }),
                placement,
            });
        }
        responses
    }

    fn observe(&mut self, now: MonotonicTime, nodes: &mut [JobNode]) {
        if now < self.heartbeat_at {
            return;
        }
        self.heartbeat_at = now.next_multiple_of(HEARTBEAT_INTERVAL);
        for (index, job_node) in nodes.iter_mut().enumerate() {
            let node = NodeId(index as u16 + 1);
            let LoadSample { pressure, counters, report, .. } = job_node.queue.sample_load(now);
            let heartbeat = NodeLoadReport {
                state: NodeState::Active,
                // The pressure is the instantaneous load, as opposed to the average.
                load: pressure,
                workers: job_node.workers,
                jobs_accepted: counters.accepted,
                work: if self.reports_only_load { None } else { Some(report.work) },
            };
            self.table.step(now, JobPlacementInput::Report(node, heartbeat));
        }
    }
}
