//! Tests of `cloud-node up` and related commands: crashed nodes are restarted, stopped nodes stay down, and no process
//! is left behind.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::runner::Processes;
use testkit::runner::{Down, cloud_node, listens, meanwhile, told};
use testkit::{TestCluster, wait_for};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

/// If `down` runs during a rolling restart, no node is started again.
#[tokio::test]
async fn a_restart_starts_nothing_that_was_told_to_stop() {
    let cluster = TestCluster::configure(3, "");
    let _down = Down(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    let stopping = async {
        let log = || std::fs::read_to_string(cluster.directory().join("data/run/nodes.log")).unwrap();
        wait_for("a node stops", async || log().contains(", stopping").then_some(())).await;
        meanwhile(&cluster, "down").await
    };
    let ((restarted, text), (stopped, _)) = tokio::join!(meanwhile(&cluster, "restart all"), stopping);
    // The message depends on whether `down` arrives before or after the node restarts.
    let is_explained = text.contains("all nodes are being stopped") || text.contains("was stopped meanwhile");
    assert!((restarted, stopped) == (1, 0) && is_explained, "{text}");
    assert!((1..=3).all(|node| !listens(&cluster, node)));
}

#[tokio::test]
async fn a_killed_runner_leaves_no_node_behind() {
    let cluster = TestCluster::configure(1, "");
    let mut command = Command::new(env!("CARGO_BIN_EXE_cloud-node"));
    command.arg("up").arg("--config").arg(cluster.directory().join("cluster.toml"));
    let mut runner = command.stderr(Stdio::null()).spawn().unwrap();
    wait_for("the node is there", async || listens(&cluster, 1).then_some(())).await;
    runner.kill().unwrap();
    runner.wait().unwrap();
    wait_for("the node has ended", async || (!listens(&cluster, 1)).then_some(())).await;
}

/// A request sent before the cluster has formed immediately reports which nodes are missing.
#[tokio::test]
async fn a_job_before_the_cluster_has_begun_says_who_is_missing() {
    let cluster = TestCluster::configure(3, "");
    let _down = Down(&cluster);
    assert_eq!(cloud_node(&cluster, "up --nodes 1 --detach").0, 0);
    let mut asking = cluster.client_command("1 5").stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut told = BufReader::new(asking.stderr.take().unwrap()).lines();
    let line = timeout(Duration::from_secs(10), told.next_line()).await.expect("it says so at once").unwrap().unwrap();
    assert!(line.contains("waits for node 2, node 3"), "{line}");
}

#[tokio::test]
async fn nodes_that_were_started_elsewhere_stay_as_they_are() {
    let mut cluster = TestCluster::configure(3, "");
    (1..=2).for_each(|id| cluster.spawn(id));
    wait_for("they listen", async || (listens(&cluster, 1) && listens(&cluster, 2)).then_some(())).await;
    {
        let _down = Down(&cluster);
        let (code, text) = cloud_node(&cluster, "up --detach");
        assert!(code == 0 && text.contains("node 1 runs already on"), "{text}");
        assert!(text.contains("node 3 ready on"), "{text}");
        for command in ["down 1", "restart 1"] {
            assert_eq!(cloud_node(&cluster, command).0, 1, "it is not the runner's");
        }
    }
    assert_eq!((cluster.running(), listens(&cluster, 3)), (vec![1, 2], false));
}

/// A process that ignores SIGTERM is killed after the grace period.
#[test]
fn who_does_not_stop_is_killed_after_the_limit() {
    let mut processes = Processes::default();
    let node = image_cloud_base::id::NodeId(1);
    let mut stubborn = Command::new("sh");
    stubborn.args(["-c", "trap '' TERM; echo; while :; do sleep 0.1; done"]).stdout(Stdio::piped());
    let started = processes.start(node, &mut stubborn).unwrap();
    // The process writes this byte once its trap is installed.
    started.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let began = now();
    assert_eq!(processes.stop_all(Duration::from_millis(300)), [node]);
    assert!(now().since(began) < Duration::from_secs(10) && processes.running().is_empty());
}

/// If another process holds the ports, the command reports the conflict and the runner exits.
#[tokio::test(flavor = "multi_thread")]
async fn a_port_that_another_program_has_is_named() {
    let cluster = TestCluster::configure(3, "");
    let _others: Vec<_> = (1..=3).map(|id| TcpListener::bind(cluster.http_address(id)).unwrap()).collect();
    let (code, text) = cloud_node(&cluster, "up --detach");
    assert!(code == 4 && text.contains("node 2 was not started: another program listens on"), "{text}");
    wait_for("the runner has ended", async || {
        cloud_node(&cluster, "down").1.contains("no node runs here").then_some(())
    })
    .await;
}

/// Two clusters on one machine share the default ports, so the client must not write to the wrong one.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_refuses_the_cluster_of_another_directory() {
    let cluster = TestCluster::configure(1, "");
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    assert_eq!(cloud_node(&cluster, "down").0, 0);
    let other = TestCluster::single("").await;
    let file = cluster.directory().join("cluster.toml");
    let [own, foreign] = [&cluster, &other].map(|cluster| cluster.http_address(1).to_string());
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&own, &foreign)).unwrap();
    let client =
        Command::new(env!("CARGO_BIN_EXE_client")).args(["set", "color", "red", "--config"]).arg(&file).output();
    let (code, text) = told("client set", client.unwrap());
    assert!(code == 5 && text.contains("another cluster"), "{code} {text}");
    assert_eq!(other.client("get color").await.0, 3, "nothing was written there");
}
