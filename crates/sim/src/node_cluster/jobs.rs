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
        let SimNode { core: Some(core), heard, .. } = &mut self.cluster.nodes.lock().unwrap()[node] else {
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
                heard.iter().any(|(member, state)| member.node == target && *state == NodeState::Active)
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
    /// Runs the jobs up to the present.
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

    /// Asks a node to place a job without a client's hints, which could hide a mistake. Returns the chosen node.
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

    /// Returns the workers and the load of the node's job queue, with `other_load` added.
    pub(super) fn sample_job_queue(&self, index: usize, other_load: NodeLoad) -> Option<(u32, LoadSample)> {
        let mut jobs = self.jobs.lock().unwrap();
        let world = &mut jobs.as_mut()?.world;
        let node = world.nodes.get_mut(index)?;
        node.queue.external_load.set_added(world.now, other_load, Duration::from_secs(3600));
        Some((node.workers, node.queue.sample_load(world.now)))
    }
}
