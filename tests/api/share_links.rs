//! A share link opens its images in any browser, up to the owner's view quota, and only for holders of the link.

use std::fs;

use futures::future::join_all;
use image_cloud_base::protocol::problem::ProblemCode;
use testkit::share_link::{Opened, left};
use testkit::{Story, picture};

/// Links are managed through the original file, because sharing only by link writes no sealed file next to it.
#[tokio::test(flavor = "multi_thread")]
async fn whoever_has_a_link_gets_more_views_by_name() {
    let story = Story::begin(&["alice", "bob"]).await;
    let url = story.cluster.client(&story.words("share @photo.png --link Grandma=1 --link Oma --user alice")).await.1;
    let link = Opened::new(&story, url.lines().next().unwrap());
    let header = link.header().await;
    // Concurrent downloads are queued rather than rejected.
    let list = link.look().await.unwrap().list.to_string();
    let fetched = join_all((0..64).map(|_| link.file(&list))).await;
    assert!(fetched.iter().all(|file| *file == fetched[0] && !file.is_empty()));
    link.view(&header, 1).await.unwrap();
    assert_eq!(link.view(&header, 2).await.unwrap_err().code, ProblemCode::Denied);

    story.done("grant @photo.png Grandma --views 2 --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [2], "the link stays the same");
    link.view(&header, 3).await.unwrap();
    story.done("quota @photo.png grandma --views 5 --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [5]);
    let views = story.done("views @photo.png --user alice").await;
    assert_eq!(views.matches("viewed").count(), 2, "{views}");
    assert!(views.contains("Grandma") && views.contains("Oma"), "{views}");
    story.done("revoke @photo.png Grandma --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [0]);

    // With a second link for the same recipient, the name is ambiguous.
    story.done("share @photo.png --link Grandma=1 --user alice").await;
    let said = story.ends(2, "grant @photo.png Grandma --views 1 --user alice").await;
    assert!(said.contains("say 1 or 3 instead of the name"), "{said}");
    story.done("grant @photo.png 3 --views 1 --user alice").await;
    let said = story.ends(3, "grant @photo.png Nobody --views 1 --user alice").await;
    assert!(said.contains("no user Nobody"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_removed_from_an_album_stays_removed_from_its_link() {
    let story = Story::begin(&["alice"]).await;
    fs::write(story.path("a-secret.png"), picture(1)).unwrap();
    fs::write(story.path("b-secret.png"), picture(2)).unwrap();
    fs::write(story.path("photo-secret.png"), &story.original).unwrap();
    // Alice seals one image on another machine, so this machine has no record of its original.
    story.done("keys export --user alice -o @alice.toml").await;
    for command in ["keys import @alice.toml", "encrypt @b-secret.png --owner alice -o @locked_b-secret.png"] {
        story.cluster.done(&format!("{}-laptop", story.words(command))).await;
    }
    let create =
        "album Trip @photo.png @photo-secret.png @a-secret.png @locked_b-secret.png --link Grandma=3 --user alice";
    let link = Opened::new(&story, &story.client(create).await.1);
    let assert_only_photo = async |views| {
        let (look, list) = (link.look().await.unwrap(), link.list().await.to_string());
        assert_eq!(left(&look).into_iter().filter(|left| *left > 0).collect::<Vec<_>>(), [views]);
        assert!(list.contains("photo") && !list.contains("secret"), "{list}");
        assert!(!story.done("links --user alice").await.contains("secret"));
    };

    story.done("keys rotate --user alice").await;
    let remove = "--remove a-secret.png --remove locked_b-secret.png --remove photo-secret.png";
    story.done(&format!("album Trip {remove} --user alice")).await;
    assert_only_photo(3).await;
    story.done("album Trip --link Grandma=5 --user alice").await;
    story.ends(3, "grant @a-secret.png Grandma --views 1 --user alice").await;
    assert_only_photo(5).await;

    story.done("album Trip @a-secret.png --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()).iter().sum::<u64>(), 10, "an image can be added again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_expires_and_its_port_serves_nothing_else() {
    let story = Story::begin(&["alice"]).await;
    let refused = story.ends(1, "share @photo.png --link Grandma --expires 400d --user alice").await;
    assert!(refused.contains("at most a year"), "{refused}");
    let url = story.client("share @photo.png --link Grandma --expires 3s --user alice").await.1;
    let status = reqwest::get(format!("{}api/v1/status", url.split_once('#').unwrap().0)).await.unwrap();
    assert!(status.text().await.unwrap().starts_with("<!doctype html>"));
    let link = Opened::new(&story, &url);
    testkit::wait_for("the link has expired", async || {
        // The ledger's clock advances with each write.
        story.cluster.done("incr ticks").await;
        link.look().await.err().filter(|problem| problem.code == ProblemCode::NotFound)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sharing_warns_about_location_metadata() {
    let story = Story::begin(&["alice"]).await;
    fs::write(story.path("scan.tif"), b"II*\0 with GPS tags").unwrap();
    for command in ["share", "album Trip"] {
        let output = story.done(&format!("{command} @scan.tif @photo.png --link Grandma --user alice")).await;
        let warnings: Vec<&str> = output.lines().filter(|line| line.contains("location data")).collect();
        assert!(matches!(warnings[..], [warning] if warning.contains("scan.tif")), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn album_edits_keep_images_with_unusual_names_in_the_link() {
    let story = Story::begin(&["alice"]).await;
    let names = ["..png", ".hidden", "no-extension", "two.dots.PNG"];
    for (seed, name) in (1..).zip(names) {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    let create = format!("album Trip @{} --link Grandma=3 --user alice", names.join(" @"));
    let link = Opened::new(&story, &story.client(&create).await.1);
    story.done("album Trip --link Grandma=5 --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [5; 4]);
}
