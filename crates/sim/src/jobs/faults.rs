//! Runs a light load on equal nodes, injects random faults into workers and client links, and checks the job invariants
//! of docs/invariants.md: jobs complete promptly, and each node gets its share.
//!
//! A client's *retry budget* limits the extra copies of jobs that it sends. Such a copy either rescues a slow job, or
//! is a *trial*, which measures whether a slow node has recovered.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::network::{MBIT, NodeLink, Reach};
use super::node::JobNode;
use super::{JobRecord, JobWorld, Workload};

/// The time that a job may lose on each faulty node that it tries.
const TIME_PER_FAULTY_NODE: Duration = Duration::from_secs(5);

/// Apart from the time lost on faulty nodes, a job may take this multiple of its time on a healthy node.
const MAX_SLOWDOWN: f64 = 10.0;

const WORKERS_PER_NODE: u32 = 8;

/// The number of jobs per node over which the shares are measured.
const SAMPLED_JOBS_PER_NODE: u32 = 12;

/// The state of a node's latest fault.
#[derive(Clone, Copy)]
enum FaultState {
    NeverFaulty,
    Active,
    EndedAt(MonotonicTime),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobFault {
    None,
    StalledWorkers,
    SlowLink,
    LossyLink,
    Refused,
    Dropped,
    HalfOpen,
}

pub struct FaultyJobs {
    pub world: JobWorld,
    /// A job's time on a healthy node.
    pub job_time: Duration,
    healthy_link: NodeLink,
    /// Indexed by node.
    fault_states: Vec<FaultState>,
    /// When a fault was last injected or healed.
    faults_changed_at: MonotonicTime,
}

impl FaultyJobs {
    pub fn random(now: MonotonicTime, rng: &mut SmallRng, nodes: usize) -> FaultyJobs {
        let mut pick = |values: &[f64]| *values.choose(rng).unwrap();
        let work_seconds = pick(&[0.1, 0.3, 0.5]);
        let bytes = pick(&[3e3, 2e5, 1e6]);
        let round_trip = pick(&[0.002, 0.02]);
        let clients = pick(&[1.0, 2.0, 3.0]) as usize;
        let pause = pick(&[0.0, work_seconds]);

        let workload = Workload { clients, pause, bytes, deadline: 120.0, ..Workload::ONE_CLIENT };
        let job_nodes = (0..nodes).map(|_| JobNode::new(WORKERS_PER_NODE, work_seconds)).collect();
        let mut world = JobWorld::new(now, rng.random(), workload, job_nodes);
        let healthy_link = NodeLink { rate: 50.0 * MBIT, round_trip, ..NodeLink::FAST };
        world.network.links.fill(healthy_link);
        let upload_and_download = 2.0 * bytes / healthy_link.rate;
        let job_time = Duration::from_secs_f64(work_seconds + round_trip + upload_and_download);
        FaultyJobs {
            world,
            job_time,
            healthy_link,
            fault_states: vec![FaultState::NeverFaulty; nodes],
            faults_changed_at: now,
        }
    }

    /// Changes the fault of a random node, and returns a description of the change.
    pub fn inject_random(&mut self, rng: &mut SmallRng) -> String {
        use JobFault::*;
        let node = rng.random_range(0..self.world.nodes.len());
        // `StalledWorkers` is listed twice, which makes it twice as likely.
        let fault = *[None, StalledWorkers, StalledWorkers, SlowLink, LossyLink, Refused, Dropped, HalfOpen]
            .choose(rng)
            .unwrap();
        self.inject(node, fault);
        format!("n{} has the job fault {fault:?}", node + 1)
    }

    /// Replaces a node's fault.
    pub fn inject(&mut self, node: usize, fault: JobFault) {
        let now = self.world.now;
        let mut link = self.healthy_link;
        match fault {
            JobFault::SlowLink => link.rate /= 100.0,
            JobFault::LossyLink => link.loss = 0.1,
            JobFault::Refused => link.reach = Reach::Refusing,
            JobFault::Dropped => link.reach = Reach::Dropping,
            JobFault::HalfOpen => self.world.break_connections(node),
            JobFault::None | JobFault::StalledWorkers => {}
        }
        self.world.network.links[node] = link;
        self.world.nodes[node].is_stalled = fault == JobFault::StalledWorkers;
        self.faults_changed_at = now;
        self.fault_states[node] = match fault {
            JobFault::None => match self.fault_states[node] {
                FaultState::Active => FaultState::EndedAt(now),
                unchanged => unchanged,
            },
            // Only the existing connections break, so this fault ends immediately.
            JobFault::HalfOpen => FaultState::EndedAt(now),
            _ => FaultState::Active,
        };
    }

