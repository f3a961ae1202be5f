//! Peer-to-peer transfer tests: an offered image reaches its recipient intact despite failures, and no other user can
//! fetch it.

use std::fs;
use std::ops::ControlFlow;
use std::process::Stdio;
use std::time::Duration;

use image_cloud_base::protocol::inbox::Presence;
use image_cloud_client::p2p::{Connections, Offered, PeerError, fetch};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::io::Errno;
use rustix::process::Signal;
use testkit::p2p::{NOWHERE, appear, end, make_it_long, person, presence_of, serve};
use testkit::{Story, from_environment, picture};

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_picture_is_fetched_and_opened() {
    let story = Story::begin(&["alice", "bob", "carol"]).await;
    let shared = story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    assert!(shared.contains("locked_photo.png") && shared.contains("offered to bob"), "{shared}");
    let inbox = story.done("inbox --user bob").await;
    assert!(inbox.contains("1     alice offers photo.png, 3 views; alice is away\n"), "{inbox}");
    let away = story.ends(4, "fetch 1 --user bob -o @bob/").await;
    assert!(away.contains("alice is away; the offer stays until 20"), "{away}");

    let serving = serve(&story, "alice").await;
    assert!(story.done("inbox --user bob").await.contains("alice is here"));
    let refused = story.ends(3, "fetch 1 --user bob -o /proc/").await;
    assert!(refused.contains("name another directory with -o"), "{refused}");
    let fetched = story.done("fetch 1 --user bob -o @bob/").await;
    assert!(fetched.contains("from alice") && fetched.contains("bob/locked_photo.png"), "{fetched}");
    assert_eq!(story.read("bob/locked_photo.png"), story.read("locked_photo.png"));
    assert_eq!(fs::read_dir(story.path("bob")).unwrap().count(), 1, "no part is left");
    let said = story.done("view @bob/locked_photo.png --user bob -o @opened.png").await;
    assert!(said.contains("2 of 3 views left") && story.read("opened.png") == story.original, "{said}");

    // Other users cannot fetch the image, and neither can Bob after the offer is withdrawn.
    story.ends(3, "fetch 1 --user carol -o @carol/").await;
    story.ends(3, "fetch all --user bob -o @bob/").await;
    story.done("withdraw 1 --user alice").await;
    let over = story.ends(3, "fetch 1 --user bob -o @other/").await;
    assert!(over.contains("alice has withdrawn it"), "{over}");

    // One command fetches several images without overwriting existing files.
    fs::create_dir(story.path("more")).unwrap();
    for number in 1..=3 {
        fs::write(story.path(&format!("more/{number}.png")), picture(number)).unwrap();
    }
    fs::write(story.path("bob/locked_1.png"), b"mine").unwrap();
    story.done("share --no-keep @more/1.png @more/2.png @more/3.png --to bob=1,carol=1 --user alice").await;
    story.done("fetch all --user bob -o @bob/").await;
    for (mine, hers) in [("locked_1-2", "locked_1"), ("locked_2", "locked_2"), ("locked_3", "locked_3")] {
        assert_eq!(story.read(&format!("bob/{mine}.png")), story.read(&format!("more/{hers}.png")));
    }
    assert_eq!(story.read("bob/locked_1.png"), b"mine");

    // An invalid offer number does not abort the other downloads.
    let said = story.ends(1, "fetch 99 2 --user bob -o @some/").await;
    assert!(said.contains("fetched 1 of 2 pictures") && said.contains("99"), "{said}");
    assert_eq!(fs::read_dir(story.path("some")).unwrap().count(), 1);

    // A sealed image is not sealed again, and repeating the command grants no extra views.
    for _ in 0..2 {
        let said = story.done("share --no-keep @locked_photo.png --to carol=2 --user alice").await;
        assert!(said.contains("was locked already; offered to carol"), "{said}");
    }
    assert!(!story.path("locked_locked_photo.png").exists());
    let inbox = story.done("inbox --user carol").await;
    assert_eq!(inbox.matches("alice offers photo.png, 2 views").count(), 1, "{inbox}");
    // Sharing the original again reuses the sealed file.
    let said = story.done("share --no-keep @photo.png --to carol=2 --user alice").await;
    assert!(said.contains("locked_photo.png was locked already; offered to carol"), "{said}");
    assert!(!story.path("locked_photo-2.png").exists());
    story.ends(5, "share --no-keep @locked_photo.png --to carol=2 --user bob").await;
    story.ends(2, "share --no-keep @photo.png --to alice=2 --user alice").await;

    assert_eq!(end(serving, Signal::INT).await, 0);
    assert!(story.done("inbox --user carol").await.contains("alice is away"));
}

