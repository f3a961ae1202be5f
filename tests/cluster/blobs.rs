//! Blob storage tests: recipients can fetch shared images while the owner is offline, and no one else can read them.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use image_cloud_protocol::backup_archive;
use image_cloud_protocol::blobs::{BlobStatus, route};
use testkit::program::quote;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::users::{TestUser, unique_request_id};
use testkit::{RELAXED_TIMINGS, SharingFixture, TestCluster, test_png, wait_for};

fn list_blobs(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_file() && path.extension().is_none()).collect()
}

/// Takes a directory from running nodes in one step, because deleting it file by file races with their writes. Windows
/// refuses while a file in it is open.
async fn unmount(directory: &Path) {
    wait_for("the directory is gone", async || fs::rename(directory, directory.with_extension("gone")).ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recipient_fetches_images_while_owner_is_offline() {
    let fixture = SharingFixture::start_with_nodes(3, &["alice", "bob", "carol"], "").await;
    fs::write(fixture.path("hill.png"), test_png(8)).unwrap();
    let output = fixture.run_ok("share @photo.png @hill.png --to bob=2,carol=1 --user alice").await;
    assert!(output.contains("stored in the cluster for 30 days"), "{output}");
    let directory = fixture.cluster.directory().join("data/kept");
    assert_eq!(list_blobs(&directory).len(), 2, "recipients should share one blob per image");

    let inbox = fixture.run_ok("inbox --user bob").await;
    assert_eq!(inbox.matches("2 views; stored in the cluster").count(), 2, "{inbox}");
    fixture.run_ok("keys rotate --user bob").await;
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    for name in ["locked_photo.png", "locked_hill.png"] {
        assert!(fixture.read(&format!("bob/{name}")) == fixture.read(name), "{name}");
    }
    assert_eq!(fs::read_dir(fixture.path("bob")).unwrap().count(), 2, "no partial downloads should remain");
    fixture.run_ok("view @bob/locked_hill.png --user bob -o @hill.jpg").await;
    assert!(fixture.read("hill.jpg") == test_png(8));

    // A duplicate of the same image is skipped and does not spend a view.
    fs::copy(fixture.path("bob/locked_photo.png"), fixture.path("bob/copy.png")).unwrap();
    let output = fixture.run_ok("view @bob/locked_photo.png @bob/copy.png --user bob -o @both/").await;
    assert!(output.contains("duplicate of another input") && !output.contains("opened all 2"), "{output}");
    assert_eq!(fs::read_dir(fixture.path("both")).unwrap().count(), 1);
    // Nor does it turn a denial into a partial success.
    fixture.run_ok("view @bob/copy.png --user bob -o @last.png").await;
    fixture.run_expecting(5, "view @bob/locked_photo.png @bob/copy.png --user bob -o @denied/").await;

    // A stolen disk, even with the cluster key on it, does not reveal the images.
    let key = fixture.cluster.directory().join("data/cluster/cluster.key");
    for file in list_blobs(&directory) {
        let file = quote(&file);
        let key = quote(&key);
        let (code, _, output) = fixture.run_client(&format!("decrypt {file} --cluster-key {key} -o @stolen.png")).await;
        assert!(code != 0 && !fixture.path("stolen.png").exists(), "{output}");
    }

    // Sharing is idempotent.
    fixture.run_ok("share @photo.png --to bob=2 --user alice").await;
    assert_eq!(list_blobs(&directory).len(), 2);

    // Non-recipients cannot fetch the blob, and neither can Bob once the offer is withdrawn.
    let find_item_number = |inbox: &str, name: &str| {
        let line = inbox.lines().find(|line| line.contains(name)).unwrap().to_owned();
        line.split_whitespace().next().unwrap().to_owned()
    };
    let photo_number = find_item_number(&fixture.run_ok("inbox --user bob --all").await, "photo.png");
    fixture.run_expecting(3, &format!("fetch {photo_number} --user carol -o @carol/")).await;
    fixture.run_ok(&format!("withdraw {photo_number} --user alice")).await;
    let output = fixture.run_expecting(3, &format!("fetch {photo_number} --user bob -o @again/")).await;
    assert!(output.contains("alice withdrew it"), "{output}");

    // With the blobs corrupted and Alice offline, the error suggests a next step.
    for file in list_blobs(&directory) {
        let mut content = fs::read(&file).unwrap();
        content[100] ^= 1;
        fs::write(&file, content).unwrap();
    }
    let output = fixture.run_expecting(4, "fetch all --user carol -o @carol/").await;
    assert!(output.contains("alice is offline") && output.contains("try again later"), "{output}");
    assert_eq!(fs::read_dir(fixture.path("carol")).unwrap().count(), 0, "no partial downloads should remain");
    assert!(list_blobs(&directory).is_empty(), "corrupt blobs should be set aside");
    assert_eq!(fs::read_dir(directory.join("quarantine")).unwrap().count(), 2, "and retained until they are replaced");
    fixture.run_ok("share @photo.png @hill.png --to carol=1 --user alice").await;
    fixture.run_ok("fetch all --user carol -o @carol/").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_limits_reject_uploads_with_clear_error() {
    let fixture = SharingFixture::start_with_config(&["alice", "bob"], "[limits]\nkept_user_mib = 1\n").await;
    let file_names: Vec<String> = (1..=9).map(|seed| format!("{seed}.png")).collect();
    for (name, seed) in file_names.iter().zip(1..) {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    let sealed_size = |fixture: &SharingFixture| fixture.read("locked_1.png").len();
    fixture.run_ok("share @1.png --to bob=1 --user alice").await;
    let max_images = (1 << 20) / sealed_size(&fixture);
    if max_images < file_names.len() {
        let image_args: Vec<String> = file_names.iter().map(|name| format!("@{name}")).collect();
        let output = fixture.run_expecting(1, &format!("share {} --to bob=1 --user alice", image_args.join(" "))).await;
        assert!(output.contains("client withdraw") && output.contains("--no-keep"), "{output}");
    }
    // No disk has an exbibyte free.
    let disk_full_fixture =
        SharingFixture::start_with_config(&["alice", "bob"], "[limits]\nkept_free_mib = 1099511627776\n").await;
    let output = disk_full_fixture.run_expecting(1, "share @photo.png --to bob=1 --user alice").await;
    assert!(output.contains("free up disk space") && output.contains("encrypted but not offered"), "{output}");
    assert!(disk_full_fixture.run_ok("inbox --user bob").await.contains("No pending requests or offers"));
    disk_full_fixture.cluster.run_client_ok("set a b").await;
    disk_full_fixture.run_ok("share @photo.png --to bob=1 --user alice --no-keep").await;
    assert!(disk_full_fixture.run_ok("inbox --user bob").await.contains("alice is offline"));
}

/// Waits for a current status of node 1 that satisfies `condition`.
async fn wait_for_blob_status(fixture: &SharingFixture, condition: impl Fn(&BlobStatus) -> bool) -> BlobStatus {
    let url = format!("{}{}", fixture.cluster.url(1), route::STATUS);
    wait_for("the blob status", async || {
        let status: BlobStatus =
            serde_json::from_slice(&testkit::http::get(&url).await.ok()?.bytes().await.ok()?).ok()?;
        (status.is_current && condition(&status)).then_some(status)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_blob_is_reported_to_its_owner_until_it_reappears() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    assert_eq!(wait_for_blob_status(&fixture, |_| true).await.stored, 1, "a new share counts immediately");
    let blob = list_blobs(&fixture.cluster.directory().join("data/kept")).pop().unwrap();
    fs::rename(&blob, fixture.path("blob")).unwrap();
    assert_eq!(wait_for_blob_status(&fixture, |_| true).await.stored, 0, "so does a deletion");

    assert!(wait_for_blob_status(&fixture, |status| status.lost == 1).await.is_complete());
    let warnings = fixture.cluster.wait_for_status(1).await.warnings;
    assert!(warnings.iter().any(|warning| warning.text.contains("lost 1 stored image")), "{warnings:?}");
    let metrics =
        testkit::http::get(format!("{}/metrics", fixture.cluster.url(1))).await.unwrap().text().await.unwrap();
    assert!(metrics.contains("image_cloud_blobs{state=\"lost\"} 1"), "{metrics}");
    for (user, is_warned) in [("alice", true), ("bob", false)] {
        let (_, _, stderr) = fixture.run_client(&format!("inbox --user {user}")).await;
        assert_eq!(stderr.contains("lost photo.png of offer 1"), is_warned, "{user}: {stderr}");
    }

    fs::rename(fixture.path("blob"), &blob).unwrap();
    wait_for_blob_status(&fixture, |status| (status.stored, status.lost) == (1, 0)).await;
}

/// Makes the quarantine directory a dangling link. A survey takes that for an empty directory, whereas it would take an
/// obstacle at the blob's destination for a corrupt copy that is already reported.
#[cfg(unix)]
fn prevent_setting_aside(blob: &Path) -> PathBuf {
    let quarantine = blob.with_file_name("quarantine");
    std::os::unix::fs::symlink("absent", &quarantine).unwrap();
    quarantine
}

/// Holds the blob open as a virus scanner may, so that it cannot be renamed.
#[cfg(windows)]
fn prevent_setting_aside(blob: &Path) -> fs::File {
    use std::os::windows::fs::OpenOptionsExt;

    const FILE_SHARE_READ: u32 = 1;
    const FILE_SHARE_WRITE: u32 = 2;
    fs::File::options().read(true).share_mode(FILE_SHARE_READ | FILE_SHARE_WRITE).open(blob).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_blob_is_reported_even_if_it_cannot_be_set_aside() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    wait_for_blob_status(&fixture, |status| status.stored == 1).await;
    let directory = fixture.cluster.directory().join("data/kept");
    let blob = list_blobs(&directory).pop().unwrap();

    let _obstacle = prevent_setting_aside(&blob);
    // Overwrite in place, because a truncated blob would count as missing.
    let first_byte = fs::read(&blob).unwrap()[0];
    fs::File::options().write(true).open(&blob).unwrap().write_all(&[!first_byte]).unwrap();

    fixture.run_expecting(4, "fetch all --user bob -o @bob/").await;
    assert!(blob.is_file(), "the corrupt copy should have stayed in place");
    wait_for_log(&fixture, "is corrupt").await;
    wait_for("the corrupt copy is counted", async || {
        let metrics = testkit::http::get(fixture.cluster.url(1) + "/metrics").await.ok()?.text().await.ok()?;
        let count = metrics.lines().find_map(|line| line.strip_prefix("image_cloud_blobs_corrupt_total "))?;
        (count != "0").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unmounted_blob_disk_is_neither_refilled_nor_taken_for_loss() {
    let mut cluster = TestCluster::configure(1, "");
    let (config, disk) = (cluster.directory().join("cluster.toml"), cluster.directory().join("photos"));
    fs::write(&config, format!("kept = {disk:?}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    cluster.spawn(1);
    let fixture = SharingFixture::with_cluster(cluster, &["alice", "bob"]).await;
    wait_for_blob_status(&fixture, |_| true).await;
    assert!(fs::read(disk.join("kept/cluster.id")).unwrap().is_empty(), "the disk is guarded before it is claimed");
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;

    unmount(&disk).await;
    let output = fixture.run_expecting(1, "share @photo.png --link Grandma --user alice").await;
    assert!(output.contains("not to be mounted"), "{output}");
    let status = wait_for_blob_status(&fixture, |_| true).await;
    assert!(status.missing == 1 && status.problem.is_some() && !disk.exists(), "{status:?}");

    fs::create_dir_all(disk.join("kept")).unwrap();
    fs::write(disk.join("kept/cluster.id"), "").unwrap();
    wait_for_blob_status(&fixture, |status| status.lost == 1 && status.problem.is_none()).await;
    fixture.run_ok("share @photo.png --link Grandma --user alice").await;
}

/// Invariants 33 and 34, as node 1 sees the faults of node 3.
#[tokio::test(flavor = "multi_thread")]
async fn faulty_peer_causes_neither_corrupt_downloads_nor_lost_blobs() {
    let mut cluster = TestCluster::configure_with_blob_disks(3, RELAXED_TIMINGS);
    for node in 1..=3 {
        cluster.spawn(node);
    }
    let mut fixture = SharingFixture::with_cluster(cluster, &["alice"]).await;
    fs::write(fixture.path("hill.png"), test_png(8)).unwrap();
    fs::write(fixture.path("lake.png"), test_png(9)).unwrap();
    fixture.run_ok("share @photo.png @hill.png @lake.png --link Grandma --original --user alice").await;
    let has_all_blobs = |node| list_blobs(&fixture.cluster.blob_disk(node)).len() == 4;
    wait_for("every node has the images and their list", async || (1..=3).all(has_all_blobs).then_some(())).await;
    let faulty_disk = fixture.cluster.blob_disk(3);
    let [unreadable, unmounted, offline, repairable]: [PathBuf; 4] = list_blobs(&faulty_disk).try_into().unwrap();

    assert_corruption_aborts_download(&fixture.cluster, &faulty_disk).await;

    // Unlike a file without permissions, a directory is also unreadable for root.
    wait_for("a directory has replaced the blob", async || {
        let _ = fs::remove_file(&unreadable);
        fs::create_dir(&unreadable).ok()
    })
    .await;
    assert_eq!(lost_without_other_copies(&fixture, &unreadable, &repairable).await, 0, "the last copy is unreadable");
    unmount(&faulty_disk).await;
    assert_eq!(lost_without_other_copies(&fixture, &unmounted, &repairable).await, 0, "its disk is not mounted");
    fixture.cluster.stop(3).await;
    assert_eq!(lost_without_other_copies(&fixture, &offline, &repairable).await, 0, "its node is offline");
}

/// Downloads a blob through node 1, and corrupts the only copy after the peer has verified it.
async fn assert_corruption_aborts_download(cluster: &TestCluster, peer_disk: &Path) {
    // Larger than the socket buffers, so that the peer reads the end only once the client reads the body.
    const BYTES: usize = 8 << 20;
    let contents = vec![0; BYTES];
    let hash = blake3::hash(&contents).to_string();
    let path = peer_disk.join(&hash);
    for offset in [0, 1] {
        fs::write(&path, &contents).unwrap();
        let url = format!("{}{}?hash={hash}&bytes={BYTES}&from={offset}", cluster.url(1), backup_archive::route::BLOB);
        let request = testkit::http::client().get(url).bearer_auth(cluster.admin_token().secret());
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200);
        let mut file = fs::File::options().write(true).open(&path).unwrap();
        file.seek(SeekFrom::End(-1)).unwrap();
        file.write_all(&[1]).unwrap();
        if let Ok(body) = response.bytes().await {
            assert!(body == contents[offset..], "a corrupt blob was served to completion from offset {offset}");
        }
    }
}

/// Deletes `blob` on nodes 1 and 2, lets node 1 search for it, and returns how many blobs that node considers lost.
async fn lost_without_other_copies(fixture: &SharingFixture, blob: &Path, repairable: &Path) -> u64 {
    for node in [2, 1] {
        fs::remove_file(fixture.cluster.blob_disk(node).join(blob.file_name().unwrap())).unwrap();
    }
    // A failed repair leaves no trace, so wait for successful ones: one that starts with it, and one after that.
    let disk = fixture.cluster.blob_disk(1);
    let copy = disk.join(repairable.file_name().unwrap());
    for _ in 0..2 {
        fs::remove_file(&copy).unwrap();
        wait_for_blob_status(fixture, |status| copy.exists() && status.stored == list_blobs(&disk).len() as u64).await;
    }
    wait_for_blob_status(fixture, |_| true).await.lost
}

/// Backdates the blobs so that the upload grace period no longer protects them.
fn backdate(directory: &Path) {
    for blob in list_blobs(directory) {
        fs::File::options().write(true).open(blob).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }
}

/// Restores the stopped node from a backup and starts it.
async fn restore(fixture: &mut SharingFixture, backup: &str) {
    fixture.cluster.wipe(1);
    fixture.cluster.command(&format!("cloud-node restore {} 1", quote(fixture.path(backup)))).run().expect_success();
    fixture.cluster.spawn(1);
    fixture.cluster.wait_until_stable().await;
}

async fn wait_for_log(fixture: &SharingFixture, text: &str) {
    wait_for(text, async || fixture.cluster.log(1).contains(text).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_or_older_backup_does_not_delete_blobs() {
    let mut fixture = SharingFixture::start(&["alice", "bob"]).await;
    let directory = fixture.cluster.directory().join("data/kept");
    fixture.cluster.run_client_ok(&format!("backup {}", quote(fixture.path("older.icb")))).await;
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    fixture.cluster.run_client_ok(&format!("backup {} --ledger-only", quote(fixture.path("newer.icb")))).await;
    fixture.cluster.stop(1).await;
    backdate(&directory);

    fixture.cluster.wipe(1);
    fixture.cluster.spawn(1);
    fixture.cluster.wait_until_stable().await;
    for command in ["register carol", "share @photo.png --link Grandma --user carol"] {
        fixture.run_ok(command).await;
    }
    wait_for_log(&fixture, "belongs to another cluster").await;
    fixture.cluster.stop(1).await;
    assert_eq!(list_blobs(&directory).len(), 1, "the new cluster must not add or remove blobs in this directory");

    restore(&mut fixture, "older.icb").await;
    wait_for_log(&fixture, "moved 1 unreferenced blob").await;
    fixture.cluster.stop(1).await;
    assert_eq!((list_blobs(&directory).len(), list_blobs(&directory.join("quarantine")).len()), (0, 1));

    restore(&mut fixture, "newer.icb").await;
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    assert!(fixture.read("bob/locked_photo.png") == fixture.read("locked_photo.png"));
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_deletes_and_logs_withdrawn_blobs_unless_they_were_uploaded_again() {
    let mut fixture = SharingFixture::start(&["alice", "bob"]).await;
    let directory = fixture.cluster.directory().join("data/kept");
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    let mut retained = list_blobs(&directory);
    fs::write(fixture.path("oops.png"), test_png(9)).unwrap();
    fixture.run_ok("share @oops.png --to bob=1 --link Grandma --user alice").await;
    assert_eq!(list_blobs(&directory).len(), 4, "expected blobs for two offers, a share link and its image list");
    fixture.run_ok("withdraw 2 3 --user alice").await;

    // One of them is uploaded again, to a node whose clock is behind.
    let blob = list_blobs(&directory).into_iter().find(|blob| !retained.contains(blob)).unwrap();
    let carol = TestUser::register(&fixture.cluster, "carol", 1).await;
    let upload = carol.sign_request("PUT", route::BLOBS, fs::read(&blob).unwrap(), unique_request_id());
    carol.send_for_bytes(&fixture.cluster.url(1), &upload).await.unwrap();
    let file = fs::File::options().write(true).open(&blob).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() - Duration::from_secs(600)).unwrap();
    retained.push(blob);

    // A node collects garbage shortly after it starts.
    fixture.cluster.stop(1).await;
    fixture.cluster.spawn(1);
    let deletion_count = || fixture.cluster.log(1).matches("(withdrawn)").count();
    wait_for("two deletions are logged", async || (deletion_count() >= 2).then_some(())).await;
    fixture.cluster.stop(1).await;
    let mut remaining = list_blobs(&directory);
    remaining.sort();
    retained.sort();
    assert_eq!(remaining, retained);
    assert!(!directory.join("quarantine").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn album_edits_after_restore_do_not_expose_images() {
    let mut fixture = SharingFixture::start(&["alice"]).await;
    for (name, seed) in [("private.png", 1), ("plumbing.png", 2), ("later.png", 3)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    let count_viewable_images = async |fixture: &SharingFixture, url: &str| {
        remaining_views(&ShareLinkClient::new(fixture, url).status().await.unwrap())
            .into_iter()
            .filter(|views| *views > 0)
            .count()
    };
    let trip_url = fixture.run_client("album Trip @photo.png @private.png --link Grandma=3 --user alice").await.1;
    fixture.cluster.run_client_ok(&format!("backup {}", quote(fixture.path("backup.icb")))).await;
    fixture.run_ok("album Trip --remove private.png --user alice").await;
    fixture.run_ok("album Family @private.png --link Mum=1 --user alice").await;
    fixture.cluster.stop(1).await;
    restore(&mut fixture, "backup.icb").await;

    // The restored cluster reuses the number of Mum's share link for the next one.
    let plumber_url = fixture.run_client("share @plumbing.png --link Plumber=9 --user alice").await.1;
    fixture.run_ok("album Family @later.png --user alice").await;
    let list = ShareLinkClient::new(&fixture, &plumber_url).list().await.to_string();
    assert!(list.contains("plumbing") && !list.contains("later"), "{list}");

    assert_eq!(count_viewable_images(&fixture, &trip_url).await, 2, "the restore should undo the removal");
    fixture.run_ok("album Trip --link Grandma=5 --user alice").await;
    assert_eq!(count_viewable_images(&fixture, &trip_url).await, 1, "the next edit should reapply the removal");
}

/// At cluster version 8, nodes stored their blobs in the root of the directory, even if another cluster owned it.
#[tokio::test(flavor = "multi_thread")]
async fn blobs_in_the_root_of_another_cluster_stay_readable() {
    let mut fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    fixture.cluster.stop(1).await;
    let owner_file = fixture.cluster.directory().join("data/kept/cluster.id");
    let other_cluster = "ab".repeat(32);
    fs::write(&owner_file, &other_cluster).unwrap();

    fixture.cluster.spawn(1);
    fixture.cluster.wait_until_stable().await;
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    assert!(fixture.read("bob/locked_photo.png") == fixture.read("locked_photo.png"));
    assert_eq!(fs::read_to_string(owner_file).unwrap(), other_cluster);
}

mod slow {
    use super::*;

    /// Node 4 uses a separate data directory.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn node_replicates_missing_blobs() {
        let mut fixture = SharingFixture::start_with_nodes(3, &["alice", "bob"], "").await;
        fixture.cluster.join(4, 4);
        let add_command = fixture.cluster.membership_command("add", 4);
        wait_for("node 4 is a member", async || (fixture.cluster.run_client(&add_command).await.0 == 0).then_some(()))
            .await;
        fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
        let directory = fixture.cluster.directory().join("elsewhere-4/kept");
        let file = wait_for("node 4 has the blob", async || list_blobs(&directory).pop()).await;
        fixture.cluster.stop(4).await;
        fs::remove_file(&file).unwrap();
        fixture.cluster.spawn_unconfigured(4, &[]);
        wait_for("node 4 has the blob again", async || file.exists().then_some(())).await;
        wait_for("node 4 counts the repair", async || {
            let metrics = testkit::http::get(fixture.cluster.url(4) + "/metrics").await.ok()?.text().await.ok()?;
            metrics.find("\nimage_cloud_blobs_repaired_total 1\n")
        })
        .await;
        // Node 4 also fetches a rotated cluster key automatically.
        fixture.cluster.command("cloud-node key rotate").run().expect_success();
        let read_key =
            |data_dir: &str| fs::read(fixture.cluster.directory().join(data_dir).join("cluster/cluster.key")).unwrap();
        wait_for("node 4 has the new key", async || (read_key("elsewhere-4") == read_key("data")).then_some(())).await;
        unmount(&fixture.cluster.directory().join("data/kept")).await;
        fixture.run_ok("fetch all --user bob -o @bob/").await;
        assert!(fixture.read("bob/locked_photo.png") == fixture.read("locked_photo.png"));
    }
}
