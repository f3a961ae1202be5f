//! The checks of everything that depends on load: jobs, placements and nominations.

use std::time::Duration;

use image_cloud_base::protocol::status::NodeState;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::faults::names;
use super::liveness::PROGRESS_TIMEOUT;
use super::{Checked, Run};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::jobs::faults::{FaultyJobs, JobFault};

/// Pending placements and frozen loads expire within this time.
const LOAD_DELAY: Duration = Duration::from_millis(1200);

impl Run {
    fn with_jobs<T>(&self, action: impl FnOnce(&mut FaultyJobs) -> T) -> Option<T> {
        self.nodes.cluster.jobs.lock().unwrap().as_mut().map(action)
    }

    fn check_jobs(&self, check: impl FnOnce(&mut FaultyJobs) -> Result<(), String>) -> Checked {
        self.with_jobs(check)
            .unwrap_or(Ok(()))
            .map_err(|details| InvariantViolation::new(RaftInvariant::JobProgress, details))
    }

    /// A run without jobs still asks for placements, which would disturb the shares of real jobs.
    pub(super) fn run_jobs(&self) -> Checked {
        if let Some((leader, _)) = self.world.leader().filter(|_| !self.scenario.has_jobs) {
            self.nodes.cluster.place_job(leader)?;
        }
        self.nodes.cluster.run_jobs()
    }

    pub(super) fn inject_job_fault(&mut self) {
        let inject = |jobs: &mut FaultyJobs| self.rng.random_bool(0.3).then(|| jobs.inject_random(&mut self.rng));
        let fault = self.nodes.cluster.jobs.lock().unwrap().as_mut().and_then(inject);
        fault.into_iter().for_each(|fault| self.note(&format!("# {fault}.")));
    }

    pub(super) fn heal_jobs(&self, nodes: &[usize]) {
        self.with_jobs(|jobs| nodes.iter().for_each(|node| jobs.inject(*node, JobFault::None)));
    }

    pub(super) fn check_job_completion(&self, usable: usize) -> Checked {
        let (is_usable, load) = (self.active_voters().contains(&usable), self.nodes.cluster.load(usable));
        self.check_jobs(|jobs| if is_usable { jobs.check_completion(load) } else { Ok(()) })
    }

    /// Checks that the nodes of a healed cluster share the jobs, and then ends them.
    pub(super) async fn check_job_shares(&mut self) -> Checked {
        let (slots, voters) = (Vec::from_iter(self.world.slots()), self.active_voters());
        let Some(time) = self.with_jobs(|jobs| jobs.recovery_time() + jobs.sampling_time(voters.len())) else {
            return Ok(());
        };
        // Longer runs are left to the simulation without Raft.
        if time <= Duration::from_secs(18) {
            self.heal_jobs(&slots);
            slots.iter().for_each(|node| self.nodes.cluster.set_load(*node, 0.0, 0.0));
            self.note("# All job faults and loads end.");
            self.wait(time).await?;
            self.check_jobs(|jobs| jobs.check_shares(&voters))?;
        }
        let jobs = self.nodes.cluster.jobs.lock().unwrap().take().unwrap();
        self.stats.completed_jobs = jobs.world.jobs.iter().filter(|job| job.node.is_some()).count();
        Ok(())
    }

    /// Gives a healed cluster averaged and instantaneous loads in opposite orders. Placement must follow the latter, and
    /// the next election the former.
    pub(super) async fn check_choices_by_load(&mut self) -> Checked {
        let mut nodes = self.active_voters();
        // This postpones the entry that an idle leader appends, which could leave the top node with a shorter log.
        self.write_and_read(&nodes, PROGRESS_TIMEOUT).await?;
        nodes.shuffle(&mut self.rng);
        self.note(&format!("# Averaged loads rise, and instantaneous ones fall, in the order {}.", names(&nodes)));
        for index in self.world.slots() {
            let rank = nodes.iter().position(|node| *node == index).unwrap_or(0) as f64;
            // The differences are too small for a transfer, and too large for pending placements to make up.
            self.nodes.cluster.set_load(index, rank / 10.0, 0.0);
            self.nodes.cluster.set_burst(index, 700.0 - 100.0 * rank);
        }
        self.wait(LOAD_DELAY).await?;
        let is_steady = self.check_healed_cluster().is_ok()
            && self.world.voter_sets().iter().all(|voters| {
                voters.len() == nodes.len() && nodes.iter().all(|node| voters.contains(&self.world.member(*node)))
            });
        let Some((leader, _)) = self.world.leader().filter(|_| is_steady) else { return Ok(()) };
        let placed = self.nodes.cluster.place_job(leader)?;
        if placed != nodes.last().copied() {
            return Err(InvariantViolation::new(
                RaftInvariant::Placement,
                format!("a job went to {}", names(placed.as_slice())),
            ));
        }
        if nodes.len() < 3 || self.scenario.uses_raft_strategy {
            return Ok(());
        }
        self.campaigns.lock().unwrap().clear();
        self.execute(&format!("kill {}", names(&[leader]))).await;
        let top = nodes.into_iter().find(|node| *node != leader);
        let is_first = |run: &Run| run.campaigns.lock().unwrap().first().copied() == top;
        self.stats.has_checked_nomination = true;
        self.expect_within(4 * LOAD_DELAY, RaftInvariant::Nomination, "the top node was not nominated first", is_first)
            .await
    }

    pub(super) fn active_voters(&self) -> Vec<usize> {
        let is_active = |index| {
            self.nodes.cluster.should_run(index)
                && self.all(&[index], |core| core.recovery.state() == NodeState::Active)
        };
        self.world.slots().filter(|index| self.world.is_voter(*index) && is_active(*index)).collect()
    }
}
