//! Tests of `cloud-node up` with restarts and crash loops, which wait for real timeouts.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::node_runner::{ClusterShutdownGuard, cloud_node, cloud_node_async, is_listening, pid};
use testkit::signals::{Signal, send_signal};
use testkit::{TestCluster, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_is_restarted_and_rolling_restart_fails_no_requests() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::configure(3, "");
    let _guard = ClusterShutdownGuard(&cluster);
    let (code, output) = cloud_node(&cluster, "up --detach");
    assert_eq!((code, output.matches(" ready on http://").count()), (0, 3), "{output}");
    assert_eq!(cloud_node(&cluster, "ready 2").0, 0);

    let (_, leader, _) = cluster.run_client("leader").await;
    let leader: u16 = leader.split(' ').nth(1).unwrap().parse().unwrap();
    let killed_pid = pid(&cluster, leader).unwrap();
    send_signal(killed_pid, Signal::KILL);
    cluster.run_client_ok("set color blue").await;
    wait_for("the killed node is restarted", async || pid(&cluster, leader).filter(|pid| *pid != killed_pid)).await;

    let (code, output) = cloud_node(&cluster, "down 2");
    assert_eq!((code, output.as_str()), (0, "node 2 stopped\n"));
    assert!(!is_listening(&cluster, 2) && is_listening(&cluster, 1) && cloud_node(&cluster, "ready 2").0 == 4);
    let (code, output) = cloud_node(&cluster, "up");
    assert!(
        code == 0 && output.contains("node 1 is already running") && output.contains("node 2 ready on"),
        "{output}"
    );

    let stop = Arc::new(AtomicBool::new(false));
    let writer = async {
        let mut writes = 0;
        while !stop.load(Ordering::Relaxed) {
            cluster.run_client_ok("incr visits").await;
            writes += 1;
        }
        writes
    };
    let restart = async {
        let (code, output) = cloud_node_async(&cluster, "restart all").await;
        stop.store(true, Ordering::Relaxed);
        assert_eq!((code, output.matches(" stopped").count()), (0, 3), "{output}");
    };
    let (writes, ()) = tokio::join!(writer, restart);
    let (_, visits, _) = cluster.run_client("get visits").await;
    assert_eq!(visits.trim(), writes.to_string());

    assert_eq!(cloud_node(&cluster, "down").0, 0);
    assert!((1..=3).all(|node| !is_listening(&cluster, node)));
    assert_eq!(cloud_node(&cluster, "down").0, 0, "stopping should be idempotent");
}

/// A node that fails to start is reported, and the others keep running.
#[tokio::test]
async fn broken_node_does_not_affect_others() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::configure(3, "");
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    cluster.run_client_ok("set color blue").await;
    assert_eq!(cloud_node(&cluster, "down").0, 0);

    let node_2_dir = cluster.directory().join("data/node-2");
    fs::write(node_2_dir.join("node.toml"), "nonsense").unwrap();
    let (code, output) = cloud_node(&cluster, "up --detach");
    assert!(
        code == 4 && output.contains("node 2 failed to start; last log lines:") && output.contains("is damaged"),
        "{output}"
    );
    cluster.run_client_ok("get color").await;

    fs::remove_dir_all(node_2_dir).unwrap();
    let (code, output) = cloud_node(&cluster, "up");
    assert!(code == 4 && output.contains("client members replace 2"), "{output}");
    let address = cluster.http_address(2);
    let peer = cluster.peer_address(2);
    cluster.run_client_ok(&format!("members replace 2 {address} --peer {peer}")).await;
    wait_for("node 2 is ready", async || (cloud_node(&cluster, "ready 2").0 == 0).then_some(())).await;
}

/// All nodes get new ports, e.g. because other programs need the old ones. Every address in the membership is then
/// stale, so the nodes fall back to the addresses in the configuration.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_when_all_addresses_change() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::configure(3, "");
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    cluster.run_client_ok("set color blue").await;
    assert_eq!(cloud_node(&cluster, "down").0, 0);
    cluster.reassign_ports();
    let _guard = ClusterShutdownGuard(&cluster);
    let (code, output) = cloud_node(&cluster, "up --detach");
    let is_updated = async || {
        let (_, members, _) = cluster.run_client("members").await;
        (1..=3).all(|node| members.contains(&cluster.http_address(node).to_string())).then_some(())
    };
    // The update may finish before `up` looks for stale addresses.
    let is_announced = output.contains("the cluster will update its address");
    assert!(code == 0 && (is_announced || is_updated().await.is_some()), "{output}");
    assert_eq!(cluster.run_client("get color").await.1.trim(), "blue");
    wait_for("the membership has the new addresses", is_updated).await;
}

/// The runner exits with its last node, but not while that node is restarting. A running `client watch` resumes
/// afterward.
#[tokio::test(flavor = "multi_thread")]
async fn single_node_can_be_restarted() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::configure(1, "");
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    let watcher = cluster.client_command("watch color").timeout(Duration::from_secs(30)).spawn();
    let old_pid = pid(&cluster, 1);
    assert_eq!(cloud_node(&cluster, "restart 1").0, 0);
    let new_pid = pid(&cluster, 1);
    assert!(new_pid.is_some() && new_pid != old_pid, "{old_pid:?} {new_pid:?}");
    cluster.run_client_ok("set color blue").await;
    assert!(watcher.stdout_line("").await.contains("blue"));
}

/// A removed node that is still configured is neither listed as a member nor counted as a failure.
#[tokio::test(flavor = "multi_thread")]
async fn removed_node_does_not_fail_up_or_ready() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::configure(3, testkit::RELAXED_TIMINGS);
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    testkit::membership::change_membership(&cluster, "members remove 3").await;
    wait_for("node 3 has exited", async || {
        let (code, output) = cloud_node(&cluster, "ready");
        (code == 0 && output.contains("node 3  not a member")).then_some(())
    })
    .await;
    let status = cluster.run_client("status").await.1;
    assert!(!status.contains("unreachable") && status.contains("node 3 is configured but"), "{status}");

    assert_eq!(cloud_node(&cluster, "down").0, 0);
    let (code, output) = cloud_node(&cluster, "up --detach");
    assert_eq!(code, 0, "{output}");
    testkit::node_runner::wait_until_ready(&cluster).await;
    let (code, output) = cloud_node(&cluster, "up --detach");
    assert!(code == 0 && output.contains("node 3 was not started because it was removed"), "{output}");
}
