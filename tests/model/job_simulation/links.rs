//! The upload window on generated networks. Rates are in bytes per second, and times in seconds.

use std::ops::Range;

use image_cloud_base::test_effort::quick_or_thorough;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sim::jobs::hosts::FixedCoordinator;
use sim::jobs::network::{MBIT, NodeLink, Reach};
use sim::jobs::node::JobNode;
use sim::jobs::{Balancer, JobWorld, Workload};

use super::{START, for_each_seed, seeds};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// Until then, all links are ten times as fast.
    LinksDegrade,
    FirstNodeHangs,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// Up and down.
    client_link: [f64; 2],
    node_rates: [f64; 3],
    link: NodeLink,
    queue_delay: f64,
    is_unsteady: bool,
    workers: u32,
    work: f64,
    workload: Workload,
    /// The size of the largest job.
    max_bytes: f64,
    /// Happens a quarter into the warm-up.
    fault: Option<Fault>,
    warm_up: f64,
    duration: f64,
}

impl Scenario {
    fn behind_modem(up: f64, down: f64, clients: usize, bytes: f64, duration: f64) -> Scenario {
        Scenario {
            client_link: [up, down],
            node_rates: [NodeLink::FAST.rate; 3],
            link: NodeLink::FAST,
            queue_delay: 0.1,
            is_unsteady: false,
            workers: 2,
            work: 0.01,
            workload: Workload { clients, bytes, ..Workload::ONE_CLIENT },
            max_bytes: bytes,
            fault: None,
            warm_up: 0.0,
            duration,
        }
    }

    /// Returns a network on which one job alone meets its deadline, and the nodes' queues do too.
    fn random(rng: &mut SmallRng) -> Scenario {
        let log_uniform = |rng: &mut SmallRng, min: f64, max: f64| rng.random_range(min.ln()..max.ln()).exp();
        let (rate, bytes, has_equal_sizes) =
            (log_uniform(rng, MBIT, 1000.0 * MBIT), log_uniform(rng, 1e4, 2e7), rng.random());
        let fast = 100.0 * rate;
        let (client_link, node_rates) = match rng.random_range(0..6) {
            0 => ([rate, 4.0 * rate], [fast; 3]),
            1 => ([fast; 2], [rate; 3]),
            2 => ([rate; 2], [MBIT.max(rate / 30.0), fast, fast]),
            _ => ([rate; 2], [fast; 3]),
        };
        let workload = Workload {
            clients: log_uniform(rng, 1.0, 201.0).max(log_uniform(rng, 1.0, 201.0)) as usize,
            bytes,
            job: if has_equal_sizes { |_| (1.0, 1.0) } else { |rng| (rng.random_range(0.5..1.5), 1.0) },
            response_ratio: *[1.04, 1.04, 2.0].choose(rng).unwrap(),
            deadline: *[10.0, 30.0, 30.0].choose(rng).unwrap(),
            ..Workload::ONE_CLIENT
        };
        let loss = if rng.random_bool(0.3) { log_uniform(rng, 0.002, 0.05) } else { 0.0 };
        let mut scenario = Scenario {
            client_link,
            node_rates,
            link: NodeLink { round_trip: log_uniform(rng, 0.001, 0.1), loss, ..NodeLink::FAST },
            queue_delay: log_uniform(rng, 0.005, 0.3),
            is_unsteady: false,
            workers: rng.random_range(1..=8),
            work: log_uniform(rng, 0.005, 0.5),
            workload,
            max_bytes: if has_equal_sizes { bytes } else { 1.5 * bytes },
            fault: *[None, None, Some(Fault::LinksDegrade), Some(Fault::FirstNodeHangs)].choose(rng).unwrap(),
            warm_up: 0.0,
            duration: 0.0,
        };
        let round =
            (workload.clients as f64 / scenario.capacity()).clamp(1.0, workload.deadline).max(scenario.time_alone());
        scenario.warm_up = 3.0 * round + if scenario.fault.is_some() { 5.0 } else { 0.0 };
        scenario.duration = (4.0 * round).max(60.0 / scenario.capacity());
        let queue = workload.clients as f64 * scenario.work / f64::from(scenario.workers);
        if scenario.time_alone().max(queue) < workload.deadline { scenario } else { Scenario::random(rng) }
    }

