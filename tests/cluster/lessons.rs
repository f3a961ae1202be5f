//! Tests of the `demo lesson` command.

use testkit::demo::{DemoSandbox, combined_output};

/// The election walkthrough page is self-contained and needs no running node.
#[test]
fn inside_lesson_writes_self_contained_page() {
    let sandbox = DemoSandbox::new();
    let output = sandbox.base_command(&["lesson", "inside"]).output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let page = std::fs::read_to_string(stdout.lines().last().unwrap()).unwrap();
    assert!(page.contains("RequestVote: term 2") && !page.contains("src="), "{stdout}");
    assert!(page.contains("at least as up to date") && !page.contains("shorter log"), "wrong voting rule");
}

/// Without a terminal, the command lists the lessons instead of prompting, and starts no nodes.
#[test]
fn lessons_are_listed_without_terminal() {
    let sandbox = DemoSandbox::new();
    let output = sandbox.base_command(&["lesson"]).output();
    assert_eq!(output.status.code(), Some(2), "{}", combined_output(&output));
    let stdout = String::from_utf8(output.stdout).unwrap();
    for lesson in ["election", "log", "crash", "partition", "integration", "all", "inside"] {
        assert!(stdout.contains(&format!("demo lesson {lesson} ")), "{lesson} not found in\n{stdout}");
    }
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.starts_with("error: ") && stderr.contains("\nhint: "), "{stderr}");
    assert!(!sandbox.output_dir().exists());
}
