//! The library and the gallery list what a name can open, take it away, and give it back.

use std::fs;

use image_cloud::{AlbumEdit, ImageSource, ShareError, ShareRequest, ShareWarning, UserSession};
use serde_json::{Value, json};
use testkit::local_pages::PageServerProcess;
use testkit::p2p::open_session;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

use crate::photos::{alice, open_views, save, start};

async fn open_photos(owner: &UserSession, name: &str) -> Vec<(String, Option<u64>)> {
    owner.open_photos(name).await.unwrap().into_iter().map(|photo| (photo.name, photo.views_left)).collect()
}

async fn serve(fixture: &SharingFixture, user: &str, directory: &str) -> PageServerProcess {
    let arguments = fixture.expand_args(&format!("serve --user {user} --page-port 0 --pictures @{directory}"));
    PageServerProcess::start(fixture.cluster.client_command(&arguments)).await
}

/// Returns the gallery's image of a photo, and the ID of a user or a link.
async fn find(gallery: &PageServerProcess, photo: &str, holder: &str) -> (Value, Value) {
    let library = gallery.get("own").await;
    let named =
        |list: &str, name: &str| library[list].as_array().unwrap().iter().find(|item| item["name"] == name).cloned();
    (named("photos", photo).unwrap()["image"].clone(), named("holders", holder).unwrap()["id"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn library_lists_and_revokes_for_a_user_and_the_links_of_that_name() {
    let fixture = start().await;
    let owner = open_session(&fixture, "alice").await;
    let (a, b) = (fixture.path("trip/a.png"), fixture.path("trip/b.png"));
    let mut edit = AlbumEdit::default();
    edit.add = vec![ImageSource::file(&a), ImageSource::file(&b)];
    edit.to = vec![("bob".to_owned(), 3)];
    edit.links = vec!["Bob".parse().unwrap()];
    assert!(owner.edit_album("Trip", &edit, &|_| ()).await.unwrap().failures.is_empty());
    assert_eq!(open_photos(&owner, "bob").await.len(), 4);

    // A wrong path does not protect the other photo.
    let error = owner.revoke(&[fixture.path("trip/typo.png"), a.clone()], "bob").await.unwrap_err();
    assert!(matches!(error, ShareError::InvalidInput { .. }) && error.to_string().contains("typo.png"), "{error}");
    let mut open = open_photos(&owner, "bob").await;
    open.sort_by_key(|(_, views)| *views);
    assert_eq!(open, [("b.png".to_owned(), None), ("b.png".to_owned(), Some(3))]);
    let mut request = ShareRequest::default();
    request.to = edit.to.clone();
    let repeated = owner.share(&[ImageSource::file(&a)], &request).await.unwrap();
    assert!(matches!(repeated.warnings[..], [ShareWarning::Withheld(_)]), "{repeated:?}");

    fs::remove_file(&b).unwrap();
    let image = owner.open_photos("bob").await.unwrap()[0].image;
    assert_eq!(owner.revoke_images(&[image], "bob").await.unwrap().closed.len(), 2);
    assert_eq!(open_views(&fixture).await, [0; 0]);
    let ended = owner.revoke_all("bob").await.unwrap();
    assert_eq!((ended.albums, ended.links.len()), (vec!["Trip".to_owned()], 1));
    assert!(owner.open_photos("nobody").await.is_err() && owner.revoke_all("nobody").await.is_err());
}

/// However often a photo is taken and given back, its holder has the views that it had before.
#[tokio::test(flavor = "multi_thread")]
async fn giving_back_returns_exactly_the_views_that_were_taken() {
    let fixture = start().await;
    alice(&fixture, "share @trip/a.png --to bob=5").await;
    fixture.run_ok("view @trip/locked_a.png -o @seen.png --user bob").await;
    let counted = fixture.run_client("share @trip/a.png --link Oma=3 --user alice").await.1;
    let unlimited = fixture.run_client("share @trip/a.png --link Opa --user alice").await.1;
    let (counted, unlimited) = (ShareLinkClient::new(&fixture, &counted), ShareLinkClient::new(&fixture, &unlimited));
    counted.view(&counted.header().await, 1).await.unwrap();
    let gallery = serve(&fixture, "alice", "trip").await;
    let before = open_views(&fixture).await;

    for name in ["bob", "Oma", "Opa"].repeat(2) {
        let (image, holder) = find(&gallery, "a.png", name).await;
        gallery.post_json("revoke", json!({"name": name, "images": [image]})).await;
        assert_eq!(open_views(&fixture).await.len(), 2, "{name}");
        gallery.post_json("give-back", json!({"holder": holder, "images": [image]})).await;
        assert_eq!(open_views(&fixture).await, before, "{name}");
    }
    assert_eq!(remaining_views(&counted.status().await.unwrap()), [2]);
    assert_eq!(unlimited.list().await["pictures"][0]["counts"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_photo_has_one_tile_on_both_sides_and_keeps_its_albums() {
    let fixture = start().await;
    fs::create_dir(fixture.path("bob")).unwrap();
    save(&fixture, "trip/c.png", &test_png(3));
    let share_and_fetch = async |command: &str| {
        let output = alice(&fixture, command).await;
        assert!(!output.contains("skipped"), "{output}");
        fixture.run_ok("fetch all -o @bob --user bob").await;
    };
    share_and_fetch("share @trip --to bob=2").await;
    save(&fixture, "trip/a.png", &test_png(4));
    share_and_fetch("album Summer @trip --to bob=2 --link Oma").await;
    share_and_fetch("album Best @trip/b.png --to bob=2").await;
    share_and_fetch("share @trip --to bob=3").await;

    let library = serve(&fixture, "alice", "trip").await.get("own").await;
    assert_eq!(library["photos"].as_array().unwrap().len(), 3);
    let received = serve(&fixture, "bob", "bob").await.get("pictures").await;
    let mut tiles: Vec<String> =
        received.as_array().unwrap().iter().map(|tile| format!("{} {}", tile["name"], tile["albums"])).collect();
    tiles.sort();
    assert_eq!(tiles, [r#""a.png" ["Summer"]"#, r#""b.png" ["Best","Summer"]"#, r#""c.png" ["Summer"]"#]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_name_from_an_album_reports_its_other_link() {
    let fixture = start().await;
    alice(&fixture, "share @trip/a.png --link Oma").await;
    alice(&fixture, "album Trip @trip --link Oma --link Opa").await;
    assert!(!alice(&fixture, "album Trip --remove Opa").await.contains("warning"));
    let output = alice(&fixture, "album Trip --remove Oma").await;
    assert!(output.contains("another share link for Oma still opens 1 image"), "{output}");
    let hint = output.split('`').find_map(|text| text.strip_prefix("client ")).unwrap();
    fixture.run_ok(hint).await;
    assert_eq!(open_views(&fixture).await, [0; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn gallery_gives_no_other_photo_version_or_expiry_than_the_owner_chose() {
    let fixture = start().await;
    save(&fixture, "tax/a.png", &test_png(3));
    alice(&fixture, "encrypt @tax/a.png -o @tax/own.png").await;
    alice(&fixture, "encrypt @trip/a.png -o @trip/own.png").await;
    alice(&fixture, "share @trip/a.png --to bob=3 --expires 1d").await;
    let gallery = serve(&fixture, "alice", "trip").await;
    let owner = open_session(&fixture, "alice").await;
    let before = owner.open_photos("bob").await.unwrap();
    let photos = async || gallery.get("own").await["photos"].as_array().unwrap().clone();
    let all_images: Vec<Value> = photos().await.iter().map(|photo| photo["image"].clone()).collect();
    let shared = photos().await.into_iter().find(|photo| photo["access"] != json!([])).unwrap();

    // The tile's own copy never expires.
    gallery.post_json("share", json!({"images": [shared["image"]], "to": "bob=3"})).await;
    assert_eq!(owner.open_photos("bob").await.unwrap(), before);
    // The other photo is blocked too, but Bob never had it.
    gallery.post_json("revoke", json!({"name": "bob", "images": all_images})).await;
    gallery.post_json("give-back", json!({"holder": shared["access"][0]["holder"], "images": all_images})).await;
    assert_eq!(owner.open_photos("bob").await.unwrap(), before);

    save(&fixture, "trip/a.png", &test_png(4));
    alice(&fixture, "share @trip/a.png --link Oma").await;
    owner.revoke_all("Oma").await.unwrap();
    let edited = photos().await.into_iter().find(|photo| photo["id"] == shared["id"]).unwrap();
    assert_eq!(edited["is_outdated"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn edit_that_the_gallery_shares_keeps_the_expiry() {
    for (route, mut request) in [("share", json!({})), ("album", json!({"name": "Trip"}))] {
        let fixture = start().await;
        alice(&fixture, "share @trip/a.png --to bob=3 --expires 1d").await;
        let owner = open_session(&fixture, "alice").await;
        let before = owner.open_photos("bob").await.unwrap().remove(0);
        save(&fixture, "trip/a.png", &test_png(4));
        alice(&fixture, "album Private @trip/a.png").await;
        let gallery = serve(&fixture, "alice", "trip").await;
        request["images"] = json!([find(&gallery, "a.png", "bob").await.0]);
        request["to"] = json!("bob=3");
        gallery.post_json(route, request).await;

        let after = owner.open_photos("bob").await.unwrap().remove(0);
        assert_eq!((after.views_left, after.expires), (Some(3), before.expires), "{route}");
        fs::create_dir(fixture.path("bob")).unwrap();
        fixture.run_ok("fetch all -o @bob --user bob").await;
        fixture.run_ok("view @bob -o @seen/ --user bob").await;
        assert_eq!(fixture.read("seen/a.png"), test_png(4), "{route}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn giving_back_does_not_undo_a_lowered_number() {
    let fixture = start().await;
    alice(&fixture, "share @trip/a.png --to bob=10").await;
    fixture.run_ok("view @trip/locked_a.png -o @seen.png --user bob").await;
    alice(&fixture, "share @trip/a.png --to bob=1").await;
    alice(&fixture, "revoke @trip/a.png bob").await;
    let gallery = serve(&fixture, "alice", "trip").await;
    let (image, holder) = find(&gallery, "a.png", "bob").await;
    gallery.post_json("give-back", json!({"holder": holder, "images": [image]})).await;
    assert_eq!(open_views(&fixture).await, [0; 0]);
}
