//! The commands and the gallery keep an owner's promises. The rules have generated tests in
//! `crates/sharing/src/photos/tests.rs`, so these tests prove the wiring.

use std::fs;
use std::path::PathBuf;

use image_cloud_image::ImageSizeLimits;
use image_cloud_sharing::batch::{BatchInputs, Scan, ScanOptions, Wanted};
use image_cloud_sharing::photos::{PermissionChange, PermissionChanges};
use serde_json::{Value, json};
use testkit::files::with_forward_slashes;
use testkit::local_pages::PageServerProcess;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{RELAXED_TIMINGS, SharingFixture, TestCluster, test_png};

pub async fn start() -> SharingFixture {
    with_photos(SharingFixture::start(&["alice", "bob"]).await)
}

pub fn save(fixture: &SharingFixture, path: &str, contents: &[u8]) {
    fs::create_dir_all(fixture.path(path).parent().unwrap()).unwrap();
    fs::write(fixture.path(path), contents).unwrap();
}

pub async fn alice(fixture: &SharingFixture, command: &str) -> String {
    fixture.run_ok(&format!("{command} --user alice")).await
}

/// Starts a cluster at version 13, which does not store the owner's log.
async fn start_without_stored_log() -> SharingFixture {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    cluster.spawn_with_env(1, &[("CLOUD_NEWEST", "13".into())]);
    with_photos(SharingFixture::with_cluster(cluster, &["alice", "bob"]).await)
}

fn with_photos(fixture: SharingFixture) -> SharingFixture {
    save(&fixture, "trip/a.png", &test_png(1));
    save(&fixture, "trip/b.png", &test_png(2));
    fixture
}

/// Returns the views that anyone has left of Alice's images, in ascending order.
pub async fn open_views(fixture: &SharingFixture) -> Vec<u64> {
    let images: Vec<Value> = serde_json::from_str(&fixture.run_client("images -o json --user alice").await.1).unwrap();
    let balances = images.iter().flat_map(|image| image["rights"].as_object().unwrap().values());
    let mut views: Vec<u64> =
        balances.map(|balance| balance["left"].as_u64().unwrap()).filter(|left| *left > 0).collect();
    views.sort_unstable();
    views
}

/// Runs the first command that the output suggests.
async fn undo(fixture: &SharingFixture, output: &str) {
    let command = output.split('`').find_map(|text| text.strip_prefix("client ")).expect(output);
    fixture.run_ok(&with_forward_slashes(command)).await;
}

pub fn key_file(fixture: &SharingFixture, user: &str, name: &str) -> PathBuf {
    let clusters = fs::read_dir(fixture.path("keys")).unwrap();
    clusters.map(|cluster| cluster.unwrap().path().join(user)).find(|path| path.exists()).unwrap().join(name)
}

