//! Connects the simulated jobs to the nodes' cores and processes, and checks each placement.

use std::time::Duration;

use image_cloud_base::id::{NodeLoad, RequestId};
use image_cloud_base::protocol::job::{EncryptionRequest, EncryptionResponse, ImageJobKind};
use image_cloud_base::protocol::placement::PlacementHints;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;
use image_cloud_node::jobs::LoadSample;

use super::{SimCluster, SimNode, now};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::jobs::hosts::Hosts;
use crate::jobs::network::Reach;
use crate::raft_cluster::index_of;

struct ClusterHosts<'a> {
    cluster: &'a SimCluster,
    violation: Option<InvariantViolation>,
}

impl Hosts for ClusterHosts<'_> {
    fn is_active(&self, node: usize) -> bool {
        self.cluster.inspect(node, |core| core.recovery.state()) == Some(NodeState::Active)
    }

    fn announce(
        &mut self,
        _: MonotonicTime,
        node: usize,
        requests: &[EncryptionRequest],
        hints: PlacementHints,
    ) -> Vec<EncryptionResponse> {
        let SimNode { core: Some(core), heard, .. } = &mut self.cluster.nodes.lock().unwrap()[node] else {
            return Vec::new();
        };
        let responses = core.on_announcement(now(), requests, hints.clone(), NodeLoad::default());
        let assigned = responses.iter().enumerate().filter(|(job, _)| !matches!(hints.chosen.get(*job), Some(Some(_))));
        for target in assigned.filter_map(|(_, response)| response.placement) {
            let is_active = match index_of(target) == node {
                true => core.recovery.state() == NodeState::Active,
                false => heard.iter().any(|(member, state)| member.node == target && *state == NodeState::Active),
            };
            if !is_active || (index_of(target) != node && core.election.suspects(target)) {
                let details = format!(
                    "n{} assigned a job to n{target}, which is {}",
                    node + 1,
                    if is_active { "suspected" } else { "not Active" }
                );
                self.violation = Some(InvariantViolation::new(RaftInvariant::Placement, details));
            }
        }
        responses
    }
}

impl SimCluster {
    /// Runs the jobs up to the present.
    pub(crate) fn run_jobs(&self) -> Result<(), InvariantViolation> {
        let Some(jobs) = &mut *self.jobs.lock().unwrap() else { return Ok(()) };
        let mut hosts = ClusterHosts { cluster: self, violation: None };
        for index in 0..jobs.world.nodes.len() {
            let epoch = self.inspect(index, |_| ()).map(|()| self.world.epoch(index));
            let previous = std::mem::replace(&mut self.nodes.lock().unwrap()[index].job_epoch, epoch);
            let reach = if self.world.ignores_clients(index) {
                Reach::Dropping
            } else {
                epoch.map_or(Reach::Refusing, |_| Reach::Open)
            };
            jobs.world.set_host(index, reach, previous.is_some() && previous != epoch);
            if reach != Reach::Open || previous != epoch || !hosts.is_active(index) {
                jobs.record_outage(index);
            }
        }
        jobs.world.run_for(now().since(jobs.world.now).as_secs_f64(), &mut hosts);
        hosts.violation.map_or(Ok(()), Err)
    }

    /// Asks a node to place a job for a new client, whose hints cannot hide a mistake.
    pub(crate) fn place_job(&self, index: usize) -> Result<Option<usize>, InvariantViolation> {
        let request =
            EncryptionRequest { request_id: RequestId([0; 16]), operation: ImageJobKind::Seal, size_bytes: 1000 };
        let mut hosts = ClusterHosts { cluster: self, violation: None };
        let placement = hosts
            .announce(now(), index, &[request], PlacementHints::default())
            .pop()
            .and_then(|response| response.placement);
        hosts.violation.map_or(Ok(placement.map(index_of)), Err)
    }

    pub(crate) fn set_burst(&self, index: usize, load: f64) {
        self.nodes.lock().unwrap()[index].burst = load;
    }

    /// Returns the workers and the load of the node's job queue, with `other_load` added.
    pub(super) fn sample_job_queue(&self, index: usize, other_load: NodeLoad) -> Option<(u32, LoadSample)> {
        let mut jobs = self.jobs.lock().unwrap();
        let world = &mut jobs.as_mut()?.world;
        let node = world.nodes.get_mut(index)?;
        node.queue.external_load.set_added(world.now, other_load, Duration::from_secs(3600));
        Some((node.workers, node.queue.sample_load(world.now)))
    }
}
