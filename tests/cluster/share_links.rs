//! A share link's view quota is enforced across a leader crash.

use futures::future::join_all;
use image_cloud_base::protocol::problem::ProblemCode;
use rustix::process::Signal;
use testkit::Story;
use testkit::share_link::{Opened, left};

#[tokio::test(flavor = "multi_thread")]
async fn a_link_opens_a_picture_exactly_so_often() {
    let mut story = Story::on_nodes(3, &["alice"], "").await;
    let url = story.cluster.client(&story.words("share @photo.png --link Grandma=10 --user alice")).await.1;
    let link = Opened::new(&story, &url);
    let header = link.header().await;
    assert_eq!(left(&link.look().await.unwrap()), [10], "looking costs nothing");

    // 64 devices race for ten views while the leader is killed. Each sends its request twice.
    let leader = story.cluster.settled().await.node.0;
    let race = join_all((0..64).map(async |id| {
        let first = link.view(&header, id).await;
        (first.is_ok(), first == link.view(&header, id).await || first.is_err())
    }));
    let kill = async {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        story.cluster.signal(leader, Signal::KILL);
    };
    let (answers, ()) = tokio::join!(race, kill);
    assert_eq!(answers.iter().filter(|(is_open, _)| *is_open).count(), 10);
    assert!(answers.iter().all(|(_, is_same)| *is_same), "a repeated request has the same answer");
    story.cluster.ended(leader).await;
    story.cluster.spawn(leader);
    story.cluster.settled().await;
    assert_eq!(left(&link.look().await.unwrap()), [0]);

    // After withdrawal, even a retry of a spent view is rejected.
    let list = story.done("links --user alice").await;
    assert!(list.contains("Grandma") && list.contains("0 of 10"), "{list}");
    let said = story.done("withdraw 1 --user alice").await;
    assert!(said.contains("link 1 is over"), "{said}");
    for id in 0..64 {
        assert_eq!(link.view(&header, id).await.unwrap_err().code, ProblemCode::NotFound);
    }
    assert_eq!(link.look().await.unwrap_err().code, ProblemCode::NotFound);
    assert!(story.done("links --user alice").await.contains("there is none"));
}
