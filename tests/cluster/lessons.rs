//! Tests of the `demo lesson` command.

use testkit::demo::{Place, told};

/// The election walkthrough page is self-contained and needs no running node.
#[test]
fn a_page_with_an_election_is_written() {
    let place = Place::new();
    let output = place.program(&["lesson", "inside"]).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", told(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    let page = std::fs::read_to_string(text.lines().last().unwrap()).unwrap();
    assert!(page.contains("Do I get your vote in term 2?") && !page.contains("src="), "{text}");
}

/// Without a terminal, the command lists the lessons instead of prompting, and starts no nodes.
#[test]
fn without_a_terminal_the_lessons_are_listed() {
    let place = Place::new();
    let output = place.program(&["lesson"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{}", told(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    for lesson in ["election", "log", "crash", "partition", "integration", "all", "inside"] {
        assert!(text.contains(&format!("demo lesson {lesson} ")), "{lesson} is missing in\n{text}");
    }
    assert!(!place.out().exists());
}
