//! Peer-to-peer transfer tests: an offered image reaches its recipient intact despite failures, and no other user can
//! fetch it.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_protocol::inbox::UserPresence;
use image_cloud_sharing::UserSession;
use image_cloud_sharing::p2p::{IncomingOffer, P2pHttpClients, P2pServer, P2pTransferError, fetch};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use testkit::files::with_forward_slashes;
use testkit::p2p::{
    UNREACHABLE_ADDRESS, announce_presence, offer_large_file, open_session, sender_presence, serve, signal_and_wait,
};
use testkit::signals::Signal;
use testkit::{SharingFixture, env_or, test_png};

#[tokio::test(flavor = "multi_thread")]
async fn shared_image_is_fetched_and_viewed() {
    // No disk has an exbibyte free, so the cluster rejects every upload.
    let config = "[limits]\nkept_free_mib = 1099511627776\n";
    let fixture = SharingFixture::start_with_config(&["alice", "bob", "carol"], config).await;
    let share_output = fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    assert!(share_output.contains("locked_photo.png") && share_output.contains("offered to bob"), "{share_output}");
    let inbox = fixture.run_ok("inbox --user bob").await;
    assert!(inbox.contains("1     alice offers photo.png, 3 views; alice is offline\n"), "{inbox}");
    let offline_error = fixture.run_expecting(4, "fetch 1 --user bob -o @bob/").await;
    assert!(offline_error.contains("alice is offline (the offer is valid until 20"), "{offline_error}");

    let server = serve(&fixture, "alice").await;
    assert!(fixture.run_ok("inbox --user bob").await.contains("alice is online"));
    if cfg!(target_os = "linux") {
        let error = fixture.run_expecting(3, "fetch 1 --user bob -o /proc/").await;
        assert!(error.contains("choose another directory with -o"), "{error}");
    }
    let fetch_output = with_forward_slashes(&fixture.run_ok("fetch 1 --user bob -o @bob/").await);
    assert!(fetch_output.contains("from alice") && fetch_output.contains("bob/locked_photo.png"), "{fetch_output}");
    assert_eq!(fixture.read("bob/locked_photo.png"), fixture.read("locked_photo.png"));
    assert_eq!(fs::read_dir(fixture.path("bob")).unwrap().count(), 1, "no partial download should remain");
    let output = fixture.run_ok("view @bob/locked_photo.png --user bob -o @opened.png").await;
    assert!(output.contains("2 of 3 views left") && fixture.read("opened.png") == fixture.original, "{output}");

    // Other users cannot fetch the image, and neither can Bob after the offer is withdrawn.
    fixture.run_expecting(3, "fetch 1 --user carol -o @carol/").await;
    fixture.run_expecting(3, "fetch all --user bob -o @bob/").await;
    fixture.run_ok("withdraw 1 --user alice").await;
    let withdrawn_error = fixture.run_expecting(3, "fetch 1 --user bob -o @other/").await;
    assert!(withdrawn_error.contains("alice withdrew it"), "{withdrawn_error}");

    // One command fetches several images without overwriting existing files.
    fs::create_dir(fixture.path("more")).unwrap();
    for seed in 1..=3 {
        fs::write(fixture.path(&format!("more/{seed}.png")), test_png(seed)).unwrap();
    }
    fs::write(fixture.path("bob/locked_1.png"), b"mine").unwrap();
    fixture.run_ok("share --no-keep @more/1.png @more/2.png @more/3.png --to bob=1,carol=1 --user alice").await;
    fixture.run_ok("fetch all --user bob -o @bob/").await;
    for (fetched_name, source_name) in [("locked_1-2", "locked_1"), ("locked_2", "locked_2"), ("locked_3", "locked_3")]
    {
        assert_eq!(fixture.read(&format!("bob/{fetched_name}.png")), fixture.read(&format!("more/{source_name}.png")));
    }
    assert_eq!(fixture.read("bob/locked_1.png"), b"mine");

    // An invalid offer number does not abort the other downloads.
    let output = fixture.run_expecting(1, "fetch 99 2 --user bob -o @some/").await;
    assert!(output.contains("fetched 1 of 2 images") && output.contains("99"), "{output}");
    assert_eq!(fs::read_dir(fixture.path("some")).unwrap().count(), 1);

    // A sealed image is not sealed again, and repeating the command grants no extra views.
    for _ in 0..2 {
        let output = fixture.run_ok("share --no-keep @locked_photo.png --to carol=2 --user alice").await;
        assert!(output.contains("is already encrypted; offered to carol"), "{output}");
    }
    assert!(!fixture.path("locked_locked_photo.png").exists());
    let inbox = fixture.run_ok("inbox --user carol").await;
    assert_eq!(inbox.matches("alice offers photo.png, 2 views").count(), 1, "{inbox}");
    // Sharing the original again reuses the sealed file.
    let output = fixture.run_ok("share --no-keep @photo.png --to carol=2 --user alice").await;
    assert!(output.contains("locked_photo.png is already encrypted; offered to carol"), "{output}");
    assert!(!fixture.path("locked_photo-2.png").exists());
    fixture.run_expecting(5, "share --no-keep @locked_photo.png --to carol=2 --user bob").await;
    fixture.run_expecting(2, "share --no-keep @photo.png --to alice=2 --user alice").await;

    let stderr = fixture.run_expecting(1, "share @photo.png --to bob=4,carol=5 --user alice").await;
    let retry = stderr.split('`').rfind(|text| text.starts_with("client share ")).expect(&stderr);
    assert!(retry.replace(['"', '\''], "").ends_with("locked_photo.png --to bob=4,carol=5 --user alice"), "{stderr}");

    if cfg!(unix) {
        assert_eq!(signal_and_wait(server, Signal::INT).await, 0);
        assert!(fixture.run_ok("inbox --user carol").await.contains("alice is offline"));
    }
}

