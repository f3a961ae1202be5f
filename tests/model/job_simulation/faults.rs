//! Jobs under faults of workers and client links.

use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use rand::RngExt;
use sim::jobs::faults::{FaultyJobs, JobFault};
use sim::jobs::hosts::FixedCoordinator;
use sim::jobs::network::{MBIT, Reach};
use sim::jobs::node::JobNode;
use sim::jobs::{JobWorld, Workload};

use super::{START, for_each_seed};

#[test]
fn jobs_finish_promptly_at_any_usable_node_and_recovered_nodes_get_their_share() {
    for_each_seed(quick_or_thorough(6, 16), 0.0, |rng| {
        let (nodes, hosts) = (Vec::from_iter(0..rng.random_range(1..=4)), &mut FixedCoordinator::default());
        let mut jobs = FaultyJobs::random(START, rng, nodes.len());
        let mut history =
            format!("{} clients, {} nodes, {:.2?}", jobs.world.workload.clients, nodes.len(), jobs.job_time);
        jobs.world.run_for(rng.random_range(2.0..4.0), hosts);
        for _ in 0..rng.random_range(1..=6) {
            history += &format!("; {} at {:?}", jobs.inject_random(rng), jobs.world.now);
            jobs.world.run_for(rng.random_range(-3.0..2.8_f64).exp(), hosts);
        }
        let usable = rng.random_range(0..nodes.len());
        history += &format!("; n{} is healed at {:?}", usable + 1, jobs.world.now);
        jobs.inject(usable, JobFault::None);
        jobs.world.run_for(25.0, hosts);
        let is_prompt = jobs.check_completion(0.0);
        nodes.iter().for_each(|node| jobs.inject(*node, JobFault::None));
        jobs.world.run_for((jobs.recovery_time() + jobs.sampling_time(nodes.len())).as_secs_f64(), hosts);
        is_prompt
            .and(jobs.check_completion(0.0))
            .and(jobs.check_shares(&nodes))
            .map_err(|error| format!("{error}; {history}"))
    });
}

/// The client has measured only the link that then slows down, which says nothing about the other one.
#[test]
fn jobs_leave_a_slow_link_for_a_laptop_that_has_just_woken_up() {
    for_each_seed(16, 0.0, |rng| {
        let hosts = &mut FixedCoordinator::default();
        let mut jobs = FaultyJobs::random(START, rng, 2);
        jobs.inject(1, JobFault::Dropped);
        jobs.world.run_for(rng.random_range(4.0..6.0), hosts);
        jobs.inject(0, JobFault::SlowLink);
        jobs.world.run_for(1.0, hosts);
        jobs.inject(1, JobFault::None);
        jobs.world.run_for(25.0, hosts);
        jobs.check_completion(0.0)
    });
}

fn equal_nodes(count: usize, job_time: f64, workload: Workload) -> (JobWorld, FixedCoordinator) {
    let nodes = (0..count).map(|_| JobNode::new(8, job_time)).collect();
    (JobWorld::new(START, 0, workload, nodes), FixedCoordinator::default())
}

fn longest_job(world: &JobWorld) -> Duration {
    world.jobs.iter().map(|job| job.ended_at.unwrap_or(world.now).since(job.started_at)).max().unwrap()
}

/// A cold cluster has measured nothing, and 48 clients have more jobs at the node than the budget covers.
#[test]
fn jobs_leave_hung_workers_within_six_seconds() {
    for (clients, warm_up) in [(1, 0.0), (3, 2.0), (48, 2.0)] {
        let (mut world, mut hosts) = equal_nodes(3, 0.3, Workload { clients, ..Workload::ONE_CLIENT });
        world.run_for(warm_up, &mut hosts);
        world.nodes[0].is_stalled = true;
        world.run_for(8.0, &mut hosts);
        assert!((1..6).contains(&longest_job(&world).as_secs()), "{clients} clients: {:?}", longest_job(&world));
    }
}

