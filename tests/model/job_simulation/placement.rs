//! Compares our placement with two baselines.

use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use rand::RngExt;
use rand::rngs::SmallRng;
use sim::jobs::hosts::FixedCoordinator;
use sim::jobs::network::{MBIT, NodeLink};
use sim::jobs::node::JobNode;
use sim::jobs::{Balancer, JobWorld, Workload};

use super::{START, setting};

/// Image sizes in KiB that span a factor of 40.
const SIZES: [f64; 8] = [25.0, 60.0, 90.0, 150.0, 240.0, 400.0, 600.0, 1000.0];

#[derive(Clone, Copy, PartialEq)]
enum Policy {
    Ours,
    /// A client that sends no hints, such as a new process or curl.
    CoordinatorOnly,
    /// The same, with nodes that report only their load.
    LoadOnly,
    /// A proxy that sees every request and response immediately.
    LeastConnections,
}

#[derive(Clone, Copy)]
struct Scenario {
    policy: Policy,
    workers: [u32; 3],
    clients: usize,
    /// The clients are spread over this many processes.
    processes: usize,
    /// Includes the warm-up.
    seconds: u64,
    warm_up_seconds: u64,
    /// Returns a node's time in milliseconds for a job of cost 1 at a given second.
    job_ms: fn(node: usize, second: u64) -> f64,
    /// Returns a link's Mbit/s and round trip in milliseconds at a given second.
    link: fn(node: usize, second: u64) -> (f64, u64),
    /// Returns a job's size and its real cost.
    job: fn(&mut SmallRng) -> (f64, f64),
    extra_load: [f64; 3],
    handoff_ms: u64,
    jitter_ms: f64,
}

/// Equal nodes with a simulated delay, so that job times do not depend on the sizes.
const EQUAL: Scenario = Scenario {
    policy: Policy::Ours,
    workers: [2; 3],
    clients: 12,
    processes: 1,
    seconds: 15,
    warm_up_seconds: 3,
    job_ms: |_, _| 50.0,
    link: |_, _| (1e5, 1),
    job: |rng| (SIZES[rng.random_range(0..SIZES.len())] * 1024.0, 1.0),
    extra_load: [0.0; 3],
    handoff_ms: 0,
    jitter_ms: 0.0,
};

const ONE_SLOW: Scenario = Scenario { job_ms: |node, _| [50.0, 50.0, 500.0][node], ..EQUAL };

const SLOW_LINK: Scenario = Scenario {
    job_ms: |_, _| 1.0,
    link: |node, _| ([200.0, 200.0, 20.0][node], 2),
    job: |_| (450_000.0, 1.0),
    ..EQUAL
};

#[derive(Debug, Default)]
struct Outcome {
    throughput: f64,
    p99_ms: f64,
    /// Jobs placed on each node after the warm-up, and the copies among all jobs.
    placed: [usize; 3],
    trials: usize,
    by_coordinator: usize,
}

fn run(scenario: Scenario) -> Outcome {
    let seed = setting("NETWORK").unwrap_or(0);
    let Scenario { policy, clients, job, .. } = scenario;
    // The baselines have no window, so each client is a process.
    let (balancer, processes) = match policy {
        Policy::Ours => (Balancer::Ours, scenario.processes),
        Policy::CoordinatorOnly | Policy::LoadOnly => (Balancer::CoordinatorOnly, clients),
        Policy::LeastConnections => (Balancer::LeastConnections, clients),
    };
    let workload = Workload { balancer, clients, processes, bytes: 1.0, job, ..Workload::ONE_CLIENT };
    let mut world =
        JobWorld::new(START, seed, workload, scenario.workers.map(|workers| JobNode::new(workers, 0.0)).into());
    world.network.jitter = scenario.jitter_ms / 1e3;
    let mut hosts = FixedCoordinator::default();
    hosts.reports_only_load = policy == Policy::LoadOnly;
    for second in 0..scenario.seconds {
        for (index, node) in world.nodes.iter_mut().enumerate() {
            let (mbit, round_trip_ms) = (scenario.link)(index, second);
            world.network.links[index] =
                NodeLink { rate: mbit * MBIT, round_trip: round_trip_ms as f64 / 1e3, ..NodeLink::FAST };
            node.handoff = Duration::from_millis(scenario.handoff_ms);
            node.job_time = (scenario.job_ms)(index, second) / 1e3;
            node.queue.external_load.set_added(world.now, scenario.extra_load[index].into(), Duration::from_secs(2));
        }
        world.run_for(1.0, &mut hosts);
    }
    let start = START + Duration::from_secs(scenario.warm_up_seconds);
    let jobs = || world.jobs.iter().filter(|job| job.node.is_some() && job.ended_at >= Some(start));
    let mut latencies: Vec<Duration> = jobs().map(|job| job.ended_at.unwrap().since(job.started_at)).collect();
    latencies.sort();
    Outcome {
        throughput: latencies.len() as f64 / (scenario.seconds - scenario.warm_up_seconds) as f64,
        p99_ms: latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e3,
        placed: [0, 1, 2].map(|node| jobs().filter(|job| job.uploads[0].0 == node).count()),
        trials: world.uploads.iter().sum::<usize>() - world.jobs.iter().map(|job| job.uploads.len()).sum::<usize>(),
        by_coordinator: jobs().filter(|job| job.is_by_coordinator).count(),
    }
}

