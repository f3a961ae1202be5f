//! One request ID creates one invitation, whichever nodes receive it.

use futures::future::join_all;
use image_cloud_protocol::job::route::REQUEST_ID;
use image_cloud_protocol::sharing_api::route::INVITATIONS;
use serde_json::{Value, json};
use testkit::files::write_private;
use testkit::program::quote;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

/// Requests an invitation, always with the same request ID.
async fn invite(cluster: &TestCluster, node: u16, for_ms: u64) -> Value {
    wait_for("the node gives a final response", async || {
        let request = testkit::http::client().post(cluster.url(node) + INVITATIONS).header(REQUEST_ID, "07".repeat(16));
        let request = request.bearer_auth(cluster.admin_token().secret()).json(&json!({ "for_ms": for_ms }));
        let response = request.send().await.ok().filter(|response| !response.status().is_server_error())?;
        response.json::<Value>().await.ok()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_return_one_invitation_across_nodes_and_failover() {
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let leader = cluster.wait_until_stable().await.node.0;
    cluster.run_client_ok("upgrade finish").await;
    let responses = join_all([1, 2, 3, 1, 2, 3].map(|node| invite(&cluster, node, HOUR_MS))).await;
    assert!(responses.iter().all(|response| *response == responses[0]), "{responses:?}");

    cluster.kill(leader);
    let survivor = cluster.running()[0];
    assert_eq!(invite(&cluster, survivor, HOUR_MS).await, responses[0]);
    assert_eq!(invite(&cluster, survivor, 2 * HOUR_MS).await["code"], "conflict");

    let file = cluster.directory().join("invitation.txt");
    write_private(&file, responses[0]["invitation"].as_str().unwrap());
    let keys = cluster.directory().join("keys");
    let register = |name| format!("register {name} --invitation-file {} --keys {}", quote(&file), quote(&keys));
    cluster.run_client_ok(&register("alice")).await;
    assert_eq!(invite(&cluster, survivor, HOUR_MS).await["code"], "conflict");
    assert_ne!(cluster.run_client(&register("bob")).await.0, 0, "the retry must not revive the invitation");
}
