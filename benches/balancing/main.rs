//! Compares our job placement with three load balancers on the same nodes: `cargo bench --bench balancing -- --help`.
//!
//! Each round of a scenario starts a new cluster and runs the same closed-loop clients with our client, and then through
//! each proxy. The proxy runs beside the clients, so it adds no network hop. Results are medians across rounds.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod hung_node;
mod load_generator;
mod proxy;
mod saturated_link;
mod scenarios;

#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use load_generator::{Measurement, Route, Workload};
use proxy::{PROXIES, Proxy};
use scenarios::{SCENARIOS, Scenario, Testbed};
use support::{arg_or, describe_machine, format_verdict, print_help_if_requested, quantile};

const HELP: &str = "\
Compare our job placement with HAProxy (leastconn, maxconn) and Traefik (leasttime).

cargo bench --bench balancing [-- OPTIONS]
  --rounds N     number of rounds, each with a new cluster (default: 3)
  --seconds S    measurement time per balancer, after a warm-up (default: 10)
  --rows LIST    any of workers, slow-50, mild-1, one-each, separate, hung, images,
                 slow-link-1, slow-link-8, moving-link, far-node, lan, separate-lan,
                 failover, hotspot-2, hotspot-10, hotspot-50 (default: all)

A round of all rows takes about 13 minutes. The hotspot rows run once, for six
minutes each, and need tc and either root or user namespaces.
Requires haproxy (Debian) and traefik 3.6 or later (conda-forge) in PATH.";

/// Targets, relative to the best proxy.
const MIN_THROUGHPUT_RATIO: f64 = 0.95;
const MAX_TAIL_RATIO: f64 = 1.15;
/// Applies to the scenarios without faults.
const MAX_JOBS_PER_RESPONSE: f64 = 1.05;

#[tokio::main]
async fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    let (rounds, duration) = (arg_or("--rounds", 3), Duration::from_secs_f64(arg_or("--seconds", 10.0)));
    let names: Vec<&str> = SCENARIOS
        .iter()
        .map(|scenario| scenario.name)
        .chain([hung_node::ROW])
        .chain(saturated_link::ROWS.map(|(name, ..)| name))
        .collect();
    let rows: String = arg_or("--rows", names.join(","));
    let rows: Vec<&str> = rows.split(',').collect();
    if let Some(unknown) = rows.iter().find(|row| !names.contains(row)) {
        panic!("unknown row \"{unknown}\"; choose from {}", names.join(", "));
    }
    if !testkit::namespaces::is_in_namespace() {
        println!("{}; {}; rounds: {rounds}", describe_machine(), proxy::versions());
    }
    for scenario in SCENARIOS.iter().filter(|scenario| rows.contains(&scenario.name)) {
        let workload = Workload::new(scenario);
        let mut results = Vec::new();
        for _ in 0..rounds {
            results.push(run_round(scenario, &workload, duration).await);
        }
        print_results(scenario, &results);
    }
    if rows.contains(&hung_node::ROW) {
        hung_node::run(rounds).await;
    }
    for row in saturated_link::ROWS.into_iter().filter(|(name, ..)| rows.contains(name)) {
        saturated_link::run(row).await;
    }
}

/// Returns our result, followed by those of the [`PROXIES`].
async fn run_round(scenario: &Scenario, workload: &Workload, duration: Duration) -> Vec<Measurement> {
    let testbed = Testbed::start(scenario).await;
    let addresses = testbed.addresses();
    let mut results = vec![workload.run(&testbed, &Route::ours(&addresses, scenario), duration).await];
    let nodes: Vec<_> = addresses.into_iter().zip(scenario.nodes).collect();
    for (kind, _) in PROXIES {
        let proxy = Proxy::start(kind, &testbed.cluster, &nodes).await;
        results.push(workload.run(&testbed, &Route::proxy(proxy.url.clone()), duration).await);
    }
    results
}

fn print_results(scenario: &Scenario, rounds: &[Vec<Measurement>]) {
    let median = |column: usize, value: fn(&Measurement) -> f64| {
        quantile(&rounds.iter().map(|round| value(&round[column])).collect::<Vec<_>>(), 0.5)
    };
    let throughput = |column| median(column, |result| result.throughput);
    let tail = |column| [median(column, |result| result.p95_ms), median(column, |result| result.p99_ms)];
    let jobs_per_response = |column| median(column, |result| result.jobs_per_response);
    let failed = |column: usize| rounds.iter().map(|round| round[column].failed).sum::<usize>();
    println!("\n{}: {}", scenario.name, scenario.description);
    println!("  {:12}{:>8}{:>10}{:>10}{:>8}{:>15}", "", "req/s", "p95 ms", "p99 ms", "failed", "jobs/response");
    for (column, name) in ["ours"].into_iter().chain(PROXIES.map(|(_, name)| name)).enumerate() {
        let ([p95, p99], rate, jobs) = (tail(column), throughput(column), jobs_per_response(column));
        println!("  {name:12}{rate:8.1}{p95:10.0}{p99:10.0}{:8}{jobs:15.2}", failed(column));
    }
    let tail_sum = |column| tail(column).iter().sum::<f64>();
    let throughput_ratio = throughput(0) / (1..=PROXIES.len()).map(throughput).fold(0.0, f64::max);
    let tail_ratio = tail_sum(0) / (1..=PROXIES.len()).map(tail_sum).fold(f64::INFINITY, f64::min);
    let verdict = format_verdict(&format!("≥ {MIN_THROUGHPUT_RATIO} and ≤ {MAX_TAIL_RATIO}, no failures"), || {
        let is_frugal = scenario.fault.is_some() || jobs_per_response(0) <= MAX_JOBS_PER_RESPONSE;
        throughput_ratio >= MIN_THROUGHPUT_RATIO && tail_ratio <= MAX_TAIL_RATIO && failed(0) == 0 && is_frugal
    });
    println!("  ours / best proxy: throughput {throughput_ratio:.2}, p95 + p99 {tail_ratio:.2}; {verdict}");
}
