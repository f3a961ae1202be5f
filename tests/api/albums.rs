//! An album's recipients can view every image in it, including images added later, until the owner revokes their
//! access.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::time::format_local;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::rights::ViewBalance;
use image_cloud_sharing::albums::AlbumEdit;
use image_cloud_sharing::{ImageSource, LinkChange};
use serde_json::{Value, json};
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

#[tokio::test(flavor = "multi_thread")]
async fn album_access_is_granted_and_revoked_for_all_images() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    for (name, seed) in [("one.png", 31), ("two.png", 32), ("three.png", 33)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    fixture.run_ok("album Holiday @one.png @two.png --to bob=3 --preview --user alice").await;
    let output = fixture.run_ok("album Holiday --link Grandma=2 --user alice").await;
    assert!(output.contains("Share link for Grandma (2 views"), "{output}");
    // New recipients get the existing images, and existing recipients get new images.
    fixture.run_ok("album holiday --to carol=1 --user alice").await;
    let output = fixture.run_ok("album Holiday @three.png --user alice").await;
    assert!(output.contains("updated the share link for Grandma: added 1 image"), "{output}");
    let links = fixture.run_ok("links --user alice").await;
    assert!(links.contains("one.jpg and 2 others"), "{links}");

    fs::create_dir(fixture.path("bob")).unwrap();
    fixture.run_ok("fetch all --user bob -o @bob").await;
    let rights = fixture.run_ok("rights @bob --user bob -o json").await;
    assert_eq!(rights.matches("\"left\":3").count(), 3, "{rights}");
    fixture.run_ok("view @bob/locked_three.png --user bob -o @seen.png").await;
    assert!(fixture.read("seen.png") == fixture.read("three.png"));

    // Re-adding an image does not share it again, which would restore Bob's spent view.
    fixture.run_ok("album Holiday @one.png @three.png --user alice").await;
    let rights = fixture.run_ok("rights @bob --user bob -o json").await;
    assert_eq!(rights.matches("\"left\":2").count(), 1, "{rights}");
    // A mistyped name has no effect.
    let stderr = fixture.run_expecting(3, "album Holiday --to erin=1 --user alice").await;
    assert!(stderr.contains("user erin not found"), "{stderr}");
    let stderr = fixture.run_expecting(2, "album Holiday --to alice=1 --user alice").await;
    assert!(stderr.contains("cannot share with yourself"), "{stderr}");
    let stderr = fixture.run_expecting(3, "album Garden party @one.png --user alice").await;
    assert!(stderr.contains("file not found: party") && stderr.contains("put the name in quotes"), "{stderr}");

    let listing = fixture.run_ok("album Holiday --user alice").await;
    assert!(!listing.contains("erin") && !listing.contains("alice:"), "{listing}");
    for expected in ["one.png", "three.png", "bob: 3 views", "carol: 1 view"] {
        assert!(listing.contains(expected), "{expected}: {listing}");
    }
    fixture.run_ok("album Trips @one.png --to bob=1 --user alice").await;
    fixture.run_ok("album Holiday --remove two.png --user alice").await;
    fixture.run_expecting(5, "view @bob/locked_two.png --user bob -o @denied.png").await;
    // An edit may repeat an earlier removal.
    fixture.run_ok("album Holiday --remove BOB --remove grandma --remove two.png --user alice").await;
    let rights = fixture.run_ok("rights @bob --user bob -o json").await;
    assert_eq!(rights.matches("\"left\":0").count(), 2, "Bob keeps the image that is in another album: {rights}");
    fixture.run_ok("album Trips --delete --user alice").await;
    assert!(!fixture.run_ok("album --user alice").await.contains("Trips"));
    assert!(fixture.run_ok("links --user alice").await.contains("No share links"));
    assert!(fixture.run_ok("inbox --user carol").await.contains("alice offers three.png"), "Carol keeps her access");
    let stderr = fixture.run_expecting(3, "album Holiday --remove bob --user alice").await;
    assert!(stderr.contains("bob does not match any recipient or image in album Holiday"), "{stderr}");
    let stderr = fixture.run_expecting(3, "album Christmas --user alice").await;
    assert!(stderr.contains("album Christmas not found"), "{stderr}");
}

