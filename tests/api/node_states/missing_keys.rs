//! A node that cannot merge a peer's cluster keys may be unable to open some images.

use std::fs;

use image_cloud_base::config::secrets::key_ring::OLD_KEYS_FILE;
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use testkit::files::copy_dir;
use testkit::{RELAXED_TIMINGS, TestCluster, http, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn node_that_cannot_store_keys_is_ready_only_for_jobs() {
    let mut cluster = TestCluster::start(2, RELAXED_TIMINGS).await;
    cluster.stop(2).await;
    let own_secrets = cluster.directory().join("secrets-2");
    copy_dir(&cluster.directory().join("data/cluster"), &own_secrets);
    cluster.spawn_with_args(2, &["--secrets", own_secrets.to_str().unwrap()]);
    cluster.wait_until_stable().await;

    fs::write(own_secrets.join(OLD_KEYS_FILE), "damaged").unwrap();
    let problem = wait_for("the readiness check names the keys", async || {
        let response = http::get(cluster.url(2) + route::READYZ_FOR_STORE).await.ok()?;
        let problem: ProblemDetails = response.json().await.ok()?;
        problem.detail.contains("lacks cluster keys of node 1").then_some(problem)
    })
    .await;
    assert_eq!(problem.code, ProblemCode::NotActive);
    assert_eq!(http::get(cluster.url(2) + route::READYZ).await.unwrap().status(), 200);
    let warnings = cluster.wait_for_status(2).await.warnings;
    assert!(warnings.iter().any(|warning| warning.text.contains("lacks cluster keys")), "{warnings:?}");
}