/// The connections die unnoticed while the client has more jobs than the budget covers: at the nodes, or in mid-upload.
#[test]
fn jobs_leave_dead_connections_without_budget() {
    for (bytes, loss, limit) in [(1e3, 0.0, 8), (1e5, 0.02, 18)] {
        let (mut world, mut hosts) = equal_nodes(3, 0.3, Workload { clients: 48, bytes, ..Workload::ONE_CLIENT });
        world.network.links.iter_mut().for_each(|link| (link.round_trip, link.loss) = (0.05, loss));
        world.run_for(20.0, &mut hosts);
        (0..3).for_each(|node| world.break_connections(node));
        world.run_for(limit as f64, &mut hosts);
        assert!((1..limit).contains(&longest_job(&world).as_secs()), "{bytes} bytes: {:?}", longest_job(&world));
    }
}

/// A job loses its time so far, waits for a worker that has a lost job, and runs again.
#[test]
fn change_of_address_costs_at_most_two_job_times_and_a_second() {
    for_each_seed(quick_or_thorough(3, 8), 0.0, |rng| {
        let (count, job_time) = (rng.random_range(1..=4), rng.random_range(1.0..8.0));
        let workload = Workload { clients: rng.random_range(1..=8 * count), ..Workload::ONE_CLIENT };
        let (mut world, mut hosts) = equal_nodes(count, job_time, workload);
        world.run_for(rng.random_range(0.0..3.0 * job_time), &mut hosts);
        world.change_client_address();
        world.run_for(4.0 * job_time + 1.0, &mut hosts);
        let longest = longest_job(&world).as_secs_f64();
        (longest <= 3.0 * job_time + 1.0 && world.jobs.iter().all(|job| job.node.is_some() == job.ended_at.is_some()))
            .then_some(())
            .ok_or(format!("{longest:.1} s for a job of {job_time:.1} s; {count} nodes; {workload:?}"))
    });
}

/// The outage begins during the upload, the work or the download, which take a second each.
#[test]
fn old_job_is_no_slower_than_a_new_one_after_the_only_link_returns() {
    for start in [0.5, 1.5, 2.5] {
        let (mut world, mut hosts) = equal_nodes(1, 1.0, Workload { bytes: MBIT, pause: 1e3, ..Workload::ONE_CLIENT });
        world.network.links[0].rate = MBIT;
        for (reach, seconds) in [(Reach::Open, start), (Reach::Dropping, 16.0), (Reach::Open, 3.0 + 2.0)] {
            world.network.links[0].reach = reach;
            world.run_for(seconds, &mut hosts);
        }
        assert!(world.jobs[0].node.is_some(), "outage at {start} s: {:?}", world.jobs[0]);
    }
}

#[test]
fn node_gets_its_share_after_a_short_stall() {
    let (mut world, mut hosts) = equal_nodes(3, 0.5, Workload { clients: 2, ..Workload::ONE_CLIENT });
    for (is_stalled, seconds) in [(false, 6.0), (true, 1.5), (false, 15.0)] {
        world.nodes[1].is_stalled = is_stalled;
        world.run_for(seconds, &mut hosts);
    }
    assert!(world.jobs.iter().rev().take(18).filter(|job| job.node == Some(1)).count() >= 2);
}

#[test]
fn budget_limits_the_hedges_of_jobs_that_are_slow_everywhere() {
    let job = |rng: &mut rand::rngs::SmallRng| (1.0, if rng.random_bool(0.1) { 30.0 } else { 1.0 });
    let (mut world, mut hosts) = equal_nodes(3, 0.1, Workload { clients: 4, job, ..Workload::ONE_CLIENT });
    world.run_for(40.0, &mut hosts);
    let hedges = world.uploads[0] - world.jobs.len();
    assert!((10..=10 + world.jobs.len() / 20).contains(&hedges), "{hedges}");
}