    /// Returns a shared link that carries 8 to 40 photos per deadline. The clients need the share `demand` of that.
    fn hotspot(rng: &mut SmallRng, demand: Range<f64>) -> Scenario {
        let deadline = *[10.0, 30.0, 30.0].choose(rng).unwrap();
        let rate = *[2.0, 10.0, 50.0].choose(rng).unwrap() * MBIT;
        let [up, down] = *[[rate, rate], [rate, rate], [rate, 4.0 * rate]].choose(rng).unwrap();
        let photos_per_deadline = rng.random_range(8.0..40.0);
        let clients = (rng.random_range(demand) * photos_per_deadline) as usize;
        let bytes = rate * deadline / photos_per_deadline;
        let mut scenario = Scenario::behind_modem(up, down, clients, bytes, 3.0 * deadline);
        scenario.workload.deadline = deadline;
        scenario.workers = rng.random_range(1..=2);
        scenario.queue_delay = rng.random_range(0.005..0.2);
        scenario
    }

    /// The latency of the last client's job, if the link serves all jobs in turn.
    fn time_in_turn(&self) -> f64 {
        let jobs_ahead = (self.workload.clients - 1) as f64;
        jobs_ahead / self.capacity() + self.time_alone()
    }

    /// The time of the largest upload and download at the best node, without other jobs.
    fn transfer_times(&self) -> [f64; 2] {
        let [up, down] = self.client_link.map(|rate| rate.min(self.node_rates[2]).min(self.link.connection_rate()));
        [self.max_bytes / up, self.max_bytes * self.workload.response_ratio / down]
    }

    fn time_alone(&self) -> f64 {
        self.transfer_times().iter().sum::<f64>() + self.work + self.link.round_trip
    }

    /// The jobs per second that the links and the workers allow.
    fn capacity(&self) -> f64 {
        let (upload, download) = (self.workload.bytes, self.workload.bytes * self.workload.response_ratio);
        let node = |rate: &f64| (rate / download).min(f64::from(self.workers) / self.work);
        let nodes = self.node_rates.iter().skip(usize::from(self.fault == Some(Fault::FirstNodeHangs)));
        nodes.map(node).sum::<f64>().min(self.client_link[0] / upload).min(self.client_link[1] / download)
    }

    /// Returns the successful jobs of the mean size per second after the warm-up, and the world.
    fn run(&self, workload: Workload) -> (f64, JobWorld) {
        let nodes = (0..3).map(|_| JobNode::new(self.workers, self.work)).collect();
        let (mut world, hosts) = (JobWorld::new(START, 0, workload, nodes), &mut FixedCoordinator::default());
        world.network.queue_delay = self.queue_delay;
        world.network.is_unsteady = self.is_unsteady;
        for (is_before_fault, share) in [(true, 0.25), (false, 0.75)] {
            let factor = if is_before_fault && self.fault == Some(Fault::LinksDegrade) { 10.0 } else { 1.0 };
            world.network.client_link = self.client_link.map(|rate| rate * factor);
            world.network.links = self.node_rates.map(|rate| NodeLink { rate: rate * factor, ..self.link }).into();
            if !is_before_fault && self.fault == Some(Fault::FirstNodeHangs) {
                world.network.links[0].reach = Reach::Dropping;
            }
            world.run_for(share * self.warm_up, hosts);
        }
        let start = Some(world.now);
        world.run_for(self.duration, hosts);
        let completed = world.jobs.iter().filter(|job| job.node.is_some() && job.ended_at >= start);
        (completed.map(|job| job.bytes as f64).sum::<f64>() / workload.bytes / self.duration, world)
    }