#[track_caller]
fn check(scenario: Scenario, is_acceptable: impl Fn(&Outcome) -> bool) {
    let ours = run(scenario);
    assert!(is_acceptable(&ours), "{ours:.1?}");
}

/// Checks our outcome against that of a baseline with equally current information.
#[track_caller]
fn compare(scenario: Scenario, is_acceptable: impl Fn(&Outcome, &Outcome) -> bool) {
    let baseline = if scenario.policy == Policy::Ours { Policy::LeastConnections } else { Policy::LoadOnly };
    compare_with(baseline, scenario, is_acceptable);
}

#[track_caller]
fn compare_with(baseline: Policy, scenario: Scenario, is_acceptable: impl Fn(&Outcome, &Outcome) -> bool) {
    let ours = run(scenario);
    let baseline = run(Scenario { policy: baseline, ..scenario });
    assert!(is_acceptable(&ours, &baseline), "{ours:.1?} against {baseline:.1?}");
}

fn keeps_throughput(ours: &Outcome, baseline: &Outcome) -> bool {
    ours.throughput >= 0.97 * baseline.throughput
}

fn is_even(ours: &Outcome) -> bool {
    ours.placed.iter().all(|jobs| *jobs > ours.placed.iter().sum::<usize>() / 3 * 8 / 10)
}

#[test]
fn equal_nodes_share_jobs_evenly_whether_or_not_size_matters() {
    let proportional = |rng: &mut SmallRng| {
        let size = SIZES[rng.random_range(0..SIZES.len())];
        (size * 1024.0, 0.1 + size / 350.0)
    };
    for policy in [Policy::Ours, Policy::CoordinatorOnly] {
        for job in [EQUAL.job, proportional] {
            for clients in quick_or_thorough(vec![1], vec![1, 6, 50]) {
                let scenario = Scenario { policy, clients, job, seconds: if clients == 1 { 20 } else { 10 }, ..EQUAL };
                compare(scenario, |ours, baseline| keeps_throughput(ours, baseline) && is_even(ours));
            }
        }
    }
}

/// The cost per byte differs between image formats, so a line fits the job times poorly.
#[test]
fn equal_nodes_share_jobs_evenly_if_the_cost_model_is_wrong() {
    let job = |rng: &mut SmallRng| {
        let size = SIZES[rng.random_range(0..SIZES.len())];
        (size * 1024.0, (0.4 + (size / 500.0).powi(2)) * rng.random_range(0.3..1.7))
    };
    compare(Scenario { clients: 30, job, seconds: quick_or_thorough(10, 30), ..EQUAL }, |ours, baseline| {
        keeps_throughput(ours, baseline) && is_even(ours)
    });
}

#[test]
fn random_job_times_do_not_reduce_throughput() {
    let job = |rng: &mut SmallRng| (1000.0, -rng.random_range(1e-6..1.0_f64).ln());
    compare(Scenario { job, seconds: quick_or_thorough(20, 60), ..EQUAL }, keeps_throughput);
}

#[test]
fn unequal_workers_get_equal_latencies_from_the_coordinator() {
    let seconds = quick_or_thorough(6, 15);
    for processes in quick_or_thorough(vec![1], vec![1, 33]) {
        compare(Scenario { workers: [1, 2, 8], clients: 33, processes, seconds, ..EQUAL }, |ours, baseline| {
            let is_coordinated = ours.by_coordinator * 10 >= ours.placed.iter().sum::<usize>() * 9;
            keeps_throughput(ours, baseline) && ours.p99_ms <= 210.0 && is_coordinated
        });
    }
}

/// On a busy computer, queues move more slowly than the times of short jobs explain.
#[test]
fn coordinator_places_the_jobs_that_queue_for_any_reason() {
    let short =
        Scenario { workers: [1; 3], clients: 50, seconds: 4, job_ms: |_, _| 1.0, link: |_, _| (1e5, 6), ..EQUAL };
    for handoff_ms in quick_or_thorough(vec![30], vec![30, 100]) {
        compare(Scenario { handoff_ms, ..short }, |ours, baseline| {
            keeps_throughput(ours, baseline) && ours.by_coordinator * 10 >= ours.placed.iter().sum::<usize>() * 9
        });
    }
}

#[test]
fn coordinator_places_queued_jobs_although_its_response_times_vary() {
    let scenario = Scenario {
        workers: [1; 3],
        clients: 50,
        seconds: quick_or_thorough(5, 8),
        job_ms: |_, _| 10.0,
        jitter_ms: 80.0,
        ..EQUAL
    };
    check(scenario, |ours| ours.by_coordinator * 10 >= ours.placed.iter().sum::<usize>() * 9);
}

