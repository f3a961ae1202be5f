//! Placement with few clients, whose measurements are few and noisy. Equal nodes must get similar shares, and a slower
//! node must still be noticed within three seconds.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use rand::RngExt;
use rand::rngs::SmallRng;
use sim::jobs::hosts::FixedCoordinator;
use sim::jobs::network::{MBIT, NodeLink};
use sim::jobs::node::JobNode;
use sim::jobs::{Balancer, JobRecord, JobWorld, Workload};

use super::{START, for_each_seed};

/// The sizes of the demo's images, in MB.
const SIZES: [f64; 8] = [0.07, 0.17, 0.19, 0.39, 0.40, 0.47, 0.72, 1.18];

/// The share of the runs that may be uneven by chance.
const UNEVEN_RUNS: f64 = 0.1;

/// What makes equal nodes seem different. The magnitudes are those of the demo on two cores.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Noise {
    /// The first job of each image width draws the banner.
    SlowFirstJobs,
    /// Busy processes stretch those jobs, delay others, and cause a little load.
    CpuStarvation,
    /// Wi-Fi has jitter, and sometimes loses a packet.
    WiFi,
}

impl Noise {
    const ALL: [Noise; 3] = [Noise::SlowFirstJobs, Noise::CpuStarvation, Noise::WiFi];

    /// Returns the seconds that each of a node's jobs loses.
    fn job_delays(self, rng: &mut SmallRng) -> VecDeque<f64> {
        let is_starved = self == Noise::CpuStarvation;
        let stretch = if is_starved { 5.0 } else { 1.0 };
        let mut delays = VecDeque::new();
        let mut is_drawn = [false; 4];
        for _ in 0..1000 {
            let mut delay = 0.0;
            let width = rng.random_range(0..is_drawn.len());
            if !is_drawn[width] {
                is_drawn[width] = true;
                delay += stretch * rng.random_range(0.005..0.045);
            }
            if is_starved && rng.random_bool(0.2) {
                delay += rng.random_range(0.0..0.05);
            }
            delays.push_back(delay);
        }
        delays
    }

    /// Returns a new cluster of three equal nodes.
    fn cluster(self, rng: &mut SmallRng, workload: Workload) -> JobWorld {
        let workers = rng.random_range(1..=4);
        let mut nodes = Vec::new();
        for _ in 0..3 {
            let mut node = JobNode::new(workers, 0.003);
            node.delays = self.job_delays(rng);
            if self == Noise::CpuStarvation {
                let load: f64 = rng.random_range(0.0..0.2);
                node.queue.external_load.set_added(START, load.into(), Duration::from_secs(3600));
            }
            nodes.push(node);
        }
        let mut world = JobWorld::new(START, rng.random(), workload, nodes);
        match self {
            Noise::SlowFirstJobs => {}
            Noise::CpuStarvation => world.network.jitter = 0.015,
            Noise::WiFi => {
                world.network.jitter = rng.random_range(0.005..0.05);
                let rate = rng.random_range(50.0..300.0) * MBIT;
                world.network.links.fill(NodeLink { rate, round_trip: 0.002, loss: 0.002, ..NodeLink::FAST });
            }
        }
        world
    }
}

fn photos(clients: usize) -> Workload {
    let job = |rng: &mut SmallRng| {
        let size = SIZES[rng.random_range(0..SIZES.len())];
        (size, size)
    };
    Workload { clients, bytes: 1e6, job, ..Workload::ONE_CLIENT }
}

/// Runs the cluster until its first `count` jobs have ended, and returns them.
fn first_jobs(mut world: JobWorld, count: usize) -> Vec<JobRecord> {
    let mut hosts = FixedCoordinator::default();
    while world.jobs.len() < count || world.jobs[..count].iter().any(|job| job.ended_at.is_none()) {
        world.run_for(0.02, &mut hosts);
    }
    world.jobs.truncate(count);
    world.jobs
}

fn responses(jobs: &[JobRecord]) -> [usize; 3] {
    [0, 1, 2].map(|node| jobs.iter().filter(|job| job.node == Some(node)).count())
}

/// Checks that each node has returned 20% to 50% of the responses.
fn check_shares(noise: Noise, jobs: &[JobRecord]) -> Result<(), String> {
    let responses = responses(jobs);
    let even = jobs.len() / 5..=jobs.len() / 2;
    if responses.iter().all(|count| even.contains(count)) { Ok(()) } else { Err(format!("{noise:?}: {responses:?}")) }
}

