//! Browser tests of `client dashboard` under node and network faults.

use std::process::Stdio;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::now;
use testkit::demo::Place;
use testkit::web::ServedPage;
use testkit::{PATIENT, TestCluster};
use thirtyfour::prelude::*;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::Browser;

/// The dashboard should update within two seconds. Allow three times that for a loaded machine, which also slows the
/// browser.
const SOON: Duration = Duration::from_secs(6);

async fn serve_dashboard(cluster: &TestCluster, arguments: &str) -> ServedPage {
    ServedPage::start(cluster.client_command(&format!("dashboard --port 0 {arguments}"))).await
}

/// Waits for `text` and asserts that it appeared within `SOON`.
async fn shows_soon(browser: &Browser, css: &str, text: &str) {
    let began = now();
    browser.shows(css, text).await;
    let took = now().since(began);
    assert!(took < SOON, "{css} showed {text:?} after {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_is_named_and_why_it_won_and_all_nodes_may_go_and_come_back() {
    let _shared = testkit::MACHINE.read().await;
    let browser = Browser::start().await;
    // A slow start must not trip the dead-man switch: Raft's own timer would then race the Bully election that the page
    // should show.
    let mut cluster = TestCluster::start(3, &format!("{PATIENT}dead_man_ms = 20000\n")).await;
    let first = cluster.settled().await;
    let page = serve_dashboard(&cluster, "").await;
    browser.goto(&page.address).await.unwrap();
    browser.shows("h1", &format!("Node {} leads since term {}, because", first.node, first.term)).await;
    browser.shows("#verdicts", "Writes work").await;
    assert!(!browser.find(By::Id("controls")).await.unwrap().is_displayed().await.unwrap(), "it only shows");
    browser.photograph("live").await;

    cluster.kill(first.node.0);
    let second = cluster.settled_after(first.term.0).await;
    shows_soon(&browser, "h1", &format!("Node {} leads since term {}, because", second.node, second.term)).await;
    browser.shows("#details", "called the election").await;
    browser.shows("#nodes", "no answer").await;
    browser.photograph("live-killed").await;

    for id in cluster.running() {
        cluster.kill(id);
    }
    shows_soon(&browser, "h1", "No node answers").await;
    browser.shows("#age", "No node has answered for").await;
    browser.photograph("live-all-dead").await;
    (1..=3).for_each(|id| cluster.spawn(id));
    let third = cluster.settled_after(second.term.0).await;
    shows_soon(&browser, "h1", &format!("Node {} leads since term {}", third.node, third.term)).await;
    browser.shows("#age", "Live").await;
    assert_eq!(browser.requests_elsewhere(&page.address).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_of_a_partition_are_seen_and_which_one_counts() {
    let _shared = testkit::MACHINE.read().await;
    let browser = Browser::start().await;
    let cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let page = serve_dashboard(&cluster, "--control").await;
    browser.goto(&page.address).await.unwrap();
    browser.shows("h1", &format!("Node {} leads", first.node)).await;
    assert!(browser.find(By::Id("kill")).await.is_err(), "nobody here has the processes of these nodes");
    browser.find(By::Id("cut_off")).await.unwrap().send_keys(Key::Enter + "").await.unwrap();
    browser.shows("#said", &format!("node {} is cut off", first.node)).await;
    browser.shows("#details", &format!("node {} is cut off and commits nothing", first.node)).await;
    browser.shows("#nodes", "old leader, commits nothing").await;
    browser.shows("#verdicts", "Writes work – 2 of 3 nodes agree").await;
    browser.photograph("live-parted").await;

    // Partitioning one more node would lose the quorum.
    browser.find(By::Id("cut_off")).await.unwrap().click().await.unwrap();
    browser.shows("dialog", "there is no majority").await;
    browser.press(Key::Enter + "").await;
    browser.find(By::Id("heal")).await.unwrap().click().await.unwrap();
    browser.shows("#events", "All links work again").await;
    browser.shows("#verdicts", "Writes work – 3 of 3 nodes agree").await;
}

/// A lesson advances only when the user clicks to continue.
#[tokio::test(flavor = "multi_thread")]
async fn a_lesson_waits_for_its_reader() {
    let _shared = testkit::MACHINE.read().await;
    let browser = Browser::start().await;
    let place = Place::new();
    let mut lesson = Command::from(place.program(&["lesson", "election", "--page"]));
    let mut lesson = lesson.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(lesson.stdout.take().unwrap()).lines();
    let address = loop {
        let line = lines.next_line().await.unwrap().unwrap();
        if line.starts_with("http://") {
            break line;
        }
    };
    browser.goto(&address).await.unwrap();
    browser.shows("#lesson-title", "Lesson election: a failed coordinator is replaced").await;
    browser.shows("#steps", "Who leads, and why").await;
    browser.shows("h1", "leads since term").await;
    assert_eq!(browser.find(By::Id("outcome")).await.unwrap().text().await.unwrap(), "");
    let press = async |button: &str| {
        // The button is debounced for one second, so wait until it is ready.
        browser.shows("#go-on:not([aria-busy])", button).await.click().await.unwrap();
    };
    press("Do it").await;
    browser.shows("#outcome", "Step 1: the promise is kept").await;
    browser.shows("#steps", "The coordinator fails").await;
    press("Do it").await;
    browser.shows("#outcome", "Step 2: the promise is kept").await;
    browser.photograph("live-lesson").await;
    for step in 3..=4 {
        press("Do it").await;
        browser.shows("#outcome", &format!("Step {step}: the promise is kept")).await;
    }
    press("End").await;
    while lines.next_line().await.unwrap().is_some() {}
    assert!(lesson.wait().await.unwrap().success());
    place.assert_nothing_is_left();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_run_is_played_and_a_damaged_one_named() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::start(3, PATIENT).await;
    let leader = cluster.settled().await;
    let run = cluster.directory().join("run");
    let arguments = format!("dashboard {}", run.display());
    assert_eq!(cluster.client(&arguments).await.0, 3);
    std::fs::create_dir(&run).unwrap();
    let mut events = Vec::new();
    for id in 1..=3 {
        events.extend(cluster.events(id).await);
    }
    let began = events.iter().map(|event| event.at_unix_ms).max().unwrap();
    let second = serde_json::json!({ "t": 0, "completed": 7, "failed": 0, "by_node": { "1": 7 }, "p50": 3.5, "p99": 9.0, "max": 9.0 });
    let nodes: Vec<_> = (1..=3).map(|id| serde_json::json!({ "node": NodeId(id) })).collect();
    let report = |version| {
        let run = serde_json::json!({ "id": "a-run", "started_unix_ms": began });
        serde_json::json!({ "schema_version": version, "run": run, "nodes": nodes, "timeline": [second] }).to_string()
    };
    let lines: Vec<String> = events.iter().map(|event| serde_json::to_string(event).unwrap()).collect();
    let write = |name: &str, text: String| std::fs::write(run.join(name), text).unwrap();
    write("events.jsonl", lines.join("\n"));
    for (damaged, named) in [(report(99), "the format 99"), ("{".to_owned(), "report.json is damaged")] {
        write("report.json", damaged);
        let (code, _, stderr) = cluster.client(&arguments).await;
        assert!(code == 6 && stderr.contains(named), "{code}: {stderr}");
    }
    write("report.json", report(1));
    write("events.jsonl", lines.join("\n") + "\n{");
    let (code, _, stderr) = cluster.client(&arguments).await;
    assert!(code == 6 && stderr.contains(&format!("line {}", lines.len() + 1)), "{code}: {stderr}");

    write("events.jsonl", lines.join("\n"));
    let browser = Browser::start().await;
    let page = serve_dashboard(&cluster, run.to_str().unwrap()).await;
    browser.goto(&page.address).await.unwrap();
    browser.shows("#age", "Recorded run a-run").await;
    browser.shows("h1", &format!("Node {} leads since term {}, because", leader.node, leader.term)).await;
    browser.shows("#rate-title", "Answers a second: 7").await;
    browser.photograph("live-recorded").await;
}
