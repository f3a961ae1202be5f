//! Generates runs from a queueing network with a known bottleneck, and compares their reports with the theory.
//!
//! Each job passes this computer's processors, its node's link and its node's workers. `RUNS=2000` tries more seeds.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_client::JobTimes;
use image_cloud_protocol::id::NodeId;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::report::Bottleneck::{self, *};
use super::run_analysis::analyze;
use super::target_rate::is_rate_sustained;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::node_stats::NodeConditions;
use crate::cluster::usage::BusyTime;
use crate::load::load_shape::LoadShape;
use crate::load::request_record::LoadRequestRecord;
use crate::record::manifest::RunManifest;
use crate::test_fixtures::{START_UNIX_MS, manifest, success_record};

const DURATION_S: f64 = 20.0;

/// Equal servers with one queue.
#[derive(Clone)]
struct Station {
    service_s: f64,
    free_at: Vec<f64>,
    starts: Vec<f64>,
}

impl Station {
    fn new(servers: usize, jobs_per_s: f64) -> Station {
        Station { service_s: servers as f64 / jobs_per_s, free_at: vec![f64::MIN; servers], starts: Vec::new() }
    }

    /// Returns when the job leaves.
    fn serve(&mut self, arrival: f64) -> f64 {
        self.free_at.sort_by(f64::total_cmp);
        self.starts.push(arrival.max(self.free_at[0]));
        self.free_at[0] = arrival.max(self.free_at[0]) + self.service_s;
        self.free_at[0]
    }

    /// Samples a function of the number of busy servers, once per second.
    fn sample(&self, convert: impl Fn(f64) -> f64) -> BusyTime {
        let mut time = BusyTime::default();
        for second in 0..=DURATION_S as u64 {
            let overlap =
                |start: &f64| ((start + self.service_s).min(second as f64) - start.max(second as f64 - 1.0)).max(0.0);
            time.add(START_UNIX_MS + second * 1000, (convert(self.starts.iter().map(overlap).sum()) * 1000.0) as u64);
        }
        time
    }
}

