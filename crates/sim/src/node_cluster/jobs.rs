//! Connects the simulated jobs to the nodes' cores and processes, and checks each placement.
//!
//! A client *announces* a job to the nodes, and the coordinator responds with a *placement*: the node that should run
//! the job. A node is identified by the `index` of its slot, which stands for one computer. The slot's `epoch` changes
//! whenever its process exits, so an epoch identifies one process.

use std::time::Duration;

use image_cloud_node::jobs::LoadSample;
use image_cloud_protocol::id::{NodeLoad, RequestId};
use image_cloud_protocol::job::{EncryptionRequest, EncryptionResponse, ImageJobKind};
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;

use super::{SimCluster, SimNode, now};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::jobs::hosts::Hosts;
use crate::jobs::network::Reach;
use crate::raft_cluster::index_of;

/// How long a job queue's external load lasts, unless a new value replaces it.
const EXTERNAL_LOAD_LIFETIME: Duration = Duration::from_secs(3600);

/// Answers job announcements with the real cores, and records any placement on a suspected or inactive node.
struct ClusterHosts<'a> {
    cluster: &'a SimCluster,
    violation: Option<InvariantViolation>,
}

impl Hosts for ClusterHosts<'_> {
    fn is_active(&self, node: usize) -> bool {
        self.cluster.inspect(node, |core| core.lifecycle.state()) == Some(NodeState::Active)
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
        let outcomes = core.place_jobs(now(), requests, hints.clone(), NodeLoad::default());
        let responses: Vec<EncryptionResponse> = outcomes.into_iter().map(|outcome| outcome.response).collect();
        for (job, response) in responses.iter().enumerate() {
            let is_chosen_by_client = hints.chosen.get(job).is_some_and(Option::is_some);
            if is_chosen_by_client {
                continue;
            }
            let Some(target) = response.placement else { continue };
            let is_local = index_of(target) == node;
            let is_active = if is_local {
                core.lifecycle.state() == NodeState::Active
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessChange {
    Unchanged,
    /// A process has started in a slot that had none.
    Started,
    /// The process has exited. A new one may have started since.
    Exited,
}

impl SimCluster {
    /// Runs the job simulation up to the present. That simulation has its own clock and its own model of the nodes, so
    /// it first needs the current state of each node's process.
    pub(crate) fn run_jobs(&self) -> Result<(), InvariantViolation> {
        let Some(jobs) = &mut *self.jobs.lock().unwrap() else { return Ok(()) };
        let mut hosts = ClusterHosts { cluster: self, violation: None };
        for index in 0..jobs.world.nodes.len() {
            let change = self.take_process_change(index);
            let reach = self.reach_for_clients(index);
            let has_exited = change == ProcessChange::Exited;
            jobs.world.set_host(index, reach, has_exited);
            let has_kept_serving = reach == Reach::Open && change == ProcessChange::Unchanged && hosts.is_active(index);
            if !has_kept_serving {
                jobs.record_outage(index);
            }
        }
        let lag = now().since(jobs.world.now);
        jobs.world.run_for(lag.as_secs_f64(), &mut hosts);
        match hosts.violation {
            Some(violation) => Err(violation),
            None => Ok(()),
        }
    }

    /// Returns what has happened to the node's process since the previous call.
    fn take_process_change(&self, index: usize) -> ProcessChange {
        let running_epoch = if self.is_running(index) { Some(self.world.epoch(index)) } else { None };
        let node = &mut self.nodes.lock().unwrap()[index];
        if node.job_queue_epoch == running_epoch {
            return ProcessChange::Unchanged;
        }
        let was_running = node.job_queue_epoch.is_some();
        node.job_queue_epoch = running_epoch;
        if was_running { ProcessChange::Exited } else { ProcessChange::Started }
    }

    /// Returns how the node treats a client's connections.
    fn reach_for_clients(&self, index: usize) -> Reach {
        if self.world.ignores_clients(index) {
            Reach::Dropping
        } else if self.is_running(index) {
            Reach::Open
        } else {
            Reach::Refusing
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
        self.nodes.lock().unwrap()[index].burst_load = load;
    }

    /// Tells the node's job queue, if any, how much load comes from sources other than jobs.
    pub(super) fn set_external_load(&self, index: usize, load: NodeLoad) {
        let Some(jobs) = &mut *self.jobs.lock().unwrap() else { return };
        let Some(node) = jobs.world.nodes.get_mut(index) else { return };
        node.queue.external_load.set_added(jobs.world.now, load, EXTERNAL_LOAD_LIFETIME);
    }

    /// Returns the node's number of workers and its total load, or `None` if the node has no job queue.
    pub(super) fn sample_job_queue(&self, index: usize) -> Option<(u32, LoadSample)> {
        let Some(jobs) = &mut *self.jobs.lock().unwrap() else { return None };
        let node = jobs.world.nodes.get_mut(index)?;
        Some((node.workers, node.queue.sample_load(jobs.world.now)))
    }
}
