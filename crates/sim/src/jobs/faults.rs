//! A light load on equal nodes, random faults of workers and client links, and the job invariants of ARCHITECTURE.md.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::time::MonotonicTime;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::network::{MBIT, NodeLink, Reach};
use super::node::JobNode;
use super::{JobWorld, Workload};

const TIME_PER_FAULTY_NODE: Duration = Duration::from_secs(5);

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
    /// When each node's last fault ended.
    faulty_until: Vec<Option<MonotonicTime>>,
    changed_at: MonotonicTime,
}

impl FaultyJobs {
    pub fn random(now: MonotonicTime, rng: &mut SmallRng, nodes: usize) -> FaultyJobs {
        let mut pick = |values: &[f64]| *values.choose(rng).unwrap();
        let (work, bytes, round_trip) = (pick(&[0.1, 0.3, 0.5]), pick(&[3e3, 2e5, 1e6]), pick(&[0.002, 0.02]));
        let (clients, pause) = (pick(&[1.0, 2.0, 3.0]) as usize, pick(&[0.0, work]));
        let workload = Workload { clients, pause, bytes, deadline: 120.0, ..Workload::ONE_CLIENT };
        let mut world = JobWorld::new(now, rng.random(), workload, (0..nodes).map(|_| JobNode::new(8, work)).collect());
        let healthy_link = NodeLink { rate: 50.0 * MBIT, round_trip, ..NodeLink::FAST };
        world.network.links.fill(healthy_link);
        let job_time = Duration::from_secs_f64(work + round_trip + 2.0 * bytes / healthy_link.rate);
        FaultyJobs { world, job_time, healthy_link, faulty_until: vec![None; nodes], changed_at: now }
    }

    /// Changes the fault of one node, and describes that.
    pub fn inject_random(&mut self, rng: &mut SmallRng) -> String {
        use JobFault::*;
        let node = rng.random_range(0..self.world.nodes.len());
        let fault = *[None, StalledWorkers, StalledWorkers, SlowLink, LossyLink, Refused, Dropped, HalfOpen]
            .choose(rng)
            .unwrap();
        self.inject(node, fault);
        format!("n{} has the job fault {fault:?}", node + 1)
    }

    /// Replaces a node's fault.
    pub fn inject(&mut self, node: usize, fault: JobFault) {
        let (mut link, now) = (self.healthy_link, self.world.now);
        match fault {
            JobFault::SlowLink => link.rate /= 100.0,
            JobFault::LossyLink => link.loss = 0.1,
            JobFault::Refused => link.reach = Reach::Refusing,
            JobFault::Dropped => link.reach = Reach::Dropping,
            JobFault::HalfOpen => self.world.break_connections(node),
            JobFault::None | JobFault::StalledWorkers => {}
        }
        (self.world.network.links[node], self.world.nodes[node].is_stalled) = (link, fault == JobFault::StalledWorkers);
        self.changed_at = now;
        self.faulty_until[node] = match fault {
            JobFault::None => self.faulty_until[node].min(Some(now)),
            JobFault::HalfOpen => Some(now),
            _ => Some(MonotonicTime(u64::MAX)),
        };
    }

    /// Records that a node's process is not serving jobs.
    pub fn record_outage(&mut self, node: usize) {
        self.faulty_until[node] = self.faulty_until[node].max(Some(self.world.now));
    }

    /// Checks that jobs have completed promptly since the last change of faults, which must have left a usable node.
    /// A `load` on that node counts as part of a job's own time.
    pub fn check_completion(&self, load: f64) -> Result<(), String> {
        let mut jobs = self.world.jobs.iter().filter(|job| self.world.out_of_budget_at < Some(job.started_at));
        jobs.try_for_each(|job| {
            // The client needs some time to notice that a fault has ended.
            let is_faulty =
                |node: &usize| self.faulty_until[*node].is_some_and(|end| job.started_at < end + TIME_PER_FAULTY_NODE);
            let faulty: BTreeSet<usize> = job.uploads.iter().map(|(node, _)| *node).filter(is_faulty).collect();
            // An open job is about to try another node.
            let tried = faulty.len() as u32 + u32::from(job.ended_at.is_none());
            let limit = TIME_PER_FAULTY_NODE * tried
                + self.job_time.mul_f64(10.0 * (1.0 + load))
                + job.link_wait.min(TIME_PER_FAULTY_NODE);
            let took = job.ended_at.unwrap_or(self.world.now).since(job.started_at.max(self.changed_at));
            let has_failed = job.node.is_none() && job.ended_at.is_some() && job.started_at >= self.changed_at;
            if took > limit || has_failed {
                Err(format!("a job took {took:.1?} of the allowed {limit:.1?}: {job:?}"))
            } else {
                Ok(())
            }
        })
    }

    /// The time within which a node gets its share.
    pub fn recovery_time(&self) -> Duration {
        (20 * self.job_time).max(Duration::from_secs(10))
    }

    /// The time for twelve jobs per node.
    pub fn sampling_time(&self, nodes: usize) -> Duration {
        let Workload { clients, pause, .. } = self.world.workload;
        (self.job_time + Duration::from_secs_f64(pause)) * 12 * nodes as u32 / clients as u32
    }

    /// Checks that each of these nodes has got a third of an equal share, from the recovery time after the last change.
    pub fn check_shares(&self, nodes: &[usize]) -> Result<(), String> {
        let jobs = self.world.jobs.iter().filter(|job| job.started_at >= self.changed_at + self.recovery_time());
        let shares: Vec<usize> =
            nodes.iter().map(|node| jobs.clone().filter(|job| job.node == Some(*node)).count()).collect();
        let is_fair = shares.iter().all(|share| 3 * share * nodes.len() >= shares.iter().sum::<usize>().max(1));
        // Several slow nodes can need more trials than the limit on extra uploads allows.
        (is_fair || self.world.out_of_trials_at >= Some(self.changed_at))
            .then_some(())
            .ok_or_else(|| format!("equal nodes completed {shares:?} jobs"))
    }
}
