//! Each figure of a sweep has the value that follows from the reports of its runs.

use image_cloud_protocol::id::NodeId;
use serde_json::{Value, json};

use super::axis::Axis;
use super::charts::render_files;
use super::conditions::varying_table;
use super::data::{render_csv, render_json};
use super::findings::findings;
use super::html::render_html;
use super::measurements::{RunMeasurements, THROUGHPUT};
use super::plan::tests::plan;
use super::results::tests::sample_results;
use super::results::{RunOutcome, SweepResults};
use super::text::{details_table, problems, render_conditions, render_summary};
use crate::analyze::failure::{NodeCatchUpStats, NodeFailureReport, NodeUnavailabilityKind};
use crate::analyze::report::{Bottleneck, RunReport};
use crate::analyze::utilization::{NodeUtilization, ProcessorShares};
use crate::load::host_info::HostMachineSpecs;
use crate::render::page::link;
use crate::test_fixtures::{assert_phrases, sample_report};

/// Returns a run in which node 2 replaces node 1 after 180 ms, of which the election takes 30 ms and 7 messages.
/// The nodes' loads are then 0.51, 0.25 and 0.53. Node 1 later fetches 12 entries in 140 ms. One request fails.
fn failover_report() -> RunReport {
    let mut report = sample_report().with_derived_conditions();
    report.failures[0].failover.as_mut().unwrap().took_ms = 180.0;
    report.elections[1].result.took_micros = 30_000;
    let messages_by_term = json!({"1": {"vote": 90}, "2": {"load": 4, "vote": 3}});
    report.election_messages = serde_json::from_value(messages_by_term).unwrap();
    report
}

fn transferred_to(node: u16) -> RunReport {
    let mut report = failover_report();
    report.elections[1].result.transferred_to = Some(NodeId(node));
    report
}

fn with_throughput(requests_per_sec: f64) -> RunMeasurements {
    RunMeasurements { figures: [(THROUGHPUT.to_owned(), requests_per_sec)].into(), ..Default::default() }
}

/// `runs` are in the order of the plan, which interleaves the repeats.
fn sweep(lists: &[(Axis, &str)], repeats: u32, runs: &[RunMeasurements]) -> SweepResults {
    let plan = plan(lists, repeats).unwrap();
    let mut outcomes = Vec::new();
    for (planned, run) in plan.runs.iter().zip(runs) {
        let measurements = Some(run.clone());
        outcomes.push(RunOutcome { planned: planned.clone(), exit_code: 0, measurements, was_stopped: false });
    }
    SweepResults { plan, outcomes, ..sample_results() }
}

/// Returns one field of all `runs` or all `combinations` in `sweep.json`.
fn column(results: &SweepResults, list: &str, key: &str) -> Value {
    let document: Value = serde_json::from_str(&render_json(results, &HostMachineSpecs::default())).unwrap();
    document[list].as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

/// Checks the fields of the first run in `sweep.json`, which are also its cells in `runs.csv`.
#[track_caller]
fn assert_first_run(results: &SweepResults, expected: &Value) {
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(column(results, "runs", key)[0], *value, "{key}");
    }
}

/// Checks neighboring cells of the details table, which `cells` separates by `|`.
#[track_caller]
fn assert_details(results: &SweepResults, cells: &str) {
    let mut text = String::new();
    for element in details_table(results).unwrap().to_html().split('<') {
        if let Some((_tag, content)) = element.split_once('>')
            && !content.trim().is_empty()
        {
            text += content;
            text += "|";
        }
    }
    assert!(text.contains(&format!("|{cells}|")), "{text}");
}

#[track_caller]
fn assert_finding(results: &SweepResults, expected: &str) {
    let text = findings(results).join("\n");
    assert!(text.contains(expected), "{text}");
}

#[test]
fn failover_is_divided_into_its_parts_and_recoveries_are_averaged() {
    let mut report = failover_report();
    let recovery = Some(NodeCatchUpStats { from: None, entries: 4, took_ms: 60 });
    report.failures.push(NodeFailureReport { node: NodeId(3), recovery, ..Default::default() });
    let results = sweep(&[], 1, &[report.into()]);
    let expected = json!({
        "failover_ms": 180.0, "detection_ms": 150.0, "election_ms": 30.0, "election_messages": 7.0,
        "failed_requests": 1.0, "sync_entries": 8.0, "sync_ms": 100.0,
    });
    assert_first_run(&results, &expected);
    assert_details(&results, "180|150|30.0|7|1|8|100");
}

