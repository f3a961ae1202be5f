//! Runs the transfer policy on generated networks. `NETWORKS=1000` runs more of them, and `NETWORK=7` replays one.

mod network;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::network::{Fault, NODES, Network, Scenario};
use super::*;

const START: MonotonicTime = MonotonicTime::from_millis(10_000);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const TICK: TransferInput<'_> = TransferInput::Detector(DetectorInput::Tick);
const MBIT: f64 = 125_000.0;

fn log_uniform(rng: &mut SmallRng, min: f64, max: f64) -> f64 {
    rng.random_range(min.ln()..max.ln()).exp()
}

impl Scenario {
    /// The time of the largest job at the best node, without other jobs.
    fn time_alone(&self) -> f64 {
        let [up, down] = self.client_link.map(|rate| rate.min(self.node_links[NODES - 1]));
        self.bytes * (1.0 + self.size_spread) * (1.0 / up + self.response_ratio / down) + self.work + self.round_trip
    }

    /// The jobs per second that the links and the workers allow.
    fn capacity(&self) -> f64 {
        let node = |rate: &f64| (rate / self.bytes / self.response_ratio).min(self.workers as f64 / self.work);
        let nodes: f64 =
            self.node_links.iter().skip(usize::from(self.fault == Some(Fault::FirstNodeHangs))).map(node).sum();
        nodes.min(self.client_link[0] / self.bytes).min(self.client_link[1] / self.bytes / self.response_ratio)
    }
}

/// Returns a network on which one job alone meets its deadline, and the nodes' queues do too.
fn generate(rng: &mut SmallRng) -> Scenario {
    let rate = log_uniform(rng, MBIT, 1000.0 * MBIT);
    let fast = 100.0 * rate;
    let (client_link, node_links) = match rng.random_range(0..6) {
        0 => ([rate, 4.0 * rate], [fast; NODES]),
        1 => ([fast; 2], [rate; NODES]),
        2 => ([rate; 2], [MBIT.max(rate / 30.0), fast, fast]),
        _ => ([rate; 2], [fast; NODES]),
    };
    let mut scenario = Scenario {
        client_link,
        node_links,
        round_trip: log_uniform(rng, 0.001, 0.1),
        queue_delay: log_uniform(rng, 0.005, 0.3),
        bytes: log_uniform(rng, 1e4, 2e7),
        size_spread: *[0.0, 0.5].choose(rng).unwrap(),
        response_ratio: *[1.04, 1.04, 2.0].choose(rng).unwrap(),
        workers: rng.random_range(1..=8),
        work: log_uniform(rng, 0.005, 0.5),
        clients: log_uniform(rng, 1.0, 201.0).max(log_uniform(rng, 1.0, 201.0)) as usize,
        processes: 1,
        deadline: *[10.0, 30.0, 30.0].choose(rng).unwrap(),
        has_stall_timeout: false,
        upload_limit: 60.0,
        fault: *[None, None, Some(Fault::LinksDegrade(10.0)), Some(Fault::FirstNodeHangs)].choose(rng).unwrap(),
        warm_up: 0.0,
        duration: 0.0,
        time_step: 0.0,
    };
    let round =
        (scenario.clients as f64 / scenario.capacity()).clamp(1.0, scenario.deadline).max(scenario.time_alone());
    scenario.warm_up = 3.0 * round + if scenario.fault.is_some() { 5.0 } else { 0.0 };
    scenario.duration = (4.0 * round).max(60.0 / scenario.capacity());
    scenario.time_step = (0.1 / scenario.capacity()).clamp(0.025, 0.1);
    let queue = scenario.clients as f64 * scenario.work / scenario.workers as f64;
    if scenario.time_alone().max(queue) < scenario.deadline { scenario } else { generate(rng) }
}

