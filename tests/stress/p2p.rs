//! Peer-to-peer transfers with killed nodes, misbehaving senders and connection age limits.

use std::fs;
use std::ops::ControlFlow;
use std::sync::{Arc, Once};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::inbox::{LetterRequest, Presence};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_client::p2p::{Connections, Offered, PeerError, fetch, tls};
use rustix::process::Signal;
use testkit::p2p::{NOWHERE, appear, end, make_it_long, person, serve};
use testkit::{Story, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Kills the leader a quarter of the way through a direct transfer, then kills the relay node during a second, relayed
/// transfer.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_killed_on_the_way_costs_nothing() {
    let _shared = testkit::MACHINE.read().await;
    let mut story = Story::on_nodes(3, &["alice", "bob"], "").await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let long = make_it_long(&story, 16).await;
    // The file is large enough that the remainder does not fit in the network buffers.
    let quarter = long.len() as u64 / 4;
    let alice = serve(&story, "alice").await;
    let bob = person(&story, "bob").await;
    let fetch_until = async |story: &Story, directory: &str, node: u16| {
        let offered = Offered::of(&bob.letter(2).await.unwrap(), bob.identity.user()).unwrap();
        let killed = Once::new();
        let kill_early = |have| {
            if have >= quarter {
                killed.call_once(|| story.cluster.signal(node, Signal::KILL));
            }
            ControlFlow::Continue(())
        };
        fs::create_dir(story.path(directory)).unwrap();
        fetch(&bob, &Connections::default(), &offered, &story.path(directory), &kill_early).await
    };

    let leader = story.cluster.settled().await.node.0;
    let place = fetch_until(&story, "direct", leader).await.unwrap();
    assert!(fs::read(place).unwrap() == long);
    story.cluster.ended(leader).await;
    let fetched = story.done("inbox --user alice --all").await;
    assert!(fetched.contains("fetched"), "{fetched}");

    story.cluster.spawn(leader);
    story.cluster.settled().await;
    // Restart Alice's server, since its relay may have been the killed leader.
    drop(alice);
    let _alice = serve(&story, "alice").await;
    let joining = wait_for("alice waits at a node that runs", async || {
        let node = bob.letter(2).await.ok()?.letter.presence?.node?.0;
        story.cluster.status(node).await.map(|_| node)
    })
    .await;
    appear(&story, "alice", Presence { addresses: vec![NOWHERE.parse().unwrap()], node: Some(NodeId(joining)) }).await;
    let broken = fetch_until(&story, "joined", joining).await.unwrap_err();
    assert!(matches!(broken, PeerError::NotReached { .. }), "{broken}");
    let part = fs::read_dir(story.path("joined")).unwrap().next().unwrap().unwrap();
    assert!(part.metadata().unwrap().len() >= quarter, "{broken}");
    story.cluster.ended(joining).await;
    wait_for("alice is reached again", async || {
        let (code, _, said) = story.client("fetch 2 --user bob -o @joined/").await;
        assert!(matches!(code, 0 | 4), "{said}");
        (code == 0).then_some(())
    })
    .await;
    assert!(story.read("joined/locked_photo.png") == long);
}

/// The owner's disk, or a peer with the owner's key, supplies a file that differs from the offer. The recipient
/// discards it, and the error names the sender.
#[tokio::test(flavor = "multi_thread")]
async fn another_file_than_was_offered_is_thrown_away() {
    let _shared = testkit::MACHINE.read().await;
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let alice = serve(&story, "alice").await;
    let good = story.read("locked_photo.png");
    let mut altered = good.clone();
    altered[good.len() / 2] ^= 1;
    fs::write(story.path("locked_photo.png"), altered).unwrap();
    let said = story.ends(6, "fetch 1 --user bob -o @bob/").await;
    assert!(said.contains("alice sent another file than was offered; the copy was deleted"), "{said}");
    fs::write(story.path("locked_photo.png"), &good[1..]).unwrap();
    assert!(
        story.ends(3, "fetch 1 --user bob -o @bob/").await.contains("alice has moved, changed or deleted the file")
    );
    end(alice, Signal::INT).await;

    // A mock peer that has Alice's key but violates the protocol.
    let secret = person(&story, "alice").await.signer().secret().clone();
    let tls = TlsAcceptor::from(Arc::new(tls::answering(&secret).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![listener.local_addr().unwrap().into()];
    appear(&story, "alice", Presence { addresses, node: None }).await;
    let head = |bytes: usize| format!("HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n").into_bytes();
    let answers = [
        [head(good.len() + 1), good.clone(), vec![0]].concat(),
        [head(good.len() - 1), good[1..].to_vec()].concat(),
        b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_vec(),
        b"nonsense\r\n\r\n".to_vec(),
        head(good.len()),
        Vec::new(),
    ];
    let count = answers.len();
    tokio::spawn(async move {
        let mut answers = answers.into_iter();
        while let Ok((stream, _)) = listener.accept().await {
            let (tls, answer) = (tls.clone(), answers.next());
            tokio::spawn(async move {
                let mut stream = tls.accept(stream).await.unwrap();
                stream.read_u8().await.unwrap();
                let answer = answer.unwrap_or_default();
                stream.write_all(&answer).await.unwrap();
                stream.flush().await.unwrap();
                // Keep the connection open. If a response was started, trickle more bytes.
                loop {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    let byte = if answer.is_empty() { &b""[..] } else { b"x" };
                    if stream.write_all(byte).await.and(stream.flush().await).is_err() {
                        return;
                    }
                }
            });
        }
    });
    for number in 0..count {
        let said = story.ends(6, "fetch 1 --user bob -o @bob/").await;
        assert!(said.contains("alice "), "{number}: {said}");
        println!("{number}: {said}");
        assert_eq!(fs::read_dir(story.path("bob")).unwrap().count(), 0, "{number}");
    }
}

/// Relay connections are exempt from the connection age limit. A relay can be opened only to a user who made an offer.
#[tokio::test(flavor = "multi_thread")]
async fn a_joint_outlives_the_age_limit_of_connections() {
    let _shared = testkit::MACHINE.read().await;
    let story = Story::begin_with(&["alice", "bob", "carol"], "[http]\nconnection_s = 1\n").await;
    story.done("share --no-keep @photo.png --to bob=3 --user alice").await;
    let (alice, bob, carol) =
        (person(&story, "alice").await, person(&story, "bob").await, person(&story, "carol").await);
    let node = alice.cluster.any_node(alice.signer()).await.unwrap();
    let presence = Presence { addresses: Vec::new(), node: Some(node) };
    alice.write(&LetterRequest::Appear(presence)).await.unwrap();
    let refused = carol.cluster.joint(carol.signer(), node, Some(1)).await.unwrap_err();
    assert_eq!(refused.refusal(), Some(ProblemCode::NotFound), "{refused}");
    let waiting = alice.cluster.joint(alice.signer(), node, None);
    let (waiting, calling) = tokio::join!(waiting, bob.cluster.joint(bob.signer(), node, Some(1)));
    let (mut waiting, mut calling) = (waiting.unwrap(), calling.unwrap());
    // Ordinary connections are closed at twice the age limit.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut heard = [0; 5];
    calling.write_all(b"hello").await.unwrap();
    waiting.read_exact(&mut heard).await.unwrap();
    assert_eq!(&heard, b"hello");
    waiting.write_all(b"there").await.unwrap();
    calling.read_exact(&mut heard).await.unwrap();
    assert_eq!(&heard, b"there");
    // Closing one side is propagated to the other.
    drop(waiting);
    assert_eq!(calling.read(&mut heard).await.unwrap_or_default(), 0);
}
