//! The `cloud-node` commands and flags that inspect a node's data, or bring a cluster back from it.

use std::fs;

use testkit::node_runner::{cloud_node, wait_until_ready};
use testkit::program::Program;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn log_shows_the_last_entries_and_clock_entries_only_on_request() {
    let cluster = TestCluster::single("").await;
    let log = |flags: &str| Program::new("cloud-node log data/node-1", cluster.directory()).words(flags).run().stdout;
    // The expiry needs an entry that advances the clock.
    cluster.run_client_ok("set color red --expires 1ms").await;
    wait_for("the clock advances", async || log("--all").contains("ledger time advanced").then_some(())).await;
    let table = log("");
    assert!(table.contains("voters set to") && !table.contains("ledger time advanced"), "{table}");

    let table = log("--last 2");
    let entries = table.lines().filter(|line| line.trim_start().starts_with(char::is_numeric));
    assert_eq!(entries.count(), 2, "{table}");
    assert!(table.contains("set color = red"), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_of_rescue_restore_and_reset_change_nothing() {
    let mut cluster = TestCluster::start(2, RELAXED_TIMINGS).await;
    cluster.run_client_ok("backup cluster.icb").await;
    cluster.kill(2);
    cluster.wipe(2);
    let running = format!("node 1 is running at {}", cluster.url(1));
    cluster.command("cloud-node restore cluster.icb 2").run().expect_failure(1, &running);
    cluster.kill(1);
    // From here on, only `--secrets` leads to the keys.
    fs::rename(cluster.directory().join("data/cluster"), cluster.home().join("saved")).unwrap();

    cluster.command("cloud-node rescue 1 --secrets saved").run().expect_failure(2, "--yes");
    let output = cluster.command("cloud-node rescue 1 --secrets saved --yes").run().expect_success();
    assert!(output.contains("--secrets node-1") && output.contains("client members add 2 "), "{output}");
    cluster.command("cloud-node rescue 1 --secrets saved").run().expect_failure(1, "already the only member");

    for (command, expected_code, has_data) in [
        ("restore cluster.icb 2", 2, false),
        ("restore cluster.icb 2 --secrets saved --dry-run", 0, false),
        ("restore cluster.icb 2 --secrets saved", 0, true),
        ("reset all", 2, true),
        ("reset all --yes", 0, false),
    ] {
        let (code, output) = cloud_node(&cluster, &format!("{command} --data disk"));
        assert_eq!(code, expected_code, "{command}: {output}");
        assert_eq!(cluster.home().join("disk/node-2/raft").exists(), has_data, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(target_os = "macos", ignore = "needs more loopback addresses")]
async fn via_reunites_nodes_that_have_all_moved() {
    let mut cluster = TestCluster::start(2, "").await;
    cluster.kill(1);
    cluster.kill(2);

    let first = format!("127.0.0.2:{}", cluster.peer_address(1).port());
    let second = format!("127.0.0.3:{}", cluster.peer_address(2).port());
    cluster.spawn_with_args(2, &["--peer-listen", &second]);
    cluster.spawn_with_args(1, &["--peer-listen", &first, "--via", "127.0.0.3"]);
    wait_until_ready(&cluster).await;
}