#[test]
fn load_figures_keep_their_names_and_units() {
    let mut report = sample_report();
    report.run.rate = Some(40.0);
    report.conditions.down = 2;
    report.metrics.requests_per_sec = 12.3456;
    let latency = json!({"min": 1, "mean": 2, "p50": 3, "p90": 4, "p95": 5, "p99": 6, "p999": 7, "max": 8});
    report.metrics.latency_ms = serde_json::from_value(latency).unwrap();
    // The run has 60 responses.
    report.nodes[1].responses = 15;
    let concurrency = report.concurrency.as_mut().unwrap();
    concurrency.limited_by = Bottleneck::Link;
    concurrency.utilization.nodes =
        vec![NodeUtilization { node: NodeId(2), workers_busy: Some(0.75), ..Default::default() }];
    let run = RunMeasurements::from(report.clone().with_derived_conditions());
    assert_eq!(run.figures["node_2_response_percent"], 25.0);

    let expected = json!({
        "requests": 61, "successful": 60, "failed": 1, "requests_per_sec": 12.346, "offered_requests_per_sec": 40.0,
        "mean_ms": 2.0, "p50_ms": 3.0, "p95_ms": 5.0, "p99_ms": 6.0, "max_ms": 8.0, "down": 2,
        "node_1_busy_percent": null, "node_2_busy_percent": 75.0, "limited_by": "link", "sustained": false,
    });
    assert_first_run(&sweep(&[(Axis::RATE, "40"), (Axis::PLACEMENT, "load")], 1, &[run]), &expected);
}

#[test]
fn winner_is_least_loaded_only_if_no_candidate_has_less_load() {
    let runs = [failover_report(), transferred_to(1), failover_report(), failover_report()].map(RunMeasurements::from);
    let results = sweep(&[(Axis::ELECTION, "load,raft")], 2, &runs);
    assert_eq!(column(&results, "runs", "winner"), json!([2, 1, 2, 2]));
    assert_eq!(column(&results, "runs", "winner_load"), json!([0.25, 0.51, 0.25, 0.25]));
    assert_eq!(column(&results, "runs", "elections"), json!([1, 1, 1, 1]));
    assert_eq!(column(&results, "runs", "least_loaded_wins"), json!([1, 0, 1, 1]));
    assert_eq!(column(&results, "combinations", "least_loaded_wins"), json!([2, 1]));
    assert_details(&results, "1, 2|1 of 2|0.38");
    assert_finding(&results, "least-loaded node won: 2 of 2 with load, 1 of 2 with raft.");
}

#[test]
fn replaced_coordinator_is_not_a_candidate() {
    let mut report = transferred_to(1);
    // Only node 2 has less load than node 1.
    let election = &mut report.elections[1].result;
    election.vacancy = Some(election.coordinator);
    assert!(RunMeasurements::from(report).winners[0].was_least_loaded);
}

#[test]
fn first_election_counts_only_in_a_run_without_failures() {
    let mut without_failures = failover_report();
    without_failures.failures.clear();
    let mut without_failover = failover_report();
    without_failover.failures[0].failover = None;
    let results = sweep(&[(Axis::ELECTION, "load,raft")], 1, &[without_failures.into(), without_failover.into()]);
    assert_eq!(column(&results, "runs", "winner"), json!([1, null]));
    assert_finding(&results, "No failover was measured in 1 of the runs");
}

#[test]
fn failure_after_the_load_does_not_count() {
    let mut late = failover_report();
    late.failures[0].from_s = 9.0;
    let runs = [late, failover_report(), failover_report()].map(RunMeasurements::from);
    assert_finding(&sweep(&[(Axis::FAILURES, "scenario")], 3, &runs), "No node failed in 1 of the runs");
}

#[test]
fn shortest_failover_wins() {
    let runs = [900.0, 200.0, 900.0, 200.0].map(|took_ms| {
        let mut report = failover_report();
        report.failures[0].failover.as_mut().unwrap().took_ms = took_ms;
        RunMeasurements::from(report)
    });
    let results = sweep(&[(Axis::ELECTION, "raft,load")], 2, &runs);
    assert_finding(&results, "Lowest failover time: load election, 200 ms against 900 for raft election.");
}