/// Alice's presence record is overwritten with two wrong addresses: one where nothing listens, and Carol's.
#[tokio::test(flavor = "multi_thread")]
async fn node_relays_between_unreachable_peers() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    let _alice = serve(&fixture, "alice").await;
    let carol = serve(&fixture, "carol").await;
    let presence = sender_presence(&fixture, "bob").await;
    fixture.run_ok("share --no-keep @photo.png --to bob=1 --user carol").await;
    let carol_presence = sender_presence(&fixture, "bob").await;
    assert_ne!(presence, carol_presence);

    let dead_address = UNREACHABLE_ADDRESS.parse().unwrap();
    let wrong_presence =
        UserPresence { addresses: vec![dead_address, carol_presence.addresses[0].clone()], node: presence.node };
    announce_presence(&fixture, "alice", wrong_presence.clone()).await;
    fixture.run_ok("fetch 1 --user bob -o @bob/").await;
    assert_eq!(fixture.read("bob/locked_photo.png"), fixture.read("locked_photo.png"));

    // Without a relay node, Bob reaches only Carol.
    announce_presence(&fixture, "alice", UserPresence { node: None, ..wrong_presence }).await;
    let output = fixture.run_expecting(5, "fetch 1 --user bob -o @other/").await;
    assert!(output.contains("did not present alice's key"), "{output}");
    announce_presence(
        &fixture,
        "alice",
        UserPresence { addresses: vec![UNREACHABLE_ADDRESS.parse().unwrap()], node: None },
    )
    .await;
    let output = fixture.run_expecting(4, "fetch 1 --user bob -o @other/").await;
    assert!(output.contains("cannot reach alice") && output.contains("the offer is valid until"), "{output}");
    assert_eq!(fs::read_dir(fixture.path("other")).unwrap().count(), 0);

    // SIGTERM also leaves a server time to deregister.
    if cfg!(unix) {
        assert_eq!(signal_and_wait(carol, Signal::TERM).await, 143);
        let inbox = fixture.run_ok("inbox --user bob").await;
        assert!(inbox.contains("carol is offline"), "{inbox}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_fetch_resumes() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let mut padded = fixture.read("photo.png");
    padded.resize(2 << 20, 0);
    fs::write(fixture.path("large.png"), padded).unwrap();
    fixture.run_ok("share @large.png --to bob=1 --user alice").await;
    let bob = open_session(&fixture, "bob").await;
    let offer = IncomingOffer::from_inbox_item(&bob.inbox_item(1).await.unwrap(), bob.identity.user()).unwrap();
    let (connections, directory) = (P2pHttpClients::default(), fixture.path("bob"));
    fs::create_dir(&directory).unwrap();

    let stop_halfway =
        |downloaded| if downloaded < offer.bytes / 2 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    let error = fetch(&bob, &connections, &offer, &directory, &stop_halfway).await.unwrap_err();
    let P2pTransferError::Stopped { have: downloaded } = error else { panic!("{error}") };
    assert!(downloaded < offer.bytes, "the transfer completed before it was stopped");

    let require_resumed = |progress| {
        assert!(progress > downloaded, "restarted at {progress} bytes, with {downloaded} bytes on disk");
        ControlFlow::Continue(())
    };
    let file = fetch(&bob, &connections, &offer, &directory, &require_resumed).await.unwrap();
    assert!(fs::read(file).unwrap() == fixture.read("locked_large.png"), "the fetched file differs");
    assert_only_the_latest_server_clears_the_presence(&fixture).await;
}

async fn assert_only_the_latest_server_clears_the_presence(fixture: &SharingFixture) {
    let alice = Arc::new(open_session(fixture, "alice").await);
    let earlier = P2pServer::open(alice.clone(), 0).await.unwrap();
    let latest = P2pServer::open(alice.clone(), 0).await.unwrap();
    earlier.close().await;
    let presence = alice.inbox_item(1).await.unwrap().item.presence.unwrap();
    assert_eq!(presence.addresses, latest.addresses().await);
    latest.close().await;
    assert_eq!(alice.inbox_item(1).await.unwrap().item.presence, None);
}

/// Fetches an offer into `directory`, and cancels the download once `limit` bytes have arrived.
async fn fetch_up_to(
    session: &UserSession,
    offer: &IncomingOffer,
    directory: &Path,
    limit: u64,
) -> Result<PathBuf, P2pTransferError> {
    fs::create_dir_all(directory).unwrap();
    let progress = |received| if received < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    fetch(session, &P2pHttpClients::default(), offer, directory, &progress).await
}

/// Alice's file changes after she has offered it. Bob saves nothing, whether or not he resumes an earlier download.
async fn assert_changed_file_is_discarded(fixture: &SharingFixture, bob: &UserSession, offer: &IncomingOffer) {
    let offered = fixture.read("locked_photo.png");
    let mut changed = offered.clone();
    changed[offered.len() / 2] ^= 1;
    fs::write(fixture.path("locked_photo.png"), changed).unwrap();
    let directory = fixture.path("changed");
    for interruption in [None, Some(1), Some(offer.bytes)] {
        if let Some(limit) = interruption {
            let result = fetch_up_to(bob, offer, &directory, limit).await;
            assert!(matches!(result, Err(P2pTransferError::Stopped { .. })), "{result:?}");
        }
        let result = fetch_up_to(bob, offer, &directory, u64::MAX).await;
        assert!(matches!(result, Err(P2pTransferError::Wrong { .. })), "interrupted at {interruption:?}: {result:?}");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
    }
    fs::write(fixture.path("locked_photo.png"), &offered[1..]).unwrap();
    let result = fetch_up_to(bob, offer, &directory, u64::MAX).await;
    assert!(matches!(result, Err(P2pTransferError::Gone { .. })), "another size: {result:?}");
    fs::write(fixture.path("locked_photo.png"), offered).unwrap();
}

/// Invariant 29.
#[tokio::test(flavor = "multi_thread")]
async fn peers_accept_only_the_offered_file_and_current_keys() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    let _alice = serve(&fixture, "alice").await;
    let bob = open_session(&fixture, "bob").await;
    let inbox_item = bob.inbox_item(1).await.unwrap();
    let offer = IncomingOffer::from_inbox_item(&inbox_item, bob.identity.user()).unwrap();
    assert_changed_file_is_discarded(&fixture, &bob, &offer).await;

    // Carol forges an inbox item addressed to herself. Alice's server checks it with the cluster.
    let carol = open_session(&fixture, "carol").await;
    let mut forged_item = inbox_item;
    forged_item.item.to =
        carol.cluster.user(Some(carol.signer()), testkit::users::unique_request_id(), "carol").await.unwrap();
    let forged_offer = IncomingOffer::from_inbox_item(&forged_item, carol.identity.user()).unwrap();

    // Bob's key rotation takes effect immediately: the old keys are rejected and the new ones accepted.
    fixture.run_ok("keys rotate --user bob").await;
    for state in ["open", "fetched"] {
        for (session, offer) in [(&carol, &forged_offer), (&bob, &offer)] {
            let result = fetch_up_to(session, offer, &fixture.path("denied"), u64::MAX).await;
            assert!(matches!(result, Err(P2pTransferError::Denied { .. })), "{state} offer: {result:?}");
        }
        fixture.run_ok(&format!("fetch 1 --user bob -o @{state}/")).await;
    }

    // Alice's running server still uses her old keys, so it no longer authenticates as Alice.
    fixture.run_ok("keys rotate --user alice").await;
    fs::create_dir(fixture.path("again")).unwrap();
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    let output = fixture.run_expecting(5, "fetch 2 --user bob -o @again/").await;
    assert!(output.contains("did not present alice's key"), "{output}");
    let _alice = serve(&fixture, "alice").await;
    fixture.run_ok("fetch 2 --user bob -o @again/").await;
    fixture.cluster.run_client_ok("expel bob").await;
    fixture.run_expecting(5, "fetch 2 --user bob -o @again/").await;
}

