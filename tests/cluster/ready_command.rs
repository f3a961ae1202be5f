//! What `cloud-node ready` checks, and how long it waits.

use std::fs;
use std::time::Duration;

use image_cloud_base::time::now;
use testkit::node_runner::cloud_node;
use testkit::{SharingFixture, TestCluster, wait_for};

/// A wait of 400 s instead would exceed the time limit of the program.
#[test]
fn ready_fails_only_after_the_wait() {
    let cluster = TestCluster::configure(2, "");
    let start = now();
    let (code, stdout, _) = cluster.command("cloud-node ready 2 --wait 400ms").run().into_parts();
    assert!(now().since(start) >= Duration::from_millis(400));
    assert!(code == 4 && stdout.starts_with("node 2  not ready") && stdout.lines().count() == 1, "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_image_is_reported_unless_images_are_skipped() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let cluster = &fixture.cluster;
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    for entry in fs::read_dir(cluster.directory().join("data/kept")).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() && path.extension().is_none() {
            fs::remove_file(path).unwrap();
        }
    }
    wait_for("the loss is reported", async || {
        let (code, output) = cloud_node(cluster, "ready --wait 10s");
        (code == 0 && output.contains("1 image file is lost on all nodes")).then_some(())
    })
    .await;
    assert_eq!(cloud_node(cluster, "ready --wait 30s --skip-images"), (0, "node 1  ready\n".to_owned()));
    let output = fixture.run_ok("images --user alice").await;
    assert!(output.contains("has lost photo.png of offer 1\nhint: run `client withdraw 1`"), "{output}");
}
