//! Blob repair between nodes that have separate disks.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_protocol::blobs::{BlobStatus, route};
use testkit::{SharingFixture, test_png, wait_for};

fn list_blobs(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_file() && path.extension().is_none()).collect()
}

async fn wait_for_counts(fixture: &SharingFixture, node: u16, stored_missing_lost: [u64; 3]) {
    let url = format!("{}{}", fixture.cluster.url(node), route::STATUS);
    wait_for(&format!("node {node} has {stored_missing_lost:?} stored, missing and lost blobs"), async || {
        let status: BlobStatus =
            serde_json::from_slice(&testkit::http::get(&url).await.ok()?.bytes().await.ok()?).ok()?;
        (status.is_current && [status.stored, status.missing, status.lost] == stored_missing_lost).then_some(())
    })
    .await;
}

/// Nodes 1 to 3 share one directory, and node 4 has its own.
#[tokio::test(flavor = "multi_thread")]
async fn blobs_are_repaired_from_any_member_and_lost_only_if_all_confirm() {
    let mut fixture = SharingFixture::start_with_nodes(3, &["alice", "bob"], "").await;
    fs::write(fixture.path("hill.png"), test_png(8)).unwrap();
    fixture.run_ok("share @photo.png @hill.png --to bob=1 --user alice").await;
    fixture.cluster.join(4, 4);
    let add_command = fixture.cluster.membership_command("add", 4);
    wait_for("node 4 is a member", async || (fixture.cluster.run_client(&add_command).await.0 == 0).then_some(()))
        .await;
    wait_for_counts(&fixture, 4, [2, 0, 0]).await;
    let [shared, own] = ["data/kept", "elsewhere-4/kept"].map(|path| fixture.cluster.directory().join(path));

    // The scrub finds bit rot that no client reads.
    fixture.cluster.stop(4).await;
    let damaged = list_blobs(&own).pop().unwrap();
    let intact = fs::read(&damaged).unwrap();
    fs::write(&damaged, vec![0; intact.len()]).unwrap();
    fs::remove_file(own.join("scrub.json")).ok();
    fixture.cluster.spawn_unconfigured(4, &[]);
    wait_for("the blob is repaired", async || (fs::read(&damaged).ok()? == intact).then_some(())).await;
    wait_for("the corrupt copy is deleted", async || {
        fs::read_dir(own.join("quarantine")).unwrap().next().is_none().then_some(())
    })
    .await;
    wait_for("an event is recorded", async || {
        fixture.cluster.events(4).await.iter().find(|event| event.what.to_string().contains("corrupt")).map(drop)
    })
    .await;

    // While node 4 is down, nothing is known to be lost.
    fixture.cluster.stop(4).await;
    // Unlike a recursive delete, a rename cannot race with the running nodes, which write to the directory.
    fs::rename(&shared, shared.with_file_name("lost")).unwrap();
    fs::remove_file(&damaged).unwrap();
    wait_for_counts(&fixture, 1, [0, 2, 0]).await;
    wait_for("a warning", async || {
        fixture.cluster.status(1).await?.warnings.iter().find(|warning| warning.text.contains("missing 2")).map(drop)
    })
    .await;
    wait_for_counts(&fixture, 1, [0, 2, 0]).await;
    fixture.cluster.spawn_unconfigured(4, &[]);
    wait_for_counts(&fixture, 1, [1, 0, 1]).await;

    fs::write(&damaged, intact).unwrap();
    wait_for_counts(&fixture, 1, [2, 0, 0]).await;
    fixture.run_ok("fetch all --user bob -o @bob/").await;
}