fn write_image(fixture: &SharingFixture, name: &str, contents: &[u8]) {
    fs::create_dir_all(fixture.path(name).parent().unwrap()).unwrap();
    fs::write(fixture.path(name), contents).unwrap();
}

async fn link_views(link: &ShareLinkClient) -> Vec<u64> {
    remaining_views(&link.status().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_files_are_reported_and_direct_shares_survive_removal() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    for (seed, name) in (1..).zip(["before", "after", "deleted"]) {
        write_image(&fixture, &format!("trip/{name}.png"), &test_png(seed));
    }
    fixture.run_ok("share @trip/before.png --to bob=1 --user alice").await;
    fixture.run_ok("album Trip @trip --user alice").await;
    fs::rename(fixture.path("trip"), fixture.path("moved")).unwrap();
    fs::remove_file(fixture.path("moved/locked_deleted.png")).unwrap();
    let output = fixture.run_expecting(3, "album Trip --to bob=2 --user alice").await;
    assert!(output.contains("deleted.png is no longer at") && output.contains("FILE --user alice`"), "{output}");
    let output = fixture.run_ok("album Trip @moved --user alice").await;
    assert_eq!(output.matches("offered to bob").count(), 3, "{output}");

    fixture.run_ok("share @moved/after.png --to bob=4 --user alice").await;
    let output = fixture.run_ok("album Trip --remove bob --user alice").await;
    assert!(output.contains("bob can still view 2 images"), "{output}");
    for (name, left) in [("before", 2), ("after", 4), ("deleted", 0)] {
        let rights = fixture.run_ok(&format!("rights @moved/locked_{name}.png --user bob -o json")).await;
        assert!(rights.contains(&format!("\"left\":{left}")), "{name}: {rights}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overwritten_file_is_replaced_when_its_original_is_added_again() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("album Trip @photo.png --user alice").await;
    fs::write(fixture.path("locked_photo.png"), b"another file").unwrap();
    fixture.run_expecting(3, "album Trip --to bob=2 --user alice").await;
    let output = fixture.run_ok("album Trip @photo.png --user alice").await;
    assert!(output.contains("removed the previous copy") && output.contains("offered to bob"), "{output}");

    // Equal contents count once, under the first name, also when the command is repeated.
    let seeds = [1, 1, 2, 1, 2, 3, 3];
    for (index, seed) in seeds.into_iter().enumerate() {
        write_image(&fixture, &format!("twins/{index}.png"), &test_png(seed));
    }
    for _ in 0..2 {
        fixture.run_ok("album Twins @twins --user alice").await;
        let listing = fixture.run_ok("album Twins --user alice").await;
        let listed: Vec<usize> = (0..seeds.len()).filter(|index| listing.contains(&format!("{index}.png"))).collect();
        assert_eq!(listed, [0, 2, 5], "{listing}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn album_without_recorded_link_copies_keeps_its_link() {
    let fixture = SharingFixture::start(&["alice"]).await;
    write_image(&fixture, "private.png", &test_png(1));
    let url = fixture.run_client("album Trip @photo.png @private.png --link Grandma=3 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    fixture.run_ok("quota @photo.png Grandma --views 2 --user alice").await;
    // The listing has the format in which release 0.2.0 stores an album.
    let listing: Value = serde_json::from_str(&fixture.run_client("album -o json --user alice").await.1).unwrap();
    fs::write(album_file(&fixture, "Trip"), listing[0].to_string()).unwrap();
    fixture.run_ok("album Trip --remove private.png --user alice").await;
    assert_eq!(link_views(&link).await, [2]);
}

fn find_file(directory: &Path, name: &str) -> Option<PathBuf> {
    let mut paths = fs::read_dir(directory).ok()?.map(|entry| entry.unwrap().path());
    paths.find_map(|path| if path.ends_with(name) { Some(path) } else { find_file(&path, name) })
}

fn album_file(fixture: &SharingFixture, album: &str) -> PathBuf {
    find_file(&fixture.path(""), &blake3::hash(album.as_bytes()).to_string()).unwrap()
}

async fn has_views(fixture: &SharingFixture, file: &str) -> bool {
    !fixture.run_ok(&format!("rights @{file} --user bob -o json")).await.contains("\"left\":0")
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_image_stays_closed_through_renewals_and_new_versions() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    write_image(&fixture, "private.png", &test_png(1));
    let url = fixture.run_client("album Trip @photo.png @private.png --link Grandma=3 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    let open_views = async || link_views(&link).await.into_iter().filter(|left| *left > 0).collect::<Vec<_>>();
    fixture.run_ok("revoke @private.png Grandma --user alice").await;
    let output = fixture.run_ok("album Trip --link Grandma --expires 90d --user alice").await;
    assert!(output.contains("private.png from Grandma, because you revoked it"), "{output}");
    assert!(output.contains("the share link for Grandma expires"), "{output}");
    assert_eq!(open_views().await, [3]);

    fixture.run_ok("album Trip --to bob=1 --user alice").await;
    fixture.run_ok("revoke @locked_private.png bob --user alice").await;
    write_image(&fixture, "private.png", &test_png(2));
    let output = fixture.run_ok("album Trip @private.png @photo.png --link Grandma=5 --to bob=2 --user alice").await;
    assert!(output.contains("removed the previous version") && output.contains("private.png from bob"), "{output}");
    assert_eq!(open_views().await, [5]);

    // Renewing a link that has ended creates a new one.
    fixture.run_ok("withdraw 1 --user alice").await;
    let (_, url, stderr) = fixture.run_client("album Trip --link Grandma --expires 5d --user alice").await;
    assert!(stderr.contains("from Grandma, because you revoked it"), "{stderr}");
    fixture.run_ok("album Trip --repair --user alice").await;
    assert_eq!(link_views(&ShareLinkClient::new(&fixture, &url)).await, [5]);
    fixture.run_ok("expire @locked_photo.png --in 1ms --user alice").await;
    let stderr = fixture.run_client("album Trip --link Grandpa --user alice").await.2;
    assert!(stderr.contains("photo.png from Grandpa, because you let it expire"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_image_list_does_not_block_a_removal() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    write_image(&fixture, "private.png", &test_png(1));
    let url = fixture.run_client("album Trip @photo.png @private.png --link Grandma=3 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    fixture.run_ok("album Trip --to bob=1 --user alice").await;
    let list = link.status().await.unwrap().list.to_string();
    fs::remove_file(find_file(&fixture.cluster.directory().join("data/kept"), &list).unwrap()).unwrap();
    fixture.run_ok("album Trip --remove private.png --user alice").await;
    assert!(!has_views(&fixture, "locked_private.png").await);
    assert_eq!(link_views(&link).await.iter().sum::<u64>(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_records_are_reported_and_stay_on_disk() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("album Trip @photo.png --to bob=1 --user alice").await;
    fixture.run_ok("share @photo.png --to bob=2 --user alice").await;
    let album = album_file(&fixture, "Trip");
    let (intact, direct_shares) = (fs::read(&album).unwrap(), album.with_file_name("direct-shares"));
    for path in [&album, &direct_shares] {
        fs::write(&album, &intact).unwrap();
        fs::write(path, "{").unwrap();
        let output = fixture.run_expecting(6, "album Trip @photo.png --user alice").await;
        assert!(output.contains("is damaged"), "{output}");
        assert_eq!(fs::read(path).unwrap(), b"{");
    }
    let output = fixture.run_ok("album Trip --user alice").await;
    assert!(output.contains("photo.png") && output.contains("cannot compare album Trip"), "{output}");
    fixture.run_expecting(6, "album Trip --remove photo.png --user alice").await;
    let albums: Value = serde_json::from_str(&fixture.run_client("album -o json --user alice").await.1).unwrap();
    assert_eq!(albums[0]["pictures"], json!([]), "the removal comes before the error");
    fixture.run_ok("revoke @photo.png bob --user alice").await;

    assert!(!has_views(&fixture, "locked_photo.png").await);
    assert_eq!(fs::read(direct_shares).unwrap(), b"{");
}

#[tokio::test(flavor = "multi_thread")]
async fn names_match_in_either_unicode_normalization() {
    let fixture = SharingFixture::start(&["alice"]).await;
    write_image(&fixture, "cafe\u{301}.png", &test_png(1));
    fixture.run_ok("album Ko\u{308}ln @cafe\u{301}.png --link Rene\u{301} --user alice").await;
    fixture.run_ok("album K\u{f6}ln --remove caf\u{e9}.png --remove Ren\u{e9} --user alice").await;
    let albums: Value = serde_json::from_str(&fixture.run_client("album -o json --user alice").await.1).unwrap();
    assert_eq!((&albums[0]["pictures"], &albums[0]["links"], &albums[1]), (&json!([]), &json!({}), &Value::Null));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn link_edits_are_applied_or_rejected_as_a_whole() {
        let fixture = SharingFixture::start(&["alice"]).await;
        write_image(&fixture, "trip/one/IMG_1.png", &test_png(1));
        write_image(&fixture, "trip/two/IMG_1.png", &test_png(2));
        write_image(&fixture, "trip/clip.mp4", b"a video");
        let output = fixture.run_expecting(2, "album Trip @trip --user alice").await;
        assert!(output.contains("clip.mp4") && output.contains("--recursive"), "{output}");
        let url = fixture.run_client("album Trip @trip --recursive --link Grandma --user alice").await.1;
        let link = ShareLinkClient::new(&fixture, &url);

        let output = fixture.run_ok("album Trip --link Grandma=1 --user alice").await;
        assert!(output.contains("Grandma already has a share link to Trip; it was reset (1 view,"), "{output}");
        fixture.run_ok("album Trip --link Grandma=5 --expires 365d --user alice").await;
        assert_eq!(link_views(&link).await, [5, 5]);
        let days_left = (link.status().await.unwrap().until.0 - image_cloud_base::time::unix_millis()) / 86_400_000;
        assert_eq!((days_left, &link.list().await["pictures"][0]["counts"]), (364, &Value::Bool(true)));

        let output = fixture.run_expecting(2, "album Trip --link Grandma=9 --remove IMG_1.png --user alice").await;
        assert!(output.contains("matches 2 images"), "{output}");
        fixture
            .run_expecting(1, "album Trip --link Grandma=9 --expires 2000d --remove @trip/one/IMG_1.png --user alice")
            .await;
        assert_eq!(link_views(&link).await, [5, 5]);
        fixture.run_ok("album Trip --remove @trip/one/IMG_1.png --user alice").await;
        assert_eq!(link_views(&link).await, [5]);

        // A damaged image fails alone, and does not fail later edits.
        write_image(&fixture, "damaged.png", &test_png(3)[..40]);
        let output = fixture.run_expecting(1, "album Trip @damaged.png @photo.png --user alice").await;
        assert!(output.contains("; 1 failed ("), "{output}");
        let output = fixture.run_ok("album Trip @trip/one/IMG_1.png --restore --user alice").await;
        assert!(output.contains("still incomplete: damaged.png"), "{output}");
        assert_eq!(link_views(&link).await, [5, 5, 5]);
        let output = fixture.run_expecting(1, "album Trip --repair --user alice").await;
        assert!(output.contains("not fully repaired"), "{output}");

        fixture.run_ok("album Trip --delete --user alice").await;
        let images = fixture.run_ok("images --user alice -o json").await;
        assert!(!images.contains("\"left\":5"), "{images}");
        fixture.run_expecting(3, "share @photo.png --link Uncle --to nobody=1 --user alice").await;
        assert!(fixture.run_ok("links --user alice").await.contains("No share links"));
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn listing_names_revocations_and_differences() {
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        for seed in 1..=7 {
            write_image(&fixture, &format!("trip/{seed}.png"), &test_png(seed));
        }
        fixture.run_ok("album Trip @trip --to bob=5 --user alice").await;
        fixture.run_ok("quota @trip/2.png @trip/4.png bob --views 3 --user alice").await;

        // A note that is ahead of the ledger stands for a change that a restore has undone.
        let notes = find_file(&fixture.path("keys"), "alice").unwrap().join("permissions");
        let cases = [(5, 1, 4, "bob has views of 2.png and 4.png"), (9, 7, 2, "bob is missing 2.png and 4.png")];
        for (granted, left, revoked, expected) in cases {
            let note = ViewBalance { granted, left, revoked, ..ViewBalance::default() };
            for file in fs::read_dir(&notes).unwrap() {
                fs::write(file.unwrap().path(), json!(note).to_string()).unwrap();
            }
            let stderr = fixture.run_client("album Trip --user alice").await.2;
            assert!(stderr.contains(expected), "{stderr}");
        }

        fixture.run_ok("revoke @trip bob --user alice").await;
        let stderr = fixture.run_client("album Trip --user alice").await.2;
        assert!(stderr.contains(".png and 2 more from bob, because you revoked them"), "{stderr}");
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn edit_repairs_each_link_and_delivers_despite_a_banned_recipient() {
        let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
        fixture
            .run_ok("album Trip @photo.png --to bob=4,carol=5 --link Ann=1 --link Ben=2 --link Cy=3 --user alice")
            .await;
        fixture.run_ok("withdraw 5 --user alice").await;
        fixture.cluster.run_client_ok("expel bob").await;

        // An earlier expiry in the record stands for a change that a restore has undone.
        let tomorrow = image_cloud_base::time::unix_millis() + 86_400_000;
        let path = album_file(&fixture, "Trip");
        let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        for link in record["state"]["links"].as_object_mut().unwrap().values_mut() {
            let until = if link["name"] == "ann" { 1 } else { tomorrow };
            link["until"] = json!(until);
        }
        fs::write(path, record.to_string()).unwrap();
        let alice = testkit::p2p::open_session(&fixture, "alice").await;
        let status = alice.album_status("Trip", &ImageSizeLimits::default()).await.unwrap();
        let wrong_expiry = format!("share link 4 for Ben should expire on {}", format_local(tomorrow));
        let expected = [
            "share link 3 for Ann was closed, but is open in the cluster",
            wrong_expiry.as_str(),
            "share link 5 has expired, was withdrawn or was lost in a restore",
        ];
        assert_eq!(status.differences, expected);

        write_image(&fixture, "new.png", &test_png(1));
        let mut edit = AlbumEdit::default();
        edit.add.push(ImageSource::file(fixture.path("new.png")));
        let outcome = alice.edit_album("Trip", &edit, &|_| ()).await.unwrap();
        let failure = outcome.failures[0].to_string();
        assert!(failure.starts_with("new.png: recipient bob ") && failure.contains("album Trip --remove"), "{failure}");
        let image = &outcome.images[0];
        let offers: Vec<_> =
            image.offers.iter().map(|offer| (offer.user.as_str(), offer.views, offer.number)).collect();
        assert_eq!(offers, [("carol", 5, Some(6))]);
        assert_eq!(image.encryption.unwrap().0, fixture.read("new.png").len());
        assert_eq!(image.file_bytes, fixture.read("locked_new.png").len());
        let link = &outcome.links[0];
        assert_eq!((link.number, link.views, link.until.0, link.image_count), (4, Some(2), tomorrow, 2));
        assert_eq!(link.change, LinkChange::Extended(vec![image.image]));
        let links = alice.share_links().await.unwrap();
        assert_eq!(Vec::from_iter(links.iter().map(|link| (link.number, link.until.0))), [(4, tomorrow)]);
    }
}
