//! Long-running demo tests: the sharing workload that verifies that no view is lost, and the load generator's limits.

use std::fs;
use std::process::Output;

use testkit::demo::{DemoSandbox, combined_output, report_schema};
use testkit::json_schema::find_violation;
use testkit::program::Program;

#[test]
fn racing_views_are_conserved_under_failures() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    let output = sandbox.demo_command(&["--clients", "8", "--requests", "60", "--op", "share"]).output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let report = sandbox.report();
    assert_eq!(find_violation(&report_schema(), &report), None);

    let rights_metric = |name: &str| report["rights"][name].as_u64().unwrap();
    for name in ["overspent", "lost", "refused_wrongly", "unanswered", "broken_chains", "revoked", "burnt", "leased"] {
        assert_eq!(rights_metric(name), 0, "{name}: {}", report["rights"]);
    }
    assert_eq!(rights_metric("images"), 12, "expected six images for each of two owners");
    assert_eq!(rights_metric("granted"), rights_metric("left") + rights_metric("spent"));
    assert!(rights_metric("spent") > 0 && rights_metric("refused") > 0, "{}", report["rights"]);
    let count = |name: &str| report["by_operation"][name]["count"].as_u64().unwrap();
    assert_eq!(
        (count("seal"), count("view"), count("refusal")),
        (12, rights_metric("spent"), rights_metric("refused"))
    );
    assert_eq!(count("seal") + count("view") + count("refusal"), 480);
    assert_eq!(
        report["verification"]["checked"],
        12 + rights_metric("spent"),
        "every released key should unseal its image"
    );
    assert_eq!(report["failures"][0]["was_coordinator"], true);
    let words = stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains("Views 12 images, ") && words.contains(" 0 overspent, 0 lost; "), "{stdout}");
    assert!(fs::read_to_string(sandbox.output_dir().join("report.html")).unwrap().contains("0 overspent, 0 lost"));
    sandbox.assert_cleaned_up();
}

/// Runs the demo in a shell that first executes `ulimit` with the given arguments.
fn run_with_ulimit(sandbox: &DemoSandbox, ulimit: &str, arguments: &str) -> Output {
    let demo = sandbox.demo_command(&arguments.split(' ').collect::<Vec<_>>());
    let script = format!("ulimit {ulimit} && exec \"$0\" \"$@\"");
    let shell = Program::at("sh", &sandbox.directory).args(["-c", &script]).args(demo.command_line());
    shell.env("TMPDIR", sandbox.directory.path().join("tmp")).output()
}

#[test]
fn thousand_clients_have_thousand_jobs_at_the_node() {
    // Beside other tests, a debug build may need longer than one job to open all connections.
    let _exclusive = testkit::HOST_LOCK.blocking_write();
    let sandbox = DemoSandbox::new();
    // Each job takes so long that all of them arrive before the first one completes.
    let arguments = "--clients 1000 --requests 1 --nodes 1 --workers 500 --delay 6s --failures none --verify none";
    let output = run_with_ulimit(&sandbox, "-Sn 256", arguments);
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let report = sandbox.report();
    assert_eq!(report["generator_limits"], serde_json::json!([]));
    assert_eq!(report["nodes"][0]["jobs_refused"], 0);
    assert!(report["nodes"][0]["load_max"].as_f64() > Some(1.9), "expected 2 jobs per worker: {}", report["nodes"]);
}

#[test]
fn low_open_file_limit_is_rejected_or_reported() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    let output = run_with_ulimit(&sandbox, "-n 200", "--clients 1000");
    let text = combined_output(&output);
    assert!(output.status.code() == Some(2) && text.contains("the limit is 200\nhint: "), "{text}");
    assert!(!sandbox.output_dir().exists());

    let output =
        run_with_ulimit(&sandbox, "-n 200", "--rate 200 --duration 2s --workers 20 --delay 900 --failures none");
    let report = sandbox.report();
    assert_eq!(report["generator_limits"][0]["name"], "in_flight", "{}", combined_output(&output));
    assert_eq!(find_violation(&report_schema(), &report), None);
}

#[test]
fn unwritable_csv_fails_the_run_but_keeps_the_report() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    fs::create_dir(sandbox.output_dir()).unwrap();
    #[cfg(unix)]
    std::os::unix::fs::symlink("/dev/full", sandbox.output_dir().join("requests.csv")).unwrap();
    let output = sandbox.demo_command(&["--clients", "2", "--duration", "3s", "--fail-for", "700ms"]).output();
    let text = combined_output(&output);
    assert!(output.status.code() == Some(1) && text.contains("requests.csv is incomplete: "), "{text}");
    let report = sandbox.report();
    let failure = &report["failures"][0];
    let seconds = failure["until_s"].as_f64().unwrap() - failure["from_s"].as_f64().unwrap();
    assert!(failure["was_coordinator"] == true && seconds >= 0.6, "{failure}");
    let periods = report["periods"].as_array().unwrap();
    let responses: u64 = periods.iter().map(|period| period["answers"].as_u64().unwrap()).sum();
    assert!(Some(responses) >= report["totals"]["successful"].as_u64(), "{periods:?}");
}
