//! Connects the simulated jobs to the nodes' cores and processes, and checks each placement.
//!
//! A client *announces* a job to the nodes, and the coordinator responds with a *placement*: the node that should run
//! the job. A node is identified by the `index` of its slot, which stands for one computer. The slot's `epoch` changes
//! whenever its process exits, so an epoch identifies one process.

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

/// How long the load that is added to a job queue lasts, unless the next sample replaces it.
const OTHER_LOAD_LIFETIME: Duration = Duration::from_secs(3600);

/// Answers job announcements with the real cores, and records any placement on a suspected or inactive node.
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
        let SimNode { core: Some(core), peer_states, .. } = &mut self.cluster.nodes.lock().unwrap()[node] else {
            return Vec::new();
        };
        let responses = core.on_announcement(now(), requests, hints.clone(), NodeLoad::default());
        for (job, response) in responses.iter().enumerate() {
            let is_chosen_by_client = hints.chosen.get(job).is_some_and(Option::is_some);
            if is_chosen_by_client {
                continue;
            }
            let Some(target) = response.placement else { continue };
            let is_local = index_of(target) == node;
            let is_active = if is_local {
                core.recovery.state() == NodeState::Active
            } else {
                peer_states.iter().any(|(member, state)| member.node == target && *state == NodeState::Active)
            };
            let is_suspected = !is_local && core.election.suspects(target);
            if !is_active || is_suspected {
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
    /// Passes the state of each node's process to the job simulation, and then runs the jobs up to the present.
    pub(crate) fn run_jobs(&self) -> Result<(), InvariantViolation> {
        let Some(jobs) = &mut *self.jobs.lock().unwrap() else { return Ok(()) };
        let mut hosts = ClusterHosts { cluster: self, violation: None };
        for index in 0..jobs.world.nodes.len() {
            let is_running = self.is_running(index);
            let epoch = is_running.then(|| self.world.epoch(index));
            let previous_epoch = std::mem::replace(&mut self.nodes.lock().unwrap()[index].job_epoch, epoch);
            let has_process_changed = previous_epoch != epoch;
            let has_exited = previous_epoch.is_some() && has_process_changed;
            let reach = if self.world.ignores_clients(index) {
                Reach::Dropping
            } else if is_running {
                Reach::Open
            } else {
                Reach::Refusing
            };
            jobs.world.set_host(index, reach, has_exited);
            if reach != Reach::Open || has_process_changed || !hosts.is_active(index) {
                jobs.record_outage(index);
            }
        }
        jobs.world.run_for(now().since(jobs.world.now).as_secs_f64(), &mut hosts);
        match hosts.violation {
            Some(violation) => Err(violation),
            None => Ok(()),
        }
    }

    /// Asks a node to place a job, and returns the chosen node. The request has no client hints, because hints could
    /// hide a wrong choice by the node.
    pub(crate) fn place_job(&self, index: usize) -> Result<Option<usize>, InvariantViolation> {
        let request =
            EncryptionRequest { request_id: RequestId([0; 16]), operation: ImageJobKind::Seal, size_bytes: 1000 };
        let mut hosts = ClusterHosts { cluster: self, violation: None };
        let placement = hosts
            .announce(now(), index, &[request], PlacementHints::default())
            .pop()
            .and_then(|response| response.placement);
        match hosts.violation {
            Some(violation) => Err(violation),
            None => Ok(placement.map(index_of)),
        }
    }

    /// Sets extra load that counts towards the node's instantaneous load, but not towards its average.
    pub(crate) fn set_burst(&self, index: usize, load: f64) {
        self.nodes.lock().unwrap()[index].burst = load;
    }

    /// Sets the load that the node has apart from its jobs. Returns the number of workers and the total load, or `None`
    /// if the node has no job queue.
    pub(super) fn sample_job_queue(&self, index: usize, other_load: NodeLoad) -> Option<(u32, LoadSample)> {
        let mut jobs = self.jobs.lock().unwrap();
        let world = &mut jobs.as_mut()?.world;
        let node = world.nodes.get_mut(index)?;
        node.queue.external_load.set_added(world.now, other_load, OTHER_LOAD_LIFETIME);
        Some((node.workers, node.queue.sample_load(world.now)))
    }
}
