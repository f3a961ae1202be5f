//! An album's recipients can view every image in it, including images added later, until the owner revokes their
//! access.

use std::fs;

use testkit::{Story, picture};

#[tokio::test(flavor = "multi_thread")]
async fn an_album_is_shared_as_a_whole_and_taken_back_as_a_whole() {
    let story = Story::begin(&["alice", "bob", "carol"]).await;
    for (name, seed) in [("one.png", 31), ("two.png", 32), ("three.png", 33)] {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    story.done("album Holiday @one.png @two.png --to bob=3 --preview --user alice").await;
    let made = story.done("album Holiday --link Grandma=2 --user alice").await;
    assert!(made.contains("Grandma, 2 views"), "{made}");
    // New recipients get the existing images, and existing recipients get new images.
    story.done("album holiday --to carol=1 --user alice").await;
    let said = story.done("album Holiday @three.png --user alice").await;
    assert!(said.contains("the link for Grandma has 1 more picture"), "{said}");
    let links = story.done("links --user alice").await;
    assert!(links.contains("one.jpg and 2 others"), "{links}");

    fs::create_dir(story.path("bob")).unwrap();
    story.done("fetch all --user bob -o @bob").await;
    let rights = story.done("rights @bob --user bob -o json").await;
    assert_eq!(rights.matches("\"left\":3").count(), 3, "{rights}");
    story.done("view @bob/locked_three.png --user bob -o @seen.png").await;
    assert!(story.read("seen.png") == story.read("three.png"));

    // Re-adding an image does not share it again, which would restore Bob's spent view.
    story.done("album Holiday @one.png @three.png --user alice").await;
    let rights = story.done("rights @bob --user bob -o json").await;
    assert_eq!(rights.matches("\"left\":2").count(), 1, "{rights}");
    // A mistyped name has no effect.
    let said = story.ends(3, "album Holiday --to erin=1 --user alice").await;
    assert!(said.contains("no user erin"), "{said}");
    let said = story.ends(2, "album Holiday --to alice=1 --user alice").await;
    assert!(said.contains("the pictures are yours"), "{said}");
    let said = story.ends(3, "album Garden party @one.png --user alice").await;
    assert!(said.contains("no file party") && said.contains("use quotes"), "{said}");

    let shown = story.done("album Holiday --user alice").await;
    assert!(!shown.contains("erin") && !shown.contains("alice:"), "{shown}");
    for part in ["one.png", "three.png", "bob: 3 views", "carol: 1 view"] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    story.done("album Trips @one.png --to bob=1 --user alice").await;
    story.done("album Holiday --remove two.png --user alice").await;
    story.ends(5, "view @bob/locked_two.png --user bob -o @denied.png").await;
    story.done("album Holiday --remove BOB --remove grandma --user alice").await;
    let rights = story.done("rights @bob --user bob -o json").await;
    assert_eq!(rights.matches("\"left\":0").count(), 2, "he keeps what is in another album: {rights}");
    story.done("album Trips --delete --user alice").await;
    assert!(!story.done("album --user alice").await.contains("Trips"));
    assert!(story.done("links --user alice").await.contains("there is none"));
    assert!(story.done("inbox --user carol").await.contains("alice offers three.png"), "carol keeps hers");
    let said = story.ends(3, "album Holiday --remove bob --user alice").await;
    assert!(said.contains("bob is neither among those who may see Holiday"), "{said}");
    let said = story.ends(3, "album Christmas --user alice").await;
    assert!(said.contains("there is no album Christmas"), "{said}");
}
