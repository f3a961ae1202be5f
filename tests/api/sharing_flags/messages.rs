//! The names and figures in the messages that confirm a change of permissions.

use testkit::{SharingFixture, test_png};

pub async fn assert_messages_show_their_figures(fixture: &SharingFixture) {
    std::fs::write(fixture.path("lake.png"), test_png(9)).unwrap();
    fixture.run_ok("encrypt @lake.png --owner alice --to bob=7 -o @c.png").await;
    for (command, expected) in [
        ("grant @c.png bob --views 2 --user alice", &["granted bob 2 more views: 9 of 9 views left"][..]),
        ("returns @c.png --allow --user alice", &["leased views may be returned"]),
        ("lease @c.png --views 4 --for 1h --user bob", &["leased 4 views until ", ": 5 of 9 views left"]),
        ("lease return @c.png --views 3 --user bob", &["returned 3 views: 8 of 9 views left"]),
        ("rights @c.png --user bob", &["owner: alice (unlimited views); permissions never expire"]),
        ("share @lake.png --link Grandma=3 --expires 2h --user alice", &["link for Grandma (3 views, expires "]),
        ("expire @lake.png --in 5h --user alice", &["the share link for Grandma still expires on "]),
    ] {
        let output = fixture.run_ok(command).await;
        assert!(expected.iter().all(|part| output.contains(part)), "{command}: {output}");
    }
}
