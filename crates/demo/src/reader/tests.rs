use std::fs;

use image_cloud_protocol::id::NodeId;
use serde_json::json;

use super::*;
use crate::analyze::report::RunReport;
use crate::analyze::silences::ConnectionLoss;
use crate::load::request_record::LoadRequestKind::{Label, Seal};
use crate::record::run_record::EVENTS_FILE;
use crate::test_fixtures::{events, manifest, sample_records, success_record, varied_records, write_run};

fn new_run() -> (tempfile::TempDir, RunReport) {
    let directory = tempfile::tempdir().unwrap();
    let report = write_run(directory.path(), manifest(), events(), &sample_records());
    (directory, report)
}

fn edit(directory: &Path, name: &str, change: impl FnOnce(String) -> String) {
    let path = directory.join(name);
    fs::write(&path, change(fs::read_to_string(&path).unwrap())).unwrap();
}

fn without_last_line(text: String) -> String {
    text.trim_end().rsplit_once('\n').map_or("", |(start, _)| start).to_owned()
}

#[test]
fn report_is_a_function_of_the_three_source_files() {
    let (directory, report) = new_run();
    let stored = report_file::read(directory.path()).unwrap();
    assert_eq!((&stored.story, &stored.totals.requests), (&report.story, &61));
    fs::remove_file(directory.path().join(REPORT_FILE)).unwrap();
    for name in [MANIFEST_FILE, EVENTS_FILE, request_csv::FILE_NAME] {
        edit(directory.path(), name, |text| text.replace('\n', "\r\n"));
    }
    let (recomputed, warnings) = read_report(directory.path()).unwrap();
    assert_eq!((json!(recomputed), warnings), (json!(report), vec![]));
}

#[test]
fn simulated_loads_are_stored_in_the_record_and_the_report_but_are_no_condition() {
    let (plain_directory, _) = new_run();
    let (plain, _) = read_report(plain_directory.path()).unwrap();
    let mut manifest = manifest();
    manifest.simulated_loads.insert(NodeId(2), 0.83.into());
    for missing_file in [REPORT_FILE, MANIFEST_FILE] {
        let directory = tempfile::tempdir().unwrap();
        write_run(directory.path(), manifest.clone(), events(), &sample_records());
        fs::remove_file(directory.path().join(missing_file)).unwrap();
        let report = report_of(&read_run(directory.path()).unwrap());
        assert_eq!(report.story.last().unwrap(), "Simulated and added load at the start: node 2 +0.83.");
        assert_eq!(report.effective_conditions, plain.effective_conditions);
    }
}

#[test]
fn any_damage_is_reported_with_the_name_of_the_file() {
    let changes: [fn(String) -> String; 4] = [
        without_last_line,
        |text| text[..text.len() / 2].to_owned(),
        |text| text.replacen("00", "07", 1),
        |_| String::new(),
    ];
    for (name, change) in [MANIFEST_FILE, EVENTS_FILE, request_csv::FILE_NAME]
        .into_iter()
        .flat_map(|name| changes.map(|change| (name, change)))
    {
        let (directory, original) = new_run();
        edit(directory.path(), name, change);
        let (report, warnings) = read_report(directory.path()).unwrap();
        assert!(warnings.len() == 1 && warnings[0].contains(name), "{name}: {warnings:?}");
        assert_eq!(report.metrics, original.metrics);
        match read_run(directory.path()) {
            Ok(record) => {
                assert!(name == EVENTS_FILE && !report_of(&record).story.join(" ").contains("No nodes failed"));
            }
            Err(error) => assert!(error.exit_code() == 6 && error.to_string().contains(name), "{name}: {error}"),
        }
    }
}

#[test]
fn run_without_a_manifest_is_read_from_its_report_and_checked_against_it() {
    let (directory, original) = new_run();
    fs::remove_file(directory.path().join(MANIFEST_FILE)).unwrap();
    let report = report_of(&read_run(directory.path()).unwrap());
    assert_eq!(
        (report.metrics, report.failures, report.elections),
        (original.metrics, original.failures, original.elections)
    );
    assert!(report.notes.last().unwrap().contains("run.json is missing"), "{:?}", report.notes);
    edit(directory.path(), EVENTS_FILE, |_| String::new());
    let report = report_of(&read_run(directory.path()).unwrap());
    assert!(
        report.has_gaps_in_events && report.notes.iter().any(|note| note.contains(EVENTS_FILE)),
        "{:?}",
        report.notes
    );
    edit(directory.path(), request_csv::FILE_NAME, |text| text.replacen(",0.100000,", ",0.110000,", 1));
    assert!(read_run(directory.path()).err().unwrap().to_string().contains("requests.csv is corrupt"));
}

