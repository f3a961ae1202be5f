//! Peer-to-peer transfers with killed nodes, misbehaving senders and connection age limits.

use std::fs;
use std::ops::ControlFlow;
use std::sync::{Arc, Once};
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::inbox::{InboxRequest, UserPresence};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_sharing::p2p::{IncomingOffer, P2pHttpClients, P2pTransferError, fetch, tls};
use testkit::p2p::{UNREACHABLE_ADDRESS, announce_presence, offer_large_file, open_session, serve, signal_and_wait};
use testkit::signals::Signal;
use testkit::{SharingFixture, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Kills the leader early in a direct transfer, then kills the relay node early in a second, relayed transfer.
#[tokio::test(flavor = "multi_thread")]
async fn transfer_survives_leader_and_relay_crashes() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut fixture = SharingFixture::start_with_nodes(3, &["alice", "bob"], "").await;
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    // The rest of the file must not fit into the buffers of the two sockets behind the relay, however late the kill
    // comes. Linux grows a busy receive buffer to 32 MiB, and a send buffer to 4 MiB.
    let contents = offer_large_file(&fixture, 64).await;
    let bytes_before_kill = 1 << 20;
    let alice = serve(&fixture, "alice").await;
    let bob = open_session(&fixture, "bob").await;
    let fetch_and_kill = async |fixture: &SharingFixture, directory: &str, node: u16| {
        let offer = IncomingOffer::from_inbox_item(&bob.inbox_item(2).await.unwrap(), bob.identity.user()).unwrap();
        let kill_once = Once::new();
        let kill_early = |downloaded| {
            if downloaded >= bytes_before_kill {
                kill_once.call_once(|| fixture.cluster.signal(node, Signal::KILL));
            }
            ControlFlow::Continue(())
        };
        fs::create_dir(fixture.path(directory)).unwrap();
        fetch(&bob, &P2pHttpClients::default(), &offer, &fixture.path(directory), &kill_early).await
    };

    let leader = fixture.cluster.wait_until_stable().await.node.0;
    let path = fetch_and_kill(&fixture, "direct", leader).await.unwrap();
    assert!(fs::read(path).unwrap() == contents);
    fixture.cluster.wait_for_exit(leader).await;
    let inbox = fixture.run_ok("inbox --user alice --all").await;
    assert!(inbox.contains("fetched"), "{inbox}");

    fixture.cluster.spawn(leader);
    fixture.cluster.wait_until_stable().await;
    // Restart Alice's server, since its relay may have been the killed leader.
    drop(alice);
    let _alice = serve(&fixture, "alice").await;
    let relay_node = wait_for("Alice is connected to a live relay node", async || {
        let node = bob.inbox_item(2).await.ok()?.item.presence?.node?.0;
        fixture.cluster.status(node).await.map(|_| node)
    })
    .await;
    announce_presence(
        &fixture,
        "alice",
        UserPresence { addresses: vec![UNREACHABLE_ADDRESS.parse().unwrap()], node: Some(NodeId(relay_node)) },
    )
    .await;
    let error = fetch_and_kill(&fixture, "relayed", relay_node).await.unwrap_err();
    assert!(matches!(error, P2pTransferError::NotReached { .. }), "{error}");
    let partial_file = fs::read_dir(fixture.path("relayed")).unwrap().next().unwrap().unwrap();
    assert!(partial_file.metadata().unwrap().len() >= bytes_before_kill, "{error}");
    fixture.cluster.wait_for_exit(relay_node).await;
    wait_for("Alice is reachable again", async || {
        let (code, _, stderr) = fixture.run_client("fetch 2 --user bob -o @relayed/").await;
        assert!(matches!(code, 0 | 4), "{stderr}");
        (code == 0).then_some(())
    })
    .await;
    assert!(fixture.read("relayed/locked_photo.png") == contents);
}

