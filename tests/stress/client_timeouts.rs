//! Client timeout tests: a client waits up to its timeout while the cluster can still respond, and fails fast
//! otherwise.

use std::time::Duration;

use image_cloud_base::time::now;
use rustix::process::Signal;
use testkit::{TestCluster, wait_for};

/// Scripts start the nodes and register a user immediately. The client waits for the cluster to form and names any
/// missing node.
#[tokio::test(flavor = "multi_thread")]
async fn who_comes_before_the_cluster_has_begun_is_told_what_it_waits_for() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::configure(3, "");
    cluster.spawn(1);
    cluster.spawn(2);
    for node in [1, 2] {
        cluster.status_of(node).await;
    }
    let (code, _, stderr) = cluster.client("set color blue --timeout 3s -o json").await;
    let last: serde_json::Value = serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
    assert_eq!((code, &last["error"]["code"]), (4, &serde_json::json!("no_quorum")), "{stderr}");

    let keys = cluster.directory().join("keys");
    let register = cluster.client_command(&format!("register alice --keys {}", keys.display())).output();
    let set = cluster.client_command("set color blue --timeout 30s").output();
    let waiting = tokio::spawn(async { tokio::join!(register, set) });
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!waiting.is_finished(), "they do not wait");
    cluster.spawn(3);
    let (registered, set) = waiting.await.unwrap();
    for output in [registered.unwrap(), set.unwrap()] {
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{stderr}");
        let told: Vec<&str> = stderr.lines().filter(|line| line.starts_with("client: waiting: ")).collect();
        assert!(told.len() == 1 && told[0].ends_with("waits for node 3"), "{stderr}");
    }
}

/// Uses Raft's native elections with timeouts of three to six seconds, so there is no leader for over a second although
/// two of three nodes are running.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_election_is_waited_for_and_a_lost_majority_is_not() {
    let _shared = testkit::MACHINE.read().await;
    let slow = "[election]\nstrategy = \"raft\"\nraft_heartbeat_ms = 500\nraft_election_min_ms = 3000\nraft_election_max_ms = 6000\n";
    let mut cluster = TestCluster::start(3, slow).await;
    let leader = cluster.settled().await.node.0;
    cluster.kill(leader);
    let start = now();
    cluster.done("set color blue --timeout 60s").await;
    println!("written {:?} after the leader was killed", now().since(start));
    cluster.done("get color --timeout 60s").await;

    let lost = cluster.running()[0];
    cluster.kill(lost);
    let start = now();
    for command in ["set color red --timeout 60s", "get color --timeout 60s"] {
        let (code, _, stderr) = cluster.client(command).await;
        assert!(code == 4 && stderr.contains("no quorum"), "{command}: {stderr}");
    }
    let took = now().since(start);
    assert!(took < Duration::from_secs(20), "it took {took:?} to say that there is no quorum");
}

/// `timeout` signals its command twice in quick succession. The node treats that as one signal and drains its jobs. A
/// later signal counts as a second one.
#[tokio::test(flavor = "multi_thread")]
async fn two_signals_within_a_moment_are_one() {
    let _shared = testkit::MACHINE.read().await;
    const LONG: &str = "[jobs]\nsimulated_delay_ms = 4000\n";
    for (pause, is_finished) in [(Duration::from_millis(5), true), (Duration::from_millis(700), false)] {
        let mut cluster = TestCluster::start(1, LONG).await;
        let url = format!("{}/api/v1/images/seal", cluster.url(1));
        let job = tokio::spawn(reqwest::Client::new().post(url).body(testkit::picture(1)).send());
        wait_for("the job runs", async || (cluster.status(1).await?.running > 0).then_some(())).await;
        cluster.signal(1, Signal::TERM);
        tokio::time::sleep(pause).await;
        cluster.signal(1, Signal::TERM);
        assert!(cluster.ended(1).await.success());
        let answered = job.await.unwrap().is_ok_and(|response| response.status().is_success());
        assert_eq!(answered, is_finished, "signals {pause:?} apart:\n{}", cluster.log(1));
    }
}
