//! A burst of more jobs than the link carries before their deadline.

use sim::jobs::hosts::FixedCoordinator;
use sim::jobs::network::MBIT;
use sim::jobs::node::JobNode;
use sim::jobs::{JobWorld, Workload};

use super::START;

const JOBS: usize = 50;

/// The number of uploads that the link carries before the deadline.
const CAPACITY: usize = 10;

fn check_burst(node_count: usize, bytes: f64, deadline: f64) {
    // The pause is so long that each client sends one job.
    let workload = Workload { clients: JOBS, bytes, deadline, pause: 1e9, ..Workload::ONE_CLIENT };
    let nodes = (0..node_count).map(|_| JobNode::new(2, 0.01)).collect();
    let mut world = JobWorld::new(START, 0, workload, nodes);
    world.network.client_link = [CAPACITY as f64 * bytes / deadline; 2];
    world.run_for(deadline + 0.1, &mut FixedCoordinator::default());

    let ended = world.jobs.iter().filter(|job| job.ended_at.is_some()).count();
    let completed = world.jobs.iter().filter(|job| job.node.is_some()).count();
    let unsent = world.jobs.iter().filter(|job| job.uploads.is_empty()).count();
    assert!(
        ended == JOBS && completed > 0 && unsent >= JOBS / 2,
        "{node_count} nodes, {bytes} bytes, {deadline} s: {ended} ended, {completed} completed, {unsent} unsent"
    );
}

#[test]
fn overload_costs_only_the_excess_which_fails_unsent() {
    for node_count in [1, 3] {
        for bytes in [4e4, 4e5] {
            for deadline in [4.0, 30.0] {
                check_burst(node_count, bytes, deadline);
            }
        }
    }
}

/// The first upload is the only measurement, and suggests that no photo can meet its deadline.
#[test]
fn one_laptop_with_weak_reception_is_not_mistaken_for_overload() {
    let workload = Workload { clients: 6, bytes: 5e6, pause: 1e9, ..Workload::ONE_CLIENT };
    let mut world = JobWorld::new(START, 0, workload, (0..3).map(|_| JobNode::new(2, 0.1)).collect());
    for (link, mbit) in world.network.links.iter_mut().zip([0.5, 100.0, 100.0]) {
        link.rate = mbit * MBIT;
    }
    world.run_for(20.0, &mut FixedCoordinator::default());
    assert_eq!(world.jobs[0].uploads[0].0, 0);
    assert!(world.jobs.iter().all(|job| job.node.is_some()), "{:?}", world.jobs);
}
