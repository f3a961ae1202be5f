//! An operator who follows the manual does not lose a shared image: backups, and replacing and removing members.

use std::fs;

use image_cloud_protocol::membership::route;
use serde_json::{Value, json};
use testkit::membership::{change_membership, follower};
use testkit::node_runner::{cloud_node, wait_until_ready};
use testkit::program::quote;
use testkit::share_link::ShareLinkClient;
use testkit::{RELAXED_TIMINGS, SharingFixture, TestCluster, test_png, wait_for};

/// Starts three nodes with separate blob disks, and shares `count` images with Bob.
async fn start_with_shared_images(count: u8) -> SharingFixture {
    let mut cluster = TestCluster::configure_with_blob_disks(3, RELAXED_TIMINGS);
    (1..=3).for_each(|id| cluster.spawn(id));
    let fixture = SharingFixture::with_cluster(cluster, &["alice", "bob"]).await;
    (0..count).for_each(|seed| fs::write(fixture.path(&format!("{seed}.png")), test_png(seed)).unwrap());
    fixture.run_ok(&format!("share {} --to bob=1 --user alice", list_files(count, "@"))).await;
    wait_until_ready(&fixture.cluster).await;
    fixture
}

fn list_files(count: u8, prefix: &str) -> String {
    (0..count).map(|seed| format!("{prefix}{seed}.png")).collect::<Vec<_>>().join(" ")
}

async fn assert_bob_opens_all(fixture: &SharingFixture, count: u8) {
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    for seed in 0..count {
        fixture.run_ok(&format!("view @bob/locked_{seed}.png --user bob -o @bob/{seed}.png")).await;
        assert!(fixture.read(&format!("bob/{seed}.png")) == test_png(seed), "image {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_with_images_survives_the_loss_of_every_disk() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut fixture = start_with_shared_images(40).await;
    let url = fixture.run_client("share @photo.png --link Grandma=3 --user alice").await.1;
    let (root, backup, secrets) = (fixture.cluster.directory(), fixture.path("all.icb"), fixture.path("secrets"));
    // The backup does not need every node.
    let stopped = follower(&fixture.cluster).await;
    fixture.cluster.kill(stopped);
    fixture.cluster.run_client_ok(&format!("backup {}", quote(&backup))).await;

    fixture.cluster.running().into_iter().for_each(|id| fixture.cluster.kill(id));
    fs::rename(root.join("data/cluster"), &secrets).unwrap();
    for directory in ["data", "disk-1", "disk-2", "disk-3"] {
        fs::remove_dir_all(root.join(directory)).unwrap();
    }
    // The new machine uses the default blob directory.
    fs::remove_file(root.join("node-1.toml")).unwrap();
    let (code, output) =
        cloud_node(&fixture.cluster, &format!("restore {} 1 --secrets {}", quote(&backup), quote(&secrets)));
    assert!(code == 0 && output.contains(", 0 missing"), "{output}");
    fixture.cluster.spawn(1);
    fixture.cluster.wait_until_stable().await;

    assert_bob_opens_all(&fixture, 40).await;
    let link = ShareLinkClient::new(&fixture, &url);
    assert_eq!(link.view(&link.header().await, 1).await.unwrap().left, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_every_disk_in_turn_loses_no_image() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut fixture = start_with_shared_images(10).await;
    for id in 1..=3 {
        let cluster = &mut fixture.cluster;
        cluster.stop(id).await;
        cluster.wipe(id);
        fs::remove_dir_all(cluster.blob_disk(id)).unwrap();
        cluster.spawn_with_args(id, &["--join"]);
        cluster.wait_for_status(id).await;
        let output = change_membership(cluster, &cluster.membership_command("replace", id)).await;
        assert!(output.contains("stores every image (10 files)"), "{output}");
    }
    assert_bob_opens_all(&fixture, 10).await;
    for id in 1..=3 {
        wait_for("no peer is blamed for its predecessor", async || {
            fixture.cluster.status(id).await?.peers.iter().all(|peer| peer.problem.is_none()).then_some(())
        })
        .await;
    }
}

/// Sends a membership change to node `id` without the checks of `client`. Returns the response's status and body.
async fn post_change(cluster: &TestCluster, id: u16, change: Value) -> (u16, String) {
    let request = testkit::http::client().post(cluster.url(id) + route::MEMBERS).body(change.to_string());
    let response = request.bearer_auth(cluster.admin_token().secret()).send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_accepts_a_removal_if_any_remaining_member_has_the_images() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut fixture = start_with_shared_images(2).await;
    let cluster = &mut fixture.cluster;
    cluster.stop(3).await;
    // Without its disk, node 1 can neither read the images nor copy them.
    fs::rename(cluster.blob_disk(1), cluster.directory().join("unmounted")).unwrap();
    cluster.wait_until_stable().await;
    let (status, body) = post_change(cluster, 1, json!({"change": "remove", "node": 3})).await;
    assert_eq!(status, 200, "{body}");
    let (status, body) = post_change(cluster, 1, json!({"change": "remove", "node": 2})).await;
    assert!(status == 409 && body.contains("only copy"), "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_the_only_copies_is_removed_only_with_force() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut fixture = start_with_shared_images(2).await;
    let cluster = &mut fixture.cluster;
    cluster.stop(3).await;
    (1..=2).for_each(|id| cluster.replace_blob_disk(id));
    cluster.wait_until_stable().await;
    wait_for("node 1 reports the missing images", async || {
        let (code, output) = cloud_node(cluster, "ready 1");
        (code == 4 && output.contains("0 of 2 files stored")).then_some(())
    })
    .await;
    assert_eq!(cloud_node(cluster, "ready 1 --skip-images").0, 0);
    let (code, _, stderr) = cluster.run_client("members remove 3 --wait 1s").await;
    assert!(code == 1 && stderr.contains("node 3 may hold the only copy") && stderr.contains("--force"), "{stderr}");

    // Each node makes the check too, whether it is the coordinator or forwards the change.
    for id in 1..=2 {
        for change in [
            json!({"change": "remove", "node": 3}),
            json!({"change": "replace", "node": 3, "address": cluster.http_address(3).to_string()}),
        ] {
            let (status, body) = post_change(cluster, id, change).await;
            assert!(status == 409 && body.contains("--force") && body.contains(route::ALLOW_IMAGE_LOSS), "{body}");
        }
    }

    change_membership(cluster, "members remove 3 --force").await;
    let output = wait_until_ready(cluster).await;
    assert!(output.contains("2 image files are lost"), "{output}");
}
