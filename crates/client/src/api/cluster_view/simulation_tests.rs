//! Compares our placement with two baselines, in a seeded queueing simulation. The clients' views,
//! the coordinator's table and the nodes' estimators are real. Links send one transfer at a time, announcements take no
//! time, and CPU contention is not modeled.

use std::collections::VecDeque;

use image_cloud_base::id::{RequestId, Term};
use image_cloud_core::job_placement::{JobPlacementInput, JobPlacementSettings, NodeLoadTable};
use image_cloud_core::service_time::ServiceTimeEstimator;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);
const WARM_UP: MonotonicTime = MonotonicTime::from_millis(3000);

/// Image sizes in KiB that span a factor of 40.
const SIZES: [u64; 8] = [25, 60, 90, 150, 240, 400, 600, 1000];

#[derive(Clone, Copy, PartialEq)]
enum Policy {
    Ours,
    /// A client that sends no hints, such as a new process or an older release.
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
    seconds: u64,
    /// Returns a node's time in milliseconds for a job of cost 1 at a given second.
    job_ms: fn(node: usize, second: u64) -> f64,
    /// Returns a link's Mbit/s and round trip in milliseconds at a given second.
    link: fn(node: usize, second: u64) -> (f64, u64),
    /// Returns a job's size and its real cost.
    job: fn(&mut SmallRng) -> (u64, f64),
    extra_load: [f64; 3],
}

/// Equal nodes with a simulated delay, so that job times do not depend on the sizes.
const EQUAL: Scenario = Scenario {
    policy: Policy::Ours,
    workers: [2; 3],
    clients: 12,
    processes: 1,
    seconds: 15,
    job_ms: |_, _| 50.0,
    link: |_, _| (1e5, 1),
    job: |rng| (SIZES[rng.random_range(0..SIZES.len())] << 10, 1.0),
    extra_load: [0.0; 3],
};

const ONE_SLOW: Scenario = Scenario { job_ms: |node, _| [50.0, 50.0, 500.0][node], ..EQUAL };

const SLOW_LINK: Scenario =
    Scenario { job_ms: |_, _| 1.0, link: |node, _| ([200.0, 200.0, 20.0][node], 2), job: |_| (450_000, 1.0), ..EQUAL };

#[derive(Clone, Copy)]
struct SimulatedJob {
    id: u64,
    process: usize,
    open: OpenJob,
    cost: f64,
    is_trial: bool,
    arrived_at: MonotonicTime,
}

enum Event {
    Request(usize),
    Arrival(SimulatedJob),
    Completion(SimulatedJob),
    Response(SimulatedJob, Duration),
    Heartbeat(usize),
}

#[derive(Default)]
struct SimulatedNode {
    estimator: ServiceTimeEstimator,
    queue: VecDeque<SimulatedJob>,
    running: Vec<SimulatedJob>,
    accepted: u64,
    /// When each direction of the link is free.
    link_free_at: [MonotonicTime; 2],
    connections: usize,
}

#[derive(Debug, Default)]
struct Outcome {
    throughput: f64,
    p99_ms: f64,
    /// Jobs placed on each node after the warm-up, and the copies among all jobs.
    placed: [usize; 3],
    trials: usize,
    by_coordinator: usize,
}

struct Simulation {
    scenario: Scenario,
    rng: SmallRng,
    table: NodeLoadTable,
    views: Vec<ClusterView>,
    nodes: [SimulatedNode; 3],
    /// Keyed by time and sequence number.
    events: BTreeMap<(MonotonicTime, u64), Event>,
    sequence: u64,
    latencies_ms: Vec<f64>,
    outcome: Outcome,
}

impl Simulation {
    fn run(scenario: Scenario, seed: u64) -> Outcome {
        let mut simulation = Simulation {
            scenario,
            rng: SmallRng::seed_from_u64(seed),
            table: NodeLoadTable::new(JobPlacementSettings::default()),
            views: (0..scenario.processes).map(|process| ClusterView::new(3, process % 3)).collect(),
            nodes: Default::default(),
            events: BTreeMap::new(),
            sequence: 0,
            latencies_ms: Vec::new(),
            outcome: Outcome::default(),
        };
        (0..3)
            .for_each(|node| simulation.schedule(MonotonicTime::from_millis(7 * node as u64), Event::Heartbeat(node)));
        for client in 0..scenario.clients {
            simulation.schedule(MonotonicTime::from_millis(20), Event::Request(client % scenario.processes));
        }
        let end = MonotonicTime::from_millis(1000 * scenario.seconds);
        while let Some(((now, _), event)) = simulation.events.pop_first().filter(|((now, _), _)| *now < end) {
            simulation.handle(now, event);
        }
        let mut latencies = simulation.latencies_ms;
        latencies.sort_by(f64::total_cmp);
        let throughput = latencies.len() as f64 / end.since(WARM_UP).as_secs_f64();
        Outcome { throughput, p99_ms: latencies[latencies.len() * 99 / 100], ..simulation.outcome }
    }

