//! An owner's record reaches every computer with their keys, and survives a restore. The merge has generated tests in
//! `crates/sharing/src/photos/history/tests.rs`, so these tests prove the wiring.

use std::fs;

use image_cloud_image::ImageSizeLimits;
use image_cloud_sharing::batch::{Scan, ScanOptions, Wanted};
use image_cloud_sharing::photos::{PermissionChange, PermissionChanges, Photos};
use serde_json::Value;
use testkit::program::quote;
use testkit::{SharingFixture, test_png};

use crate::photos::{alice, key_file, open_views, save, start};

/// Gives another computer Alice's current keys, and copies of her photos.
async fn set_up(fixture: &SharingFixture, computer: &str) {
    alice(fixture, &format!("keys export -o @{computer}.toml")).await;
    let (file, keys) = (quote(fixture.path(&format!("{computer}.toml"))), quote(fixture.path(computer)));
    fixture.cluster.run_client_ok(&format!("keys import {file} --keys {keys}")).await;
    save(fixture, "copy/first.png", &test_png(1));
    save(fixture, "copy/second.png", &test_png(2));
}

/// Runs a command of Alice's on that computer, and returns its output.
async fn run_on(fixture: &SharingFixture, computer: &str, expected_code: i32, command: &str) -> String {
    let own_keys = format!("--keys {}", quote(fixture.path(computer)));
    let arguments = fixture.expand_args(command).replace(&format!("--keys {}", quote(fixture.path("keys"))), &own_keys);
    let (code, stdout, stderr) = fixture.cluster.run_client(&arguments).await;
    assert_eq!(code, expected_code, "{command}: {stdout}{stderr}");
    stdout + &stderr
}

