//! Watches on a node that is partitioned from the others.

use image_cloud_protocol::kv::route;
use testkit::kv::connect;
use testkit::{RELAXED_TIMINGS, TestCluster, WAIT_TIMEOUT};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn watch_leaves_a_partitioned_node() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    cluster.wait_until_stable().await;
    let mut watch = connect(&cluster, &[1, 2, 3]).watch("", Some(0));
    let mut next_key = async || timeout(WAIT_TIMEOUT, watch.next()).await.expect("a change should arrive").unwrap().key;
    let plain = testkit::http::get(format!("{}{}?after=0", cluster.url(1), route::WATCH)).await.unwrap();
    cluster.run_client_ok("set before 1").await;
    assert_eq!(next_key().await, "before");

    cluster.run_client_ok("partition 1/2,3").await;
    cluster.run_client_ok("set after 1").await;
    assert_eq!(next_key().await, "after");
    let text = timeout(WAIT_TIMEOUT, plain.text()).await.expect("the stream should end").unwrap();
    assert!(text.ends_with(&format!("id: 1\n: {}\n\n", route::WATCH_WITHOUT_QUORUM)), "{text}");

    let new_watch = testkit::http::get(format!("{}{}", cluster.url(1), route::WATCH)).await.unwrap();
    assert!(new_watch.status().is_success(), "starting a watch must not require a quorum: {new_watch:?}");
}