    /// The throughput of independent loops without a window.
    fn plain_loops(&self, clients: usize) -> f64 {
        self.run(Workload { clients, processes: clients, balancer: Balancer::LeastConnections, ..self.workload }).0
    }
}

#[test]
fn throughput_is_close_to_that_of_the_best_number_of_clients() {
    for_each_seed(quick_or_thorough(3, 10), 0.01, |rng| {
        let scenario @ Scenario { workload, .. } = Scenario::random(rng);
        let (throughput, capacity, alone) = (scenario.run(workload).0, scenario.capacity(), scenario.time_alone());
        let (has_loss, target) = if scenario.link.loss > 0.0 { (true, 0.8) } else { (false, 0.9) };
        if throughput >= target * capacity {
            return Ok(());
        }
        let fewer = [1, 2, 3, 4, 6, 12, 24, 48].into_iter().filter(|clients| *clients < workload.clients);
        let could_win =
            |clients: &usize| target * *clients as f64 * scenario.max_bytes / workload.bytes / alone > throughput;
        let mut best =
            fewer.filter(could_win).map(|clients| scenario.run(Workload { clients, ..workload }).0).fold(0.0, f64::max);
        // A window that is too small would hold back any number of clients equally.
        let has_time = alone < workload.deadline / 3.0;
        if has_loss && has_time {
            best = best.max(scenario.plain_loops(workload.clients.min(24)));
        }
        let can_saturate = !has_loss && has_time && workload.clients as f64 >= 3.0 * capacity * alone;
        let (ratio, utilization) = (throughput / best, throughput / capacity);
        let is_low = ratio < target || (can_saturate && utilization < 0.8);
        if is_low {
            Err(format!("{ratio:.2} of the best, {utilization:.2} of the capacity; alone {alone:.1} s; {scenario:.3?}"))
        } else {
            Ok(())
        }
    });
}

/// The link is steady. Otherwise, a job that was sent in time can get too small a share of it.
#[test]
fn no_job_fails_if_serving_all_in_turn_leaves_a_fifth_of_the_deadline() {
    for_each_seed(quick_or_thorough(4, 20), 0.0, check_servable_hotspot);
}

/// On this network, an old job gets a small share beside newer ones.
#[test]
fn newer_jobs_leave_enough_of_the_link_to_an_old_one() {
    check_servable_hotspot(&mut SmallRng::seed_from_u64(357)).unwrap();
}

fn check_servable_hotspot(rng: &mut SmallRng) -> Result<(), String> {
    let mut scenario = Scenario::hotspot(rng, 0.5..0.9);
    while scenario.time_in_turn() > 0.8 * scenario.workload.deadline {
        scenario.workload.clients -= 1;
    }
    let (_, world) = scenario.run(scenario.workload);
    let failed = world.jobs.iter().filter(|job| job.ended_at.is_some() && job.node.is_none()).count();
    if failed == 0 { Ok(()) } else { Err(format!("{failed} of {} failed; {scenario:.3?}", world.jobs.len())) }
}

/// Returns the number of jobs that were sent, and of their extra uploads, which include trials.
fn count_uploads(world: &JobWorld) -> (usize, usize) {
    let sent = world.jobs.iter().filter(|job| !job.uploads.is_empty()).count();
    let uploads: usize = world.uploads.iter().sum();
    (sent, uploads - sent)
}

/// Checks the sum over all seeds, because one network has too few jobs for a percentage.
fn assert_few_extra_uploads(default_seeds: u64, run: impl Fn(&mut SmallRng) -> JobWorld) {
    let mut all_sent = 0;
    let mut all_extra = 0;
    for seed in seeds(default_seeds) {
        let (sent, extra) = count_uploads(&run(&mut SmallRng::seed_from_u64(seed)));
        println!("NETWORK={seed}: {extra} extra uploads of {sent} jobs");
        all_sent += sent;
        all_extra += extra;
    }
    println!("all seeds: {all_extra} extra uploads of {all_sent} jobs");
    assert!(all_extra as f64 <= 0.02 * all_sent as f64);
}