/// When the disk fills up, the partial download is preserved and the next fetch resumes from it.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn full_disk_preserves_partial_download() {
    const ENOSPC: i32 = 28;
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    let contents = offer_large_file(&fixture, 4).await;
    let _alice = serve(&fixture, "alice").await;
    let (directory, fault_file) = (fixture.path("bob"), fixture.path("fault"));
    fs::create_dir(&directory).unwrap();
    fs::write(&fault_file, ENOSPC.to_string()).unwrap();
    let client = fixture
        .cluster
        .client_command(&fixture.expand_args("fetch 2 --user bob -o @bob"))
        .preload(&[testkit::ld_preload::file_io_library()])
        .env("WATCHED_ROOT", directory.canonicalize().unwrap());
    let output = client.env("FAULT_FROM", &fault_file).output_async().await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("MiB remaining)\nhint: free up disk space"), "{stderr}");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "the partial download should be preserved");
    fixture.run_ok("fetch 2 --user bob -o @bob").await;
    assert!(fixture.read("bob/locked_photo.png") == contents);
}

mod slow {
    use super::*;

    /// Kills either side with `kill -9` at a random offset. Downloaded data is preserved and the final file is intact.
    /// Configure with `KILLS` and `SEED`.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn fetch_resumes_after_either_side_is_killed() {
        const FILE_SIZE_MIB: usize = 32;
        let (kills, seed) = (env_or("KILLS", 4), env_or("SEED", rand::random::<u32>().into()));
        println!("SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
        let contents = offer_large_file(&fixture, FILE_SIZE_MIB).await;
        let mut alice = serve(&fixture, "alice").await;
        fs::create_dir(fixture.path("bob")).unwrap();
        let partial_len = || {
            let mut files = fs::read_dir(fixture.path("bob")).unwrap().map(|file| file.unwrap());
            // On Windows, a directory entry does not show the current size of an open file.
            let partial = files.find(|file| file.path().extension().unwrap() == "part");
            partial.and_then(|file| fs::metadata(file.path()).ok()).map_or(0, |metadata| metadata.len())
        };
        let (mut downloaded, mut interrupted) = (0, 0);
        for kill_index in 0..kills {
            // Space the kills roughly evenly over the transfer.
            let step = (contents.len() as u64 - downloaded) / (kills - kill_index + 1);
            let kill_offset = downloaded + rng.random_range(1..=2 * step);
            let fetch_args = fixture.expand_args("fetch 2 --user bob -o @bob");
            let mut bob = fixture.cluster.client_command(&fetch_args).spawn();
            while partial_len() < kill_offset && bob.exit_status().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            if kill_index % 2 == 0 {
                bob.kill();
            } else {
                alice.kill();
                let exit_code = bob.wait_async().await.status.code();
                assert!(matches!(exit_code, Some(0 | 4)), "{exit_code:?}");
                alice = serve(&fixture, "alice").await;
            }
            if fixture.path("bob/locked_photo.png").exists() {
                break;
            }
            assert!(
                partial_len() >= downloaded,
                "kill {kill_index}: the partial download shrank from {downloaded} to {} bytes",
                partial_len()
            );
            downloaded = partial_len();
            interrupted += 1;
        }
        println!("{interrupted} of {kills} kills interrupted the transfer");
        assert!(interrupted > 0, "no kill interrupted the transfer");
        fixture.run_ok("fetch 2 --user bob -o @bob").await;
        assert!(fixture.read("bob/locked_photo.png") == contents, "the fetched file differs");
        assert_eq!(fs::read_dir(fixture.path("bob")).unwrap().count(), 1);
    }
}
