//! An album's recipients can view every image in it, including images added later, until the owner revokes their
//! access.

use std::fs;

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
    fixture.run_ok("album Holiday --remove BOB --remove grandma --user alice").await;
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
