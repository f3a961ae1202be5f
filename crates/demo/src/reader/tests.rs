use std::fs;

use serde_json::json;

use super::*;
use crate::analyze::report::LoadTestReport;
use crate::record::run_record::EVENTS_FILE;
use crate::test_fixtures::{events, manifest, sample_records, write_run};

fn new_run() -> (tempfile::TempDir, LoadTestReport) {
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
    assert_eq!((json!(recomputed.base), warnings), (json!(report), vec![]));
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
        (report.base.metrics, report.base.failures, report.base.elections),
        (original.metrics, original.failures, original.elections)
    );
    assert!(report.base.notes.last().unwrap().contains("run.json is missing"), "{:?}", report.base.notes);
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
    let counts = |report: &LoadTestReport| {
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