/// Returns a run, its throughput under full load, and the workers' capacity.
fn generate(rng: &mut SmallRng, limit: Bottleneck) -> (RunManifest, Vec<LoadRequestRecord>, f64, f64) {
    let (capacity, workers) = (rng.random_range(20.0..40.0), rng.random_range(1..=4));
    let is_cpu_bound = matches!(limit, LoadGenerator | OtherPrograms) || (limit == Nodes && rng.random());
    let [cpu_rate, link_rate, work_rate] = [is_cpu_bound, limit == Link, limit != Link && !is_cpu_bound]
        .map(|is_slowest| capacity * if is_slowest { 1.0 } else { rng.random_range(3.0..9.0) });
    let (mut cpu, mut links) = (Station::new(2, cpu_rate), vec![Station::new(1, link_rate / 3.0); 3]);
    let mut nodes = vec![Station::new(workers, work_rate / 3.0); 3];
    let clients = if limit == Clients { rng.random_range(1..=workers as u32) } else { rng.random_range(40..60) };
    let rate = match limit {
        TargetRate => Some(capacity * rng.random_range(0.3..0.6)),
        _ => (limit != Clients && rng.random()).then_some(2.0 * capacity),
    };
    let (warm_up_s, ramp_s) = (*[0.0, 4.0].choose(rng).unwrap(), *[0.0, 4.0, 9.0].choose(rng).unwrap());
    let seconds = |time: f64| Duration::from_secs_f64(time.max(0.0));
    let poisson_seed = rng.random::<bool>().then(|| rng.random());
    let shape = LoadShape { ramp: seconds(ramp_s), poisson_seed, ..LoadShape::default() };
    let mut schedules: Vec<_> = (0..clients).map(|client| shape.schedule(client, clients)).collect();
    let mut next = |client: u32, after: Duration| {
        let schedule = &mut schedules[client as usize];
        Reverse((rate.map_or(after.max(schedule.start_offset()), |rate| schedule.take_next_arrival(rate)), client))
    };
    let mut due: BinaryHeap<_> = (0..clients).map(|client| next(client, Duration::ZERO)).collect();
    let mut records = Vec::new();
    while let Some(Reverse((at, client))) = due.pop().filter(|due| due.0.0 < seconds(warm_up_s + DURATION_S)) {
        let (sent, node, mut times) = (at.as_secs_f64() - warm_up_s, records.len() % 3, JobTimes::default());
        let arrived = links[node].serve(cpu.serve(sent));
        let (done, work) = (nodes[node].serve(arrived), nodes[node].service_s);
        [times.transfer, times.queue, times.work] = [arrived - sent, done - arrived - work, work].map(seconds);
        due.push(next(client, seconds(done + warm_up_s)));
        let mut record = success_record(records.len() as u64, node as u16 + 1, 0, 0);
        (record.client, record.times, record.is_warm_up) = (client, Some(times), sent < 0.0);
        let origin = if record.is_warm_up { warm_up_s } else { 0.0 };
        [record.intended, record.sent, record.finished] = [sent, sent, done].map(|time| seconds(time + origin));
        records.push(record);
    }
    records.sort_by_key(|record| (!record.is_warm_up, record.finished));

    let mut manifest = RunManifest { target_in_flight: rate.is_none().then_some(clients), ..manifest() };
    let RunManifest { run, conditions, cluster, processors, .. } = &mut manifest;
    (run.clients, run.rate) = (clients, rate);
    [conditions.duration_s, conditions.warm_up_s, conditions.ramp_s] = [DURATION_S, warm_up_s, ramp_s].map(Some);
    conditions.arrivals = poisson_seed.map_or("uniform", |_| "poisson").to_owned();
    if !is_cpu_bound && limit != Clients && rng.random() {
        run.attached.push("https://10.0.0.1:8001".to_owned());
    } else {
        conditions.bandwidth_mbit.push(link_rate / 3.0 * 110_000.0 / 125_000.0);
        processors.local_nodes = (1..=3).map(NodeId).collect();
    }
    let share = |user| if user == limit { 0.6 } else { 0.2 };
    (processors.generator, processors.idle) =
        (cpu.sample(|busy| busy * share(LoadGenerator)), cpu.sample(|busy| 2.0 - busy));
    for (node, station) in (1..).map(NodeId).zip(&nodes) {
        conditions.nodes.push(NodeConditions { node, workers: workers as u32, delay_ms: None });
        cluster.usage.workers.insert(node, station.sample(|busy| busy));
        cluster.usage.processors.insert(node, cpu.sample(|busy| busy * share(Nodes) / 3.0));
    }
    let unhindered = f64::from(clients) / (cpu.service_s + links[0].service_s + nodes[0].service_s);
    (manifest, records, rate.unwrap_or(unhindered).min(capacity), work_rate)
}

