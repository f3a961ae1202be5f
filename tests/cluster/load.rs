//! Added load with real processes.

use image_cloud_protocol::job::{EncryptionResponse, route};
use serde_json::json;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

/// Announces six jobs to the coordinator, to which the client has already sent the first one.
async fn announce(cluster: &TestCluster, coordinator: u16) -> Vec<EncryptionResponse> {
    let job = |number| json!({"request_id": format!("{number:032x}"), "operation": "seal", "size_bytes": u64::MAX});
    let batch = json!({"requests": (0..6).map(job).collect::<Vec<_>>()});
    let hints = json!({"chosen": [coordinator]});
    let request = testkit::http::client().post(cluster.url(coordinator) + route::ANNOUNCEMENTS);
    let request = request.header("content-type", "application/json").header(route::PLACEMENT_HINTS, hints.to_string());
    let response = request.body(batch.to_string()).send().await.unwrap();
    serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn added_load_diverts_jobs_and_is_explained() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    let leader = first.node.0;
    cluster.run_client_ok("load coordinator --add 50 --for 10m").await;
    wait_for("the countdown starts", async || cluster.status(leader).await?.planned_transfer).await;
    let responses = announce(&cluster, leader).await;
    assert_eq!(responses[0].placement, Some(first.node), "the client's choice stands");
    for response in &responses[1..] {
        assert_ne!(response.placement.unwrap(), first.node);
        assert!(response.load >= 50.0.into(), "{response:?}");
    }
    assert_eq!(cluster.wait_for_status(leader).await.placements, 5, "the client's choice is not counted");
    let resources = wait_for("the node has measured its resources", async || {
        Some(cluster.status(leader).await?.resources).filter(|resources| resources.disk_bytes > 0)
    })
    .await;
    assert_eq!(resources.ledger_limit_bytes, 512 << 20);
    assert!(resources.disk_free_bytes <= resources.disk_bytes, "{resources:?}");
    let status = cluster.run_client("status").await.1;
    assert!(status.contains("+ added 50.00 (expires in ") && status.contains("transfers leadership to"), "{status}");
    let events = cluster.run_client("events").await.1;
    assert!(events.contains("load 50.00 added for 10m by admin"), "{events}");
    cluster.run_client_ok("heal").await;
    assert_eq!(cluster.wait_for_status(leader).await.added_load, None);

    // Load the follower with the lower ID, which would win a tie.
    let followers: Vec<u16> = cluster.running().into_iter().filter(|id| *id != leader).collect();
    let (loaded, idle) = (followers[0], followers[1]);
    cluster.run_client_ok(&format!("load {loaded} --add 20 --for 10m")).await;
    wait_for("the other follower sees the load", async || {
        cluster.status(idle).await?.peers.into_iter().find(|peer| peer.node.0 == loaded && peer.load >= 20.0.into())
    })
    .await;
    cluster.kill(leader);
    let second = cluster.wait_until_stable_after(first.term.0).await;
    let command = format!("explain-election {}", second.term);
    let explanation = wait_for("the election is recorded", async || {
        let (code, stdout, _) = cluster.run_client(&command).await;
        (code == 0).then_some(stdout)
    })
    .await;
    assert!(explanation.contains("CPU starvation") && explanation.contains("+ added 20.00"), "{explanation}");
}