    fn schedule(&mut self, at: MonotonicTime, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    fn handle(&mut self, now: MonotonicTime, event: Event) {
        match event {
            Event::Request(process) => {
                let (bytes, cost) = (self.scenario.job)(&mut self.rng);
                let size = JobSize { work: JobWork(bytes), bytes };
                let node = self.place(now, process, size);
                self.outcome.placed[node] += usize::from(now >= WARM_UP);
                self.upload(now, process, node, (size, cost), false);
                if self.scenario.policy == Policy::Ours
                    && let Some(node) = self.views[process].take_trial(now, size)
                {
                    self.outcome.trials += 1;
                    self.upload(now, process, node, (size, cost), true);
                }
            }
            Event::Arrival(job) => {
                self.nodes[job.open.node].accepted += 1;
                self.nodes[job.open.node].queue.push_back(SimulatedJob { arrived_at: now, ..job });
                self.start_next_job(now, job.open.node);
            }
            Event::Completion(job) => {
                let node = job.open.node;
                self.nodes[node].running.retain(|running| running.id != job.id);
                self.nodes[node].estimator.finish(now, job.id, true);
                self.start_next_job(now, node);
                let received_at = self.transfer(now, &job, 1);
                self.schedule(received_at, Event::Response(job, now.since(job.arrived_at)));
            }
            Event::Response(job, at_node) => {
                let report = self.report(now, job.open.node, Some(job.process));
                let view = &mut self.views[job.process];
                view.record_report(now, job.open.node, report);
                view.record_response(now, &job.open, at_node);
                view.close(&job.open);
                self.nodes[job.open.node].connections -= 1;
                if !job.is_trial {
                    self.latencies_ms
                        .extend((now >= WARM_UP).then(|| now.since(job.open.opened_at).as_secs_f64() * 1e3));
                    self.schedule(now, Event::Request(job.process));
                }
            }
            Event::Heartbeat(index) => {
                let NodeReport { workers, others, .. } = self.report(now, index, None);
                let load =
                    NodeLoad::from(f64::from(others.jobs) / f64::from(workers) + self.scenario.extra_load[index]);
                let (node, state, jobs_accepted) =
                    (NodeId(index as u16), NodeState::Active, self.nodes[index].accepted);
                self.table.step(now, JobPlacementInput::Report { node, state, load, workers, jobs_accepted });
                if self.scenario.policy != Policy::LoadOnly {
                    self.table.step(now, JobPlacementInput::Work(node, others));
                }
                self.schedule(now + HEARTBEAT_INTERVAL, Event::Heartbeat(index));
            }
        }
    }

    fn place(&mut self, now: MonotonicTime, process: usize, size: JobSize) -> usize {
        let mut hints = PlacementHints::default();
        match self.scenario.policy {
            Policy::LeastConnections => {
                let rotation = (0..3).map(|offset| (self.outcome.placed.iter().sum::<usize>() + offset) % 3);
                return rotation.min_by_key(|node| self.nodes[*node].connections).unwrap();
            }
            Policy::CoordinatorOnly | Policy::LoadOnly => {}
            Policy::Ours => {
                let plan = self.views[process].plan(now, size, |_| true);
                (0..3).rev().for_each(|node| hints = self.announce(now, process, node));
                if let Plan::Send(node) = plan {
                    return node;
                }
            }
        }
        self.outcome.by_coordinator += usize::from(now >= WARM_UP);
        self.table.place(now, size, &mut hints).unwrap().0.into()
    }

    fn announce(&mut self, now: MonotonicTime, process: usize, index: usize) -> PlacementHints {
        let (report, round_trip) = (self.report(now, index, Some(process)), self.link(now, index).1);
        let response = EncryptionResponse {
            request_id: RequestId([0; 16]),
            node: NodeId(index as u16),
            state: NodeState::Active,
            load: NodeLoad::default(),
            coordinator: Some(ElectedCoordinator { term: Term(1), node: NodeId(0) }),
            placement: None,
        };
        let hints = self.views[process].announce(now, index);
        self.views[process].nodes[index].asked_at = Some(now - round_trip);
        self.views[process].record_announced(now, index, Some(&response), Some(report));
        hints
    }

    fn report(&self, now: MonotonicTime, index: usize, process: Option<usize>) -> NodeReport {
        let node = &self.nodes[index];
        let jobs = node.queue.iter().chain(&node.running);
        let others = jobs.clone().filter(|job| Some(job.process) != process);
        let work = JobWork(others.clone().map(|job| job.open.size.work.0).sum());
        NodeReport {
            is_active: true,
            workers: self.scenario.workers[index],
            others: WorkReport { jobs: others.count() as u32, work, service_time: node.estimator.report(now) },
            jobs_ahead: 0,
            extra_load: self.scenario.extra_load[index].into(),
            jobs_ended: node.accepted - jobs.count() as u64,
        }
    }

    fn upload(
        &mut self,
        now: MonotonicTime,
        process: usize,
        node: usize,
        (size, cost): (JobSize, f64),
        is_trial: bool,
    ) {
        let open = self.views[process].open(now, node, size);
        let job = SimulatedJob { id: self.sequence, process, open, cost, is_trial, arrived_at: now };
        self.nodes[node].connections += 1;
        let arrives_at = self.transfer(now, &job, 0);
        self.schedule(arrives_at, Event::Arrival(job));
    }

    fn link(&self, now: MonotonicTime, node: usize) -> (f64, Duration) {
        let (mbit, round_trip_ms) = (self.scenario.link)(node, now.0 / 1_000_000);
        (mbit * 125_000.0, Duration::from_millis(round_trip_ms))
    }

    /// Returns when the job's image arrives.
    fn transfer(&mut self, now: MonotonicTime, job: &SimulatedJob, direction: usize) -> MonotonicTime {
        let (bytes_per_second, round_trip) = self.link(now, job.open.node);
        let free_at = &mut self.nodes[job.open.node].link_free_at[direction];
        *free_at = now.max(*free_at) + Duration::from_secs_f64(job.open.size.bytes as f64 / bytes_per_second);
        *free_at + round_trip / 2
    }

    fn start_next_job(&mut self, now: MonotonicTime, node: usize) {
        if self.nodes[node].running.len() < self.scenario.workers[node] as usize
            && let Some(job) = self.nodes[node].queue.pop_front()
        {
            self.nodes[node].running.push(job);
            self.nodes[node].estimator.start(now, job.id, job.open.size.work);
            let job_ms = (self.scenario.job_ms)(node, now.0 / 1_000_000) * job.cost * self.rng.random_range(1.0..1.04);
            self.schedule(now + Duration::from_secs_f64(job_ms / 1000.0), Event::Completion(job));
        }
    }
}

/// Checks our outcome against that of a baseline with equally current information, for several seeds.
#[track_caller]
fn compare(scenario: Scenario, is_acceptable: impl Fn(&Outcome, &Outcome) -> bool) {
    let baseline = if scenario.policy == Policy::Ours { Policy::LeastConnections } else { Policy::LoadOnly };
    compare_with(baseline, scenario, is_acceptable);
}

#[track_caller]
fn compare_with(baseline: Policy, scenario: Scenario, is_acceptable: impl Fn(&Outcome, &Outcome) -> bool) {
    for seed in 0..3 {
        let ours = Simulation::run(scenario, seed);
        let baseline = Simulation::run(Scenario { policy: baseline, ..scenario }, seed);
        assert!(is_acceptable(&ours, &baseline), "seed {seed}\n  ours:  {ours:.1?}\n  baseline: {baseline:.1?}");
    }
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
        (size << 10, 0.1 + size as f64 / 350.0)
    };
    for policy in [Policy::Ours, Policy::CoordinatorOnly] {
        for (job, clients) in [EQUAL.job, proportional].into_iter().flat_map(|job| [(job, 1), (job, 6), (job, 50)]) {
            let scenario = Scenario { policy, clients, job, seconds: 20, ..EQUAL };
            compare(scenario, |ours, baseline| keeps_throughput(ours, baseline) && is_even(ours));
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
    compare(Scenario { clients: 30, job, seconds: 30, ..EQUAL }, |ours, baseline| {
        keeps_throughput(ours, baseline) && is_even(ours)
    });
}

#[test]
fn random_job_times_do_not_reduce_throughput() {
    let job = |rng: &mut SmallRng| (1000, -rng.random_range(1e-6..1.0_f64).ln());
    compare(Scenario { job, seconds: 60, ..EQUAL }, keeps_throughput);
}

#[test]
fn unequal_workers_get_equal_latencies_from_the_coordinator() {
    for processes in [1, 33] {
        compare(Scenario { workers: [1, 2, 8], clients: 33, processes, ..EQUAL }, |ours, baseline| {
            let is_coordinated = ours.by_coordinator * 10 >= ours.placed.iter().sum::<usize>() * 9;
            keeps_throughput(ours, baseline) && ours.p99_ms <= 210.0 && is_coordinated
        });
    }
}

#[test]
fn few_clients_use_the_fastest_nodes_and_never_wait_for_a_trial() {
    let mild = Scenario { job_ms: |node, _| [50.0, 75.0, 95.0][node], clients: 1, ..EQUAL };
    for scenario in [mild, Scenario { clients: 1, ..ONE_SLOW }, Scenario { clients: 4, ..ONE_SLOW }] {
        compare(scenario, |ours, _| {
            ours.p99_ms <= 55.0 && (1..=ours.placed.iter().sum::<usize>() / 20).contains(&ours.trials)
        });
    }
}

#[test]
fn coordinator_trials_of_a_slow_node_become_rare() {
    let scenario = Scenario { policy: Policy::CoordinatorOnly, clients: 1, seconds: 120, ..ONE_SLOW };
    compare(scenario, |ours, _| (3..=7).contains(&ours.placed[2]));
}

#[test]
fn many_clients_use_a_slow_node_without_queueing_on_it() {
    compare(Scenario { clients: 50, seconds: 60, ..ONE_SLOW }, |ours, baseline| {
        keeps_throughput(ours, baseline) && ours.p99_ms <= 0.2 * baseline.p99_ms
    });
}

#[test]
fn placement_follows_a_changing_slow_node() {
    let job_ms = |node, second| if node as u64 == second / 20 % 3 { 500.0 } else { 50.0 };
    for policy in [Policy::Ours, Policy::CoordinatorOnly] {
        compare_with(Policy::LoadOnly, Scenario { policy, job_ms, seconds: 80, ..EQUAL }, |ours, baseline| {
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
        ((cost * 1e5 * rng.random_range(-1.0..1.0_f64).exp2()) as u64, cost)
    };
    let scenario = Scenario { workers: [1; 3], clients: 6, seconds: 60, job_ms: |_, _| 10.0, job, ..EQUAL };
    compare(Scenario { policy: Policy::CoordinatorOnly, ..scenario }, |ours, baseline| {
        ours.throughput >= 1.03 * baseline.throughput
    });
}

#[test]
fn extra_load_diverts_jobs_until_the_other_nodes_are_as_loaded() {
    let scenario = Scenario { extra_load: [0.0, 0.0, 5.0], ..EQUAL };
    compare(scenario, |ours, _| ours.placed[2] + ours.trials == 0);
    compare(Scenario { clients: 50, ..scenario }, keeps_throughput);
}

#[test]
fn slow_link_is_avoided_even_if_it_changes() {
    for (clients, processes) in [(1, 1), (8, 1), (4, 4)] {
        compare(Scenario { clients, processes, ..SLOW_LINK }, |ours, baseline| {
            keeps_throughput(ours, baseline) && ours.placed[2] == 0
        });
    }
    let link = |node, second| (if node as u64 == second / 20 % 3 { 20.0 } else { 200.0 }, 2);
    compare(Scenario { link, clients: 8, seconds: 60, ..SLOW_LINK }, |ours, baseline| {
        keeps_throughput(ours, baseline) && ours.p99_ms <= 0.5 * baseline.p99_ms
    });
}

#[test]
fn short_jobs_avoid_a_distant_node_and_do_not_wait_for_the_coordinator() {
    let link = |node, _| (1e5, [10, 10, 80][node]);
    compare(Scenario { link, job_ms: |_, _| 10.0, clients: 2, ..EQUAL }, |ours, _| {
        ours.placed[2] + ours.by_coordinator == 0
    });
}
