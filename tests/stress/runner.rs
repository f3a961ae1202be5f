//! Tests of `cloud-node up` with restarts and crash loops, which wait for real timeouts.

use std::fs;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use testkit::runner::{Down, cloud_node, listens, meanwhile, pid};
use testkit::{TestCluster, wait_for};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn who_is_killed_comes_back_and_a_restart_of_all_leaves_no_call_unanswered() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::configure(3, "");
    let _down = Down(&cluster);
    let (code, text) = cloud_node(&cluster, "up --detach");
    assert_eq!((code, text.matches(" ready on http://").count()), (0, 3), "{text}");
    assert_eq!(cloud_node(&cluster, "ready 2").0, 0);

    let (_, leader, _) = cluster.client("leader").await;
    let leader: u16 = leader.split(' ').nth(1).unwrap().parse().unwrap();
    let killed = pid(&cluster, leader).unwrap();
    kill_process(Pid::from_raw(killed).unwrap(), Signal::KILL).unwrap();
    cluster.done("set color blue").await;
    wait_for("the killed node is back", async || pid(&cluster, leader).filter(|pid| *pid != killed)).await;

    let (code, text) = cloud_node(&cluster, "down 2");
    assert_eq!((code, text.as_str()), (0, "node 2 stopped\n"));
    assert!(!listens(&cluster, 2) && listens(&cluster, 1) && cloud_node(&cluster, "ready 2").0 == 4);
    let (code, text) = cloud_node(&cluster, "up");
    assert!(code == 0 && text.contains("node 1 runs already") && text.contains("node 2 ready on"), "{text}");

    let is_over = Arc::new(AtomicBool::new(false));
    let writing = async {
        let mut writes = 0;
        while !is_over.load(Ordering::Relaxed) {
            cluster.done("incr visits").await;
            writes += 1;
        }
        writes
    };
    let restarting = async {
        let (code, text) = meanwhile(&cluster, "restart all").await;
        is_over.store(true, Ordering::Relaxed);
        assert_eq!((code, text.matches(" stopped").count()), (0, 3), "{text}");
    };
    let (writes, ()) = tokio::join!(writing, restarting);
    let (_, visits, _) = cluster.client("get visits").await;
    assert_eq!(visits.trim(), writes.to_string());

    assert_eq!(cloud_node(&cluster, "down").0, 0);
    assert!((1..=3).all(|node| !listens(&cluster, node)));
    assert_eq!(cloud_node(&cluster, "down").0, 0, "it is so already");
}

/// A node that fails to start is reported, and the others keep running.
#[tokio::test]
async fn a_bad_node_is_left_alone_and_the_others_run() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::configure(3, "");
    let _down = Down(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    cluster.done("set color blue").await;
    assert_eq!(cloud_node(&cluster, "down").0, 0);

    let of_two = cluster.directory().join("data/node-2");
    fs::write(of_two.join("node.toml"), "nonsense").unwrap();
    let (code, text) = cloud_node(&cluster, "up --detach");
    assert!(code == 4 && text.contains("node 2 did not start; its last lines:") && text.contains("damaged"), "{text}");
    cluster.done("get color").await;

    fs::remove_dir_all(of_two).unwrap();
    let (code, text) = cloud_node(&cluster, "up");
    assert!(code == 4 && text.contains("client members replace 2"), "{text}");
    let address = cluster.http_address(2);
    let peer = cluster.peer_address(2);
    cluster.done(&format!("members replace 2 {address} --peer {peer}")).await;
    wait_for("node 2 is ready", async || (cloud_node(&cluster, "ready 2").0 == 0).then_some(())).await;
}

/// All nodes get new ports, e.g. because other programs need the old ones. Every address in the membership is then
/// stale, so the nodes fall back to the addresses in the configuration.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_have_all_moved_find_one_another() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::configure(3, "");
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    cluster.done("set color blue").await;
    assert_eq!(cloud_node(&cluster, "down").0, 0);
    cluster.change_ports();
    let _down = Down(&cluster);
    let (code, text) = cloud_node(&cluster, "up --detach");
    assert!(code == 0 && text.contains("has moved: the members look for it at"), "{text}");
    assert_eq!(cluster.client("get color").await.1.trim(), "blue");
    wait_for("the members know the new addresses", async || {
        let (_, members, _) = cluster.client("members").await;
        (1..=3).all(|node| members.contains(&cluster.http_address(node).to_string())).then_some(())
    })
    .await;
}

/// The runner exits with its last node, but not while that node is restarting. A running `client watch` resumes
/// afterward.
#[tokio::test(flavor = "multi_thread")]
async fn the_only_node_is_restarted() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::configure(1, "");
    let _down = Down(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    let mut watching = cluster.client_command("watch color").stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut told = BufReader::new(watching.stdout.take().unwrap()).lines();
    let first = pid(&cluster, 1);
    assert_eq!(cloud_node(&cluster, "restart 1").0, 0);
    let second = pid(&cluster, 1);
    assert!(second.is_some() && second != first, "{first:?} {second:?}");
    cluster.done("set color blue").await;
    let change = timeout(Duration::from_secs(30), told.next_line()).await.expect("the watch goes on");
    assert!(change.unwrap().is_some_and(|line| line.contains("blue")));
}