#[test]
fn run_without_requests_is_estimated_from_its_histograms() {
    let (directory, original) = new_run();
    fs::remove_file(directory.path().join(request_csv::FILE_NAME)).unwrap();
    let report = report_of(&read_run(directory.path()).unwrap());
    assert!(report.notes[1].contains("requests.csv is missing"), "{:?}", report.notes);
    let counts = |report: &RunReport| {
        Vec::from_iter(report.timeline.iter().map(|second| (second.failed, second.by_node.clone())))
    };
    assert_eq!((counts(&report), &report.errors), (counts(&original), &original.errors));
    let [estimated, exact] = [&report, &original].map(|report| report.metrics.latency_ms.as_ref().unwrap().p95);
    assert!((estimated / exact - 1.0).abs() < 0.001, "{estimated} vs. {exact}");
    assert!(
        (report.metrics.requests_per_sec / original.metrics.requests_per_sec - 1.0).abs() < 0.001,
        "{:?}",
        report.totals
    );

    let log = fs::read_to_string(directory.path().join("tagged.hlog")).unwrap();
    for damaged in ["", &log[..log.len() / 2], &log.replace("HIST", "MIST")] {
        edit(directory.path(), "tagged.hlog", |_| damaged.to_owned());
        assert!(read_run(directory.path()).err().unwrap().to_string().contains("tagged.hlog is corrupt"));
    }
}

#[test]
fn estimated_requests_keep_their_nodes_operations_sizes_and_errors() {
    let directory = tempfile::tempdir().unwrap();
    let mut records = vec![success_record(4, 2, 0, 100), success_record(5, 3, 0, 200), success_record(6, 1, 0, 300)];
    records[1].kind = Label;
    records.extend(varied_records());
    let original = write_run(directory.path(), manifest(), events(), &records);
    fs::remove_file(directory.path().join(request_csv::FILE_NAME)).unwrap();

    let run = read_run(directory.path()).unwrap();
    let rows = run.requests.rows().skip(1).take(2);
    let rows: Vec<_> = rows.map(|row| (row.successful_node(), row.kind, row.finished.as_millis())).collect();
    assert_eq!(rows, [(Some(NodeId(3)), Label, 666), (Some(NodeId(1)), Seal, 999)]);
    let report = report_of(&run);
    assert_eq!((report.totals.bytes_in, report.totals.bytes_out), (400_000, 440_000));
    assert_eq!(report.errors, original.errors);
}

#[test]
fn report_supplies_the_plan_and_the_history_that_the_events_lack() {
    let (directory, mut stored) = new_run();
    edit(directory.path(), EVENTS_FILE, |_| String::new());
    stored.totals.planned = 100;
    stored.connection_losses =
        vec![ConnectionLoss { node: NodeId(3), from_s: 7.0, until_s: Some(9.5), was_running: true }];
    let run = report_file::to_record(directory.path(), stored.clone().with_derived_conditions()).unwrap();
    assert_eq!((run.manifest.planned, run.manifest.target_in_flight), (Some(100), Some(50)));
    let failure = run.manifest.cluster.silences[0].map_times(|ms| ms - stored.run.started_unix_ms);
    assert_eq!((failure.node, failure.from_ms, failure.until_ms), (NodeId(1), 2000, Some(4000)));
    let report = report_of(&run);
    assert_eq!(report.elections, stored.elections);
    assert_eq!(report.connection_losses, stored.connection_losses);
}

#[test]
fn renamed_report_is_read_instead_of_the_manifest_beside_it() {
    let (directory, mut report) = new_run();
    report.run.seed = 9;
    fs::write(directory.path().join("other.json"), json!(report).to_string()).unwrap();
    let seed_of = |name| read_run(&directory.path().join(name)).unwrap().manifest.run.seed;
    assert_eq!([REPORT_FILE, "other.json"].map(seed_of), [42, 9]);
}

#[test]
fn report_needs_its_main_fields_and_plausible_times() {
    let error = |totals: serde_json::Value| {
        let metrics = json!({"success_rate": 1, "requests_per_sec": 2});
        let report = json!({"run": {"id": "a", "seed": null}, "metrics": metrics, "totals": totals, "timeline": []});
        report_file::parse_report(report).unwrap_err().to_string()
    };
    assert_eq!(error(json!({})), "missing field `totals.requests`");
    assert_eq!(error(json!({"requests": 3, "duration_s": -1})), "a time is out of range");
}

#[test]
fn invalid_lines_are_counted_and_located() {
    let (directory, _) = new_run();
    edit(directory.path(), EVENTS_FILE, |text| text.replacen('\n', "\n\nx\ny\n", 1));
    let run = read_run(directory.path()).unwrap();
    assert_eq!(run.events.len(), 6);
    assert!(run.warnings[0].contains("2 invalid lines, starting at line 3;"), "{:?}", run.warnings);
    edit(directory.path(), request_csv::FILE_NAME, |text| text + "x\n");
    assert!(read_run(directory.path()).err().unwrap().to_string().contains("line 63 is not valid"));
}