/// Alice's presence record is overwritten with two wrong addresses: one where nothing listens, and Carol's.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_two_who_do_not_reach_one_another() {
    let story = Story::begin(&["alice", "bob", "carol"]).await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let _alice = serve(&story, "alice").await;
    let _carol = serve(&story, "carol").await;
    let presence = presence_of(&story, "bob").await;
    story.done("share --no-keep @photo.png --to bob=1 --user carol").await;
    let carols = presence_of(&story, "bob").await;
    assert_ne!(presence, carols);

    let nobody = NOWHERE.parse().unwrap();
    let elsewhere = Presence { addresses: vec![nobody, carols.addresses[0].clone()], node: presence.node };
    appear(&story, "alice", elsewhere.clone()).await;
    story.done("fetch 1 --user bob -o @bob/").await;
    assert_eq!(story.read("bob/locked_photo.png"), story.read("locked_photo.png"));

    // Without a relay node, Bob reaches only Carol.
    appear(&story, "alice", Presence { node: None, ..elsewhere }).await;
    let said = story.ends(5, "fetch 1 --user bob -o @other/").await;
    assert!(said.contains("does not have alice's key"), "{said}");
    appear(&story, "alice", Presence { addresses: vec![NOWHERE.parse().unwrap()], node: None }).await;
    let said = story.ends(4, "fetch 1 --user bob -o @other/").await;
    assert!(said.contains("alice was not reached") && said.contains("the offer stays until"), "{said}");
    assert_eq!(fs::read_dir(story.path("other")).unwrap().count(), 0);
}

