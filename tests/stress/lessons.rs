//! Runs every `demo lesson` end to end.

use testkit::demo::{Place, told};

/// All lessons pass on a healthy cluster. Each step prints what to watch for, the equivalent manual command and the
/// result, within 80 columns.
#[test]
fn every_promise_is_kept() {
    // The lessons use the default timeouts, which a node can miss if other clusters share the machine.
    let _exclusive = testkit::MACHINE.blocking_write();
    let place = Place::new();
    let output = place.program(&["lesson", "all"]).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", told(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.ends_with("\n5 of 5 promises kept\n") && !text.contains("BROKEN"), "{text}");
    let count = |label: &str| text.lines().filter(|line| line.starts_with(&format!("   {label} "))).count();
    let steps = count("watch for");
    assert!((15..=25).contains(&steps) && ["by hand", "KEPT"].map(count) == [steps; 2], "{text}");
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    place.assert_nothing_is_left();
}

/// The checks can fail: with two nodes killed beforehand, losing a third breaks the quorum, and the lesson reports the
/// failure.
#[test]
fn a_broken_promise_is_told_with_what_was_seen() {
    let _shared = testkit::MACHINE.blocking_read();
    let place = Place::new();
    let output = place.program(&["lesson", "crash", "--sabotage"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", told(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    let (_, broken) = text.split_once("BROKEN").unwrap_or_else(|| panic!("nothing is broken in\n{text}"));
    for part in ["of 100 values were acknowledged", "quorum", "logs are in", "0 of 1 promises kept"] {
        assert!(broken.replace("\n              ", " ").contains(part), "{part} is missing in\n{text}");
    }
    place.assert_nothing_is_left();
}
