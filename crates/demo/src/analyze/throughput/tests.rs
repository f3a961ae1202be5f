//! Generates runs with and without a warm-up, and checks their throughput against what the clients and the workers can
//! do. `RUNS=2000` tries more seeds.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_client::JobTimes;
use image_cloud_protocol::status::NodeState;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::analyze::report::RunReport;
use crate::analyze::run_analysis::analyze;
use crate::console::terminal::ColorMode;
use crate::load::request_record::LoadRequestRecord;
use crate::render::summary::render_run_summary;
use crate::test_fixtures::{assert_phrases, manifest, state_change, success_record};

/// Clients that send to one queue of equal workers. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Run {
    clients: u32,
    /// The time between two requests of an open loop.
    interval: Option<u64>,
    workers: usize,
    job: u64,
    /// The round trips during and after the warm-up.
    round_trips: [u64; 2],
    warm_up: u64,
    duration: u64,
    /// When another node fails for the rest of the run, which splits the run into two periods.
    failure: Option<i64>,
}

impl Run {
    /// Three clients on three workers, with a warm-up that ends just before their second responses.
    const IN_STEP: Run = Run {
        clients: 3,
        interval: None,
        workers: 3,
        job: 1000,
        round_trips: [1, 1],
        warm_up: 2000,
        duration: 5000,
        failure: None,
    };

    fn random(rng: &mut SmallRng) -> Run {
        let mut pick = |values: &[u64]| *values.choose(rng).unwrap();
        Run {
            job: pick(&[100, 330, 1000]),
            round_trips: [pick(&[1, 400]), pick(&[1, 400])],
            warm_up: pick(&[0, 500, 2000, 3100]),
            duration: pick(&[1000, 5000]),
            clients: rng.random_range(1..=12),
            workers: rng.random_range(1..=4),
            interval: None,
            failure: rng.random_bool(0.5).then(|| rng.random_range(100..1000)),
        }
    }

    fn capacity(&self) -> f64 {
        self.workers as f64 * 1000.0 / self.job as f64
    }

    fn records(&self) -> Vec<LoadRequestRecord> {
        let sender_count = if self.interval.is_some() { 1 } else { self.clients };
        let mut sends: BinaryHeap<_> = (0..sender_count).map(|client| Reverse((0, client))).collect();
        let mut free_at = vec![0; self.workers];
        let mut records = Vec::new();
        while let Some(Reverse((sent, client))) = sends.pop()
            && sent < self.warm_up + self.duration
        {
            let is_warm_up = sent < self.warm_up;
            free_at.sort_unstable();
            free_at[0] = free_at[0].max(sent) + self.job;
            let finished = free_at[0] + self.round_trips[usize::from(!is_warm_up)];
            let next_send = self.interval.map_or(finished, |interval| sent + interval);
            sends.push(Reverse((next_send, client)));

            let origin = if is_warm_up { 0 } else { self.warm_up };
            let mut times = JobTimes::default();
            times.work = Duration::from_millis(self.job);
            let record = success_record(records.len() as u64, 1, sent - origin, finished - origin);
            records.push(LoadRequestRecord { client, is_warm_up, times: Some(times), ..record });
        }
        records.sort_by_key(|record| (!record.is_warm_up, record.finished));
        records
    }

    fn report(&self) -> RunReport {
        let mut manifest = manifest();
        manifest.run.clients = self.clients;
        manifest.run.rate = self.interval.map(|interval| 1000.0 / interval as f64);
        manifest.target_in_flight = self.interval.is_none().then_some(self.clients);
        manifest.conditions.warm_up_s = Some(self.warm_up as f64 / 1000.0);
        manifest.conditions.duration_s = Some(self.duration as f64 / 1000.0);
        let failure = self.failure.map(|at| state_change(2, 1, at, NodeState::Active, NodeState::Failed));
        analyze(&manifest, failure.as_slice(), &self.records())
    }
}

#[test]
fn closed_loop_exceeds_neither_its_clients_nor_the_workers() {
    const ROUNDING: f64 = 1.000_001;
    for seed in 0..std::env::var("RUNS").map_or(quick_or_thorough(100, 600), |count| count.parse().unwrap()) {
        let run = Run::random(&mut SmallRng::seed_from_u64(seed));
        let report = run.report();
        let throughput = report.metrics.requests_per_sec;
        if let Some(latency) = &report.metrics.latency_ms {
            let max_of_clients = f64::from(run.clients) * 1000.0 / latency.min;
            for rate in report.periods.iter().map(|period| period.responses_per_sec).chain([throughput]) {
                assert!(rate <= max_of_clients * ROUNDING, "{rate} req/s with {latency:?} in {run:?}");
            }
        }
        // Responses that are on their way when the warm-up ends can arrive faster than the workers produce new ones.
        if run.round_trips[0] <= run.round_trips[1] {
            assert!(throughput <= run.capacity() * ROUNDING, "{throughput} req/s in {run:?}");
        }
    }
}

#[test]
fn warm_up_does_not_hide_the_throughput() {
    for (run, expected) in [
        (Run::IN_STEP, 3.0),
        (Run { clients: 30, ..Run::IN_STEP }, 3.0),
        (Run { job: 1, round_trips: [1000, 1000], ..Run::IN_STEP }, 3.0),
        // An open loop shows its rate, or the capacity if it is overloaded.
        (Run { interval: Some(500), ..Run::IN_STEP }, 2.0),
        (Run { interval: Some(50), job: 500, ..Run::IN_STEP }, 6.0),
    ] {
        let throughput = run.report().metrics.requests_per_sec;
        assert!((throughput / expected - 1.0).abs() < 0.1, "{throughput} req/s in {run:?}");
    }
}

#[test]
fn summary_says_what_the_warm_up_contributed() {
    let summary = |run: Run| render_run_summary(&run.report().with_derived_conditions(), true, ColorMode::Off);
    assert_phrases(&summary(Run::IN_STEP), &["includes 3 requests that outlasted the warm-up"]);
    assert_phrases(&summary(Run { job: 9000, ..Run::IN_STEP }), &["No request started after the warm-up"]);
    assert!(!summary(Run { warm_up: 0, ..Run::IN_STEP }).contains("warm-up"));
}