/// The owner's disk, or a peer with the owner's key, supplies a file that differs from the offer. The recipient
/// discards it, and the error names the sender.
#[tokio::test(flavor = "multi_thread")]
async fn mismatched_download_is_discarded() {
    let _shared = testkit::HOST_LOCK.read().await;
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    let alice = serve(&fixture, "alice").await;
    let intact = fixture.read("locked_photo.png");
    let mut corrupted = intact.clone();
    corrupted[intact.len() / 2] ^= 1;
    fs::write(fixture.path("locked_photo.png"), corrupted).unwrap();
    let stderr = fixture.run_expecting(6, "fetch 1 --user bob -o @bob/").await;
    let expected = "alice sent a file that does not match the offer, so the download was discarded";
    assert!(stderr.contains(expected), "{stderr}");
    fs::write(fixture.path("locked_photo.png"), &intact[1..]).unwrap();
    assert!(
        fixture
            .run_expecting(3, "fetch 1 --user bob -o @bob/")
            .await
            .contains("moved, changed or deleted on the computer that alice is serving from")
    );
    signal_and_wait(alice, Signal::INT).await;

    // A mock peer that has Alice's key but violates the protocol.
    let secret = open_session(&fixture, "alice").await.signer().secret().clone();
    let acceptor = TlsAcceptor::from(Arc::new(tls::server_config(&secret).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![listener.local_addr().unwrap().into()];
    announce_presence(&fixture, "alice", UserPresence { addresses, node: None }).await;
    let response_head = |bytes: usize| format!("HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n").into_bytes();
    let responses = [
        [response_head(intact.len() + 1), intact.clone(), vec![0]].concat(),
        [response_head(intact.len() - 1), intact[1..].to_vec()].concat(),
        b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_vec(),
        b"nonsense\r\n\r\n".to_vec(),
        response_head(intact.len()),
        Vec::new(),
    ];
    let count = responses.len();
    tokio::spawn(async move {
        let mut responses = responses.into_iter();
        while let Ok((stream, _)) = listener.accept().await {
            let (acceptor, response) = (acceptor.clone(), responses.next());
            tokio::spawn(async move {
                let mut stream = acceptor.accept(stream).await.unwrap();
                stream.read_u8().await.unwrap();
                let response = response.unwrap_or_default();
                stream.write_all(&response).await.unwrap();
                stream.flush().await.unwrap();
                // Keep the connection open. If a response was started, trickle more bytes.
                loop {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    let byte = if response.is_empty() { &b""[..] } else { b"x" };
                    if stream.write_all(byte).await.and(stream.flush().await).is_err() {
                        return;
                    }
                }
            });
        }
    });
    for case in 0..count {
        let stderr = fixture.run_expecting(6, "fetch 1 --user bob -o @bob/").await;
        assert!(stderr.contains("alice "), "{case}: {stderr}");
        println!("{case}: {stderr}");
        assert_eq!(fs::read_dir(fixture.path("bob")).unwrap().count(), 0, "{case}");
    }
}

/// Relay connections are exempt from the connection age limit. A relay can be opened only to a user who made an offer.
#[tokio::test(flavor = "multi_thread")]
async fn relay_is_exempt_from_connection_age_limit() {
    let _shared = testkit::HOST_LOCK.read().await;
    let fixture = SharingFixture::start_with_config(&["alice", "bob", "carol"], "[http]\nconnection_s = 1\n").await;
    fixture.run_ok("share --no-keep @photo.png --to bob=3 --user alice").await;
    let (alice, bob, carol) = (
        open_session(&fixture, "alice").await,
        open_session(&fixture, "bob").await,
        open_session(&fixture, "carol").await,
    );
    let node = alice.cluster.pick_relay_node(alice.signer()).await.unwrap();
    let presence = UserPresence { addresses: Vec::new(), node: Some(node) };
    alice.send_inbox_request(&InboxRequest::Appear(presence)).await.unwrap();
    let error = carol.cluster.open_relay(carol.signer(), node, Some(1)).await.unwrap_err();
    assert_eq!(error.problem_code(), Some(ProblemCode::NotFound), "{error}");
    let owner_connect = alice.cluster.open_relay(alice.signer(), node, None);
    let (owner_stream, recipient_stream) =
        tokio::join!(owner_connect, bob.cluster.open_relay(bob.signer(), node, Some(1)));
    let (mut owner_stream, mut recipient_stream) = (owner_stream.unwrap(), recipient_stream.unwrap());
    // Ordinary connections are closed at twice the age limit.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut buffer = [0; 5];
    recipient_stream.write_all(b"hello").await.unwrap();
    owner_stream.read_exact(&mut buffer).await.unwrap();
    assert_eq!(&buffer, b"hello");
    owner_stream.write_all(b"there").await.unwrap();
    recipient_stream.read_exact(&mut buffer).await.unwrap();
    assert_eq!(&buffer, b"there");
    // Closing one side is propagated to the other.
    drop(owner_stream);
    assert_eq!(recipient_stream.read(&mut buffer).await.unwrap_or_default(), 0);
}