/// Kills either side with `kill -9` at a random offset. Downloaded data is preserved and the final file is intact.
/// Configure with `KILLS` and `SEED`.
#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_goes_on_where_it_was_killed() {
    const MEBIBYTES: usize = 32;
    let (kills, seed) = (from_environment("KILLS", 4), from_environment("SEED", rand::random::<u32>().into()));
    println!("SEED={seed}");
    let mut generator = StdRng::seed_from_u64(seed);
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let long = make_it_long(&story, MEBIBYTES).await;
    let mut alice = serve(&story, "alice").await;
    fs::create_dir(story.path("bob")).unwrap();
    let part = || {
        let mut files = fs::read_dir(story.path("bob")).unwrap().map(|file| file.unwrap());
        files.find(|file| file.path().extension().unwrap() == "part").map_or(0, |file| file.metadata().unwrap().len())
    };
    let (mut have, mut on_the_way) = (0, 0);
    for kill in 0..kills {
        // Space the kills roughly evenly over the transfer.
        let step = (long.len() as u64 - have) / (kills - kill + 1);
        let moment = have + generator.random_range(1..=2 * step);
        let fetch = story.words("fetch 2 --user bob -o @bob");
        let mut bob = story.cluster.client_command(&fetch).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        while part() < moment && bob.try_wait().unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if kill % 2 == 0 {
            bob.kill().await.unwrap();
        } else {
            alice.kill().await.unwrap();
            let ended = bob.wait().await.unwrap().code();
            assert!(matches!(ended, Some(0 | 4)), "{ended:?}");
            alice = serve(&story, "alice").await;
        }
        if story.path("bob/locked_photo.png").exists() {
            break;
        }
        assert!(part() >= have, "kill {kill}: of {have} bytes {} are left", part());
        have = part();
        on_the_way += 1;
    }
    println!("{on_the_way} of {kills} were killed on the way");
    assert!(on_the_way > 0, "never killed on the way");
    story.done("fetch 2 --user bob -o @bob").await;
    assert!(story.read("bob/locked_photo.png") == long, "another file");
    assert_eq!(fs::read_dir(story.path("bob")).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_of_a_stored_copy_resumes() {
    let story = Story::begin(&["alice", "bob"]).await;
    let mut large = story.read("photo.png");
    large.resize(2 << 20, 0);
    fs::write(story.path("large.png"), large).unwrap();
    story.done("share @large.png --to bob=1 --user alice").await;
    let bob = person(&story, "bob").await;
    let offered = Offered::of(&bob.letter(1).await.unwrap(), bob.identity.user()).unwrap();
    let (connections, directory) = (Connections::default(), story.path("bob"));
    fs::create_dir(&directory).unwrap();

    let stop_halfway = |have| if have < offered.bytes / 2 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    let stopped = fetch(&bob, &connections, &offered, &directory, &stop_halfway).await.unwrap_err();
    let PeerError::Stopped { have } = stopped else { panic!("{stopped}") };
    assert!(have < offered.bytes, "the transfer was complete before it was stopped");

    let require_resumed = |progress| {
        assert!(progress > have, "restarted at {progress} bytes, with {have} bytes on disk");
        ControlFlow::Continue(())
    };
    let file = fetch(&bob, &connections, &offered, &directory, &require_resumed).await.unwrap();
    assert!(fs::read(file).unwrap() == story.read("locked_large.png"), "the fetched file differs");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_present_keys_count_between_peers() {
    let story = Story::begin(&["alice", "bob", "carol"]).await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let _alice = serve(&story, "alice").await;

    // Carol forges an inbox item addressed to herself. Alice's server checks it with the cluster.
    let (bob, carol) = (person(&story, "bob").await, person(&story, "carol").await);
    let read = bob.letter(1).await.unwrap();
    let mut hers = read.clone();
    hers.letter.to = carol.cluster.user(Some(carol.signer()), testkit::users::fresh_id(), "carol").await.unwrap();
    fs::create_dir(story.path("bob")).unwrap();
    let offered = Offered::of(&hers, carol.identity.user()).unwrap();
    let refused = fetch(&carol, &Connections::default(), &offered, &story.path("bob"), &|_| ControlFlow::Continue(()))
        .await
        .unwrap_err();
    assert!(matches!(refused, PeerError::Denied { .. }), "{refused}");

    // Bob's key rotation takes effect immediately: the old keys are rejected and the new ones accepted.
    story.done("keys rotate --user bob").await;
    let offered = Offered::of(&read, bob.identity.user()).unwrap();
    let refused = fetch(&bob, &Connections::default(), &offered, &story.path("bob"), &|_| ControlFlow::Continue(()))
        .await
        .unwrap_err();
    assert!(matches!(refused, PeerError::Denied { .. }), "{refused}");
    story.done("fetch 1 --user bob -o @bob/").await;

    // Alice's running server still uses her old keys, so it no longer authenticates as Alice.
    story.done("keys rotate --user alice").await;
    fs::create_dir(story.path("again")).unwrap();
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let said = story.ends(5, "fetch 2 --user bob -o @again/").await;
    assert!(said.contains("does not have alice's key"), "{said}");
    let _alice = serve(&story, "alice").await;
    story.done("fetch 2 --user bob -o @again/").await;
    story.cluster.done("expel bob").await;
    story.ends(5, "fetch 2 --user bob -o @again/").await;
}

/// When the disk fills up, the partial download is preserved and the next fetch resumes from it.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_keeps_the_part_and_says_what_is_missing() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let long = make_it_long(&story, 4).await;
    let _alice = serve(&story, "alice").await;
    let (directory, fault) = (story.path("bob"), story.path("fault"));
    fs::create_dir(&directory).unwrap();
    fs::write(&fault, Errno::NOSPC.raw_os_error().to_string()).unwrap();
    let mut client = story.cluster.client_command(&story.words("fetch 2 --user bob -o @bob"));
    client.env("LD_PRELOAD", testkit::interposer::library()).env("WATCHED_ROOT", directory.canonicalize().unwrap());
    let output = client.env("FAULT_FROM", &fault).output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && said.contains("MiB are missing: make room"), "{said}");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "the part");
    story.done("fetch 2 --user bob -o @bob").await;
    assert!(story.read("bob/locked_photo.png") == long);
}
