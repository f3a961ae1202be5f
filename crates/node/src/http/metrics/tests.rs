//! Each metric reports its own figure, in the unit of its name.

use super::*;

/// The status of a leader that has lost its quorum. All exported figures differ.
const STATUS: &str = r#"{
    "node": 1, "incarnation": "0000000000000001", "address": "", "version": "",
    "state": "recovering", "role": "leader", "term": 7, "without_quorum_ms": 1500,
    "commit": 40, "applied": 38, "last_log": {"term": 6, "length": 42},
    "load": 3.75, "load_parts": {"jobs": 2.0, "cpu_starvation": 0.25, "simulated": 0.5, "added": 1.0},
    "workers": 4, "queued": 5, "running": 3,
    "jobs_done": 17, "jobs_refused": 11, "repeats_answered": 13, "placements": 29,
    "uptime_ms": 90000, "cpu_ms": 2500, "memory_bytes": 4096,
    "resources": {
        "ledger_bytes": 100, "ledger_limit_bytes": 200, "disk_free_bytes": 300, "disk_bytes": 400,
        "certificate_ends_unix_ms": 500000
    },
    "warnings": [{"about": "disk", "text": "", "since_unix_ms": 0}],
    "peers": [
        {"node": 2, "state": "active", "load": 0.0, "last_seen_ms": 125},
        {"node": 3, "state": "active", "load": 0.0, "last_seen_ms": null},
        {"node": 4, "state": "active", "load": 0.0, "last_seen_ms": 8000}
    ]
}"#;

fn status() -> NodeStatus {
    serde_json::from_str(STATUS).unwrap()
}

/// Returns the sorted samples that `add` registers, without their common prefix.
fn samples(add: impl FnOnce(&Registry) -> prometheus::Result<()>) -> Vec<String> {
    let registry = Registry::new();
    add(&registry).unwrap();
    let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let mut samples: Vec<String> = lines.map(|line| line.replace("image_cloud_", "")).collect();
    samples.sort();
    samples
}

#[test]
fn state_metrics_report_the_term_and_the_log() {
    let expected = [
        "leader 0",
        "log_applied_entries 38",
        "log_committed_entries 40",
        r#"state{state="active"} 0"#,
        r#"state{state="failed"} 0"#,
        r#"state{state="recovering"} 1"#,
        r#"state{state="stopping"} 0"#,
        "term 7",
        "without_quorum_seconds 1.5",
    ];
    assert_eq!(samples(|registry| add_state_metrics(registry, &status())), expected);
}

#[test]
fn leader_metric_follows_the_role_while_there_is_a_quorum() {
    for (role, expected) in [(RaftRole::Leader, "leader 1"), (RaftRole::Follower, "leader 0")] {
        let status = NodeStatus { role, without_quorum_ms: None, ..status() };
        assert_eq!(samples(|registry| add_state_metrics(registry, &status))[0], expected);
    }
}

#[test]
fn load_metrics_report_each_part() {
    let expected = [
        "load 3.75",
        r#"load_part{part="added"} 1"#,
        r#"load_part{part="cpu_starvation"} 0.25"#,
        r#"load_part{part="jobs"} 2"#,
        r#"load_part{part="simulated"} 0.5"#,
    ];
    assert_eq!(samples(|registry| add_load_metrics(registry, &status())), expected);
}

#[test]
fn job_metrics_report_each_count() {
    let counters = NodeCounters { worker_busy_ms: 6_500, ..NodeCounters::default() };
    let expected = [
        "jobs_done_total 17",
        "jobs_queued 5",
        "jobs_refused_total 11",
        "jobs_running 3",
        "placements_total 29",
        "worker_busy_seconds_total 6.5",
        "workers 4",
    ];
    assert_eq!(samples(|registry| add_job_metrics(registry, &status(), &counters)), expected);
}

#[test]
fn silence_is_reported_for_each_peer_that_has_sent_a_heartbeat() {
    let mut silences = samples(|registry| add_peer_metrics(registry, &status(), &NodeCounters::default()));
    silences.retain(|sample| sample.starts_with("peer_"));
    let expected = [r#"peer_silence_seconds{peer="2"} 0.125"#, r#"peer_silence_seconds{peer="4"} 8"#];
    assert_eq!(silences, expected);
}

#[test]
fn resource_metrics_report_bytes_seconds_and_warnings() {
    let expected = [
        "certificate_end_seconds 500",
        "disk_bytes 400",
        "disk_free_bytes 300",
        "ledger_bytes 100",
        "ledger_limit_bytes 200",
        "process_cpu_seconds_total 2.5",
        "process_resident_memory_bytes 4096",
        "uptime_seconds 90",
        r#"warning{about="certificate"} 0"#,
        r#"warning{about="disk"} 1"#,
        r#"warning{about="ledger"} 0"#,
    ];
    assert_eq!(samples(|registry| add_resource_metrics(registry, &status())), expected);
}

#[test]
fn blob_metrics_report_each_count_and_size() {
    let blobs = r#"{"stored": 9, "missing": 3, "lost": 2, "referenced_bytes": 700, "missing_bytes": 150}"#;
    let status = serde_json::from_str(blobs).unwrap();
    let report = BlobReport { status, disk_free_bytes: Some(800), ..BlobReport::default() };
    let counters = BlobCounters { repaired: 4, corrupt: 5, scrubbed_bytes: 600, scrub_passes: 7 };
    let expected = [
        "blob_disk_free_bytes 800",
        "blob_missing_bytes 150",
        "blob_referenced_bytes 700",
        "blob_scrubbed_bytes_total 600",
        "blob_scrubs_total 7",
        "blobs_corrupt_total 5",
        "blobs_repaired_total 4",
        r#"blobs{state="lost"} 2"#,
        r#"blobs{state="missing"} 3"#,
        r#"blobs{state="stored"} 9"#,
        "link_views_total 8",
    ];
    assert_eq!(samples(|registry| add_blob_metrics(registry, report, counters, 8)), expected);
}

#[test]
fn log_sync_metrics_report_the_count_and_the_seconds() {
    let reported = samples(|registry| add_log_sync_metrics(registry, 7, Duration::from_millis(1250)));
    assert_eq!(reported, ["log_sync_seconds_total 1.25", "log_syncs_total 7"]);
}