#[test]
fn reports_match_queueing_theory() {
    for seed in 0..std::env::var("RUNS").map_or(quick_or_thorough(18, 60), |count| count.parse().unwrap()) {
        let limit = [Nodes, Link, LoadGenerator, OtherPrograms, Clients, TargetRate][seed % 6];
        let (mut manifest, records, throughput, capacity) = generate(&mut SmallRng::seed_from_u64(seed as u64), limit);
        // Workers that were configured but could not start must not change any result.
        if seed / 6 % 2 == 1 {
            for node in &mut manifest.conditions.nodes {
                manifest.cluster.worker_limits.insert(node.node, node.workers);
                node.workers *= 3;
            }
        }
        let report = analyze(&manifest, &[], &records);
        let (run, conditions) = (report.concurrency.as_ref().unwrap(), &report.conditions);
        let assert_near = |law: &str, reported: f64, expected: f64| {
            assert!((reported / expected - 1.0).abs() < 0.07, "seed {seed}, {law}: {reported} instead of {expected}");
        };
        assert_eq!(run.limited_by, limit, "seed {seed}: {run:#?}");
        let mean = |value: fn(&_) -> f64| run.utilization.nodes.iter().map(value).sum::<f64>() / 3.0;
        let jobs_per_s = 3.0 * mean(|node| node.download_bytes_per_s) / 110_000.0;
        assert_near("utilization law", mean(|node| node.workers_busy.unwrap()), jobs_per_s / capacity);
        if conditions.ramp_end_s() == 0.0 && (limit != TargetRate || conditions.arrivals == "uniform") {
            assert_near("throughput", report.metrics.requests_per_sec, throughput);
            assert!(report.longest_gap_ms < Some(1000.0), "seed {seed}: {:?}", report.longest_gap_ms);
        }
        // The law needs a steady state, or a system that starts and ends empty.
        if report.run.rate.is_none() || limit == TargetRate || conditions.warm_up().is_zero() {
            let latency_s = report.metrics.latency_ms.as_ref().unwrap().mean / 1000.0;
            assert_near(
                "Little's law",
                run.mean_in_flight,
                report.totals.successful as f64 / report.totals.duration_s * latency_s,
            );
        }
        if limit == LoadGenerator {
            let (unused, processors) = (Station::new(1, 1.0), &mut manifest.processors);
            (processors.quota_cores, processors.throttled, processors.idle) =
                (Some(2.0), unused.sample(|_| 0.9), unused.sample(|_| 6.0));
            manifest.host.cores = 8;
            assert!(
                analyze(&manifest, &[], &records).story[2].contains("Limited by a CPU quota of 2.00"),
                "seed {seed}"
            );
        }
        (manifest.processors, manifest.cluster.usage) = Default::default();
        let old = analyze(&manifest, &[], &records).concurrency.unwrap().limited_by;
        assert!(old == Unknown || (old == limit && matches!(limit, Link | TargetRate)), "seed {seed}: guessed {old:?}");
    }
}

/// Returns the verdict on an open loop at `load` times the capacity of one queue. It lasts for `length` times the
/// minimum that must be conclusive: 50 job times, and 1,000 requests if anything is random.
fn judge_queue(rng: &mut SmallRng, load: f64, length: f64) -> Option<bool> {
    let (servers, job_s) = (*[1, 2, 3, 6, 24].choose(rng).unwrap(), *[0.01, 0.2, 2.0].choose(rng).unwrap());
    let (capacity, [has_random_arrivals, has_random_jobs]) = (servers as f64 / job_s, rng.random::<[bool; 2]>());
    let (mut station, mut manifest, rate) = (Station::new(servers, capacity), manifest(), load * capacity);
    let duration_s = length * (50.0 * job_s).max(f64::from(has_random_arrivals || has_random_jobs) * 1000.0 / rate);
    (manifest.run.rate, manifest.conditions.duration_s) = (Some(rate), Some(duration_s));
    manifest.conditions.arrivals = if has_random_arrivals { "poisson" } else { "uniform" }.to_owned();
    let mut factor = |is_random| if is_random { -(1.0 - rng.random::<f64>()).ln() } else { 1.0 };
    let (mut records, mut due) = (Vec::new(), 0.0);
    while due < duration_s {
        station.service_s = job_s * factor(has_random_jobs);
        let (done, mut record, mut times) = (station.serve(due), success_record(0, 1, 0, 0), JobTimes::default());
        [record.intended, record.sent, record.finished, times.work] =
            [due, due, done, station.service_s].map(Duration::from_secs_f64);
        records.push(LoadRequestRecord { times: Some(times), ..record });
        due += factor(has_random_arrivals) / rate;
    }
    records.sort_by_key(|record| record.finished);
    // The percentiles of each second would take most of the time, and the verdict does not use them.
    let (mut report, mut backlog) =
        (analyze(&manifest, &[], &records[..1].to_vec()), super::backlog::BacklogMeter::new((0.0, duration_s)));
    records.iter().for_each(|record| backlog.add(record));
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;
    report.concurrency.as_mut().unwrap().backlog = backlog.finish(has_random_arrivals);
    report.totals.requests = records.len() as u64;
    report.longest_gap_ms = records.windows(2).map(|pair| pair[1].finished - pair[0].finished).max().map(ms);
    report.metrics.latency_ms.as_mut().unwrap().max =
        ms(records.iter().map(LoadRequestRecord::service_time).max().unwrap());
    is_rate_sustained(&report)
}

