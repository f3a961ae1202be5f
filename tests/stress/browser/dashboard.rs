//! Browser tests of `client dashboard` under node and network faults.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use testkit::demo::DemoSandbox;
use testkit::local_pages::PageServerProcess;
use testkit::program::{Process, quote};
use testkit::{RELAXED_TIMINGS, TestCluster};
use thirtyfour::prelude::*;

use super::WebDriverBrowser;

/// The dashboard should update within two seconds. Allow three times that for a loaded machine, which also slows the
/// browser.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(6);

async fn serve_dashboard(cluster: &TestCluster, arguments: &str) -> PageServerProcess {
    PageServerProcess::start(cluster.client_command(&format!("dashboard --port 0 {arguments}"))).await
}

/// Waits for `text` and asserts that it appeared within `UPDATE_TIMEOUT`.
async fn assert_updates_promptly(browser: &WebDriverBrowser, selector: &str, text: &str) {
    let start = now();
    browser.wait_for_text(selector, text).await;
    let elapsed = now().since(start);
    assert!(elapsed < UPDATE_TIMEOUT, "{selector} took {elapsed:?} to show {text:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_tracks_failover_and_full_restart() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    // A slow start must not trip the dead-man switch: Raft's own timer would then race the Bully election that the page
    // should show.
    let mut cluster = TestCluster::start(3, &format!("{RELAXED_TIMINGS}dead_man_ms = 20000\n")).await;
    let first = cluster.wait_until_stable().await;
    let page = serve_dashboard(&cluster, "").await;
    browser.goto(&page.address).await.unwrap();
    browser
        .wait_for_text("h1", &format!("Node {} became coordinator in term {} because", first.node, first.term))
        .await;
    browser.wait_for_text("#verdicts", "Writes available").await;
    assert!(
        !browser.find(By::Id("controls")).await.unwrap().is_displayed().await.unwrap(),
        "the dashboard should be read-only without --control"
    );
    assert!(!browser.find(By::Id("add-load-1")).await.unwrap().is_displayed().await.unwrap());
    browser.save_screenshot("live").await;

    cluster.kill(first.node.0);
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_updates_promptly(
        &browser,
        "h1",
        &format!("Node {} became coordinator in term {} because", second.node, second.term),
    )
    .await;
    // On a busy machine, a leadership transfer may precede the kill, so the cause of the election varies.
    browser.wait_for_text("#details", "the election took").await;
    browser.wait_for_text("#nodes", "unreachable").await;
    browser.save_screenshot("live-killed").await;

    for id in cluster.running() {
        cluster.kill(id);
    }
    assert_updates_promptly(&browser, "h1", "No nodes are reachable").await;
    browser.wait_for_text("#age", "No node has responded for").await;
    browser.save_screenshot("live-all-dead").await;
    (1..=3).for_each(|id| cluster.spawn(id));
    let third = cluster.wait_until_stable_after(second.term.0).await;
    assert_updates_promptly(&browser, "h1", &format!("Node {} became coordinator in term {}", third.node, third.term))
        .await;
    browser.wait_for_text("#age", "Live").await;
    assert_eq!(browser.external_requests(&page.address).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_shows_both_sides_of_partition() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    let page = serve_dashboard(&cluster, "--control").await;
    browser.goto(&page.address).await.unwrap();
    browser.wait_for_text("h1", &format!("Node {} became coordinator", first.node)).await;
    assert!(
        browser.find(By::Id("kill")).await.is_err(),
        "the kill button should be absent for nodes that the dashboard does not manage"
    );
    browser.find(By::Id("cut_off")).await.unwrap().send_keys(Key::Enter + "").await.unwrap();
    browser.wait_for_text("#said", &format!("node {} is partitioned", first.node)).await;
    browser.wait_for_text("#details", &format!("node {} is partitioned and cannot accept writes", first.node)).await;
    browser.wait_for_text("#nodes", "stale leader, cannot commit").await;
    browser.wait_for_text("#verdicts", "Writes available – 2 of 3 nodes in the quorum").await;
    browser.save_screenshot("live-partitioned").await;

    // Partitioning one more node would lose the quorum.
    browser.find(By::Id("cut_off")).await.unwrap().click().await.unwrap();
    browser.wait_for_text("dialog", "will lose quorum").await;
    browser.press(Key::Enter + "").await;
    browser.find(By::Id("heal")).await.unwrap().click().await.unwrap();
    browser.wait_for_text("#events", "cleared its link faults").await;
    browser.wait_for_text("#verdicts", "Writes available – 3 of 3 nodes in the quorum").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_load_starts_the_transfer_countdown_until_healed() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let leader = cluster.wait_until_stable().await.node;
    let page = serve_dashboard(&cluster, "--control").await;
    browser.goto(&page.address).await.unwrap();
    // The button must survive the page's updates.
    let button = browser.wait_for_text(&format!("#add-load-{leader}"), "Add load").await;
    for total in ["includes 5.00", "includes 10.00"] {
        button.send_keys(Key::Enter + "").await.unwrap();
        browser.wait_for_text("#nodes .leader", total).await;
    }
    browser.wait_for_text("#transfer", &format!("Node {leader} transfers leadership to node")).await;
    browser.save_screenshot("live-loaded").await;
    assert!(browser.fits_viewport_width().await);
    browser.find(By::Id("heal")).await.unwrap().send_keys(Key::Enter + "").await.unwrap();
    browser.wait_for_text("#events", "added load cleared").await;
    assert!(browser.query(By::Css("#nodes .added")).not_exists().await.unwrap());
}

/// Starts a demo that runs until the result is dropped, and opens its page.
async fn open_live_page(browser: &WebDriverBrowser, sandbox: &DemoSandbox, arguments: &str) -> Process {
    let demo = sandbox.demo_command(&Vec::from_iter(arguments.split(' '))).arg("--keep-running").spawn();
    let line = demo.stderr_line("live page: ").await;
    browser.goto(line.trim_start_matches("live page: ")).await.unwrap();
    demo
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_demo_renews_its_loads_after_the_user_has_cleared_them() {
    let _shared = testkit::HOST_LOCK.read().await;
    let (browser, sandbox) = (WebDriverBrowser::start().await, DemoSandbox::new());
    let _demo = open_live_page(&browser, &sandbox, "--clients 1 --requests 1 --failures none").await;
    browser.wait_for_text("#nodes", "includes 0.20 added").await;
    for (button, load) in [("add-load-2", "includes 5.20 added"), ("heal", "includes 0.20 added")] {
        browser.find(By::Id(button)).await.unwrap().send_keys(Key::Enter + "").await.unwrap();
        browser.wait_for_text("#nodes", load).await;
    }
}

/// What a 1366 × 768 screen leaves below the browser's tabs, address and bookmarks (120 px), and above a taskbar (48 px).
const LAPTOP_VIEWPORT: (u32, u32) = (1366, 600);

#[tokio::test(flavor = "multi_thread")]
async fn laptop_shows_kill_the_nodes_and_the_election_together() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let sandbox = DemoSandbox::new();
    let (width, height) = LAPTOP_VIEWPORT;
    let _demo = open_live_page(&browser, &sandbox, "--clients 1 --requests 1 --failures none").await;
    browser.set_viewport(width, height).await;
    let area = async |selector: &str| browser.find(By::Css(selector)).await.unwrap().rect().await.unwrap();
    let assert_all_visible = async || {
        for selector in ["#kill", "#nodes", "h1", "#details", "#said"] {
            let area = area(selector).await;
            assert!(area.y + area.height <= f64::from(height), "{selector}: {area:?}");
        }
        assert!(browser.fits_viewport_width().await);
    };
    browser.wait_for_text("#nodes .leader", "added").await;
    assert_all_visible().await;
    let totals = area("#totals").await;
    assert!(totals.y + totals.height <= area("#age").await.y, "final results must not appear under \"Live\"");

    browser.find(By::Id("kill")).await.unwrap().click().await.unwrap();
    browser.wait_for_text("#nodes", "unreachable").await;
    browser.wait_for_text("#details", "Loads then").await;
    browser.save_screenshot("live-laptop").await;
    assert_all_visible().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn buttons_name_the_node_that_they_did_not_reach() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let follower = cluster.wait_until_stable().await.node.0 % 3 + 1;
    let page = serve_dashboard(&cluster, "--control").await;
    browser.goto(&page.address).await.unwrap();
    let press = async |id: &str| browser.find(By::Id(id)).await.unwrap().send_keys(Key::Enter + "").await.unwrap();
    cluster.kill(follower);
    browser.wait_for_text("#verdicts", "2 of 3 nodes in the quorum").await;
    press("slow").await;
    browser.wait_for_text("#said", &format!("links to node {follower}, which did not respond")).await;
    press("heal").await;
    browser.wait_for_text("#said", &format!("Failed: node {follower} did not respond")).await;

    cluster.spawn(follower);
    cluster.wait_until_stable().await;
    browser.wait_for_text("#events", &format!("Node {follower} synced")).await;
    press("heal").await;
    browser.wait_for_text("#said", "Done: cleared all link faults").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn low_rate_is_steady_and_a_stall_shows_immediately() {
    const SMOOTH_SCRIPT: &str = "const samples = arguments[0].map((rate, index) => ({ at: 500 * index, rate }));
        return import('/rates.js').then(({ rateAt }) => samples.map(({ at }) => rateAt(samples, at).rate));";
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let cluster = TestCluster::single("").await;
    let page = serve_dashboard(&cluster, "").await;
    browser.goto(&page.address).await.unwrap();
    let smooth = async |counts: Vec<u32>| -> Vec<f64> {
        browser.execute(SMOOTH_SCRIPT, vec![counts.into()]).await.unwrap().convert().unwrap()
    };
    for interval_ms in [130, 420, 900, 1100, 1550, 3000] {
        let count_in_second = |frame: u32| (500 * frame + 1000) / interval_ms - 500 * frame / interval_ms;
        let rates = smooth((0..120).map(count_in_second).collect()).await;
        let expected = 1000.0 / f64::from(interval_ms);
        assert!(rates[20..].iter().all(|rate| (rate / expected - 1.0).abs() < 0.1), "{expected}: {rates:?}");
    }
    assert_eq!(smooth(vec![200, 3, 0, 0, 250]).await, [200.0, 3.0, 0.0, 0.0, 250.0]);
}

/// The demo's live page and its report both show the report's numbers and their charts on the first screen.
#[tokio::test(flavor = "multi_thread")]
async fn live_page_and_report_lead_with_the_same_numbers() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let sandbox = DemoSandbox::new();
    let _demo = open_live_page(&browser, &sandbox, "--clients 4 --duration 4s").await;
    browser.wait_for_text("#latency-title", "p95").await;
    browser.wait_for_text("#results", "Finished run").await;
    browser.wait_for_text("#story", "demo --op label").await;
    let live_numbers = browser.wait_for_text("#totals", "P95 latency").await.text().await.unwrap();
    assert_first_screen_shows(&browser, "#latency", "live-demo").await;

    testkit::demo::wait_for("the report is written", || sandbox.output_dir().join("report.json").exists());
    browser.goto(format!("file://{}", sandbox.output_dir().join("report.html").display())).await.unwrap();
    assert_eq!(browser.wait_for_text(".tiles", "P95 latency").await.text().await.unwrap(), live_numbers);
    assert_first_screen_shows(&browser, ".overview figure", "report").await;
}

/// Asserts that the page fits a phone's width, and that a laptop shows `selector` without scrolling.
async fn assert_first_screen_shows(browser: &WebDriverBrowser, selector: &str, screenshot: &str) {
    browser.set_viewport(360, 640).await;
    browser.save_screenshot(&format!("{screenshot}-360")).await;
    assert!(browser.fits_viewport_width().await, "{screenshot} scrolls sideways");
    browser.set_viewport(1280, 800).await;
    browser.save_screenshot(&format!("{screenshot}-1280")).await;
    let area = browser.find(By::Css(selector)).await.unwrap().rect().await.unwrap();
    assert!(area.height > 100.0 && area.y + area.height <= 800.0, "{selector}: {area:?}");
}

/// A lesson advances only when the user clicks to continue.
#[tokio::test(flavor = "multi_thread")]
async fn lesson_waits_for_user_input() {
    // A lesson gives five nodes 10 s to elect a coordinator, which is too short while the other browsers start.
    let _exclusive = testkit::HOST_LOCK.write().await;
    let browser = WebDriverBrowser::start().await;
    let sandbox = DemoSandbox::new();
    let lesson = sandbox.base_command(&["lesson", "election", "--page"]).spawn();
    let address = lesson.stdout_line("http://").await;
    browser.goto(&address).await.unwrap();
    browser.wait_for_text("#lesson-title", "Lesson election: failover elects at most one coordinator").await;
    browser.wait_for_text("#steps", "The first election").await;
    browser.wait_for_text("h1", "became coordinator in term").await;
    assert_eq!(browser.find(By::Id("outcome")).await.unwrap().text().await.unwrap(), "");
    let press = async |button: &str| {
        // The button is debounced for one second, so wait until it is ready.
        browser.wait_for_text("#go-on:not([aria-busy])", button).await.click().await.unwrap();
    };
    press("Run step").await;
    browser.wait_for_text("#outcome", "Step 1: PASS").await;
    browser.wait_for_text("#steps", "Fail the coordinator").await;
    press("Run step").await;
    browser.wait_for_text("#outcome", "Step 2: PASS").await;
    browser.save_screenshot("live-lesson").await;
    for step in 3..=4 {
        press("Run step").await;
        browser.wait_for_text("#outcome", &format!("Step {step}: PASS")).await;
    }
    press("End").await;
    assert!(lesson.wait_async().await.status.success());
    sandbox.assert_cleaned_up();
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_replays_valid_run_and_rejects_corrupt_run() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let leader = cluster.wait_until_stable().await;
    let run_dir = cluster.directory().join("run");
    let arguments = format!("dashboard {}", quote(&run_dir));
    assert_eq!(cluster.run_client(&arguments).await.0, 3);
    std::fs::create_dir(&run_dir).unwrap();
    let mut events = Vec::new();
    for id in 1..=3 {
        events.extend(cluster.events(id).await);
    }
    let started_unix_ms = events.iter().map(|event| event.at_unix_ms).max().unwrap();
    let sample = serde_json::json!({ "t": 0, "completed": 7, "failed": 0, "by_node": { "1": 7 }, "p50": 3.5, "p95": 8.0, "p99": 9.0, "max": 9.0 });
    let nodes: Vec<_> = (1..=3).map(|id| serde_json::json!({ "node": NodeId(id) })).collect();
    let report = |version| {
        let run = serde_json::json!({ "id": "a-run", "started_unix_ms": started_unix_ms });
        let metrics = serde_json::json!({ "success_rate": 1, "requests_per_sec": 7 });
        let report = serde_json::json!({
            "schema_version": version, "run": run, "metrics": metrics, "totals": { "requests": 7 }, "nodes": nodes,
            "timeline": [sample],
        });
        report.to_string()
    };
    let lines: Vec<String> = events.iter().map(|event| serde_json::to_string(event).unwrap()).collect();
    let write = |name: &str, text: String| std::fs::write(run_dir.join(name), text).unwrap();
    write("events.jsonl", lines.join("\n"));
    for (contents, expected) in [(report(99), "schema version 99"), ("{".to_owned(), "report.json is corrupt")] {
        write("report.json", contents);
        let (code, _, stderr) = cluster.run_client(&arguments).await;
        assert!(code == 6 && stderr.contains(expected), "{code}: {stderr}");
    }
    write("report.json", report(1));
    write("events.jsonl", lines.join("\n") + "\n{");
    let (code, _, stderr) = cluster.run_client(&arguments).await;
    assert!(code == 6 && stderr.contains(&format!("line {}", lines.len() + 1)), "{code}: {stderr}");

    write("events.jsonl", lines.join("\n"));
    let browser = WebDriverBrowser::start().await;
    let page = serve_dashboard(&cluster, &quote(&run_dir)).await;
    browser.goto(&page.address).await.unwrap();
    browser.wait_for_text("#age", "Recorded run a-run").await;
    browser
        .wait_for_text("h1", &format!("Node {} became coordinator in term {} because", leader.node, leader.term))
        .await;
    browser.wait_for_text("#rate-title", "Throughput: 7.0 req/s (10 s average)").await;
    browser.wait_for_text("#latency-title", "p95 8 ms").await;
    browser.save_screenshot("live-recorded").await;
}
