//! The checks of everything that depends on load: jobs, placements and nominations.
//!
//! A placement assigns a job to a node, by instantaneous load. A nomination proposes the next leader, by averaged load.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::status::NodeState;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::faults::names;
use super::liveness::PROGRESS_TIMEOUT;
use super::{Checked, Run};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::jobs::faults::{FaultyJobs, JobFault};

/// The shares are not checked if that takes longer than this. The job simulation without Raft covers such workloads.
const MAX_SHARE_CHECK_TIME: Duration = Duration::from_secs(18);

/// The time until new loads take full effect. Until then, recent placements still count as load, and a node may repeat
/// the load that it reported in the last election.
const LOAD_DELAY: Duration = Duration::from_millis(1200);

const NO_LOAD: f64 = 0.0;
const NO_JITTER: f64 = 0.0;

impl Run {
    /// Calls `action` on the jobs, or returns `None` if the run has none.
    fn with_jobs<T>(&self, action: impl FnOnce(&mut FaultyJobs) -> T) -> Option<T> {
        self.nodes.cluster.jobs.lock().unwrap().as_mut().map(action)
    }

    fn check_jobs(&self, check: impl FnOnce(&mut FaultyJobs) -> Result<(), String>) -> Checked {
        let Some(result) = self.with_jobs(check) else { return Ok(()) };
        result.map_err(|details| InvariantViolation::new(RaftInvariant::JobProgress, details))
    }

    /// Runs the jobs up to the present. A run without jobs checks one placement instead. A run with jobs must not do
    /// that, because the extra placements would distort the nodes' shares.
    pub(super) fn run_jobs(&self) -> Checked {
        if !self.scenario.has_jobs
            && let Some((leader, _)) = self.world.leader()
        {
            self.nodes.cluster.place_job(leader)?;
        }
        self.nodes.cluster.run_jobs()
    }

    /// Sometimes changes the job fault of one node.
    pub(super) fn inject_job_fault(&mut self) {
        let fault = {
            let mut jobs = self.nodes.cluster.jobs.lock().unwrap();
            let Some(jobs) = jobs.as_mut() else { return };
            if !self.rng.random_bool(0.3) {
                return;
            }
            jobs.inject_random(&mut self.rng)
        };
        self.add_to_transcript(&format!("# {fault}."));
    }

    pub(super) fn heal_jobs(&self, nodes: &[usize]) {
        self.with_jobs(|jobs| {
            for node in nodes {
                jobs.inject(*node, JobFault::None);
            }
        });
    }

    /// Checks that jobs have completed promptly, provided that the healed node is an Active voter.
    pub(super) fn check_job_completion(&self, healed_node: usize) -> Checked {
        if !self.active_voters().contains(&healed_node) {
            return Ok(());
        }
        let load = self.nodes.cluster.load(healed_node);
        self.check_jobs(|jobs| jobs.check_completion(load))
    }

    /// Checks that the nodes of a healed cluster share the jobs, and then stops the jobs.
    pub(super) async fn check_job_shares(&mut self) -> Checked {
        let slots: Vec<usize> = self.world.slots().collect();
        let voters = self.active_voters();
        let Some(check_time) = self.with_jobs(|jobs| jobs.recovery_time() + jobs.sampling_time(voters.len())) else {
            return Ok(());
        };
        if check_time <= MAX_SHARE_CHECK_TIME {
            self.heal_jobs(&slots);
            for node in &slots {
                self.nodes.cluster.set_load(*node, NO_LOAD, NO_JITTER);
            }
            self.add_to_transcript("# All job faults and loads end.");
            self.wait(check_time).await?;
            self.check_jobs(|jobs| jobs.check_shares(&voters))?;
        }
        let jobs = self.nodes.cluster.jobs.lock().unwrap().take().unwrap();
        self.stats.completed_jobs = jobs.world.jobs.iter().filter(|job| job.node.is_some()).count();
        Ok(())
    }

    /// Gives a healed cluster averaged and instantaneous loads in opposite orders. Placement must follow the
    /// instantaneous loads, and the next election the averaged ones.
    pub(super) async fn check_choices_by_load(&mut self) -> Checked {
        let mut nodes = self.active_voters();
        // This check ends by killing the leader, and expects the least loaded survivor to be nominated. That requires
        // equal logs, because a node with a shorter log can be passed over. A leader that stays idle eventually appends
        // an entry of its own, which might reach only some survivors. Writing now postpones that entry.
        self.write_and_read(&nodes, PROGRESS_TIMEOUT).await?;
        nodes.shuffle(&mut self.rng);
        self.set_opposing_loads(&nodes);
        self.wait(LOAD_DELAY).await?;

        let is_steady = self.check_healed_cluster().is_ok() && self.are_exactly_the_voters(&nodes);
        if !is_steady {
            return Ok(());
        }
        let Some((leader, _)) = self.world.leader() else { return Ok(()) };
        let placed = self.nodes.cluster.place_job(leader)?;
        let node_with_lowest_instant_load = nodes.last().copied();
        if placed != node_with_lowest_instant_load {
            return Err(InvariantViolation::new(
                RaftInvariant::Placement,
                format!("a job went to {}", names(placed.as_slice())),
            ));
        }

        // A nomination needs a majority that survives the leader, and does not occur in Raft's own elections.
        if nodes.len() < 3 || self.scenario.uses_raft_strategy {
            return Ok(());
        }
        let survivor_with_lowest_average = nodes.into_iter().find(|node| *node != leader);
        self.kill_leader_and_check_nominee(leader, survivor_with_lowest_average).await
    }

    /// Gives the first of `nodes` the lowest averaged load, and the last one the lowest instantaneous load.
    fn set_opposing_loads(&mut self, nodes: &[usize]) {
        self.add_to_transcript(&format!(
            "# Averaged loads rise, and instantaneous ones fall, in the order {}.",
            names(nodes)
        ));
        for index in self.world.slots() {
            let rank = nodes.iter().position(|node| *node == index).unwrap_or(0) as f64;
            // The averages differ too little to cause a leadership transfer.
            let averaged_load = rank / 10.0;
            // A burst adds only to the instantaneous load. The steps are too large for recent placements to outweigh.
            let burst = 700.0 - 100.0 * rank;
            self.nodes.cluster.set_load(index, averaged_load, NO_JITTER);
            self.nodes.cluster.set_burst(index, burst);
        }
    }

    /// Kills the leader, and checks that `expected` is the first node to campaign.
    async fn kill_leader_and_check_nominee(&mut self, leader: usize, expected: Option<usize>) -> Checked {
        self.campaigns.lock().unwrap().clear();
        self.execute(&format!("kill {}", names(&[leader]))).await;
        let is_first = |run: &Run| run.campaigns.lock().unwrap().first().copied() == expected;
        self.stats.has_checked_nomination = true;
        self.expect_within(4 * LOAD_DELAY, RaftInvariant::Nomination, "the top node was not nominated first", is_first)
            .await
    }

    fn are_exactly_the_voters(&self, nodes: &[usize]) -> bool {
        let members: BTreeSet<_> = nodes.iter().map(|node| self.world.member(*node)).collect();
        self.world.voter_sets().iter().all(|voters| *voters == members)
    }

    pub(super) fn active_voters(&self) -> Vec<usize> {
        self.world
            .slots()
            .filter(|index| self.world.is_voter(*index) && self.nodes.cluster.should_run(*index))
            .filter(|index| self.node_satisfies(*index, |core| core.lifecycle.state() == NodeState::Active))
            .collect()
    }
}