/// Returns a JPEG header with a capture time, followed by `seed`.
fn jpeg_taken_at(time: &str, fraction: &[u8; 3], seed: u8) -> Vec<u8> {
    let mut tiff = b"MM\0*\0\0\0\x08\0\x01\x87\x69\0\x04\0\0\0\x01\0\0\0\x1a\0\0\0\0".to_vec();
    tiff.extend(b"\0\x02\x90\x03\0\x02\0\0\0\x14\0\0\0\x38\x92\x91\0\x02\0\0\0\x04");
    tiff.extend([fraction, &[0; 5][..], time.as_bytes(), &[0]].concat());
    [b"\xff\xd8\xff\xe1\0", &[tiff.len() as u8 + 8][..], b"Exif\0\0", &tiff, &[seed, 0xff, 0xd9]].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_withholds_a_revoked_photo_and_prints_an_undo_that_works() {
    let fixture = start().await;
    alice(&fixture, "share @trip/a.png --to bob=3").await;
    fixture.run_ok("request @trip/locked_a.png --views 3 --user bob").await;
    for command in [
        "approve all --yes",
        "share @trip/a.png --to bob=3",
        "share @trip/a.png --link Bob=3",
        "album Trip @trip/a.png --to bob=3",
        "grant @trip bob --views 3",
        "quota @trip bob --views 3",
    ] {
        alice(&fixture, "revoke @trip/a.png bob").await;
        let output = fixture.run_expecting(5, &format!("{command} --user alice")).await;
        assert!(output.contains("withheld") && open_views(&fixture).await.is_empty(), "{command}: {output}");
        undo(&fixture, &output).await;
        assert_eq!(open_views(&fixture).await, [3], "{command}: {output}");
    }

    alice(&fixture, "quota @trip/a.png bob --views 0").await;
    let output = alice(&fixture, "encrypt @trip --to bob=5 -o @out/ --json").await;
    assert!(output.contains(r#""reason":"revoked""#) && output.contains(r#""undo":"client encrypt "#), "{output}");
    assert_eq!(open_views(&fixture).await, [5]);
    let output = alice(&fixture, "encrypt @trip/a.png --to bob=5 -o @again.png").await;
    assert!(output.contains("which you had taken away"), "{output}");
    assert_eq!(open_views(&fixture).await, [5, 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn capture_times_tell_an_export_from_a_reused_name() {
    let fixture = start().await;
    save(&fixture, "card/IMG_1.jpg", &jpeg_taken_at("2026:06:07 10:11:12", b"345", 1));
    save(&fixture, "export/beach.jpg", &jpeg_taken_at("2026:06:07 10:11:12", b"345", 2));
    save(&fixture, "later/IMG_1.jpg", &jpeg_taken_at("2026:07:19 16:40:03", b"000", 3));
    for (folder, views) in [("card", 1), ("export", 2), ("later", 3)] {
        alice(&fixture, &format!("share @{folder} --to bob={views}")).await;
    }
    fs::remove_dir_all(fixture.path("card")).unwrap();
    let output = alice(&fixture, "revoke @card bob").await;
    assert!(output.contains("also applies to beach.jpg"), "{output}");
    assert_eq!(open_views(&fixture).await, [3]);
    undo(&fixture, &output).await;
    assert_eq!(open_views(&fixture).await, [2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn views_of_users_and_links_follow_an_edit_in_a_moved_folder() {
    let fixture = start().await;
    let url = fixture.run_client("album Trip @trip/a.png --to bob=3 --link Gran=5 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    link.view(&link.header().await, 1).await.unwrap();
    fixture.run_ok("view @trip/locked_a.png --user bob -o @seen.png").await;
    fs::rename(fixture.path("trip"), fixture.path("moved")).unwrap();
    save(&fixture, "moved/a.png", &test_png(3));
    for (options, expected) in
        [("--to bob=3 --link Gran=5", [2, 4]), ("--link Gran", [2, 4]), ("--to bob=4 --link Gran=7", [3, 6])]
    {
        alice(&fixture, &format!("album Trip @moved/a.png {options}")).await;
        assert_eq!(open_views(&fixture).await, expected, "{options}");
    }
    alice(&fixture, "album Trip --to bob=4 --link Gran=7").await;
    assert_eq!(open_views(&fixture).await, [4, 7], "without images, a number refills");

    alice(&fixture, "album Trip --remove @moved/a.png").await;
    fixture.run_expecting(5, "album Trip @moved/a.png --user alice").await;
    assert!(remaining_views(&link.status().await.unwrap()).is_empty());
    alice(&fixture, "album Trip --remove @moved/a.png @moved/a.png").await;
    assert_eq!(open_views(&fixture).await, [3, 7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_all_ends_views_albums_links_and_offers() {
    let fixture = start().await;
    alice(&fixture, "album Trip @trip/a.png --to bob=3 --link Bob=3").await;
    alice(&fixture, "share @trip/b.png --to bob=3 --link bob=3 --link Gran=7").await;
    let output = alice(&fixture, "revoke --all bob").await;
    assert!(output.contains("removed bob from 1 album, and withdrew 2 share links and 2 offers"), "{output}");
    assert_eq!(open_views(&fixture).await, [7]);
    assert!(alice(&fixture, "album -o json").await.contains(r#""readers":{},"links":{}"#));
    fixture.run_expecting(5, "share @trip --to bob=3 --user alice").await;
}

/// Without its log, a key directory is like that of release 0.8.4.
#[tokio::test(flavor = "multi_thread")]
async fn what_the_log_lacks_is_adopted_and_a_damaged_log_stops_only_giving() {
    let fixture = start_without_stored_log().await;
    save(&fixture, "trip/c.png", &test_png(3));
    save(&fixture, "trip/d.png", &test_png(4));
    let log = key_file(&fixture, "alice", "photos.log");
    let give = ["share @trip/a.png @trip/b.png --to bob=3", "album Trip @trip/c.png @trip/d.png --to bob=5"];
    for command in give.into_iter().chain(["revoke @trip/b.png bob", "album Trip --remove d.png"]) {
        alice(&fixture, command).await;
    }
    fixture.run_ok("view @trip/locked_a.png @trip/locked_c.png --user bob -o @seen/").await;
    for command in give {
        fs::remove_file(&log).unwrap();
        assert!(alice(&fixture, command).await.contains("withheld"), "{command}");
        assert_eq!(open_views(&fixture).await, [2, 4], "{command}");
    }
    fs::remove_file(&log).unwrap();
    alice(&fixture, "revoke @trip/a.png bob").await;
    alice(&fixture, "share @trip/a.png --to bob=3 --restore").await;
    assert_eq!(open_views(&fixture).await, [2, 4]);

    fs::write(&log, "{\n").unwrap();
    assert!(fixture.run_expecting(6, "grant @trip/a.png bob --views 1 --user alice").await.contains("photos.log"));
    fixture.run_expecting(6, "revoke @trip/a.png bob --user alice").await;
    assert_eq!(open_views(&fixture).await, [4]);
    fs::remove_file(&log).unwrap();
    fs::create_dir(&log).unwrap();
    fixture.run_expecting(1, "revoke @trip/c.png bob --user alice").await;
    assert!(open_views(&fixture).await.is_empty());
    if cfg!(unix) {
        fs::remove_dir(&log).unwrap();
        fs::write(&log, "").unwrap();
        testkit::files::make_world_readable(&log);
        fixture.run_expecting(1, "revoke @trip/c.png bob --user alice").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_grant_and_return_resume() {
    let fixture = start().await;
    alice(&fixture, "encrypt @trip --to bob=5 --leases-returnable -o @out/").await;
    fixture.run_ok("lease @out --views 2 --for 1h --user bob").await;
    let leases = fs::read_dir(key_file(&fixture, "bob", "leases")).unwrap().map(|entry| entry.unwrap().path());
    let lease = leases.filter(|path| !path.ends_with("lock")).min().unwrap();
    fs::rename(&lease, fixture.path("lease")).unwrap();
    fs::create_dir(&lease).unwrap();
    fixture.run_expecting(1, "lease return @out --views 1 --user bob").await;
    fs::remove_dir(&lease).unwrap();
    fs::rename(fixture.path("lease"), &lease).unwrap();
    fixture.run_ok("lease return @out --views 1 --user bob").await;
    assert_eq!(open_views(&fixture).await, [4, 4]);

    let batches = key_file(&fixture, "alice", "batches");
    let alices = testkit::p2p::open_session(&fixture, "alice").await;
    for is_finished in [false, true, true] {
        let options = ScanOptions {
            wanted: Wanted::Sealed,
            is_recursive: false,
            limits: ImageSizeLimits::default(),
            store: None,
        };
        let mut scan = Scan::new(&[fixture.path("out")], options);
        let grant = PermissionChange::Grant { grantee: "bob".to_owned(), views: 1 };
        let mut changes = PermissionChanges::plan(&alices, &mut scan, grant, false).await.unwrap();
        changes.open_record(&BatchInputs::plan(scan).0).unwrap();
        for index in 0..if is_finished { 2 } else { 1 } {
            changes.apply(index, changes.request_id(index, None)).await.unwrap();
        }
    }
    assert_eq!(open_views(&fixture).await, [6, 6], "the second run resumes, and the third is a new grant");
    assert_eq!(fs::read_dir(batches).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn gallery_closes_every_version_and_withholds_an_upload() {
    let fixture = start().await;
    let serve =
        fixture.cluster.client_command(&fixture.expand_args("serve --user alice --page-port 0 --pictures @trip"));
    let gallery = PageServerProcess::start(serve).await;
    let first: Value = gallery.post("lock?name=cat.png&to=bob=2", test_png(5)).await.json().await.unwrap();
    gallery.post("lock?name=cat.png&to=bob=3", test_png(6)).await;
    let bob = testkit::p2p::open_session(&fixture, "bob").await.identity.user();
    let images = json!([first["image"]]);
    assert_eq!(gallery.post_json("related", images.clone()).await.as_array().unwrap().len(), 1);
    gallery.post_json("revoke", json!({"name": "bob", "images": images})).await;
    assert_eq!(open_views(&fixture).await, [0; 0]);

    let report: Value = gallery.post("lock?name=cat.png&to=bob=2", test_png(7)).await.json().await.unwrap();
    assert_eq!(report["withheld"], json!([{"name": "cat.png", "recipient": "bob", "reason": "revoked"}]));
    gallery.post_json("give", json!({"holder": bob, "images": images})).await;
    assert_eq!(open_views(&fixture).await, [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn edit_that_is_not_shared_widens_nothing_and_says_why() {
    let fixture = start().await;
    alice(&fixture, "share @trip/a.png --to bob=3").await;
    save(&fixture, "trip/a.png", &test_png(3));
    for command in ["grant @trip/a.png bob --views 1", "quota @trip/a.png bob --views 5", "expire @trip/a.png --never"]
    {
        let output = fixture.run_expecting(3, &format!("{command} --user alice")).await;
        assert!(output.contains("this version is not shared"), "{command}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_photo_stays_free_when_it_becomes_related_to_a_revoked_one() {
    let fixture = start().await;
    save(&fixture, "trip/c.jpg", &jpeg_taken_at("2026:06:07 10:00:00", b"100", 1));
    save(&fixture, "home/c.jpg", &jpeg_taken_at("2026:06:07 11:00:00", b"100", 2));
    alice(&fixture, "share @trip/c.jpg --to bob=1").await;
    alice(&fixture, "revoke @trip/c.jpg bob").await;
    alice(&fixture, "share @home/c.jpg --to bob=2 --restore").await;
    // Without a capture time, the edit is related to every photo of its name.
    save(&fixture, "trip/c.jpg", &test_png(3));
    fixture.run_expecting(5, "share @trip/c.jpg --to bob=1 --user alice").await;
    alice(&fixture, "share @home/c.jpg --to bob=3").await;
    assert_eq!(open_views(&fixture).await, [3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn album_that_gives_nothing_does_not_say_that_it_shared() {
    let fixture = start().await;
    alice(&fixture, "share @trip --to bob=3").await;
    alice(&fixture, "revoke @trip bob").await;
    save(&fixture, "copies/a.png", &fixture.read("trip/a.png"));
    save(&fixture, "copies/b.png", &fixture.read("trip/b.png"));
    let output = fixture.run_expecting(5, "album Trip @copies --to bob=3 --user alice").await;
    assert!(output.contains("nothing was given") && !output.contains("shared 2"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn album_link_with_only_withheld_photos_is_created_with_the_next_one_unless_it_is_removed() {
    let fixture = start().await;
    alice(&fixture, "album Trip @trip/a.png --link Gran=2").await;
    for (removal, views) in [("revoke --all Gran", &[][..]), ("album Trip --remove Gran", &[]), ("album Trip", &[4])] {
        alice(&fixture, "revoke --all Gran").await;
        let output = fixture.run_expecting(5, "album Trip --link Gran=4 --expires 2d --user alice").await;
        assert!(output.contains("--link Gran=4 --restore --expires 2d"), "{output}");
        fixture.run_expecting(5, "album Trip --link Gran --user alice").await;
        assert!(alice(&fixture, "album Trip").await.contains("from Gran"));
        alice(&fixture, removal).await;
        alice(&fixture, "album Trip @trip/b.png --restore").await;
        assert_eq!(open_views(&fixture).await, views, "{removal}");
        alice(&fixture, "album Trip --remove @trip/b.png").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_takes_no_views_from_a_share_that_the_log_lacks() {
    let fixture = start_without_stored_log().await;
    alice(&fixture, "share @trip/a.png --to bob=3").await;
    fs::remove_file(key_file(&fixture, "alice", "photos.log")).unwrap();
    save(&fixture, "trip/best.png", &test_png(1));
    alice(&fixture, "share @trip/best.png --to bob=2").await;
    assert_eq!(open_views(&fixture).await, [2, 3]);
}
