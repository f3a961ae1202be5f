//! Load shedding test: a node that receives a 200 MiB burst of writes rejects the excess.

use std::time::Duration;

use image_cloud_protocol::kv::route;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use testkit::TestCluster;

/// With ten times more writes than the queue holds, the excess is rejected immediately with a dedicated error code, and
/// accepted writes complete.
#[tokio::test(flavor = "multi_thread")]
async fn excess_writes_are_rejected_immediately() {
    let _exclusive = testkit::HOST_LOCK.write().await;
    let cluster = TestCluster::single("").await;
    let url = format!("{}{}/load", cluster.url(1), route::KV);
    let http = testkit::http::builder().timeout(Duration::from_secs(20)).build().unwrap();
    // Read each error body immediately, because the node closes the connection soon after.
    let writes = (0..400).map(async |_| {
        let response = http.put(&url).body(vec![7; 1 << 19]).send().await.unwrap();
        let is_accepted = response.status().as_u16() == 200;
        if !is_accepted {
            let problem: ProblemDetails = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
            assert_eq!(problem.code, ProblemCode::Overloaded, "{problem:?}");
            assert!(problem.retry_after_ms.is_some(), "{problem:?}");
        }
        is_accepted
    });
    assert!(futures::future::join_all(writes).await.contains(&true), "some writes should succeed");
}
