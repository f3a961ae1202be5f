//! The `coordinator` policy: the coordinator places every job while it responds, and jobs continue without it.

use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_client::jobs::PlacementPolicy;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use sim::jobs::hosts::FixedCoordinator;
use sim::jobs::network::{NodeLink, Reach};
use sim::jobs::node::JobNode;
use sim::jobs::{JobWorld, Workload};

use super::{START, for_each_seed};

/// The index of the coordinator.
const COORDINATOR: usize = 0;

/// Returns three equal nodes. The coordinator's link can be much slower than the others, and all links have jitter.
fn random_world(rng: &mut SmallRng) -> JobWorld {
    let clients = *[1, 3, 20].choose(rng).unwrap();
    let job_time = *[0.02, 0.2].choose(rng).unwrap();
    let workload = Workload { placement: PlacementPolicy::Coordinator, clients, ..Workload::ONE_CLIENT };
    let nodes = (0..3).map(|_| JobNode::new(2, job_time)).collect();
    let mut world = JobWorld::new(START, rng.random(), workload, nodes);
    world.network.links.fill(NodeLink { round_trip: 0.004, ..NodeLink::FAST });
    world.network.links[COORDINATOR].round_trip = *[0.004, 0.05, 0.25].choose(rng).unwrap();
    world.network.jitter = *[0.0, 0.03].choose(rng).unwrap();
    world
}

/// Runs the world for three seconds, and checks the jobs that start and succeed in them. A hedge is the client's choice.
fn check_coordinator_places_all(world: &mut JobWorld, hosts: &mut FixedCoordinator) -> Result<(), String> {
    let first_job = world.jobs.len();
    world.run_for(3.0, hosts);
    let jobs = world.jobs[first_job..].iter().filter(|job| job.node.is_some() && job.uploads.len() == 1);
    let total = jobs.clone().count();
    let by_clients = jobs.filter(|job| !job.is_by_coordinator).count();
    if total > 0 && by_clients == 0 { Ok(()) } else { Err(format!("clients placed {by_clients} of {total} jobs")) }
}

#[test]
fn coordinator_places_every_job_even_if_its_link_slows_down() {
    for_each_seed(quick_or_thorough(6, 40), 0.0, |rng| {
        let hosts = &mut FixedCoordinator::default();
        let mut world = random_world(rng);
        check_coordinator_places_all(&mut world, hosts)?;
        world.network.links[COORDINATOR].round_trip += 0.1;
        check_coordinator_places_all(&mut world, hosts)
    });
}

#[test]
fn jobs_continue_while_the_coordinator_is_unreachable() {
    for_each_seed(quick_or_thorough(4, 24), 0.0, |rng| {
        let hosts = &mut FixedCoordinator::default();
        let mut world = random_world(rng);
        world.run_for(rng.random_range(0.0..2.0), hosts);
        world.network.links[COORDINATOR].reach = *[Reach::Refusing, Reach::Dropping].choose(rng).unwrap();
        world.run_for(5.0, hosts);
        let latencies = world.jobs.iter().map(|job| job.ended_at.unwrap_or(world.now).since(job.started_at));
        let longest = latencies.max().unwrap();
        let has_failed_job = world.jobs.iter().any(|job| job.ended_at.is_some() && job.node.is_none());
        if has_failed_job || longest > Duration::from_secs(4) {
            return Err(format!("a job failed, or took {longest:?}"));
        }

        world.network.links[COORDINATOR].reach = Reach::Open;
        world.run_for(3.0, hosts);
        check_coordinator_places_all(&mut world, hosts)
    });
}
