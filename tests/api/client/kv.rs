//! Tests the options of the key-value commands, and the log entries that they produce.

use image_cloud_base::time::unix_millis;
use serde_json::Value;
use testkit::program::CommandOutcome;
use testkit::{TestCluster, wait_for};

use super::cli::run_against;
use super::fake_node::FakeNode;

fn run(cluster: &TestCluster, line: &str) -> CommandOutcome {
    cluster.client_command(line).run()
}

fn run_json(cluster: &TestCluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -o json")).expect_success()).unwrap()
}

#[test]
fn reads_go_to_the_chosen_node_and_are_stale_only_on_request() {
    for line in ["get session --node 2", "get session --node 2 --stale", "list --node 2", "list --node 2 --stale"] {
        let nodes = [1, 2].map(FakeNode::start);
        nodes[1].configure(|script| script.coordinator = Some((4, 1)));
        let (code, _, stderr) = run_against(&nodes.each_ref(), line).into_parts();
        assert!(code == 0 && stderr.contains("node 2 responded (coordinator: node 1, term 4)"), "{line}: {stderr}");
        assert!(nodes[0].received().kv_queries.is_empty(), "{line}");
        assert_eq!(nodes[1].received().kv_queries[0].contains("stale=true"), line.contains("--stale"), "{line}");
    }
}

#[test]
fn raw_value_has_no_trailing_newline() {
    let node = FakeNode::start(1);
    assert_eq!(run_against(&[&node], "get session").expect_success(), "alice\n");
    assert_eq!(run_against(&[&node], "get session --raw").expect_success(), "alice");
}

/// The steps share one node, and each builds on the revisions of the previous ones.
#[tokio::test(flavor = "multi_thread")]
async fn options_take_effect_in_the_store() {
    let cluster = TestCluster::single("").await;
    check_conditional_writes(&cluster);
    check_retry_is_applied_once(&cluster);
    check_expiry(&cluster);
    check_watch_replays_changes(&cluster).await;
    check_log_selects_entries(&cluster).await;
    check_value_from_stdin_and_its_revisions(&cluster);
}

fn check_conditional_writes(cluster: &TestCluster) {
    assert_eq!(run_json(cluster, "set app/color blue --if-absent")["revision"], 1);
    run(cluster, "cas app/color --revision 2 green").expect_failure(1, "compare failed");
    run(cluster, "cas app/color --revision 1 green --node 9").expect_failure(3, "unknown node 9");
    let stderr = run(cluster, "cas app/color --revision 1 red --node 1").stderr;
    assert!(stderr.contains("node 1 responded") && stderr.contains("swapped in revision 2,"), "{stderr}");
}

fn check_retry_is_applied_once(cluster: &TestCluster) {
    let increment = format!("incr visits --floor 1 --request-id {}", "07".repeat(16));
    assert_eq!(run(cluster, &increment).expect_success(), "1\n");
    assert_eq!(run_json(cluster, &increment)["results"][0]["sum"], 1);
}

fn check_expiry(cluster: &TestCluster) {
    run(cluster, "set app/session alice --expires 1h").expect_success();
    let items = run_json(cluster, "list app/");
    let [color, session] = &items.as_array().unwrap()[..] else { panic!("{items}") };
    assert!(color["expires_unix_ms"].is_null(), "{color}");
    let minutes_left = session["expires_unix_ms"].as_u64().unwrap().saturating_sub(unix_millis()) / 60_000;
    assert!((50..70).contains(&minutes_left), "{minutes_left}");
}

async fn check_watch_replays_changes(cluster: &TestCluster) {
    let table = cluster.client_command("watch app/ --after 1").spawn();
    table.stdout_line("app/session").await;
    assert_eq!(table.stdout(), "       2  set   app/color = red\n       4  set   app/session = alice\n");
    let json = cluster.client_command("watch --after 2 -o json").spawn();
    let first: Value = serde_json::from_str(&json.stdout_line("").await).unwrap();
    assert_eq!(first["key"], "visits");
}

async fn check_log_selects_entries(cluster: &TestCluster) {
    const CLOCK_ENTRY: &str = "ledger time advanced";
    // The coordinator expires this key with an entry that only advances the clock.
    let watch = cluster.client_command("watch brief --after 4").spawn();
    run(cluster, "set brief x --expires 1ms").expect_success();
    watch.stdout_line("gone  brief").await;
    wait_for("the clock entry is listed", async || cluster.run_client("log --all").await.1.find(CLOCK_ENTRY)).await;
    let log = run_json(cluster, "log --last 2");
    assert_eq!(log["entries"].as_array().unwrap().len(), 2, "{log}");
    assert!(!log.to_string().contains(CLOCK_ENTRY), "{log}");
}

/// `visits` was created in revision 3, so its revisions and its version all differ after this write.
fn check_value_from_stdin_and_its_revisions(cluster: &TestCluster) {
    let stdout = cluster.client_command("set visits - -o json").input("many\n").run().expect_success();
    let written: Value = serde_json::from_str(&stdout).unwrap();
    let item = run_json(cluster, "get visits");
    assert_eq!(item["value"], "many\n");
    assert_eq!(item["create_revision"], 3);
    assert_eq!(item["mod_revision"], written["revision"]);
    assert_eq!(item["version"], 2);
}
