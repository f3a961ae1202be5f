//! Runs a `demo lesson` that fails.

use testkit::demo::{DemoSandbox, combined_output};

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
