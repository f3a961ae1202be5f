//! Each figure appears under its own label, including those that an ordinary run leaves at zero.

use image_cloud_protocol::id::NodeId;
use serde_json::{from_value, json};

use super::sections;
use super::summary::{describe_replicas, render_run_summary};
use super::utilization::utilization;
use crate::analyze::narrative::{HistoryLimits, history_sentences, summarize, warnings};
use crate::analyze::report::RunReport;
use crate::analyze::silences::ConnectionLoss;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::replica_comparison::ReplicaVerdict;
use crate::console::terminal::ColorMode;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::test_fixtures::{assert_phrases, sample_report};

#[test]
fn results_tell_the_kinds_of_failure_apart() {
    let mut report = sample_report();
    report.attempts.failed_by_reason = from_value(json!({"busy": 3, "cancelled": 4, "timeout": 5})).unwrap();
    report.totals.not_sent = 6;
    report.totals.wrong = 7;
    report.verification.checked = 9;
    let counts = "Failed attempts 8 Cancelled attempts 4 Not sent 6 Verified 9 Incorrect 7";
    assert_phrases(&sections::results(&report).to_text(), &[counts]);
    assert_phrases(&sections::errors(&report).to_text(), &["busy 3 0 timeout 5 1"]);
}

#[test]
fn percentiles_are_in_the_order_of_their_headers() {
    let mut report = sample_report();
    let latency = json!({"min": 1, "mean": 2, "p50": 3, "p90": 4, "p95": 5, "p99": 6, "p999": 7, "max": 8});
    report.metrics.latency_ms = from_value(latency).unwrap();
    report.totals.successful = 300;
    let expected = ["successful 300 1.00 2.00 3.00 4.00 5.00 6.00 7.00 8.00", "above): p99, p99.9."];
    assert_phrases(&sections::latencies(&report).to_text(), &expected);
    assert_phrases(
        &render_run_summary(&report.with_derived_conditions(), true, ColorMode::Off),
        &["2.00 ms 3.00 ms 5.00 ms 6.00 ms"],
    );
}

#[test]
fn permissions_show_every_count() {
    let mut report = sample_report();
    report.rights = Some(ViewReconciliationTotals {
        images: 20,
        granted: 90,
        left: 2,
        spent: 3,
        revoked: 4,
        burnt: 5,
        leased: 6,
        keys_released: 7,
        refused: 8,
        overspent: 9,
        lost: 10,
        refused_wrongly: 11,
        unanswered: 12,
        broken_chains: 1,
        faults: Vec::new(),
    });
    let expected = [
        "20 images, 90 views granted, 3 spent, 9 overspent, 10 lost; 8 denied, 11 recipients INCORRECTLY denied",
        "Views granted 90 Left 2 Spent 3 Revoked 4 Burned 5 Leased 6 Keys released 7",
        "Intact audit chains 19 Unknown outcomes 12",
    ];
    assert_phrases(&sections::permissions(&report).to_text(), &expected);
}

#[test]
fn attached_node_shows_its_own_clock() {
    let mut report = sample_report();
    report.run.attached.push("127.0.0.1:8001".to_owned());
    report.clocks = vec![
        NodeClock { node: NodeId(3), offset_ms: 40, error_ms: 5 },
        NodeClock { node: NodeId(1), offset_ms: -2500, error_ms: 7 },
    ];
    let expected = [":8001 2.5 s behind (±7 ms)", ":8002 –", ":8003 40 ms ahead (±5 ms)"];
    assert_phrases(&sections::nodes(&report).to_text(), &expected);
}

