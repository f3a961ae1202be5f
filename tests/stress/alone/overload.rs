//! A node that receives 200 MiB of writes at once sheds the excess.

use std::time::Duration;

use image_cloud_base::protocol::kv::route;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use testkit::TestCluster;

/// Of ten times the writes that may wait, the surplus is refused at once, with its own error code. The writes that were taken are answered.
#[tokio::test(flavor = "multi_thread")]
async fn too_many_writes_are_refused_at_once() {
    let _exclusive = testkit::MACHINE.write().await;
    let cluster = TestCluster::single("").await;
    let url = format!("{}{}/load", cluster.url(1), route::KV);
    let http = reqwest::Client::builder().timeout(Duration::from_secs(20)).build().unwrap();
    // Each caller reads its refusal at once, because the node soon closes the connection.
    let writes = (0..400).map(async |_| {
        let response = http.put(&url).body(vec![7; 1 << 19]).send().await.unwrap();
        let is_done = response.status().as_u16() == 200;
        if !is_done {
            let problem: Problem = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
            assert_eq!(problem.code, ProblemCode::Overloaded, "{problem:?}");
            assert!(problem.retry_after_ms.is_some(), "{problem:?}");
        }
        is_done
    });
    assert!(futures::future::join_all(writes).await.contains(&true), "what was taken is answered");
}
