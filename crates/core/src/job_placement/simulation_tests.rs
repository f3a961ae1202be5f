//! Compares placement by completion time with placement by load alone, in a seeded queueing simulation. Nodes run the
//! real estimator and report every 20 ms, and each client waits for its response. CPU contention is not modeled.

use std::collections::VecDeque;

use image_cloud_base::id::RequestId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::service_time::ServiceTimeEstimator;

const REPORT_INTERVAL: Duration = Duration::from_millis(20);
const NETWORK_DELAY: Duration = Duration::from_millis(1);

/// Image sizes in KiB that span a factor of 40.
const SIZES: [u64; 8] = [25, 60, 90, 150, 240, 400, 600, 1000];

#[derive(Clone, Copy)]
struct Scenario {
    workers: [u32; 3],
    clients: usize,
    seconds: u64,
    /// Returns a node's time in milliseconds for a job of cost 1 at a given second. `None` rejects the job.
    job_ms: fn(node: usize, second: u64) -> Option<f64>,
    /// Returns a job's announced size and its real cost.
    job: fn(&mut SmallRng) -> (u64, f64),
    /// Simulated or added load.
    extra_load: [f64; 3],
    /// Which nodes report their backlog and speed.
    reports_work: [bool; 3],
}

/// Equal nodes with a simulated delay, so that job times do not depend on the sizes.
const EQUAL: Scenario = Scenario {
    workers: [2; 3],
    clients: 12,
    seconds: 10,
    job_ms: |_, _| Some(50.0),
    job: |rng| (SIZES[rng.random_range(0..SIZES.len())] << 10, 1.0),
    extra_load: [0.0; 3],
    reports_work: [true; 3],
};

const ONE_SLOW: Scenario = Scenario { job_ms: |node, _| Some([50.0, 50.0, 500.0][node]), ..EQUAL };

#[derive(Clone, Copy)]
struct SimulatedJob {
    id: RequestId,
    sent_at: MonotonicTime,
    work: JobWork,
    cost: f64,
}

enum Event {
    Request,
    Arrival(usize, SimulatedJob),
    Completion(usize, SimulatedJob),
    Report(usize),
}

#[derive(Default)]
struct SimulatedNode {
    estimator: ServiceTimeEstimator,
    queue: VecDeque<SimulatedJob>,
    running: u32,
    accepted: u64,
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    /// Responses per second.
    throughput: f64,
    mean_ms: f64,
    p99_ms: f64,
    /// Jobs placed on each node.
    placed: [usize; 3],
}

struct Simulation {
    scenario: Scenario,
    rng: SmallRng,
    table: NodeLoadTable,
    nodes: [SimulatedNode; 3],
    /// Keyed by time and sequence number.
    events: BTreeMap<(MonotonicTime, u128), Event>,
    sequence: u128,
    latencies_ms: Vec<f64>,
    placed: [usize; 3],
}

impl Simulation {
    fn run(scenario: Scenario, seed: u64) -> Outcome {
        let mut simulation = Simulation {
            scenario,
            rng: SmallRng::seed_from_u64(seed),
            table: NodeLoadTable::new(JobPlacementSettings::default()),
            nodes: Default::default(),
            events: BTreeMap::new(),
            sequence: 0,
            latencies_ms: Vec::new(),
            placed: [0; 3],
        };
        (0..3).for_each(|node| simulation.schedule(MonotonicTime::from_millis(7 * node as u64), Event::Report(node)));
        (0..scenario.clients).for_each(|_| simulation.schedule(MonotonicTime::from_millis(20), Event::Request));
        let end = MonotonicTime::from_millis(1000 * scenario.seconds);
        while let Some(((now, _), event)) = simulation.events.pop_first().filter(|((now, _), _)| *now < end) {
            simulation.handle(now, event);
        }
        let mut latencies = simulation.latencies_ms;
        latencies.sort_by(f64::total_cmp);
        Outcome {
            throughput: latencies.len() as f64 / scenario.seconds as f64,
            mean_ms: latencies.iter().sum::<f64>() / latencies.len() as f64,
            p99_ms: latencies[latencies.len() * 99 / 100],
            placed: simulation.placed,
        }
    }

