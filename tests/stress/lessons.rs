//! Runs every `demo lesson` end to end.

use testkit::demo::{DemoSandbox, combined_output};

/// All lessons pass on a healthy cluster. Each step prints the expected result, the equivalent manual command and the
/// verdict, within 80 columns.
#[test]
fn all_lessons_pass() {
    // The lessons use the default timeouts, which a node can miss if other clusters share the machine.
    let _exclusive = testkit::HOST_LOCK.blocking_write();
    let sandbox = DemoSandbox::new();
    let output = sandbox.base_command(&["lesson", "all"]).output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.ends_with("\n5 of 5 lessons passed\n") && !stdout.contains("FAIL"), "{stdout}");
    let count = |label: &str| stdout.lines().filter(|line| line.starts_with(&format!("   {label} "))).count();
    let steps = count("expected");
    assert!((15..=25).contains(&steps) && ["try it", "PASS"].map(count) == [steps; 2], "{stdout}");
    let words = stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    for term in ["follower", "candidate", "LoadQuery", "RequestVote", "AppendEntries", "at least as up to date"] {
        assert!(words.contains(term), "{term:?} not found in\n{stdout}");
    }
    assert!(stdout.lines().all(|line| line.chars().count() <= 80), "{stdout}");
    sandbox.assert_cleaned_up();
}

/// The checks can fail: with two nodes killed beforehand, losing a third breaks the quorum, and the lesson reports the
/// failure.
#[test]
fn failed_check_is_reported_with_details() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    let output = sandbox.base_command(&["lesson", "crash", "--sabotage"]).output();
    assert_eq!(output.status.code(), Some(1), "{}", combined_output(&output));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let (_, failure_details) = stdout.split_once("FAIL").unwrap_or_else(|| panic!("no failed check in\n{stdout}"));
    for expected in ["of 100 writes were acknowledged", "quorum", "logs are in", "0 of 1 lessons passed"] {
        assert!(
            failure_details.replace("\n              ", " ").contains(expected),
            "{expected} not found in\n{stdout}"
        );
    }
    sandbox.assert_cleaned_up();
}
