//! Compares our job placement with three load balancers on the same nodes: `cargo bench --bench balancing -- --help`.
//!
//! Each round of a scenario starts a new cluster and runs the same closed-loop clients with our client, and then through
//! each proxy. The proxy runs beside the clients, so it adds no network hop. Results are medians across rounds.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod curl_loops;
mod hung_node;
mod load_generator;
mod proxy;
mod saturated_link;
mod scenarios;
mod summary;

#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use load_generator::{Measurement, Route, Workload};
use proxy::{PROXIES, Proxy};
use scenarios::{SCENARIOS, Scenario, Testbed};
use summary::Summary;
use support::{arg_or, describe_machine, format_verdict, print_help_if_requested, quantile};

const HELP: &str = "\
Compare our job placement with HAProxy (leastconn, maxconn) and Traefik (leasttime).

cargo bench --bench balancing [-- OPTIONS]
  --rounds N     number of rounds, each with a new cluster (default: 3)
  --seconds S    measurement time per balancer, after a warm-up (default: 10)
  --rows LIST    any of workers, slow-50, mild-1, one-each, separate, hung, images,
                 slow-link-1, slow-link-8, unequal-4, unequal-10, moving-link,
                 far-node, lan, separate-lan, failover, hotspot-2, hotspot-10,
                 hotspot-50 (default: all)

Options of the hotspot rows:
  --tcp NAME      congestion control (default: cubic, or reno if that is missing)
  --clients LIST  numbers of our clients (default: 6,20,50,200)
  --loops LIST    numbers of curl's loops (default: 4,8,16,24)

A round of all rows takes about 15 minutes. The hotspot rows run once, for 17
minutes each, and need curl, tc and either root or user namespaces.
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
    let jobs_per_response = |system: usize| {
        let values: Vec<f64> = rounds.iter().map(|round| round[system].jobs_per_response).collect();
        quantile(&values, 0.5)
    };
    println!("\n{}: {}", scenario.name, scenario.description);
    println!("{}{:>15}", Summary::header(), "jobs/response");
    let mut summaries = Vec::new();
    for (system, name) in ["ours"].into_iter().chain(PROXIES.map(|(_, name)| name)).enumerate() {
        let own_rounds: Vec<&Summary> = rounds.iter().map(|round| &round[system].summary).collect();
        let summary = Summary::of_rounds(&own_rounds);
        println!("{}{:15.2}", summary.row(name), jobs_per_response(system));
        summaries.push(summary);
    }

    let (ours, proxies) = summaries.split_first().unwrap();
    let throughput = ours.throughput / proxies.iter().map(|proxy| proxy.throughput).fold(0.0, f64::max);
    let ratio = |figure: fn(&Summary) -> f64| figure(ours) / proxies.iter().map(figure).fold(f64::MAX, f64::min);
    let mean = ratio(|summary| summary.mean_ms);
    let p99 = ratio(|summary| summary.p99_ms);
    let max = ratio(|summary| summary.max_ms);
    println!("  ours / best proxy: throughput {throughput:.2}, mean {mean:.2}, p99 {p99:.2}, max {max:.2}");

    let is_frugal = scenario.fault.is_some() || jobs_per_response(0) <= MAX_JOBS_PER_RESPONSE;
    let throughput_verdict = format_verdict(&format!("throughput ≥ {MIN_THROUGHPUT_RATIO}, no failures"), || {
        throughput >= MIN_THROUGHPUT_RATIO && ours.failed == 0 && is_frugal
    });
    let tail_verdict = format_verdict(&format!("p99 ≤ {MAX_TAIL_RATIO}"), || p99 <= MAX_TAIL_RATIO);
    println!("  {throughput_verdict}; {tail_verdict}");
}