    fn schedule(&mut self, at: MonotonicTime, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    fn handle(&mut self, now: MonotonicTime, event: Event) {
        match event {
            Event::Request => {
                let (size, cost) = (self.scenario.job)(&mut self.rng);
                let id = RequestId(self.sequence.to_be_bytes());
                self.place(now, SimulatedJob { id, sent_at: now, work: JobWork(size), cost });
            }
            Event::Arrival(node, job) if self.job_ms(now, node).is_none() => self.place(now, job),
            Event::Arrival(node, job) => {
                self.nodes[node].accepted += 1;
                self.nodes[node].estimator.admit(job.work);
                self.nodes[node].queue.push_back(job);
                self.start_next_job(now, node);
            }
            Event::Completion(node, job) => {
                self.nodes[node].running -= 1;
                self.nodes[node].estimator.finish(now, job.id, job.work, true);
                self.latencies_ms.push(now.since(job.sent_at).as_secs_f64() * 1000.0);
                self.start_next_job(now, node);
                self.schedule(now + NETWORK_DELAY, Event::Request);
            }
            Event::Report(node) => {
                self.report(now, node);
                self.schedule(now + REPORT_INTERVAL, Event::Report(node));
            }
        }
    }

    fn job_ms(&self, now: MonotonicTime, node: usize) -> Option<f64> {
        (self.scenario.job_ms)(node, now.0 / 1_000_000)
    }

    fn place(&mut self, now: MonotonicTime, job: SimulatedJob) {
        let [JobPlacementEffect::Placed(node)] = self.table.step(now, JobPlacementInput::PlaceWork(job.work))[..]
        else {
            panic!("the job was not placed")
        };
        self.placed[usize::from(node.0)] += 1;
        self.schedule(now + NETWORK_DELAY, Event::Arrival(usize::from(node.0), job));
    }

    fn start_next_job(&mut self, now: MonotonicTime, node: usize) {
        if self.nodes[node].running < self.scenario.workers[node]
            && let Some(job) = self.nodes[node].queue.pop_front()
        {
            self.nodes[node].running += 1;
            self.nodes[node].estimator.start(now, job.id, job.work);
            let milliseconds = self.job_ms(now, node).unwrap() * job.cost * self.rng.random_range(1.0..1.04);
            self.schedule(now + Duration::from_secs_f64(milliseconds / 1000.0), Event::Completion(node, job));
        }
    }

    fn report(&mut self, now: MonotonicTime, index: usize) {
        let (node, workers) = (NodeId(index as u16), self.scenario.workers[index]);
        let (work, jobs_accepted) = (self.nodes[index].estimator.report(now), self.nodes[index].accepted);
        let load = NodeLoad::from(f64::from(work.jobs) / f64::from(workers) + self.scenario.extra_load[index]);
        self.table
            .step(now, JobPlacementInput::Report { node, state: NodeState::Active, load, workers, jobs_accepted });
        if self.scenario.reports_work[index] {
            self.table.step(now, JobPlacementInput::Work(node, work));
        }
    }
}

/// Checks the outcome of placement by completion time against that of placement by load, for several seeds.
#[track_caller]
fn compare(scenario: Scenario, is_acceptable: impl Fn(&Outcome, &Outcome) -> bool) {
    for seed in 0..3 {
        let by_time = Simulation::run(scenario, seed);
        let by_load = Simulation::run(Scenario { reports_work: [false; 3], ..scenario }, seed);
        println!("seed {seed}\n  by time: {by_time:.1?}\n  by load: {by_load:.1?}");
        assert!(is_acceptable(&by_time, &by_load), "seed {seed}");
    }
}

fn keeps_throughput(by_time: &Outcome, by_load: &Outcome) -> bool {
    by_time.throughput >= 0.97 * by_load.throughput
}

#[test]
fn equal_nodes_share_jobs_evenly_whether_or_not_size_matters() {
    let proportional = |rng: &mut SmallRng| {
        let size = SIZES[rng.random_range(0..SIZES.len())];
        (size << 10, 0.1 + size as f64 / 350.0)
    };
    for job in [EQUAL.job, proportional] {
        for clients in [1, 6, 50] {
            compare(Scenario { clients, job, seconds: 20, ..EQUAL }, |by_time, by_load| {
                let fair_share = by_time.placed.iter().sum::<usize>() / 3;
                keeps_throughput(by_time, by_load) && by_time.placed.iter().all(|jobs| *jobs > fair_share * 8 / 10)
            });
        }
    }
}

/// The cost per byte differs between image formats, so a line fits the job times poorly.
#[test]
fn equal_nodes_share_jobs_evenly_if_the_cost_model_is_wrong() {
    let job = |rng: &mut SmallRng| {
        let size = SIZES[rng.random_range(0..SIZES.len())];
        (size << 10, (0.4 + (size as f64 / 500.0).powi(2)) * rng.random_range(0.3..1.7))
    };
    compare(Scenario { clients: 30, job, seconds: 30, ..EQUAL }, |by_time, by_load| {
        let fair_share = by_time.placed.iter().sum::<usize>() / 3;
        by_time.throughput >= 0.95 * by_load.throughput && by_time.placed.iter().all(|jobs| *jobs > fair_share * 8 / 10)
    });
}

#[test]
fn random_job_times_do_not_reduce_throughput() {
    let job = |rng: &mut SmallRng| (1000, -rng.random_range(1e-6..1.0_f64).ln());
    compare(Scenario { job, seconds: 60, ..EQUAL }, keeps_throughput);
}

#[test]
fn unequal_workers_are_all_used() {
    compare(Scenario { workers: [1, 2, 8], clients: 33, ..EQUAL }, |by_time, by_load| {
        keeps_throughput(by_time, by_load) && by_time.p99_ms <= 1.1 * by_load.p99_ms
    });
}

#[test]
fn few_clients_avoid_a_slow_node() {
    compare(Scenario { clients: 1, ..ONE_SLOW }, |by_time, by_load| by_time.throughput >= 3.2 * by_load.throughput);
    compare(Scenario { clients: 4, ..ONE_SLOW }, |by_time, by_load| by_time.throughput >= 1.5 * by_load.throughput);
}

#[test]
fn trials_of_a_slow_node_become_rare() {
    compare(Scenario { clients: 1, seconds: 120, ..ONE_SLOW }, |by_time, _| (4..=7).contains(&by_time.placed[2]));
}

#[test]
fn many_clients_use_a_slow_node_without_queueing_on_it() {
    compare(Scenario { clients: 50, seconds: 60, ..ONE_SLOW }, |by_time, by_load| {
        keeps_throughput(by_time, by_load) && by_time.p99_ms <= 0.2 * by_load.p99_ms
    });
}

#[test]
fn placement_follows_a_changing_slow_node() {
    let job_ms = |node, second| Some(if node as u64 == second / 20 % 3 { 500.0 } else { 50.0 });
    compare(Scenario { job_ms, seconds: 80, ..EQUAL }, |by_time, by_load| {
        // The slow node is not worth using, which costs its 5% of the capacity.
        by_time.throughput >= 0.94 * by_load.throughput && by_time.p99_ms <= 0.5 * by_load.p99_ms
    });
}

/// One job in ten is 30 times as large, and announced sizes are wrong by up to a factor of two.
#[test]
fn small_jobs_do_not_queue_behind_large_ones() {
    let job = |rng: &mut SmallRng| {
        let cost = if rng.random_bool(0.1) { 30.0 } else { 1.0 };
        ((cost * 1e5 * rng.random_range(-1.0..1.0_f64).exp2()) as u64, cost)
    };
    let scenario = Scenario { workers: [1; 3], clients: 6, seconds: 60, job_ms: |_, _| Some(10.0), job, ..EQUAL };
    compare(scenario, |by_time, by_load| by_time.throughput >= 1.03 * by_load.throughput);
}

#[test]
fn node_that_rejects_every_job_does_not_attract_them() {
    let job_ms = |node, _| (node != 2).then_some(50.0);
    compare(Scenario { job_ms, clients: 4, ..EQUAL }, |by_time, by_load| {
        keeps_throughput(by_time, by_load) && by_time.placed[2] <= by_time.placed[0] / 5
    });
}

#[test]
fn extra_load_diverts_jobs_until_the_other_nodes_are_as_loaded() {
    let scenario = Scenario { extra_load: [0.0, 0.0, 5.0], ..EQUAL };
    compare(scenario, |by_time, _| by_time.placed[2] == 0);
    compare(Scenario { clients: 50, ..scenario }, keeps_throughput);
}

#[test]
fn load_alone_decides_if_any_node_runs_an_older_release() {
    compare(Scenario { reports_work: [true, false, true], ..ONE_SLOW }, |by_time, by_load| by_time == by_load);
}
