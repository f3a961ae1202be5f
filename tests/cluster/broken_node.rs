//! A node that cannot do its work exits, and neither a request nor a blocked output can stop a healthy one. Only debug
//! builds can inject panics.
#![cfg(debug_assertions)]

use std::fs;
use std::io::{self, Write};

use image_cloud_protocol::job::route;
use image_cloud_protocol::kv::route as kv;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};

const PANIC_DIRECTORY: &str = "CLOUD_PANIC_DIR";
const WRITE: &str = r#"{"operations":[{"op":"add","key":"visits","by":1}]}"#;

/// Makes the next node that reaches `point` fail there.
fn request_failure(cluster: &TestCluster, point: &str) {
    fs::write(cluster.directory().join(point), "").unwrap();
}

async fn try_write(cluster: &TestCluster, id: u16) -> bool {
    let request = testkit::http::client().post(cluster.url(id) + kv::KV).bearer_auth(cluster.admin_token().secret());
    request.body(WRITE).send().await.is_ok_and(|response| response.status().is_success())
}

/// Waits until node 1 exits with code 1, and returns its error.
async fn wait_for_fatal_error(cluster: &mut TestCluster) -> String {
    assert_eq!(cluster.wait_for_exit(1).await.code(), Some(1));
    cluster.log(1).lines().rfind(|line| line.starts_with("error: ")).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn disk_fault_fails_the_write_and_exits_with_the_reason() {
    // This error fails only one sync, so a retry would succeed.
    const EIO: i32 = 5;
    const ENOSPC: i32 = 28;
    const EROFS: i32 = 30;
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    let directory = cluster.directory().canonicalize().unwrap();
    for errno in [EIO, ENOSPC, EROFS] {
        let fault = directory.join(format!("fault-{errno}"));
        let node = cluster.node_command(1).preload(&[testkit::ld_preload::file_io_library()]);
        let environment = [("WATCHED_ROOT", directory.join("data/node-1/raft")), ("FAULT_FROM", fault.clone())];
        cluster.spawn_with_command(1, node.envs(environment));
        cluster.wait_until_stable().await;
        wait_for("a write succeeds", async || try_write(&cluster, 1).await.then_some(())).await;

        let staged = directory.join("staged");
        fs::write(&staged, errno.to_string()).unwrap();
        fs::rename(staged, fault).unwrap();
        assert!(!try_write(&cluster, 1).await, "a write was acknowledged despite error {errno}");
        let error = wait_for_fatal_error(&mut cluster).await;
        assert!(error.contains("disk failure") && error.contains(&format!("os error {errno}")), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn end_of_a_background_task_exits_with_the_reason() {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    request_failure(&cluster, "heartbeats-exit");
    cluster.spawn_with_env(1, &[(PANIC_DIRECTORY, cluster.directory())]);
    let error = wait_for_fatal_error(&mut cluster).await;
    assert!(error.contains("the heartbeat task ended unexpectedly"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn panic_in_a_task_or_thread_exits_with_the_reason() {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    for point in ["actor", "heartbeats", "state-machine", "log-writer", "image-worker"] {
        cluster.spawn_with_env(1, &[(PANIC_DIRECTORY, cluster.directory())]);
        cluster.wait_until_stable().await;
        request_failure(&cluster, point);
        // These requests reach the last three points, and may fail.
        try_write(&cluster, 1).await;
        let _ = cluster.post(1, route::SEAL, test_png(1)).await;
        let error = wait_for_fatal_error(&mut cluster).await;
        assert!(error.contains(&format!("injected panic in {point}")) && error.contains(".rs:"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn panic_in_a_request_fails_only_that_request() {
    let mut cluster = TestCluster::configure(2, RELAXED_TIMINGS);
    for id in [1, 2] {
        cluster.spawn_with_env(id, &[(PANIC_DIRECTORY, cluster.directory())]);
    }
    let leader = cluster.wait_until_stable().await.node.0;
    let points = ["decoder", "placement", "forwarded-write"];
    points.iter().for_each(|point| request_failure(&cluster, point));

    assert!(cluster.post(leader, route::SEAL, test_png(1)).await.unwrap().status().is_client_error());
    let job = format!(r#"{{"requests":[{{"request_id":"{}","operation":"seal","size_bytes":1}}]}}"#, "07".repeat(16));
    assert_eq!(cluster.post_json(leader, route::ANNOUNCEMENTS, &job).await.status(), 200);
    // On a busy machine, leadership can move at any time. Of two writes, one through each node, one is forwarded.
    wait_for("a forwarded write panics", async || {
        try_write(&cluster, 1).await;
        try_write(&cluster, 2).await;
        (!cluster.directory().join("forwarded-write").exists()).then_some(())
    })
    .await;
    for id in [1, 2] {
        wait_for("a write succeeds", async || try_write(&cluster, id).await.then_some(())).await;
    }
    cluster.wait_until_stable().await;
    assert!(cluster.post(leader, route::SEAL, test_png(1)).await.unwrap().status().is_success());

    cluster.stop(leader).await;
    cluster.stop(3 - leader).await;
    let log = cluster.log(1) + &cluster.log(2);
    points.iter().for_each(|point| assert!(log.contains(&format!("injected panic in {point}")), "{point}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_full_output_pipes_works_and_exits() {
    let cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    let (_unread, pipe) = io::pipe().unwrap();
    let mut filler = pipe.try_clone().unwrap();
    // Blocks until `_unread` is dropped.
    std::thread::spawn(move || filler.write_all(&vec![b'\n'; 4 << 20]));
    let command = cluster.node_command(1).env(PANIC_DIRECTORY, cluster.directory());
    let mut node = command.stdout(pipe.try_clone().unwrap()).stderr(pipe).spawn();

    wait_for("the election is recorded", async || cluster.status(1).await?.cause).await;
    assert!(try_write(&cluster, 1).await);
    request_failure(&cluster, "actor");
    assert_eq!(wait_for("the node exits", async || node.exit_status()).await.code(), Some(1));
}
