//! A share link's view quota is enforced across a leader crash.

use futures::future::join_all;
use image_cloud_protocol::problem_details::ProblemCode;
use testkit::SharingFixture;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::signals::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn share_link_quota_holds_across_leader_crash() {
    let mut fixture = SharingFixture::start_with_nodes(3, &["alice"], "").await;
    let url =
        fixture.cluster.run_client(&fixture.expand_args("share @photo.png --link Grandma=10 --user alice")).await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    let header = link.header().await;
    assert_eq!(remaining_views(&link.status().await.unwrap()), [10], "a status query should not spend a view");

    // 64 devices race for ten views while the leader is killed. Each sends its request twice.
    let leader = fixture.cluster.wait_until_stable().await.node.0;
    let race = join_all((0..64).map(async |id| {
        let first = link.view(&header, id).await;
        (first.is_ok(), first == link.view(&header, id).await || first.is_err())
    }));
    let kill = async {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        fixture.cluster.signal(leader, Signal::KILL);
    };
    let (results, ()) = tokio::join!(race, kill);
    assert_eq!(results.iter().filter(|(is_granted, _)| *is_granted).count(), 10);
    assert!(results.iter().all(|(_, is_idempotent)| *is_idempotent), "a retry should return the same response");
    fixture.cluster.wait_for_exit(leader).await;
    fixture.cluster.spawn(leader);
    fixture.cluster.wait_until_stable().await;
    assert_eq!(remaining_views(&link.status().await.unwrap()), [0]);

    // After withdrawal, even a retry of a spent view is rejected.
    let listing = fixture.run_ok("links --user alice").await;
    assert!(listing.contains("Grandma") && listing.contains("0 of 10"), "{listing}");
    fixture.cluster.run_client_ok("partition 1/2,3").await;
    let output = fixture.run_ok("withdraw 1 --user alice").await;
    assert!(link.status().await.is_err(), "node 1 missed the withdrawal, and must not serve the link");
    fixture.cluster.run_client_ok("heal").await;
    fixture.cluster.wait_until_stable().await;
    assert!(output.contains("share link 1 was revoked"), "{output}");
    for id in 0..64 {
        assert_eq!(link.view(&header, id).await.unwrap_err().code, ProblemCode::NotFound);
    }
    assert_eq!(link.status().await.unwrap_err().code, ProblemCode::NotFound);
    assert!(fixture.run_ok("links --user alice").await.contains("No share links"));
}
