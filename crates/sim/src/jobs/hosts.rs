//! What jobs need from the rest of a node, and a stand-in for runs without Raft.

use std::time::Duration;

use image_cloud_base::completion_time::JobSize;
use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::job::{EncryptionRequest, EncryptionResponse};
use image_cloud_base::protocol::placement::PlacementHints;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::job_placement::{JobPlacementInput, JobPlacementSettings, NodeLoadTable};
use image_cloud_node::jobs::LoadSample;

use super::node::JobNode;

pub trait Hosts {
    fn is_active(&self, node: usize) -> bool;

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
        let mut chosen = std::mem::take(&mut hints.chosen).into_iter();
        let mut place = |size| chosen.next().flatten().or_else(|| self.table.place(now, size, &mut hints));
        let respond = |request: &EncryptionRequest| EncryptionResponse {
            request_id: request.request_id,
            node: NodeId(node as u16 + 1),
            state: NodeState::Active,
            load: Default::default(),
            coordinator: Some(ElectedCoordinator { term: Term(1), node: NodeId(1) }),
            placement: (node == 0).then(|| place(JobSize::new(request.operation, request.size_bytes))).flatten(),
        };
        requests.iter().map(respond).collect()
    }

    fn observe(&mut self, now: MonotonicTime, nodes: &mut [JobNode]) {
        if now < self.heartbeat_at {
            return;
        }
        self.heartbeat_at = now.next_multiple_of(Duration::from_millis(20));
        for (JobNode { queue, workers, .. }, node) in nodes.iter_mut().zip((1..).map(NodeId)) {
            let LoadSample { pressure: load, counters, report, .. } = queue.sample_load(now);
            let (state, workers, jobs_accepted) = (NodeState::Active, *workers, counters.accepted);
            self.table.step(now, JobPlacementInput::Report { node, state, load, workers, jobs_accepted });
            if !self.reports_only_load {
                self.table.step(now, JobPlacementInput::Work(node, report.work));
            }
        }
    }
}
