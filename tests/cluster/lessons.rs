//! Tests of the `demo lesson` command.

use serde_json::Value;
use testkit::demo::{DemoSandbox, combined_output};
use testkit::program::Program;
use testkit::wait_for;

/// Presses each button that the lesson's page shows, up to the last one. Returns their number.
async fn press_all_buttons(url: &str) -> usize {
    let (address, code) = url.split_once('#').unwrap();
    let http = testkit::http::client();
    let mut presses = 0;
    loop {
        let label = wait_for("the page shows a button", async || {
            let response = http.get(format!("{address}api/state")).header("x-code", code).send().await.unwrap();
            let state: Value = response.json().await.unwrap();
            state["go_on"].as_str().map(str::to_owned)
        })
        .await;
        let response = http.post(format!("{address}api/go-on")).header("x-code", code).send().await;
        presses += 1;
        // After the last button, the demo may exit before it responds.
        if label == "End" {
            return presses;
        }
        assert!(response.unwrap().status().is_success());
    }
}

/// All lessons pass on a healthy cluster. Each step prints the expected result, the equivalent manual command and the
/// verdict, within 80 columns.
#[tokio::test(flavor = "multi_thread")]
async fn all_lessons_pass_at_the_pace_of_the_page() {
    let sandbox = DemoSandbox::new();
    let demo = sandbox.base_command(&["lesson", "all", "--page"]).spawn();
    let find_url = async || demo.stdout().lines().find(|line| line.starts_with("http://")).map(str::to_owned);
    let url = wait_for("the page's URL is printed", find_url).await;
    let presses = press_all_buttons(&url).await;
    let output = demo.wait();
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
    for figures in [
        "with values from 1 to 50",
        "50 increments, 50 distinct values",
        "All 100 writes were acknowledged",
        "has 200 of 200 values",
        "has 1 of 2 views left",
        "has 3 of 3 keys",
    ] {
        assert!(words.contains(figures), "{figures:?} not found in\n{stdout}");
    }
    // To see the denial, the reader must repeat the view as the user whose quota the earlier commands spent.
    let viewers: Vec<&str> = stdout
        .lines()
        .filter(|line| line.contains("client view "))
        .filter_map(|line| line.split_whitespace().skip_while(|word| *word != "--user").nth(1))
        .collect();
    assert!(words.contains("--to bob=2"), "{stdout}");
    assert_eq!(viewers, ["bob"; 3], "{stdout}");
    // A URL or a long PowerShell command stays on one line, so that it can be pasted.
    let is_unbreakable = |line: &str| line == url || line.contains("Start-Process") || line.contains("Stop-Process");
    assert!(stdout.lines().all(|line| is_unbreakable(line) || line.chars().count() <= 80), "{stdout}");
    assert_eq!(presses, steps + 5, "the page should start each step and end each lesson");
    sandbox.assert_cleaned_up();
}

/// The checks can fail: with two nodes killed beforehand, losing a third breaks the quorum, and the lesson reports the
/// failure.
#[test]
fn failed_check_is_reported_with_details() {
    let sandbox = DemoSandbox::new();
    let output = sandbox.base_command(&["lesson", "crash", "--sabotage"]).output();
    assert_eq!(output.status.code(), Some(1), "{}", combined_output(&output));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let (_, failure_details) = stdout.split_once("FAIL").unwrap_or_else(|| panic!("no failed check in\n{stdout}"));
    for expected in ["of 100 writes were acknowledged", "logs are in", "0 of 1 lessons passed"] {
        assert!(
            failure_details.replace("\n              ", " ").contains(expected),
            "{expected} not found in\n{stdout}"
        );
    }
    sandbox.assert_cleaned_up();
}

#[test]
fn lesson_and_tour_tell_an_unavailable_cluster_from_other_failures() {
    let sandbox = DemoSandbox::new();
    // No directory can be created inside a file.
    let file = sandbox.directory.path().join("pictures").join("1.png");
    let temp_variable = if cfg!(windows) { "TMP" } else { "TMPDIR" };
    for command in ["demo lesson crash", "demo tour"] {
        let demo = || Program::new(command, &sandbox.directory).arg("--out");
        demo().arg("out").env(temp_variable, &file).run().expect_failure(4, "cannot start the nodes");
        demo().arg(&file).run().expect_failure(1, "cannot create the run directory");
    }
}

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

#[test]
#[cfg_attr(windows, ignore = "needs a pseudo-terminal")]
fn menu_prompts_until_the_user_quits() {
    let sandbox = DemoSandbox::new();
    let terminal = sandbox.base_command(&["lesson"]).in_terminal();
    let screen = terminal.input("\n6\ninside\n Q \n").run().expect_success();
    for (text, count) in [("3  demo lesson crash", 1), ("q to quit", 4), ("unknown lesson", 1), ("lessons passed", 0)] {
        assert_eq!(screen.matches(text).count(), count, "{text:?} in\n{screen}");
    }
    assert!(sandbox.output_dir().join("inside.html").exists());
}