#[test]
fn rate_verdict_is_rarely_wrong() {
    let mut rng = SmallRng::seed_from_u64(1);
    let runs = std::env::var("RUNS").map_or(quick_or_thorough(100, 400), |count| count.parse().unwrap());
    let overloads =
        (0..runs).map(|run| judge_queue(&mut rng, [1.05, 1.05, 1.2][run % 3], [0.02, 0.1, 0.3, 1.0][run % 4]));
    let accepted = overloads.filter(|verdict| *verdict == Some(true)).count();
    let doubted = (0..runs).filter(|run| judge_queue(&mut rng, [0.8, 0.8, 0.3][run % 3], 1.0) != Some(true)).count();
    println!("of {runs} runs each, {accepted} overloads were sustained, and {doubted} light loads were not");
    assert!(accepted <= runs / 100 && doubted <= runs / 20);
}

#[test]
fn late_collapse_is_not_sustained() {
    for start in [60, 80, 90, 100] {
        // From `start` on, the capacity is a quarter of the rate.
        let record =
            |index: u64| success_record(index, 1, index * 100, index * 100 + 6 + 300 * index.saturating_sub(start));
        let mut records = Vec::from_iter((0..120).map(record));
        records.iter_mut().for_each(|record| record.times.insert(JobTimes::default()).work = Duration::from_millis(6));
        let report = crate::test_fixtures::build_report(&[], &[], &records, Some(10.0));
        assert_eq!(is_rate_sustained(&report), Some(false), "{start}");
    }
}

#[test]
fn rate_is_sustained_unless_requests_waited_during_a_gap() {
    for (is_outage, limit) in [(true, Unknown), (false, TargetRate)] {
        let record = |index: u64| match index {
            30..90 => success_record(index, 1, if is_outage { index * 100 } else { 8994 }, 9000),
            _ => success_record(index, 1, index * 100, index * 100 + 6),
        };
        let report = crate::test_fixtures::build_report(&[], &[], &Vec::from_iter((0..120).map(record)), Some(10.0));
        assert_eq!(report.concurrency.unwrap().limited_by, limit);
    }
}

#[test]
fn busy_processors_do_not_limit_a_rate_that_was_delivered() {
    let (mut manifest, ..) = generate(&mut SmallRng::seed_from_u64(3), OtherPrograms);
    let conditions = &mut manifest.conditions;
    [conditions.duration_s, conditions.warm_up_s, conditions.ramp_s] = [3.0, 0.0, 0.0].map(Some);
    (conditions.arrivals, manifest.run.rate) = ("uniform".to_owned(), Some(2.0));
    let records = Vec::from_iter((0..6).map(|index| success_record(index, 1, index * 500, index * 500 + 400)));
    assert_eq!(analyze(&manifest, &[], &records).concurrency.unwrap().limited_by, Unknown);
}

#[test]
fn neither_jitter_nor_slow_start_is_a_saturated_link() {
    for seed in 0..20 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut manifest, mut records, ..) = generate(&mut rng, Clients);
        (manifest.conditions.bandwidth_mbit, manifest.processors.local_nodes) = Default::default();
        manifest.run.attached.push("https://10.0.0.1:8001".to_owned());
        // The lower end of the jitter is the fastest round trip, which a run measures.
        let error_ms = records[0].times.unwrap().work.as_millis() as u64 / 20;
        manifest.cluster.clocks = (1..=3).map(|id| NodeClock { node: NodeId(id), offset_ms: 0, error_ms }).collect();
        for record in &mut records {
            let (is_early, times) = (record.sent.as_secs() < 13, record.times.as_mut().unwrap());
            let factor = if seed % 2 == 0 {
                rng.random_range(0.1..1.0)
            } else if is_early {
                20.0
            } else {
                1.0
            };
            (times.transfer, times.work) = (times.work.mul_f64(factor), times.work / 10);
        }
        assert_ne!(analyze(&manifest, &[], &records).concurrency.unwrap().limited_by, Link, "seed {seed}");
    }
}