#[test]
fn second_five_jobs_use_all_equal_nodes() {
    for noise in Noise::ALL {
        for balancer in [Balancer::Ours, Balancer::CoordinatorOnly] {
            for_each_seed(10, UNEVEN_RUNS, |rng| {
                let world = noise.cluster(rng, Workload { balancer, pause: 0.03, ..photos(1) });
                let responses = responses(&first_jobs(world, 10)[5..]);
                if responses.contains(&0) { Err(format!("{noise:?}, {balancer:?}: {responses:?}")) } else { Ok(()) }
            });
        }
    }
}

#[test]
fn equal_nodes_share_a_short_run() {
    for noise in Noise::ALL {
        for (clients, count) in [(1, 60), (4, 80)] {
            for_each_seed(10, UNEVEN_RUNS, |rng| {
                let world = noise.cluster(rng, photos(clients));
                check_shares(noise, &first_jobs(world, count))
            });
        }
    }
}

#[test]
fn equal_nodes_keep_sharing_once_they_are_measured() {
    // At the tolerated rate, both of two runs are uneven 1 time in 100.
    let (seeds, tolerated) = quick_or_thorough((2, 0.5), (10, UNEVEN_RUNS));
    for noise in Noise::ALL {
        for_each_seed(seeds, tolerated, |rng| {
            let pause = if rng.random_bool(0.5) { 0.0 } else { 1.0 };
            let world = noise.cluster(rng, Workload { pause, ..photos(1) });
            check_shares(noise, &first_jobs(world, 350)[200..])
        });
    }
}

#[test]
fn much_slower_node_returns_at_most_four_of_sixty_responses() {
    for noise in Noise::ALL {
        for_each_seed(5, 0.0, |rng| {
            let mut world = noise.cluster(rng, Workload::ONE_CLIENT);
            let slow = rng.random_range(0..3);
            for (index, node) in world.nodes.iter_mut().enumerate() {
                node.job_time = if index == slow { 0.5 } else { 0.05 };
            }
            let responses = responses(&first_jobs(world, 60));
            if responses[slow] <= 4 { Ok(()) } else { Err(format!("{noise:?}: {responses:?}")) }
        });
    }
}

#[test]
fn real_difference_is_learned_within_three_seconds() {
    for_each_seed(12, 0.0, |rng| {
        let workload = Workload { bytes: 2e5, ..Workload::ONE_CLIENT };
        let mut world = Noise::SlowFirstJobs.cluster(rng, workload);
        let job_time = rng.random_range(0.02..0.15);
        for node in &mut world.nodes {
            node.job_time = job_time;
        }
        let slow = rng.random_range(0..3);
        let excess = job_time * rng.random_range(0.7..3.0);
        let cause = rng.random_range(0..3);
        match cause {
            0 => world.nodes[slow].job_time += excess,
            1 => world.network.links[slow].round_trip += excess,
            _ => world.network.links[slow].rate = 2.0 * workload.bytes / excess,
        }
        world.run_for(6.0, &mut FixedCoordinator::default());
        world.jobs.retain(|job| job.started_at >= START + Duration::from_secs(3));
        match responses(&world.jobs)[slow] {
            0 => Ok(()),
            late => Err(format!("{late} late jobs of {job_time:.3} + {excess:.3} s, cause {cause}")),
        }
    });
}

#[test]
fn link_that_slows_down_is_avoided_within_three_seconds() {
    for_each_seed(6, 0.0, |rng| {
        let workload = Workload { bytes: 2e5, pause: rng.random_range(0.05..0.15), ..Workload::ONE_CLIENT };
        let mut world = Noise::SlowFirstJobs.cluster(rng, workload);
        let mut hosts = FixedCoordinator::default();
        world.run_for(20.0, &mut hosts);
        let slow = rng.random_range(0..3);
        world.network.links[slow].rate = workload.bytes / rng.random_range(0.04..0.09);
        let learned_at = world.now + Duration::from_secs(3);
        world.run_for(6.0, &mut hosts);
        world.jobs.retain(|job| job.started_at >= learned_at);
        match responses(&world.jobs)[slow] {
            0 => Ok(()),
            late => Err(format!("{late} late jobs")),
        }
    });
}
