//! Uploads count against their owner, whether or not they are shared, and are rejected before the body is read.

use std::fs;

use futures::future::join_all;
use image_cloud_protocol::blobs::route::BLOBS;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use testkit::users::{TestUser, unique_request_id};
use testkit::{SharingFixture, TestCluster, test_png};

const QUOTA_CONFIG: &str = "[limits]\nkept_user_mib = 1\n";

/// Uploads a blob that is a quarter of the quota.
async fn upload(cluster: &TestCluster, user: &TestUser, byte: u8) -> Result<(), ProblemDetails> {
    let request = user.sign_request("PUT", BLOBS, vec![byte; 256 << 10], unique_request_id());
    user.send_for_bytes(&cluster.url(1), &request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn unshared_uploads_are_limited_across_restarts() {
    let mut cluster = TestCluster::single(QUOTA_CONFIG).await;
    let alice = TestUser::register(&cluster, "alice", 1).await;
    let results = join_all((0..8).map(|byte| upload(&cluster, &alice, byte))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    cluster.stop(1).await;
    cluster.spawn(1);
    cluster.wait_until_stable().await;
    let bob = TestUser::register(&cluster, "bob", 2).await;

    upload(&cluster, &alice, 7).await.expect("a retry is not charged again");
    assert_eq!(upload(&cluster, &alice, 8).await.unwrap_err().code, ProblemCode::Conflict);
    let results = join_all((10..20).map(|byte| upload(&cluster, &alice, byte))).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 4, "{results:?}");
    upload(&cluster, &bob, 20).await.expect("each owner has their own quota");
}

/// The body is larger than the socket buffers, so the node responds while the client is still sending.
#[tokio::test(flavor = "multi_thread")]
async fn client_reports_a_rejection_before_the_body() {
    let fixture = SharingFixture::start_with_config(&["alice", "bob"], QUOTA_CONFIG).await;
    fs::write(fixture.path("large.png"), [test_png(1), vec![7; 8 << 20]].concat()).unwrap();
    let output = fixture.run_expecting(1, "share @large.png --to bob=1 --user alice").await;
    assert!(output.contains("storage quota of 1.0 MiB per user exceeded"), "{output}");
    let files = fs::read_dir(fixture.cluster.directory().join("data/kept")).into_iter().flatten().flatten();
    assert!(files.map(|file| file.metadata().unwrap().len()).sum::<u64>() < 1 << 20);
}
