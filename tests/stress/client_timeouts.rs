//! Client timeout tests: a client waits up to its timeout while the cluster can still respond, and fails fast
//! otherwise.

use std::time::Duration;

use image_cloud_base::time::now;
use testkit::program::quote;
use testkit::signals::Signal;
use testkit::{TestCluster, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Scripts start the nodes and register a user immediately. The client waits for the cluster to form and names any
/// missing node.
#[tokio::test(flavor = "multi_thread")]
async fn client_waits_for_bootstrap_and_names_missing_node() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::configure(3, "");
    cluster.spawn(1);
    cluster.spawn(2);
    for node in [1, 2] {
        cluster.wait_for_status(node).await;
    }
    let (code, _, stderr) = cluster.run_client("set color blue --timeout 3s -o json").await;
    let last_line: serde_json::Value = serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
    assert_eq!((code, &last_line["error"]["code"]), (4, &serde_json::json!("no_quorum")), "{stderr}");

    let keys = cluster.directory().join("keys");
    let register = cluster.client_command(&format!("register alice --keys {}", quote(&keys))).output_async();
    let set = cluster.client_command("set color blue --timeout 30s").output_async();
    let commands = tokio::spawn(async { tokio::join!(register, set) });
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!commands.is_finished(), "the commands should wait for the cluster");
    cluster.spawn(3);
    let (registered, set) = commands.await.unwrap();
    for output in [registered, set] {
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{stderr}");
        let progress_lines: Vec<&str> =
            stderr.lines().filter(|line| line.starts_with("warning: waiting for the cluster: ")).collect();
        assert!(progress_lines.len() == 1 && progress_lines[0].ends_with("waiting for node 3"), "{stderr}");
    }
}

/// Uses Raft's native elections with timeouts of three to six seconds, so there is no leader for over a second although
/// two of three nodes are running.
#[tokio::test(flavor = "multi_thread")]
async fn client_waits_for_election_but_fails_fast_without_quorum() {
    let _shared = testkit::HOST_LOCK.read().await;
    let slow_election_config = "[election]\nstrategy = \"raft\"\nraft_heartbeat_ms = 500\nraft_election_min_ms = 3000\nraft_election_max_ms \
         = 6000\n";
    let mut cluster = TestCluster::start(3, slow_election_config).await;
    let leader = cluster.wait_until_stable().await.node.0;
    cluster.kill(leader);
    let start = now();
    cluster.run_client_ok("set color blue --timeout 60s").await;
    println!("write succeeded {:?} after the leader was killed", now().since(start));
    cluster.run_client_ok("get color --timeout 60s").await;

    let victim = cluster.running()[0];
    cluster.kill(victim);
    let start = now();
    for command in ["set color red --timeout 60s", "get color --timeout 60s"] {
        let (code, _, stderr) = cluster.run_client(command).await;
        assert!(code == 4 && stderr.contains("no quorum"), "{command}: {stderr}");
    }
    let elapsed = now().since(start);
    assert!(elapsed < Duration::from_secs(20), "reporting no quorum took {elapsed:?}");
}

/// `timeout` signals its command twice in quick succession. The node treats that as one signal and drains its jobs. A
/// later signal counts as a second one.
#[tokio::test(flavor = "multi_thread")]
async fn back_to_back_signals_count_as_one() {
    let _shared = testkit::HOST_LOCK.read().await;
    const SLOW_JOBS_CONFIG: &str = "[jobs]\nsimulated_delay_ms = 4000\n";
    for (interval, should_finish) in [(Duration::from_millis(5), true), (Duration::from_millis(700), false)] {
        let mut cluster = TestCluster::start(1, SLOW_JOBS_CONFIG).await;
        let url = format!("{}/api/v1/images/seal", cluster.url(1));
        let job = tokio::spawn(testkit::http::client().post(url).body(testkit::test_png(1)).send());
        wait_for("the job is running", async || (cluster.status(1).await?.running > 0).then_some(())).await;
        cluster.signal(1, Signal::TERM);
        tokio::time::sleep(interval).await;
        cluster.signal(1, Signal::TERM);
        assert!(cluster.wait_for_exit(1).await.success());
        let has_finished = job.await.unwrap().is_ok_and(|response| response.status().is_success());
        assert_eq!(has_finished, should_finish, "signals {interval:?} apart:\n{}", cluster.log(1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_the_connection_cancels_a_queued_job_only_on_request() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::start(1, "[jobs]\nworkers = 1\nsimulated_delay_ms = 3000\n").await;
    let submit = async |number: u8, extra_header: &str| {
        let (image, address) = (testkit::test_png(1), cluster.http_address(1));
        let head = format!(
            "POST /api/v1/images/seal HTTP/1.1\r\nhost: {address}\r\nidempotency-key: {number:032x}\r\n\
             content-length: {}\r\n{extra_header}\r\n",
            image.len()
        );
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&[head.as_bytes(), &image].concat()).await.unwrap();
        stream
    };
    let half_close_and_read = async |mut stream: TcpStream| {
        stream.shutdown().await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        String::from_utf8_lossy(&response).into_owned()
    };
    const CANCEL_ON_CLOSE: &str = "x-cancel-on-close: true\r\n";
    let running = submit(1, "").await;
    wait_for("the first job is running", async || (cluster.status(1).await?.running == 1).then_some(())).await;
    let (abandoned, repeated) = (submit(2, CANCEL_ON_CLOSE).await, submit(3, CANCEL_ON_CLOSE).await);
    wait_for("two jobs are queued", async || (cluster.status(1).await?.queued == 2).then_some(())).await;
    let duplicate = submit(3, "").await;
    drop(abandoned);
    assert!(half_close_and_read(repeated).await.starts_with("HTTP/1.1 503"));
    for stream in [running, duplicate] {
        let response = half_close_and_read(stream).await;
        assert!(
            response.starts_with("HTTP/1.1 200") && !response.contains("x-repeated"),
            "{:?}",
            response.lines().next()
        );
    }
    assert_eq!(cluster.status(1).await.unwrap().jobs_done, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_majority_is_reported_as_no_quorum_before_the_timeout() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::start(3, "").await;
    cluster.wait_until_stable().await;
    cluster.signal(1, Signal::STOP);
    cluster.signal(2, Signal::STOP);
    let start = now();
    let (code, _, stderr) = cluster.run_client("get color --timeout 60s").await;
    let elapsed = now().since(start);
    println!("no quorum was reported after {elapsed:?}");
    assert!(code == 4 && stderr.contains("no quorum") && elapsed < Duration::from_secs(30), "{elapsed:?}: {stderr}");
}