#[test]
fn few_clients_use_the_fastest_nodes_and_never_wait_for_a_trial() {
    let mild = Scenario { job_ms: |node, _| [50.0, 75.0, 95.0][node], clients: 1, ..EQUAL };
    for scenario in [mild, Scenario { clients: 1, ..ONE_SLOW }, Scenario { clients: 4, ..ONE_SLOW }] {
        check(scenario, |ours| {
            ours.p99_ms <= 55.0 && (1..=ours.placed.iter().sum::<usize>() / 20).contains(&ours.trials)
        });
    }
}

#[test]
fn coordinator_tries_a_slow_node_whenever_its_measurements_expire() {
    let scenario = Scenario { policy: Policy::CoordinatorOnly, clients: 1, seconds: 120, ..ONE_SLOW };
    check(scenario, |ours| (12..=24).contains(&ours.placed[2]));
}

#[test]
fn many_clients_use_a_slow_node_without_queueing_on_it() {
    // In a short run, the jobs from before the first measurement would determine the p99.
    let (warm_up_seconds, seconds) = quick_or_thorough((6, 12), (3, 60));
    compare(Scenario { clients: 50, seconds, warm_up_seconds, ..ONE_SLOW }, |ours, baseline| {
        keeps_throughput(ours, baseline) && ours.p99_ms <= 0.2 * baseline.p99_ms
    });
}

#[test]
fn placement_follows_a_changing_slow_node() {
    let job_ms = |node, second| if node as u64 == second / 20 % 3 { 500.0 } else { 50.0 };
    let seconds = quick_or_thorough(35, 80);
    for policy in quick_or_thorough(vec![Policy::Ours], vec![Policy::Ours, Policy::CoordinatorOnly]) {
        compare_with(Policy::LoadOnly, Scenario { policy, job_ms, seconds, ..EQUAL }, |ours, baseline| {
            // The slow node is not worth using, which costs its 5% of the capacity.
            ours.throughput >= 0.94 * baseline.throughput && ours.p99_ms <= 0.5 * baseline.p99_ms
        });
    }
}

/// One job in ten is 30 times as large, and announced sizes are wrong by up to a factor of two.
#[test]
fn small_jobs_do_not_queue_behind_large_ones() {
    let job = |rng: &mut SmallRng| {
        let cost = if rng.random_bool(0.1) { 30.0 } else { 1.0 };
        (cost * 1e5 * rng.random_range(-1.0..1.0_f64).exp2(), cost)
    };
    let scenario = Scenario { workers: [1; 3], clients: 6, seconds: 60, job_ms: |_, _| 10.0, job, ..EQUAL };
    compare(Scenario { policy: Policy::CoordinatorOnly, ..scenario }, |ours, baseline| {
        ours.throughput >= 1.03 * baseline.throughput
    });
}

#[test]
fn extra_load_diverts_jobs_until_the_other_nodes_are_as_loaded() {
    let scenario = Scenario { extra_load: [0.0, 0.0, 5.0], seconds: quick_or_thorough(6, 15), ..EQUAL };
    check(scenario, |ours| ours.placed[2] + ours.trials == 0);
    compare(Scenario { clients: 50, ..scenario }, keeps_throughput);
}

#[test]
fn slow_link_is_avoided_even_if_it_changes() {
    for (clients, processes) in [(1, 1), (8, 1), (4, 4)] {
        compare(Scenario { clients, processes, seconds: quick_or_thorough(6, 15), ..SLOW_LINK }, |ours, baseline| {
            keeps_throughput(ours, baseline) && ours.placed[2] == 0
        });
    }
    let link = |node, second| (if node as u64 == second / 20 % 3 { 20.0 } else { 200.0 }, 2);
    compare(Scenario { link, clients: 8, seconds: quick_or_thorough(35, 60), ..SLOW_LINK }, |ours, baseline| {
        keeps_throughput(ours, baseline) && ours.p99_ms <= 0.5 * baseline.p99_ms
    });
}

#[test]
fn photos_on_workers_are_not_mistaken_for_uploads() {
    let scenario =
        Scenario { workers: [1, 2, 8], clients: 11, job_ms: |_, _| 200.0, link: |_, _| (200.0, 2), ..SLOW_LINK };
    // Each client can have its own worker, so no job should take as long as two.
    check(Scenario { seconds: quick_or_thorough(8, 15), ..scenario }, |ours| ours.p99_ms < 400.0);
}

#[test]
fn idle_uplink_neither_outweighs_a_load_nor_makes_jobs_wait_for_the_coordinator() {
    let scenario = Scenario { seconds: 4, link: |_, _| (200.0, 2), ..SLOW_LINK };
    check(Scenario { clients: 3, extra_load: [0.0, 0.0, 2.0], ..scenario }, |ours| ours.placed[2] == 0);
    check(Scenario { clients: 12, workers: [8; 3], ..scenario }, |ours| ours.by_coordinator == 0);
}

#[test]
fn short_jobs_avoid_a_distant_node_and_do_not_wait_for_the_coordinator() {
    let link = |node, _| (1e5, [10, 10, 80][node]);
    check(Scenario { link, job_ms: |_, _| 10.0, clients: 2, ..EQUAL }, |ours| {
        ours.placed[2] + ours.by_coordinator == 0
    });
}
