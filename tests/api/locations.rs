//! No recipient gets a photo's location unless the owner asks for that. The formats and the planner have generated tests
//! in `crates/image` and `crates/client`, so these tests prove the wiring.

use std::fs;

use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

const PLACE: &str = "Reykjavik";

fn located(seed: u8) -> Vec<u8> {
    [test_png(seed), format!("<rdf:RDF><photoshop:City>{PLACE}</photoshop:City></rdf:RDF>").into_bytes()].concat()
}

async fn start() -> SharingFixture {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    fs::create_dir(fixture.path("trip")).unwrap();
    fs::write(fixture.path("trip/a.png"), located(1)).unwrap();
    fixture
}

async fn alice(fixture: &SharingFixture, command: &str) -> String {
    fixture.run_ok(&format!("{command} --user alice")).await
}

/// Spends one of the user's views of an encrypted file, and returns whether the photo has the location.
async fn sees_location(fixture: &SharingFixture, user: &str, file: &str) -> bool {
    fixture.run_ok(&format!("view @trip/{file} -o @seen.png --force --user {user}")).await;
    String::from_utf8_lossy(&fs::read(fixture.path("seen.png")).unwrap()).contains(PLACE)
}

fn encrypted_files(fixture: &SharingFixture) -> Vec<String> {
    let names =
        fs::read_dir(fixture.path("trip")).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.filter(|name| name.starts_with("locked_")).collect();
    names.sort_by_key(|name| (name.len(), name.clone()));
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn share_removes_the_location_until_the_owner_asks_for_it() {
    let fixture = start().await;
    fs::write(fixture.path("trip/b.png"), test_png(2)).unwrap();
    let unremovable = located(3);
    fs::write(fixture.path("trip/c.png"), &unremovable[..unremovable.len() - 20]).unwrap();
    let output = fixture.run_expecting(1, "share @trip --to bob=3 --user alice").await;
    assert!(output.contains("c.png: cannot remove the location") && output.contains("--keep-location"), "{output}");
    assert_eq!(output.matches("removed the location from the encrypted copy of 1 image").count(), 1, "{output}");
    fixture.run_expecting(6, "share @trip/c.png --to bob=3 --user alice").await;
    assert!(!sees_location(&fixture, "bob", "locked_a.png").await);
    assert!(!sees_location(&fixture, "bob", "locked_b.png").await);
    assert_eq!(fs::read(fixture.path("seen.png")).unwrap(), test_png(2));

    let output = alice(&fixture, "share @trip/a.png @trip/b.png --to bob=3 --keep-location").await;
    assert!(output.contains("bob (2 views left)") && !output.contains("removed the location"), "{output}");
    let [_, _, exact] = &encrypted_files(&fixture)[..] else { panic!("only a.png needs another copy") };
    assert!(sees_location(&fixture, "bob", exact).await);
    assert_eq!(fs::read(fixture.path("seen.png")).unwrap(), located(1));

    alice(&fixture, "share @trip/a.png --to bob=3,carol=1").await;
    assert!(sees_location(&fixture, "bob", exact).await);
    assert!(!sees_location(&fixture, "carol", "locked_a.png").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_file_is_sent_as_it_is_only_if_the_owner_names_it() {
    let fixture = start().await;
    fs::write(fixture.path("trip/b.png"), test_png(2)).unwrap();
    fixture.run_ok("encrypt @trip --owner alice -o @trip/").await;
    for original in ["trip/a.png", "trip/b.png"] {
        fs::remove_file(fixture.path(original)).unwrap();
    }
    let output = alice(&fixture, "share @trip/locked_a.png @trip/locked_b.png --to bob=3").await;
    assert!(output.contains("locked_a.png with the location") && !output.contains("b.png with the"), "{output}");
    for _ in 0..2 {
        alice(&fixture, "share @trip --to bob=3,carol=3").await;
    }
    let [_, _, cleaned] = &encrypted_files(&fixture)[..] else { panic!("only a.png needs another copy") };
    assert!(sees_location(&fixture, "bob", "locked_a.png").await);
    assert!(!sees_location(&fixture, "carol", cleaned).await);
    fixture.run_expecting(5, "view @trip/locked_a.png -o @denied.png --user carol").await;

    fixture.run_ok("register dave").await;
    alice(&fixture, "grant @trip dave --views 1").await;
    assert!(!sees_location(&fixture, "dave", cleaned).await);
    alice(&fixture, "share @trip --to carol=3 --keep-location").await;
    assert!(sees_location(&fixture, "carol", "locked_a.png").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn album_remembers_the_choice_and_cleans_a_photo_whose_original_is_gone() {
    let fixture = start().await;
    alice(&fixture, "album Trip @trip/a.png --keep-location").await;
    alice(&fixture, "album Trip --to bob=3").await;
    fs::remove_file(fixture.path("trip/a.png")).unwrap();
    alice(&fixture, "album Trip --keep-location=false --to carol=3").await;
    alice(&fixture, "album Trip --to bob=2,carol=2").await;
    assert!(alice(&fixture, "album Trip --repair").await.contains("up to date"));
    let [exact, cleaned] = &encrypted_files(&fixture)[..] else { panic!("there should be one cleaned copy") };
    assert!(sees_location(&fixture, "bob", exact).await);
    assert!(!sees_location(&fixture, "carol", cleaned).await);

    alice(&fixture, "revoke @trip/locked_a.png carol").await;
    alice(&fixture, "album Trip @trip/locked_a.png --to carol=3 --restore").await;
    assert!(!sees_location(&fixture, "carol", cleaned).await);
    alice(&fixture, "album Trip --remove a.png").await;
    fixture.run_expecting(5, &format!("view @trip/{cleaned} -o @denied.png --user carol")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn link_that_is_made_from_a_cleaned_copy_has_the_same_photo() {
    let fixture = start().await;
    alice(&fixture, "album Trip @trip/a.png").await;
    let url = fixture.run_client("album Trip --link Gran=3 --user alice").await.1;
    alice(&fixture, "quota @trip/a.png Gran --views 2").await;
    let status = ShareLinkClient::new(&fixture, url.trim()).status().await.unwrap();
    assert_eq!(remaining_views(&status), [2]);
}
