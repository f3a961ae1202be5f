//! Compares our job placement with HAProxy on the same nodes: `cargo bench --bench balancing -- --help`.
//!
//! Each round of a scenario starts a new cluster and runs the same closed-loop clients three times: with our client,
//! then through HAProxy with `leastconn`, then with `roundrobin`. Results are medians across rounds, and ratios are
//! medians of the per-round ratios.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod haproxy;
mod hung_node;
mod load_generator;
mod scenarios;

#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use testkit::TestCluster;

use haproxy::Haproxy;
use load_generator::{Measurement, Route, RunLength, Workload};
use scenarios::{SCENARIOS, Scenario, Target};
use support::{arg_or, describe_machine, format_verdict, print_help_if_requested, quantile};

const HELP: &str = "\
Compare our job placement with HAProxy's leastconn and roundrobin.

cargo bench --bench balancing [-- OPTIONS]
  --rounds N     number of rounds, each with a new cluster (default: 1)
  --seconds S    measurement time per balancer, after a warm-up (default: 10)
  --rows LIST    any of equal, workers, slow-1, slow-4, slow-50, processes,
                 queue, starved, hung, images, failover (default: all)

A round of all rows takes about 11 minutes.
Requires haproxy in PATH (Debian: `apt install haproxy`).";

/// The results of one round.
struct Round {
    ours: Measurement,
    leastconn: Measurement,
    round_robin: Measurement,
}

#[tokio::main]
async fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    let (rounds, duration) = (arg_or("--rounds", 1), Duration::from_secs_f64(arg_or("--seconds", 10.0)));
    let names: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.name).chain([hung_node::ROW]).collect();
    let rows: String = arg_or("--rows", names.join(","));
    let rows: Vec<&str> = rows.split(',').collect();
    if let Some(unknown) = rows.iter().find(|row| !names.contains(row)) {
        panic!("unknown row \"{unknown}\"; choose from {}", names.join(", "));
    }
    println!("{}; {}; rounds: {rounds}", describe_machine(), haproxy::version());
    for scenario in SCENARIOS.iter().filter(|scenario| rows.contains(&scenario.name)) {
        let workload = Workload::new(scenario);
        let mut results = Vec::new();
        for _ in 0..rounds {
            results.push(run_round(scenario, &workload, duration).await);
        }
        print_results(scenario, &workload, &results);
    }
    if rows.contains(&hung_node::ROW) {
        hung_node::run(rounds).await;
    }
}

async fn run_round(scenario: &Scenario, workload: &Workload, duration: Duration) -> Round {
    let cluster = scenario.start_cluster().await;
    let timed = RunLength::Duration(duration);
    let length = scenario.requests.map_or(timed, RunLength::Requests);
    let ours = workload.run(&cluster, &Route::ours(&cluster, scenario), length).await;
    let leastconn = run_behind_haproxy(&cluster, workload, "leastconn", length).await;
    // Always timed: round robin runs at the pace of the slowest node, so a fixed count could take a quarter of an hour.
    let round_robin = run_behind_haproxy(&cluster, workload, "roundrobin", timed).await;
    Round { ours, leastconn, round_robin }
}

async fn run_behind_haproxy(
    cluster: &TestCluster,
    workload: &Workload,
    algorithm: &str,
    length: RunLength,
) -> Measurement {
    let haproxy = Haproxy::start(cluster, algorithm).await;
    workload.run(cluster, &Route::proxy(haproxy.url()), length).await
}

fn print_results(scenario: &Scenario, workload: &Workload, rounds: &[Round]) {
    let median = |value: &dyn Fn(&Round) -> f64| quantile(&rounds.iter().map(value).collect::<Vec<_>>(), 0.5);
    println!("\n{}: {}", scenario.name, scenario.description);
    println!(
        "  {:12}{:>8}{:>10}{:>10}{:>10}{:>8}{:>15}",
        "", "req/s", "mean ms", "p95 ms", "p99 ms", "failed", "jobs/response"
    );
    let ideal = workload.ideal_throughput;
    // Little's law gives the mean latency of a closed loop.
    println!("  {:12}{ideal:8.1}{:10.0}", "ideal", 1000.0 * scenario.clients as f64 / ideal);
    let print_row = |name: &str, select: fn(&Round) -> &Measurement| {
        let column = |value: fn(&Measurement) -> f64| median(&|round| value(select(round)));
        println!(
            "  {name:12}{:8.1}{:10.0}{:10.0}{:10.0}{:8.0}{:15.2}",
            column(|result| result.throughput),
            column(|result| result.mean_ms),
            column(|result| result.p95_ms),
            column(|result| result.p99_ms),
            column(|result| result.failed as f64),
            column(|result| result.jobs_per_response),
        );
    };
    print_row("ours", |round| &round.ours);
    print_row("leastconn", |round| &round.leastconn);
    print_row("roundrobin", |round| &round.round_robin);

    let throughput_ratio = median(&|round| round.ours.throughput / round.leastconn.throughput);
    let p99_ratio = median(&|round| round.ours.p99_ms / round.leastconn.p99_ms);
    println!("  ours / leastconn: throughput {throughput_ratio:.2}, p99 {p99_ratio:.2}");
    let at_least = |name: &str, value: f64, limit: f64| {
        println!("  {name} {value:.2}, {}", format_verdict(&format!("≥ {limit}"), || value >= limit));
    };
    let at_most = |name: &str, value: f64, limit: f64| {
        println!("  {name} {value:.2}, {}", format_verdict(&format!("≤ {limit}"), || value <= limit));
    };
    for target in scenario.targets {
        match *target {
            Target::MinThroughputRatio(limit) => at_least("throughput / leastconn", throughput_ratio, limit),
            Target::MaxP99Ratio(limit) => at_most("p99 / leastconn", p99_ratio, limit),
            Target::MinShareOfIdeal(limit) => {
                at_least("throughput / ideal", median(&|round| round.ours.throughput) / ideal, limit);
            }
            Target::MaxJobsPerResponse(limit) => {
                at_most("jobs per response", median(&|round| round.ours.jobs_per_response), limit);
            }
            Target::NoFailures => {
                at_most("failed requests", rounds.iter().map(|round| round.ours.failed as f64).sum(), 0.0);
            }
        }
    }
}
