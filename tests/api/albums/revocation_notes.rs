//! The owner is told when a revocation may miss an edit of its photo. `histories.rs` generates the cases for one user.

use image_cloud_base::id::ImageId;

use super::*;

/// Adds a new photo to the album, and returns the output.
async fn add_photo(fixture: &SharingFixture, seed: u8, options: &str) -> String {
    write_image(fixture, &format!("my trip/{seed}.png"), &test_png(seed));
    let path = testkit::program::quote(fixture.path(&format!("my trip/{seed}.png")));
    fixture.run_ok(&format!("album Trip {path} {options} --user alice")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn note_needs_access_that_was_taken_away_when_the_command_started() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    fixture.run_ok("album Trip @photo.png --to bob=3,carol=3 --user alice").await;
    fixture.run_ok("quota @photo.png bob --views 1 --user alice").await;
    fixture.run_ok("view @locked_photo.png --user bob -o @seen.png").await;
    fixture.run_ok("album Trip --remove carol --user alice").await;
    let output = add_photo(&fixture, 1, "--to carol=2").await;
    assert!(!output.contains(" gets 1.png"), "spent views and a new recipient cause no note: {output}");

    fixture.run_ok("quota @photo.png carol --views 0 --user alice").await;
    let output = add_photo(&fixture, 2, "--remove photo.png").await;
    assert!(output.contains("carol gets 2.png") && output.contains("photo.png was revoked"), "{output}");
    assert_eq!(output.matches("`client revoke").count(), 1, "{output}");
    assert!(!add_photo(&fixture, 3, "").await.contains("`client revoke"));
}

#[tokio::test(flavor = "multi_thread")]
async fn note_for_a_link_outlasts_the_link_and_its_command_works() {
    let fixture = SharingFixture::start(&["alice"]).await;
    fixture.run_ok("album Trip @photo.png --link Grandma=3 --link Uncle --user alice").await;
    fixture.run_ok("revoke @photo.png Grandma --user alice").await;
    let output = add_photo(&fixture, 1, "").await;
    assert_eq!(output.matches(" gets 1.png").count(), 1, "{output}");
    follow_hint(&fixture, &output, "1.png").await;

    fixture.run_ok("withdraw 1 --user alice").await;
    assert!(!add_photo(&fixture, 2, "").await.contains("`client revoke"), "an ended link gets nothing");
    for (seed, options) in [(3, "--link grandma=3"), (4, "")] {
        let output = add_photo(&fixture, seed, options).await;
        assert!(output.contains(&format!("for grandma gets {seed}.png, although access to 1.png")), "{output}");
        let revocation = follow_hint(&fixture, &output, &format!("{seed}.png")).await;
        assert!(revocation.contains("revoked"), "{revocation}");
    }
}

/// Returns the IDs of the copies that the link can open.
async fn open_copies(link: &ShareLinkClient) -> Vec<ImageId> {
    let mut views_left = link.status().await.unwrap().left;
    views_left.retain(|_, views| *views > 0);
    views_left.into_keys().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn command_for_a_link_closes_the_added_image_and_no_other() {
    let fixture = SharingFixture::start(&["alice"]).await;
    write_image(&fixture, "changed.png", &test_png(1));
    write_image(&fixture, "gone.png", &test_png(2));
    write_image(&fixture, "intact.png", &test_png(3));
    write_image(&fixture, "original.png", &test_png(4));
    fixture.run_ok("encrypt @changed.png @gone.png @intact.png --owner alice --local -o @").await;
    write_image(&fixture, "changed.png", &test_png(5));
    fs::remove_file(fixture.path("gone.png")).unwrap();
    let url = fixture.run_client("album 'My trip' @photo.png @changed.png --link Grandma=3 --user alice").await.1;
    let link = ShareLinkClient::new(&fixture, &url);
    fixture.run_ok("revoke @photo.png Grandma --user alice").await;
    let open_before = open_copies(&link).await;

    for file in ["locked_changed.png", "locked_gone.png", "locked_intact.png", "original.png"] {
        let output = fixture.run_ok(&format!("album 'My trip' @{file} --user alice")).await;
        assert_eq!(open_copies(&link).await.len(), open_before.len() + 1, "{file}");
        follow_hint(&fixture, &output, file).await;
        assert_eq!(open_copies(&link).await, open_before, "{output}");
        let is_encrypted = file.starts_with("locked_");
        for phrase in ["--remove", "all the album's recipients and links", "out of later updates"] {
            assert_eq!(output.contains(phrase), is_encrypted, "{output}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn renumbered_photo_is_not_to_be_removed_and_the_note_uses_its_new_name() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let update = async |seeds: &[u8]| {
        for (number, seed) in (1..).zip(seeds) {
            write_image(&fixture, &format!("trip/{number}.png"), &test_png(*seed));
        }
        fixture.run_ok("album Trip @trip --to bob=2 --user alice").await
    };
    update(&[1, 2]).await;
    fixture.run_ok("revoke @trip/2.png bob --user alice").await;
    let output = update(&[2, 1, 3]).await;
    assert!(output.contains("bob gets 3.png, although access to 1.png") && !output.contains("--remove"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_an_encrypted_file_names_another_version_that_stays_open() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    for (seed, name) in (1..).zip(["trip/a.png", "trip/b.png", "other/a.png"]) {
        write_image(&fixture, name, &test_png(seed));
    }
    fixture.run_ok("album Trip @trip @other --to bob=2 --user alice").await;
    write_image(&fixture, "trip/a.png", &test_png(4));
    fixture.run_ok("album Trip @trip --user alice").await;

    for command in ["revoke @trip/locked_a.png bob", "quota @trip/locked_a.png bob --views 0"] {
        let output = fixture.run_ok(&format!("{command} --user alice")).await;
        assert!(output.contains("locked_a-2.png") && output.matches("warning").count() == 1, "{output}");
        assert!(output.contains("2 possible versions") && output.contains("`client revoke ID bob"), "{output}");
        assert!(has_views(&fixture, "other/locked_a.png").await, "a name revokes nothing");
    }
    fixture.run_ok("revoke @other bob --user alice").await;
    for command in [
        "quota @trip/locked_a.png bob --views 1",
        "revoke @trip/locked_b.png bob",
        "revoke @trip/locked_a.png @trip/a.png bob",
        "grant @trip/a.png bob --views 1",
        "expire @trip/a.png --in 0s",
        "revoke @trip/locked_a.png bob",
    ] {
        let output = fixture.run_ok(&format!("{command} --user alice")).await;
        assert!(!output.contains("warning"), "{command}: {output}");
    }
}
