//! The effects of settings that only a running process shows. `daemon/settings_tests.rs` checks all the conversions.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use image_cloud_protocol::job::route;
use image_cloud_protocol::membership::SHARE_LINK_PORT_OFFSET;
use image_cloud_protocol::upload_progress::{UPLOAD_ID, UPLOAD_REPORT, UploadReport, UploadTimeLimits};
use testkit::signals::Signal;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

/// Starts a job whose image never arrives. Returns its connection, and the time limits that the node reports for it.
async fn start_endless_upload(cluster: &TestCluster) -> (TcpStream, UploadTimeLimits) {
    let address = cluster.http_address(1);
    let mut upload = TcpStream::connect(address).unwrap();
    let headers = format!("Host: {address}\r\n{UPLOAD_ID}: 7\r\nContent-Length: 5000");
    let request = format!("POST {} HTTP/1.1\r\n{headers}\r\n\r\nx", route::SEAL);
    upload.write_all(request.as_bytes()).unwrap();
    let limits = wait_for("the node reads the upload", async || {
        let probe = testkit::http::client().get(cluster.url(1) + "/livez").header(UPLOAD_ID, "7");
        let response = probe.send().await.ok()?;
        let report: UploadReport = serde_json::from_slice(response.headers()[UPLOAD_REPORT].as_bytes()).unwrap();
        if report.received == [Some(1)] { report.limits } else { None }
    })
    .await;
    (upload, limits)
}

async fn probe_readiness(cluster: &TestCluster) -> u16 {
    let response = testkit::http::get(cluster.url(1) + "/readyz").await.unwrap();
    response.status().as_u16()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGTERM")]
async fn time_limits_apply_to_uploads_and_shutdown() {
    let config = "[http]\nupload_s = 601\nconnection_s = 602\ndrain_s = 603\n[jobs]\nfinish_s = 0.25\n";
    let mut cluster = TestCluster::single(config).await;
    // Without a load balancer, the node does not wait for the drain period, which is longer than this test may take.
    cluster.stop(1).await;

    cluster.spawn_with_args(1, &["--seed", "604"]);
    cluster.wait_until_stable().await;
    let (_upload, limits) = start_endless_upload(&cluster).await;
    assert_eq!(limits, UploadTimeLimits { upload_ms: 601_000, connection_ms: 602_000 });
    // Three probes indicate a load balancer.
    for _ in 0..3 {
        probe_readiness(&cluster).await;
    }
    cluster.signal(1, Signal::TERM);
    wait_for("the node gives up on the job", async || {
        cluster.log(1).contains("dropping unfinished jobs after 0.25 s").then_some(())
    })
    .await;
    assert_eq!(probe_readiness(&cluster).await, 503, "the node should keep serving during the drain period");
    assert!(cluster.log(1).contains("seed 604"), "{}", cluster.log(1));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGHUP")]
async fn log_level_applies_at_startup_and_after_sighup() {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    let path = cluster.directory().join("cluster.toml");
    let config = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("log_level = 'warn'\n{config}")).unwrap();
    cluster.spawn(1);
    cluster.wait_until_stable().await;

    fs::write(&path, format!("log_level = 'info'\n{config}")).unwrap();
    // The node logs each signal before it reloads the level, so the first signal does not show.
    wait_for("the node logs at the new level", async || {
        cluster.signal(1, Signal::HUP);
        cluster.log(1).contains("received SIGHUP").then_some(())
    })
    .await;
    assert!(!cluster.log(1).contains("listening on"), "{}", cluster.log(1));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(target_os = "macos", ignore = "needs a second loopback address")]
async fn share_links_listen_on_the_configured_address() {
    let cluster = TestCluster::single("[links]\nlisten = '127.0.0.2'\n").await;
    let port = cluster.http_address(1).port() + SHARE_LINK_PORT_OFFSET;
    let address = ([127, 0, 0, 2], port).into();
    wait_for("the share link port is open", async || TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok())
        .await;
}