/// Runs a random network without faults or loss, and checks that each process keeps to its own retry budget.
fn run_healthy_network(rng: &mut SmallRng) -> JobWorld {
    let scenario = Scenario::random(rng);
    let scenario = Scenario { fault: None, link: NodeLink { loss: 0.0, ..scenario.link }, ..scenario };
    // Without a deadline, nodes reject nothing.
    let processes = rng.random_range(1..=scenario.workload.clients.min(4));
    let (_, world) = scenario.run(Workload { processes, has_stall_timeout: true, ..scenario.workload });
    for (process, uploads) in world.uploads.iter().enumerate() {
        let sent = world.jobs.iter().filter(|job| job.process == process && !job.uploads.is_empty()).count();
        assert!(*uploads <= sent + sent / 20 + 10, "{uploads} uploads of {sent} jobs; {scenario:.3?}");
    }
    world
}

#[test]
fn busy_links_cause_few_extra_uploads() {
    assert_few_extra_uploads(quick_or_thorough(2, 6), run_healthy_network);
}

#[test]
fn moving_transfers_on_a_hotspot_are_sent_once() {
    assert_few_extra_uploads(quick_or_thorough(4, 20), |rng| {
        // A deep, changing queue looks like packet loss, so many transfers run at once. With one worker, most of them
        // also seem to wait at their node.
        let hotspot = Scenario::hotspot(rng, 0.5..3.0);
        let scenario = Scenario { is_unsteady: true, queue_delay: 0.2, workers: 1, ..hotspot };
        scenario.run(scenario.workload).1
    });
}

/// On this network, 196 clients share 1.6 Mbit/s, so that a TLS record takes seconds.
#[test]
fn crowded_link_is_no_failed_node() {
    run_healthy_network(&mut SmallRng::seed_from_u64(1156));
}

#[test]
fn batch_finishes_within_the_upload_limit_on_any_link_that_moves() {
    for_each_seed(quick_or_thorough(2, 6), 0.0, |rng| {
        let scenario = Scenario::random(rng);
        let (node_rates, link) = ([scenario.node_rates[2]; 3], NodeLink { loss: 0.0, ..scenario.link });
        let scenario = Scenario { node_rates, link, fault: None, ..scenario };
        let limit = (1.5 * scenario.transfer_times()[0]).max(4.0);
        let batch = Workload {
            clients: 6,
            deadline: 5.0,
            has_stall_timeout: true,
            upload_limit: Some(limit),
            ..scenario.workload
        };
        let (_, world) = scenario.run(batch);
        let failed = world.jobs.iter().filter(|job| job.ended_at.is_some() && job.node.is_none()).count();
        let longest = world.longest_upload.as_secs_f64();
        (failed == 0 && longest <= limit)
            .then_some(())
            .ok_or(format!("{failed} failed; {longest:.1} of {limit:.1} s; {scenario:.3?}"))
    });
}

#[test]
fn lossy_link_is_used_like_by_independent_connections() {
    let link = NodeLink { round_trip: 0.05, loss: 0.04, ..NodeLink::FAST };
    let scenario = Scenario { link, ..Scenario::behind_modem(20.0 * MBIT, 20.0 * MBIT, 24, 3e5, 30.0) };
    let ratio = scenario.run(scenario.workload).0 / scenario.plain_loops(24);
    assert!(ratio >= 0.8, "{ratio:.2}");
}

