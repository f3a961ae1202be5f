//! A share link opens its images in any browser, up to the owner's view quota, and only for holders of the link.

use std::fs;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use image_cloud_base::identity::BlobKey;
use image_cloud_protocol::problem_details::ProblemCode;
use serde_json::Value;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

/// Returns when each of Alice's links was last opened.
async fn last_opened(fixture: &SharingFixture) -> Vec<Option<u64>> {
    let links: Vec<Value> = serde_json::from_str(&fixture.run_client("links --user alice -o json").await.1).unwrap();
    links.iter().map(|link| link["opened"].as_u64()).collect()
}

/// Like [`ShareLinkClient::header`], but for the link's second image.
async fn second_header(link: &ShareLinkClient) -> String {
    let list = link.list().await;
    let image = &list["pictures"][1];
    let key = BASE64_STANDARD.decode(image["key"].as_str().unwrap()).unwrap();
    let blob = link.fetch_blob(image["file"].as_str().unwrap()).await;
    let sealed = BlobKey(key.try_into().unwrap()).open(blob).unwrap();
    let length = u32::from_be_bytes(sealed[89..93].try_into().unwrap());
    BASE64_STANDARD.encode(&sealed[..length as usize])
}

/// Links are managed through the original file, because sharing only by link writes no sealed file next to it.
#[tokio::test(flavor = "multi_thread")]
async fn link_quota_is_managed_by_recipient_name() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let url = fixture
        .cluster
        .run_client(&fixture.expand_args("share @photo.png --link Grandma=1 --link Oma --user alice"))
        .await
        .1;
    let link = ShareLinkClient::new(&fixture, url.lines().next().unwrap());
    let header = link.header().await;
    // Concurrent downloads are queued rather than rejected.
    let list = link.status().await.unwrap().list.to_string();
    let downloads = join_all((0..64).map(|_| link.fetch_blob(&list))).await;
    assert!(downloads.iter().all(|file| *file == downloads[0] && !file.is_empty()));
    link.view(&header, 1).await.unwrap();
    assert_eq!(link.view(&header, 2).await.unwrap_err().code, ProblemCode::Denied);

    fixture.run_ok("grant @photo.png Grandma --views 2 --user alice").await;
    assert_eq!(remaining_views(&link.status().await.unwrap()), [2], "the existing link must reflect the new quota");
    link.view(&header, 3).await.unwrap();
    fixture.run_ok("quota @photo.png grandma --views 5 --user alice").await;
    assert_eq!(remaining_views(&link.status().await.unwrap()), [5]);
    let views = fixture.run_ok("views @photo.png --user alice").await;
    assert_eq!(views.matches("viewed").count(), 2, "{views}");
    assert!(views.contains("Grandma") && views.contains("Oma"), "{views}");
    let opened = last_opened(&fixture).await;
    assert!(matches!(opened[..], [Some(_), None]), "only Grandma has opened her link: {opened:?}");
    let metrics = testkit::http::get(fixture.cluster.url(1) + "/metrics").await.unwrap().text().await.unwrap();
    assert!(metrics.contains("image_cloud_link_views_total 2\n"), "a denied view must not count: {metrics}");
    fixture.run_ok("revoke @photo.png Grandma --user alice").await;
    assert_eq!(remaining_views(&link.status().await.unwrap()), [0]);

    // With a second link for the same recipient, the name is ambiguous.
    fixture.run_ok("share @photo.png --link Grandma=1 --restore --user alice").await;
    let stderr = fixture.run_expecting(2, "grant @photo.png Grandma --views 1 --user alice").await;
    assert!(stderr.contains("use the link number (1 or 3) instead of the name"), "{stderr}");
    fixture.run_ok("grant @photo.png 3 --views 1 --user alice").await;
    let stderr = fixture.run_expecting(3, "grant @photo.png Nobody --views 1 --user alice").await;
    assert!(stderr.contains("user Nobody not found"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn image_removed_from_album_stays_removed_from_link() {
    let fixture = SharingFixture::start(&["alice"]).await;
    fs::write(fixture.path("a-secret.png"), test_png(1)).unwrap();
    fs::write(fixture.path("b-secret.png"), test_png(2)).unwrap();

    // Alice seals one image on another machine, and this one never reads its original.
    fixture.run_ok("keys export --user alice -o @alice.toml").await;
    for command in ["keys import @alice.toml", "encrypt @b-secret.png --owner alice -o @locked_b-secret.png"] {
        fixture.cluster.run_client_ok(&format!("{}-laptop", fixture.expand_args(command))).await;
    }
    let create = "album Trip @photo.png @a-secret.png @locked_b-secret.png --link Grandma=3 --user alice";
    let link = ShareLinkClient::new(&fixture, &fixture.run_client(create).await.1);
    let assert_only_photo = async |views| {
        let (status, list) = (link.status().await.unwrap(), link.list().await.to_string());
        assert_eq!(
            remaining_views(&status).into_iter().filter(|remaining| *remaining > 0).collect::<Vec<_>>(),
            [views]
        );
        assert!(list.contains("photo") && !list.contains("secret"), "{list}");
        assert!(!fixture.run_ok("links --user alice").await.contains("secret"));
    };

    fixture.run_ok("keys rotate --user alice").await;
    let remove = "--remove a-secret.png --remove locked_b-secret.png";
    fixture.run_ok(&format!("album Trip {remove} --user alice")).await;
    assert_only_photo(3).await;
    fixture.run_ok("album Trip --link Grandma=5 --user alice").await;
    fixture.run_expecting(3, "grant @a-secret.png Grandma --views 1 --user alice").await;
    assert_only_photo(5).await;

    fixture.run_ok("album Trip @a-secret.png --restore --user alice").await;
    assert_eq!(remaining_views(&link.status().await.unwrap()).iter().sum::<u64>(), 10, "an image can be added again");
}

#[tokio::test(flavor = "multi_thread")]
async fn link_expires_and_link_port_does_not_expose_api() {
    let fixture = SharingFixture::start(&["alice"]).await;
    let stderr = fixture.run_expecting(1, "share @photo.png --link Grandma --expires 400d --user alice").await;
    assert!(stderr.contains("cannot be valid for more than a year"), "{stderr}");
    let url = fixture.run_client("share @photo.png --link Grandma --expires 3s --user alice").await.1;
    let status = testkit::http::get(format!("{}api/v1/status", url.split_once('#').unwrap().0)).await.unwrap();
    assert!(status.text().await.unwrap().starts_with("<!doctype html>"));
    let link = ShareLinkClient::new(&fixture, &url);
    testkit::wait_for("the link has expired", async || {
        // The ledger's clock advances with each write.
        fixture.cluster.run_client_ok("incr ticks").await;
        link.status().await.err().filter(|problem| problem.code == ProblemCode::NotFound)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_image_is_neither_offered_nor_linked_until_it_is_extended() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let url = fixture.run_client("share @photo.png --link Grandma=2 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    let image = link.status().await.unwrap().left.into_keys().next().unwrap();
    fixture.run_ok(&format!("expire {image} --in 1ms --user alice")).await;
    testkit::wait_for("the link has no views", async || {
        (remaining_views(&link.status().await.unwrap()) == [0]).then_some(())
    })
    .await;

    fixture.run_ok("share @photo.png --to bob=3 --restore --user alice").await;
    fixture.run_ok("expire @locked_photo.png --in 1ms --user alice").await;
    let inbox = async |user: &str| fixture.run_client(&format!("inbox --user {user} -o json")).await.1;
    testkit::wait_for("the offer has ended", async || (inbox("bob").await.trim() == "[]").then_some(())).await;
    assert!(inbox("alice").await.contains("\"left\":0"), "the owner can still withdraw the offer");
    fixture.run_ok("expire @locked_photo.png --never --user alice").await;
    assert!(inbox("bob").await.contains("\"left\":3"));
}

#[tokio::test(flavor = "multi_thread")]
async fn link_warns_about_remaining_metadata() {
    let fixture = SharingFixture::start(&["alice"]).await;
    fs::write(fixture.path("scan.tif"), b"II*\0 with unknown tags").unwrap();
    for command in ["share", "album Trip"] {
        let output = fixture.run_ok(&format!("{command} @scan.tif @photo.png --link Grandma --user alice")).await;
        let warnings: Vec<&str> = output.lines().filter(|line| line.contains("other metadata")).collect();
        assert!(matches!(warnings[..], [warning] if warning.contains("scan.tif")), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn album_edits_keep_images_with_unusual_names_in_the_link() {
    let fixture = SharingFixture::start(&["alice"]).await;
    let names = ["..png", ".hidden", "no-extension", "two.dots.PNG"];
    for (seed, name) in (1..).zip(names) {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    let create = format!("album Trip @{} --link Grandma=3 --user alice", names.join(" @"));
    let link = ShareLinkClient::new(&fixture, &fixture.run_client(&create).await.1);
    fixture.run_ok("album Trip --link Grandma=5 --user alice").await;
    assert_eq!(remaining_views(&link.status().await.unwrap()), [5; 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_view_counts_against_its_image_and_advances_the_last_opened_time() {
    let fixture = SharingFixture::start(&["alice"]).await;
    fs::write(fixture.path("hill.png"), test_png(1)).unwrap();
    let url = fixture.run_client("album Trip @photo.png @hill.png --link Grandma=5 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    let first = link.header().await;
    let second = second_header(&link).await;
    let mut previously_opened = None;
    for (request_id, header, views_left) in [(1, &first, 4), (2, &second, 4), (3, &first, 3)] {
        let view = link.view(header, request_id).await.unwrap();
        assert_eq!(view.left, views_left);
        assert_eq!(link.status().await.unwrap().left[&view.image], views_left);
        let opened = last_opened(&fixture).await[0];
        assert!(opened > previously_opened, "view {request_id}: {opened:?} after {previously_opened:?}");
        previously_opened = opened;
    }
}