#[tokio::test(flavor = "multi_thread")]
async fn second_computer_lists_withholds_and_revokes_what_the_first_has_shared() {
    let fixture = start().await;
    alice(&fixture, "album Trip @trip --to bob=3").await;
    alice(&fixture, "revoke @trip/a.png bob").await;
    // The other computer gets only the new keys.
    alice(&fixture, "keys rotate").await;
    set_up(&fixture, "desktop").await;

    let list = run_on(&fixture, "desktop", 0, "images --to bob").await;
    assert!(list.contains("b.png") && !list.contains("a.png"), "{list}");
    run_on(&fixture, "desktop", 5, "share @copy/first.png --to bob=9").await;
    // An album of the same name is another album.
    save(&fixture, "trip/c.png", &test_png(4));
    alice(&fixture, "album Trip @trip/c.png").await;
    alice(&fixture, "album Trip --remove c.png").await;
    save(&fixture, "copy/third.png", &test_png(3));
    run_on(&fixture, "desktop", 0, "album Trip @copy/third.png --to bob=5").await;
    fixture.run_expecting(5, "album Trip @trip/c.png --user alice").await;
    alice(&fixture, "album Trip --repair").await;
    assert_eq!(open_views(&fixture).await, [3, 5]);

    run_on(&fixture, "desktop", 0, "revoke @copy/second.png bob").await;
    assert_eq!(open_views(&fixture).await, [5]);
    fixture.run_expecting(5, "share @trip/a.png @trip/b.png --to bob=3 --user alice").await;

    save(&fixture, "home/d.png", &test_png(5));
    alice(&fixture, "album Home @home --to bob=1").await;
    alice(&fixture, "keys rotate").await;
    fs::remove_file(fixture.path("desktop.toml")).unwrap();
    set_up(&fixture, "desktop").await;
    let output = run_on(&fixture, "desktop", 0, "revoke --all bob").await;
    assert!(output.contains("album Home is on another computer") && open_views(&fixture).await.is_empty(), "{output}");

    for entry in fs::read_dir(fixture.cluster.directory().join("data/node-1/raft/log")).unwrap() {
        let log = String::from_utf8_lossy(&fs::read(entry.unwrap().path()).unwrap()).into_owned();
        assert!(!log.contains("third.png") && !log.contains("Trip"), "nodes must not learn names");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_request_fails_only_if_it_would_undo_a_revocation() {
    let fixture = start().await;
    alice(&fixture, "share @trip --to bob=3").await;
    set_up(&fixture, "desktop").await;
    let session = testkit::p2p::open_session(&fixture, "alice").await;
    let plan = async |change| {
        let limits = ImageSizeLimits::default();
        let options = ScanOptions { wanted: Wanted::Sealed, is_recursive: false, limits, store: None };
        let mut scan = Scan::new(&[fixture.path("trip")], options);
        PermissionChanges::plan(&session, &mut scan, change, false).await.unwrap()
    };
    let count_failures = async |changes: PermissionChanges<'_>| {
        let mut failures = 0;
        for index in 0..changes.count() {
            failures += usize::from(changes.apply(index, changes.request_id(index, None)).await.is_err());
        }
        changes.photos.finish().await.unwrap();
        failures
    };

    let grant = plan(PermissionChange::Grant { grantee: "bob".to_owned(), views: 1 }).await;
    let quota = plan(PermissionChange::Quota { grantee: "bob".to_owned(), views: 7 }).await;
    run_on(&fixture, "desktop", 0, "revoke @copy/first.png bob").await;
    assert_eq!((count_failures(grant).await, open_views(&fixture).await), (1, vec![4]));
    assert_eq!((count_failures(quota).await, open_views(&fixture).await), (1, vec![7]));

    let extension = plan(PermissionChange::Expire(None)).await;
    run_on(&fixture, "desktop", 0, "expire @copy/second.png --in 0s").await;
    assert_eq!(count_failures(extension).await, 1);
    assert_eq!(run_on(&fixture, "desktop", 0, "images --to bob -o json").await.trim(), "[]");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_approval_does_not_lift_a_revocation_that_came_after_its_start() {
    let fixture = start().await;
    alice(&fixture, "share @trip --to bob=3").await;
    alice(&fixture, "revoke @trip/b.png bob").await;
    fixture.run_ok("request @trip/locked_a.png --views 3 --user bob").await;
    let session = testkit::p2p::open_session(&fixture, "alice").await;
    let request = session.inbox_item(3).await.unwrap().item;
    let mut photos = Photos::open(&session, &ImageSizeLimits::default()).await.unwrap();
    alice(&fixture, "revoke @trip/a.png bob").await;

    let restores = true;
    assert!(photos.approve(&request, None, restores).await.is_err());
    assert!(open_views(&fixture).await.is_empty());
    fixture.run_expecting(5, "share @trip/a.png --to bob=3 --user alice").await;
}

/// Returns the IDs of the lines that the cluster has, in the order that a computer's log gives them.
fn stored_lines(log: &str) -> Vec<Value> {
    let mut parts: Vec<Value> = Vec::new();
    for line in log.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        let Some(exchange) = line.get("exchange") else { continue };
        let kept = parts.iter().position(|part| part["file"]["hash"] == exchange["after"]);
        parts.truncate(kept.map_or(0, |index| index + 1));
        parts.extend(exchange["parts"].as_array().unwrap().clone());
    }
    parts.iter().flat_map(|part| part["lines"].as_array().unwrap().clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn computers_that_share_and_revoke_at_once_end_with_one_record_and_the_photo_closed() {
    let fixture = start().await;
    set_up(&fixture, "desktop").await;
    // The revocation needs a copy, which need not be Bob's.
    run_on(&fixture, "desktop", 0, "share @copy/first.png --link Gran=1").await;
    tokio::join!(
        fixture.run_client("share @trip --to bob=3 --user alice"),
        run_on(&fixture, "desktop", 0, "revoke @copy/first.png bob")
    );
    assert_eq!(open_views(&fixture).await, [1, 3]);

    run_on(&fixture, "desktop", 0, "images").await;
    let laptop_log = key_file(&fixture, "alice", "photos.log");
    let desktop_log = fixture.path("desktop").join(laptop_log.strip_prefix(fixture.path("keys")).unwrap());
    let [laptop, desktop] = [laptop_log, desktop_log].map(|log| stored_lines(&fs::read_to_string(log).unwrap()));
    assert!(laptop == desktop && !laptop.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn first_command_after_a_restore_closes_what_was_taken_away_since_the_backup() {
    let mut fixture = start().await;
    save(&fixture, "trip/c.png", &test_png(3));
    save(&fixture, "trip/d.png", &test_png(4));
    alice(&fixture, "album Trip @trip --to bob=3").await;
    alice(&fixture, "share @trip/a.png --link Bob=2").await;
    fixture.cluster.run_client_ok("backup cluster.icb --with-images").await;
    // Carol registers after the backup, and again after the restore.
    fixture.run_ok("register carol").await;
    save(&fixture, "e.png", &test_png(5));
    alice(&fixture, "encrypt @e.png --to carol=1 -o @locked.png").await;
    for command in
        ["revoke @e.png carol", "revoke @trip/a.png bob", "expire @trip/b.png --in 0s", "album Trip --remove c.png"]
    {
        alice(&fixture, command).await;
    }
    fixture.cluster.kill(1);
    fixture.cluster.wipe(1);
    fixture.cluster.command("cloud-node restore cluster.icb 1").run().expect_success();
    fixture.cluster.spawn(1);
    fixture.cluster.wait_until_stable().await;

    let list = alice(&fixture, "images --to bob").await;
    assert!(list.contains("access to a.jpg, a.png, b.png, c.png, e.png again"), "{list}");
    let open: Vec<Value> = serde_json::from_str(&alice(&fixture, "images --to bob -o json").await).unwrap();
    assert_eq!(open.len(), 1, "{list}");
    fixture.run_ok("register carol").await;
    fixture.run_expecting(5, "view @locked.png --user carol -o @seen.png").await;
    set_up(&fixture, "desktop").await;
    run_on(&fixture, "desktop", 5, "share @copy --to bob=9").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_record_is_stored_as_blobs_and_is_sent_again_if_they_are_lost() {
    let fixture = start().await;
    alice(&fixture, "encrypt @trip/a.png --to bob=3 -o @locked.png").await;
    // One line with a long path simulates thousands of photos.
    let log = key_file(&fixture, "alice", "photos.log");
    let seen = serde_json::json!({"seen": {"contents": "large", "place": {"path": "/x".repeat(150_000)}}});
    let line = serde_json::json!({"id": "0".repeat(32), "entries": [seen]});
    fs::write(&log, format!("{}{line}\n", fs::read_to_string(&log).unwrap())).unwrap();
    alice(&fixture, "revoke @trip/a.png bob").await;
    set_up(&fixture, "desktop").await;
    run_on(&fixture, "desktop", 5, "share @copy/first.png --to bob=9").await;

    let blobs = fs::read_dir(fixture.cluster.directory().join("data/kept")).unwrap().map(|entry| entry.unwrap().path());
    let blobs: Vec<_> = blobs.filter(|path| path.file_name().unwrap().len() >= 64).collect();
    assert_eq!(blobs.len(), 1);
    fs::remove_file(&blobs[0]).unwrap();
    let count_lost = async || {
        let status = testkit::http::client().get(format!("{}/api/v1/kept/status", fixture.cluster.url(1))).send().await;
        status.unwrap().json::<Value>().await.unwrap()["lost"].as_u64().unwrap()
    };
    testkit::wait_for("the part is lost", async || (count_lost().await == 1).then_some(())).await;

    // A listing finds the loss first, as in the gallery.
    set_up(&fixture, "phone").await;
    run_on(&fixture, "phone", 0, "images").await;
    let rejection = run_on(&fixture, "phone", 5, "share @copy/second.png --to bob=9").await;
    assert!(rejection.contains("lost a part of your record"), "{rejection}");
    run_on(&fixture, "phone", 0, "share @copy/second.png --to bob=9").await;

    alice(&fixture, "images").await;
    set_up(&fixture, "tablet").await;
    run_on(&fixture, "tablet", 5, "share @copy/first.png --to bob=9").await;
}