/// Each node has its own link, and uploads are too short for probes to follow. Single runs vary, so the mean counts.
#[test]
fn fast_links_upload_and_download_at_the_same_time() {
    let mut utilizations = Vec::new();
    for seed in seeds(quick_or_thorough(2, 10)) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let rate = rng.random_range(20.0..200.0) * MBIT;
        let upload_time = rng.random_range(0.02..0.06);
        let clients = rng.random_range(12..=15);
        let scenario = Scenario {
            node_rates: [rate; 3],
            queue_delay: 0.005,
            work: 0.1 * upload_time,
            warm_up: 2.0,
            ..Scenario::behind_modem(100.0 * rate, 100.0 * rate, clients, rate * upload_time, 100.0 * upload_time)
        };
        let (throughput, _) = scenario.run(scenario.workload);
        utilizations.push(throughput / scenario.capacity());
    }
    let mean = utilizations.iter().sum::<f64>() / utilizations.len() as f64;
    assert!(mean >= 0.9, "{utilizations:.2?}");
}

/// The bound is the best fixed assignment of the clients to the links, with both directions always busy.
#[test]
fn unequal_links_carry_nearly_as_much_as_the_best_assignment_of_clients() {
    let mut ratios = Vec::new();
    for seed in seeds(quick_or_thorough(20, 60)) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let node_rates = [(); 3].map(|()| rng.random_range(20.0..300.0) * MBIT);
        let (clients, bytes) = (rng.random_range(2..=if seed % 4 == 0 { 40 } else { 12 }), 450_000.0);
        let scenario = Scenario {
            node_rates,
            link: NodeLink { round_trip: 0.004, ..NodeLink::FAST },
            queue_delay: 0.005,
            work: 0.002,
            warm_up: 3.0,
            ..Scenario::behind_modem(1e5 * MBIT, 1e5 * MBIT, clients, bytes, 5.0)
        };
        let throughput = |rate: f64, clients: usize| {
            let alone = scenario.link.round_trip + 2.0 * bytes / rate + scenario.work;
            (clients as f64 / alone).min(rate / bytes)
        };
        let assignments = (0..=clients).flat_map(|a| (0..=clients - a).map(move |b| [a, b, clients - a - b]));
        let total = |counts: [usize; 3]| node_rates.into_iter().zip(counts).map(|(rate, n)| throughput(rate, n)).sum();
        let best: f64 = assignments.map(total).fold(0.0, f64::max);
        let (ours, _) = scenario.run(scenario.workload);
        ratios.push(ours / best);
    }
    let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
    println!("mean {mean:.3} of {ratios:.2?}");
    assert!(mean >= 0.9 && ratios.iter().all(|ratio| *ratio >= 0.8));
}

#[test]
fn small_jobs_do_not_idle_the_link() {
    let scenario = Scenario::behind_modem(5.0 * MBIT, 5.0 * MBIT, 12, 2e6, 100.0);
    let job = |rng: &mut SmallRng| (if rng.random_bool(0.25) { 1.0 } else { 0.005 }, 1.0);
    let utilization = scenario.run(Workload { job, deadline: 120.0, ..scenario.workload }).0 / scenario.capacity();
    assert!(utilization >= 0.8, "{utilization:.2}");
}

#[test]
fn window_protects_the_link_without_progress_reports() {
    for (mbit, clients) in [(2.0, 50), (0.4, 4)] {
        let scenario = Scenario::behind_modem(mbit * MBIT, 20.0 * MBIT, clients, 2.2e5, 60.0);
        let (throughput, world) = scenario.run(Workload { upload_limit: None, ..scenario.workload });
        assert!(throughput >= 0.8 * scenario.capacity(), "{mbit}: {:.2}", throughput / scenario.capacity());
        assert!(world.jobs.iter().all(|job| job.uploads.len() <= 1), "{mbit}");
    }
}

/// More jobs wait at the node than one probe can ask about. None completes, so only probes show that an upload has arrived.
#[test]
fn jobs_at_the_node_do_not_hold_back_further_uploads() {
    let scenario = Scenario::behind_modem(1000.0 * MBIT, 1000.0 * MBIT, 600, 2e5, 0.0);
    let mut world = JobWorld::new(START, 0, scenario.workload, vec![JobNode::new(600, 6.0)]);
    world.network.client_link = scenario.client_link;
    // The link needs one second.
    world.run_for(2.0, &mut FixedCoordinator::default());
    assert_eq!(world.uploads, [600]);
}