/// Runs `check` for each seed, and reports all violations.
fn for_each_network(check: impl Fn(Scenario, &mut SmallRng) -> Option<String>) {
    let setting = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let seeds = setting("NETWORK").map_or(0..setting("NETWORKS").unwrap_or(12), |seed| seed..seed + 1);
    let run = |seed| {
        let mut rng = SmallRng::seed_from_u64(seed);
        let scenario = generate(&mut rng);
        let alone = scenario.time_alone();
        check(scenario, &mut rng)
            .map(|violation| format!("NETWORK={seed}: {violation}; alone {alone:.1} s; {scenario:.2?}"))
    };
    let violations: Vec<String> = seeds.filter_map(run).collect();
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn more_clients_never_lower_the_useful_throughput() {
    for_each_network(|scenario, _| {
        let throughput = Network::run(scenario).throughput;
        if throughput >= 0.9 * scenario.capacity() {
            return None;
        }
        let fewer = [1, 2, 3, 4, 6, 12, 24, 48].into_iter().filter(|clients| *clients < scenario.clients);
        let best = fewer.map(|clients| Network::run(Scenario { clients, ..scenario }).throughput).fold(0.0, f64::max);
        let (ratio, utilization) = (throughput / best, throughput / scenario.capacity());
        // A window that is too small would hold back any number of clients equally.
        let can_saturate = scenario.clients as f64 >= 3.0 * scenario.capacity() * scenario.time_alone()
            && scenario.time_alone() < scenario.deadline / 3.0;
        (ratio < 0.9 || (can_saturate && utilization < 0.8))
            .then(|| format!("{ratio:.2} of the best, {utilization:.2} of the capacity"))
    });
}

/// Returns a tracker with two nodes.
fn tracker() -> TransferTracker {
    TransferTracker::new(&["a", "b"].map(NodeUrl::from), PROBE_INTERVAL, Duration::from_secs(30), 0)
}

fn at(milliseconds: u64) -> MonotonicTime {
    START + Duration::from_millis(milliseconds)
}

/// Requests a job, and starts it at the first node if there is room.
fn request(tracker: &mut TransferTracker, now: MonotonicTime, bytes: usize) -> TransferId {
    let (id, effects) =
        tracker.request(now, Demand { has_download: true, ..Demand::new(now, bytes, Some(Duration::from_secs(30))) });
    if effects.contains(&TransferEffect::Admitted(id)) {
        tracker.step(now, TransferInput::Start(id, 0));
    }
    id
}

#[test]
fn small_jobs_do_not_make_the_link_seem_too_slow_for_a_large_one() {
    let mut tracker = tracker();
    for round in 1..=100 {
        let (id, now) = (request(&mut tracker, at(25 * round - 25), 10_000), at(25 * round));
        let response = TransferInput::Response { id, bytes: 10_000, queue: Duration::ZERO, work: Duration::ZERO };
        for input in [response, TransferInput::Received(id, 10_000), TransferInput::End(id), TICK] {
            tracker.step(now, input);
        }
    }
    let large = request(&mut tracker, at(2500), 20_000_000);
    assert_eq!(tracker.get(large).phase, Phase::Uploading);
}

#[test]
fn slow_transfer_delays_failover_only_while_responses_are_rare() {
    for (other_jobs, is_congested) in [(3, true), (100, false)] {
        let mut tracker = tracker();
        let slow = tracker.add_download(START, 0, 1000);
        for _ in 0..other_jobs {
            let id = request(&mut tracker, START, 1000);
            tracker.step(START, TransferInput::Response { id, bytes: 0, queue: Duration::ZERO, work: Duration::ZERO });
            tracker.step(START, TransferInput::End(id));
        }
        tracker.step(at(600), TransferInput::Received(slow, 500));
        assert_eq!(tracker.detector.is_congested(at(600)), is_congested);
    }
}

#[test]
fn unreported_upload_counts_as_moving_unless_the_link_is_known_to_be_fast() {
    for (earlier_upload_ms, is_moving) in [(None, true), (Some(900), true), (Some(20), false)] {
        let mut tracker = tracker();
        if let Some(ms) = earlier_upload_ms {
            let id = request(&mut tracker, START, 220_000);
            tracker.step(at(ms), TransferInput::Response { id, bytes: 0, queue: Duration::ZERO, work: Duration::ZERO });
            tracker.step(at(ms), TransferInput::End(id));
        }
        let id = request(&mut tracker, at(20_000), 220_000);
        assert_eq!(tracker.may_be_moving(at(20_400), id), is_moving, "{earlier_upload_ms:?}");
    }
}

#[test]
fn only_an_upload_that_has_arrived_or_whose_node_has_failed_leaves_the_window() {
    let report = |bytes| UploadReport { received: vec![Some(bytes)], limits: None };
    let (part, whole) = (report(16_000), report(1_000_000));
    for (input, next) in [
        (TransferInput::Report(&[1], Some(&part)), Phase::Waiting),
        (TransferInput::Report(&[1], Some(&whole)), Phase::Admitted),
        (TransferInput::Report(&[1], None), Phase::Admitted),
        (TransferInput::Detector(DetectorInput::ConnectionFailed("a")), Phase::Admitted),
    ] {
        let mut tracker = tracker();
        let [first, second] = [(); 2].map(|()| request(&mut tracker, START, 1_000_000));
        for input in [TransferInput::Buffered(first, 1_000_000), input, TICK] {
            tracker.step(at(50), input);
        }
        assert_eq!(tracker.get(second).phase, next, "{input:?}");
    }
}

#[test]
fn busy_links_cause_no_extra_uploads() {
    for_each_network(|scenario, rng| {
        let processes = rng.random_range(1..=scenario.clients.min(4));
        let outcome = Network::run(Scenario { processes, fault: None, ..scenario });
        (outcome.uploads as f64 > 1.05 * outcome.sent as f64).then(|| format!("{processes} processes: {outcome:?}"))
    });
}

#[test]
fn batch_finishes_within_the_upload_limit_on_any_link_that_moves() {
    for_each_network(|scenario, _| {
        let node_links = [scenario.node_links[NODES - 1]; NODES];
        let upload = scenario.bytes * (1.0 + scenario.size_spread) / scenario.client_link[0].min(node_links[0]);
        let upload_limit = (1.5 * upload).max(4.0);
        let outcome = Network::run(Scenario {
            node_links,
            upload_limit,
            clients: 6,
            deadline: 5.0,
            has_stall_timeout: true,
            fault: None,
            ..scenario
        });
        (outcome.failed > 0 || outcome.longest_upload > upload_limit)
            .then(|| format!("limit {upload_limit:.1} s: {outcome:.1?}"))
    });
}