#[test]
fn rate_is_sustained_only_if_every_repeat_sustained_it() {
    let verdicts = [Some(true), Some(true), Some(true), Some(true), None, Some(false)];
    let runs = verdicts.map(|sustained| RunMeasurements { sustained, ..with_throughput(10.0) });
    let results = sweep(&[(Axis::RATE, "10,20,30")], 2, &runs);
    assert_eq!(column(&results, "combinations", "sustained"), json!([true, null, false]));
    assert_details(&results, "yes|rate 20|-|inconclusive|rate 30|-|no");
    assert_finding(&results, "Highest sustained rate: 10 req/s; 20 is inconclusive");
}

#[test]
fn linear_scaling_starts_from_the_smallest_cluster_of_each_group() {
    let runs = [45.0, 60.0, 20.0, 40.0].map(with_throughput);
    let results = sweep(&[(Axis::NODES, "6,2"), (Axis::CLIENTS, "5,9")], 1, &runs);
    assert_eq!(column(&results, "runs", "linear_requests_per_sec"), json!([60.0, 120.0, 20.0, 40.0]));
    assert_finding(&results, "From 2 to 6 nodes, the throughput reaches 75% of linear scaling (5 clients).");
    assert_finding(&results, "50% of linear scaling (9 clients).");
}

#[test]
fn one_unsaturated_repeat_leaves_the_scaling_unknown() {
    let mut runs = [10.0; 4].map(with_throughput);
    runs[3].limited_by = Bottleneck::Clients;
    assert_finding(&sweep(&[(Axis::NODES, "1,3")], 2, &runs), "The load did not saturate 3 nodes");
}

#[test]
fn cost_of_failures_has_a_margin_and_counts_all_failed_requests() {
    let mut runs = [100.0, 49.0, 100.0, 51.0].map(with_throughput);
    runs[0].totals.failed = 1;
    runs[1].totals.failed = 2;
    runs[3].totals.failed = 4;
    // The standard error is 1 point, and Student's t for one degree of freedom is 12.7.
    let expected = "50% (±13 points; inconclusive without a higher --repeat) with 1 node down; 7 requests failed.";
    assert_finding(&sweep(&[(Axis::DOWN, "0,1")], 2, &runs), expected);
}

#[test]
fn runs_that_saturate_the_processors_are_counted() {
    let runs = [0.9, 0.1, 0.9].map(|nodes| {
        let mut report = failover_report();
        let concurrency = report.concurrency.as_mut().unwrap();
        concurrency.limited_by = Bottleneck::Nodes;
        concurrency.utilization.processors = Some(ProcessorShares { nodes, load_generator: 0.1, other_programs: 0.0 });
        RunMeasurements::from(report)
    });
    let results = sweep(&[], 3, &runs);
    assert_eq!(column(&results, "runs", "processor_limited"), json!([true, false, true]));
    assert_details(&results, "2 of 3");
    assert_finding(&results, "This computer's processors limited 2 of the runs");
}

#[test]
fn missed_threshold_outranks_a_failed_check() {
    let mut results = sweep(&[], 3, &[10.0; 3].map(with_throughput));
    results.outcomes[0].exit_code = 1;
    results.outcomes[1].exit_code = 99;
    assert_eq!(column(&results, "runs", "status"), json!(["check failed", "threshold missed", "ok"]));
    assert_eq!(results.exit_code(), 99);
}

#[test]
fn varying_conditions_are_listed_for_each_combination() {
    let mut runs = vec![RunMeasurements::from(failover_report()); 4];
    for (run, (clients, workers)) in runs.iter_mut().zip([(5, 1), (9, 2), (5, 1), (9, 3)]) {
        run.conditions.set("clients", clients);
        run.conditions.set("workers", workers);
    }
    let results = sweep(&[(Axis::CLIENTS, "5,9")], 2, &runs);
    assert_phrases(&render_conditions(&results), &["between the runs: workers: 1 or 2 or 3."]);
    assert_phrases(&varying_table(&results).unwrap().to_text(), &["5 clients workers: 1 9 clients workers: 2 or 3"]);
    assert_finding(&results, "changed between repeats: workers.");
}