    /// Records that a node's process is not serving jobs. The outage counts as a fault that has lasted until now.
    pub fn record_outage(&mut self, node: usize) {
        if !matches!(self.fault_states[node], FaultState::Active) {
            self.fault_states[node] = FaultState::EndedAt(self.world.now);
        }
    }

    /// Checks that jobs have completed promptly since the last change of faults. At least one node must be usable.
    /// `load` is that node's load from sources other than the jobs. A higher load extends the time limit.
    pub fn check_completion(&self, load: f64) -> Result<(), String> {
        for job in &self.world.jobs {
            // The invariant only holds while the client has retry budget.
            let may_have_lacked_budget = self.world.out_of_budget_at.is_some_and(|time| time >= job.started_at);
            if may_have_lacked_budget {
                continue;
            }
            let limit = self.time_limit(job, load);
            let measured_from = job.started_at.max(self.faults_changed_at);
            let took = job.ended_at.unwrap_or(self.world.now).since(measured_from);
            let has_failed = job.node.is_none() && job.ended_at.is_some();
            let must_succeed = job.started_at >= self.faults_changed_at;
            if took > limit || (has_failed && must_succeed) {
                return Err(format!("a job took {took:.1?} of the allowed {limit:.1?}: {job:?}"));
            }
        }
        Ok(())
    }

    fn time_limit(&self, job: &JobRecord, load: f64) -> Duration {
        let mut faulty_nodes = BTreeSet::new();
        for &(node, _) in &job.uploads {
            let was_faulty = match self.fault_states[node] {
                FaultState::NeverFaulty => false,
                FaultState::Active => true,
                // The client needs some time to notice that a fault has ended.
                FaultState::EndedAt(end) => job.started_at < end + TIME_PER_FAULTY_NODE,
            };
            if was_faulty {
                faulty_nodes.insert(node);
            }
        }
        let mut excused_attempts = faulty_nodes.len() as u32;
        if job.ended_at.is_none() {
            // An unfinished job is about to try another node, so it gets the time for one more attempt.
            excused_attempts += 1;
        }
        let time_on_usable_node = self.job_time.mul_f64(MAX_SLOWDOWN * (1.0 + load));
        let link_wait = job.link_wait.min(TIME_PER_FAULTY_NODE);
        TIME_PER_FAULTY_NODE * excused_attempts + time_on_usable_node + link_wait
    }

    /// The time within which a healed node must get its share of the jobs again.
    pub fn recovery_time(&self) -> Duration {
        (20 * self.job_time).max(Duration::from_secs(10))
    }

    /// The time that the clients need for [`SAMPLED_JOBS_PER_NODE`] jobs on each node.
    pub fn sampling_time(&self, nodes: usize) -> Duration {
        let Workload { clients, pause, .. } = self.world.workload;
        let time_per_job = self.job_time + Duration::from_secs_f64(pause);
        time_per_job * SAMPLED_JOBS_PER_NODE * nodes as u32 / clients as u32
    }

    /// Checks that each of these nodes has completed at least a third of an equal share. A job counts only if it
    /// started at least the recovery time after the last change of faults.
    pub fn check_shares(&self, nodes: &[usize]) -> Result<(), String> {
        let jobs = self.world.jobs.iter().filter(|job| job.started_at >= self.faults_changed_at + self.recovery_time());
        let shares: Vec<usize> =
            nodes.iter().map(|node| jobs.clone().filter(|job| job.node == Some(*node)).count()).collect();
        // The minimum of 1 makes the result unfair if no job has completed at all.
        let total = shares.iter().sum::<usize>().max(1);
        let has_third_of_equal_share = |share: &usize| *share >= total.div_ceil(3 * nodes.len());
        let is_fair = shares.iter().all(has_third_of_equal_share);
        // Unfair shares are excused if a client could not afford the trials that would show that the nodes have
        // recovered.
        let ran_out_of_trials = self.world.out_of_trials_at.is_some_and(|time| time >= self.faults_changed_at);
        if is_fair || ran_out_of_trials {
            return Ok(());
        }
        Err(format!("equal nodes completed {shares:?} jobs"))
    }
}