#[test]
fn utilization_shows_each_resource() {
    let mut report = sample_report();
    let usage = json!({
        "nodes": [
            {"node": 1, "workers_busy": 0.6, "worker_limit": 3, "queued": 1.5, "upload_bytes_per_s": 250_000},
            {"node": 2, "was_down": true, "link_busy": 0.8, "waiting_for_link": 2.5, "download_bytes_per_s": 500_000},
        ],
        "processors": {"nodes": 0.4, "load_generator": 0.2, "other_programs": 0.1},
        "cpu_quota": {"cores": 1.25, "throttled": 0.3},
    });
    report.concurrency.as_mut().unwrap().utilization = from_value(usage).unwrap();
    let expected = [
        "node 1 (only 3) 60% 1.5 Workers of node 2 down",
        "Link to node 2 80% 2.5",
        "Processors 70% – nodes 40% – load generator 20% – other programs 10% Throttled to 1.25 cores 30%",
    ];
    assert_phrases(&utilization(&report).to_text(), &expected);
    let expected = ["In flight: 0.9 of 50", "workers 60%, down; processors 70%; links 6.0 Mbit/s."];
    assert_phrases(&summarize(&report).join(" "), &expected);
}

#[test]
fn warnings_take_the_worst_period_and_add_up_the_writes() {
    let mut report = sample_report();
    let writes = |done: u64, failed: u64, max_ms: u64| json!({"done": done, "failed": failed, "max_ms": max_ms});
    let periods = json!([
        {"max_ms": 200, "longest_silence_ms": 30, "writes": writes(40, 0, 11)},
        {"failed": 1, "seconds": 2, "max_ms": 700, "longest_silence_ms": 50, "writes": writes(7, 2, 33)},
        {"failed": 2, "max_ms": 400, "longest_silence_ms": 1500, "writes": writes(5, 4, 22)},
    ]);
    report.periods = from_value(periods).unwrap();
    let expected = ["latency 700 ms (otherwise 200 ms)", "responses 1.5 s (otherwise 30 ms)", ": 6 of 58 failed."];
    assert_phrases(&String::from_iter(warnings(&report)), &expected);
    assert_phrases(&sections::failures(&report).to_text(), &["7 of 9 ok"]);

    report.longest_gap_ms = Some(2500.0);
    for period in &mut report.periods {
        period.writes.as_mut().unwrap().failed = 0;
    }
    assert_eq!(Vec::from_iter(warnings(&report)), ["Longest gap between responses in the whole run: 2.5 s."]);
    assert_phrases(&summarize(&report).join(" "), &["all succeeded, max latency 33 ms."]);
}

#[test]
fn history_is_in_order_of_time_and_counts_what_it_omits() {
    let mut report = sample_report();
    report.failures = vec![report.failures[0].clone(); 4];
    report.failures[0].loss = crate::analyze::failure::NodeUnavailabilityKind::Silent;
    report.connection_losses =
        vec![ConnectionLoss { node: NodeId(3), from_s: 0.5, until_s: Some(1.7), was_running: true }; 4];
    let expected = [
        "node 3 at 0.5 s for 1.2 s. It kept running. Node 1, the coordinator, failed",
        "Further failures: node 1 (2 times). Not shown: 1 more failure, 3 more lost connections.",
    ];
    assert_phrases(&history_sentences(&report, HistoryLimits { failures: 1, other_events: 1 }).join(" "), &expected);
    assert_phrases(&sections::failures(&report).to_text(), &["0.50 s node 3 1.20 s running"]);
}

#[test]
fn failure_with_an_unknown_start_has_no_durations() {
    let mut report = sample_report();
    report.failures[0].has_unknown_start = true;
    assert_eq!(report.failures[0].timed_failover(), None);
    assert_phrases(&sections::failures(&report).to_text(), &["by 2.00 s node 1 failed coordinator unknown unknown"]);
    assert_phrases(&summarize(&report).join(" "), &["before 2.0 s, and restarted at 4.0 s", "after an unknown time"]);
}

#[test]
fn interrupted_run_counts_the_requests_that_it_did_not_start() {
    let mut report = sample_report();
    report.run.partial = true;
    report.totals.planned = 100;
    assert_phrases(&summarize(&report)[0], &["60 of 61", "the other 39."]);
}

#[test]
fn replica_verdict_counts_only_the_compared_nodes() {
    let mut report = RunReport::default();
    let replicas = json!({"log_index": 17, "hashes": {"1": "a", "3": "b"}, "other_nodes": [4]});
    report.replicas = from_value(replicas).unwrap();
    report.replicas.result = ReplicaVerdict::Different;
    assert_eq!(describe_replicas(&report).unwrap(), "DIFFERENT on 2 nodes at log index 17; node 4 not compared.");
}