#[test]
fn only_the_first_five_problems_are_listed() {
    let mut results = sweep(&[], 8, &[10.0; 8].map(with_throughput));
    for outcome in &mut results.outcomes[1..] {
        outcome.exit_code = 99;
    }
    let expected = ["Run 6 (repeat 6): 0.00 req/s, threshold missed.", "2 more runs had problems; see runs.csv."];
    assert_eq!(problems(&results)[4..], expected);
}

#[test]
fn advice_without_an_overload_depends_on_the_highest_rate() {
    for (last, expected) in [(Some(true), "30 req/s; add a higher rate"), (None, "20 req/s; higher rates are")] {
        let runs =
            [Some(true), Some(true), last].map(|sustained| RunMeasurements { sustained, ..with_throughput(9.0) });
        assert_finding(&sweep(&[(Axis::RATE, "10,20,30")], 1, &runs), expected);
    }
}

#[test]
fn run_keeps_its_rate_notes_and_unplanned_failures() {
    let mut report = failover_report();
    report.run.rate = Some(40.0);
    report.notes = vec!["the disk is slow".to_owned()];
    report.failures.clear();
    for node in [2, 3, 3] {
        let loss = NodeUnavailabilityKind::Silent;
        report.failures.push(NodeFailureReport { node: NodeId(node), loss, ..Default::default() });
    }
    let run = RunMeasurements::from(report);
    assert_eq!(run.notes.last().unwrap(), "the disk is slow");

    let expected = json!({"rate": 40.0, "status": "unplanned failure", "unplanned_failed_nodes": 2});
    assert_first_run(&sweep(&[], 1, &[run]), &expected);
}

#[test]
fn summary_distinguishes_repeats_planned_runs_and_finished_runs() {
    let results = sample_results();
    let document: Value = serde_json::from_str(&render_json(&results, &HostMachineSpecs::default())).unwrap();
    for (key, expected) in [("seed", 7), ("repeats", 3), ("planned_runs", 6), ("finished_runs", 5)] {
        assert_eq!(document[key], expected, "{key}");
    }
    assert_eq!(column(&results, "combinations", "runs"), json!([3, 2]));
}

/// Each bit of `measured` decides whether the runs have the figures of one chart.
#[test]
fn chart_is_written_and_linked_if_it_has_data_and_explained_otherwise() {
    let mut complete = sample_results();
    for run in complete.outcomes.iter_mut().filter_map(|outcome| outcome.measurements.as_mut()) {
        run.plans_failures = true;
        run.nodes = vec![NodeId(1), NodeId(2)];
    }
    let groups = complete.figure_groups();
    let csv_header = |results: &SweepResults| render_csv(results).lines().next().unwrap().to_owned();
    for measured in (0..1 << groups.len()).step_by(15) {
        let has_data = |index: usize| measured & (1 << index) != 0;
        let mut results = SweepResults { outcomes: complete.outcomes.clone(), ..sample_results() };
        for run in results.outcomes.iter_mut().filter_map(|outcome| outcome.measurements.as_mut()) {
            let groups_with_data = groups.iter().enumerate().filter(|(index, _)| has_data(*index));
            run.figures = groups_with_data.map(|(_, group)| (group.figures[0].0.clone(), 7.0)).collect();
        }
        let files = render_files(&results);
        let is_written = |name: &str| files.iter().any(|(file, _)| file == name);
        let page = render_html(&results, &HostMachineSpecs::default());
        let summary = render_summary(&results);
        for (index, group) in groups.iter().enumerate() {
            let name = format!("{}.svg", group.file_stem);
            assert_eq!(is_written(&name), has_data(index), "{name} of {measured:b}");
            assert_eq!(page.contains(&link(&name, &name)), has_data(index), "{name} of {measured:b}");
            assert_eq!(page.contains(&format!("{} ({})</text>", group.title, group.unit)), has_data(index), "{name}");
            assert_eq!(summary.contains(&name), !has_data(index), "{summary}");
            assert!(page.contains(&name), "the page neither links nor explains {name}");
        }
        assert_eq!(is_written("sweep.svg"), has_data(0) || has_data(1));
        assert_eq!(page.contains(&link("sweep.svg", "sweep.svg")), is_written("sweep.svg"));
        assert_eq!(csv_header(&results), csv_header(&complete));
    }
}
