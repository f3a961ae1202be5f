//! Real nodes and clients apply the rules against late writes. A jump of the wall clock stands for the length of a pause,
//! so that no test waits for it. The simulator covers the cases; these tests cover the sockets.

use image_cloud_protocol::kv::route;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::{job, membership};
use testkit::files::overwrite_in_place;
use testkit::nemesis::clock_skew::ClockSkewInjector;
use testkit::signals::Signal;
use testkit::{RELAXED_TIMINGS, TestCluster, WAIT_TIMEOUT, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const PAUSE_S: i64 = 600;

/// The lowest limit that a node accepts.
const MAX_CONNECTIONS: usize = 16;

fn post(path: &str, body: &str) -> String {
    format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Returns a connection that the node has accepted.
async fn used_connection(cluster: &TestCluster, node: u16) -> TcpStream {
    let mut connection = TcpStream::connect(cluster.http_address(node)).await.unwrap();
    connection.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    connection.readable().await.unwrap();
    connection
}

async fn queued_request(cluster: &TestCluster, node: u16, request: &str) -> TcpStream {
    let mut connection = TcpStream::connect(cluster.http_address(node)).await.unwrap();
    connection.write_all(request.as_bytes()).await.unwrap();
    connection
}

async fn read_until_closed(mut connection: TcpStream) -> String {
    let mut response = Vec::new();
    // A reset also counts as closed.
    let _ = timeout(WAIT_TIMEOUT, connection.read_to_end(&mut response)).await.expect("the connection is still open");
    String::from_utf8(response).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn resumed_node_executes_no_write_that_waited() {
    let mut cluster = TestCluster::configure(2, RELAXED_TIMINGS);
    let clocks = ClockSkewInjector::new(&cluster);
    clocks.spawn(&mut cluster, 1);
    clocks.spawn(&mut cluster, 2);
    cluster.wait_until_stable().await;
    let operations = r#""operations": [{"op": "add", "key": "count", "by": 1}]"#;
    let write = post(route::KV, &format!("{{{operations}}}"));
    let bulk = post(route::BULK, &format!(r#"{{"requests": [{{"write": {{"id": "{:032}", {operations}}}}}]}}"#, 7));
    let authorization = format!("\r\nauthorization: Bearer {}\r\n", cluster.admin_token().secret());
    let admin_post = |path, body| post(path, body).replacen("\r\n", &authorization, 1);
    let remove_stranger = r#"{"change": "remove", "node": 9}"#;

    // One is the coordinator, and the other forwards.
    for node in [1, 2] {
        let mut buffered = used_connection(&cluster, node).await;
        let mut retransmitted = used_connection(&cluster, node).await;
        cluster.signal(node, Signal::STOP);
        buffered.write_all(bulk.as_bytes()).await.unwrap();
        let queued = queued_request(&cluster, node, &write).await;
        let removal = queued_request(&cluster, node, &admin_post(membership::route::MEMBERS, remove_stranger)).await;
        let upgrade = queued_request(&cluster, node, &admin_post(job::route::UPGRADE, "")).await;
        clocks.set_offset(node, PAUSE_S);
        cluster.signal(node, Signal::CONT);

        // The node closes its accept queue once, after draining. A retry that is in it must connect again.
        let increment = format!("incr count --node {node} --timeout 30s --request-id {node:032}");
        cluster.run_client_ok(&increment).await;
        retransmitted.write_all(write.as_bytes()).await.unwrap();
        for connection in [buffered, queued, retransmitted, removal, upgrade] {
            let response = read_until_closed(connection).await;
            assert!(response.is_empty() || response.contains("outcome_unknown"), "node {node}: {response}");
        }
        assert_eq!(cluster.log(node).matches("the clock jumped forward by 10 min").count(), 1, "{}", cluster.log(node));
    }
    assert_eq!(cluster.run_client("get count").await.1.trim(), "2");

    // A new change reaches the coordinator, although the nodes' connection has outlasted the pauses.
    for node in [1, 2] {
        let request = testkit::http::client().post(cluster.url(node) + membership::route::MEMBERS);
        let response = request.bearer_auth(cluster.admin_token().secret()).body(remove_stranger).send().await.unwrap();
        assert_eq!(response.status(), 404, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn node_at_its_connection_limit_closes_its_accept_queue_after_a_pause() {
    let mut cluster = TestCluster::configure(1, &format!("{RELAXED_TIMINGS}[http]\nconnections = {MAX_CONNECTIONS}\n"));
    let clocks = ClockSkewInjector::new(&cluster);
    clocks.spawn(&mut cluster, 1);
    cluster.wait_until_stable().await;
    // Each server thread rounds its share of the limit up.
    let mut idle = Vec::new();
    for _ in 0..8 * MAX_CONNECTIONS {
        idle.push(TcpStream::connect(cluster.http_address(1)).await.unwrap());
    }
    let write = post(route::KV, r#"{"operations": [{"op": "add", "key": "count", "by": 1}]}"#);
    let queued = queued_request(&cluster, 1, &write).await;
    clocks.set_offset(1, PAUSE_S);

    assert_eq!(read_until_closed(queued).await, "");
    drop(idle);
    assert_eq!(cluster.run_client("incr count").await.1.trim(), "1");
}

/// Returns the next connection that carries a write. Probes get no response.
async fn accept_write(node: &TcpListener) -> TcpStream {
    wait_for("a write arrives", async || {
        let (mut connection, _) = node.accept().await.unwrap();
        let mut method = [0; 4];
        connection.read_exact(&mut method).await.ok()?;
        (method == *b"POST").then_some(connection)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn woken_client_neither_retries_a_write_nor_advises_that() {
    let cluster = TestCluster::configure(1, "");
    let clock = cluster.directory().join("clock");
    overwrite_in_place(&clock, &0_i64.to_ne_bytes());
    let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let command = cluster.client_command(&format!("incr count --nodes http://{}", node.local_addr().unwrap()));
    let client = command.preload(&[testkit::ld_preload::clock_skew_library()]).env("CLOCK_AHEAD", &clock).spawn();

    let problem = ProblemDetails::new(ProblemCode::OutcomeUnknown, "unknown; hint: retry it");
    let body = serde_json::to_string(&problem).unwrap();
    let response = format!("HTTP/1.1 504 Timeout\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let mut first = accept_write(&node).await;
    first.write_all(response.as_bytes()).await.unwrap();
    let mut prompt_retry = accept_write(&node).await;
    overwrite_in_place(&clock, &PAUSE_S.to_ne_bytes());
    prompt_retry.write_all(response.as_bytes()).await.unwrap();

    let output = tokio::select! {
        output = client.wait_async() => output,
        _ = accept_write(&node) => panic!("the client retried after its pause"),
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains("hint: check whether it was applied") && !stderr.contains("--request-id"), "{stderr}");
}
