//! Tests for framing, and for outbound connections to peers that are down, unresponsive, incompatible or slow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::{Incarnation, LogPosition, MemberId, NodeId};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::codec::LIMIT_BYTES;
use image_cloud_base::protocol::election::{ElectionMessage, RoundId};
use image_cloud_base::protocol::frame::{self, HELLO_LIMIT_BYTES, Hello, Lane, Purpose, Welcome};
use image_cloud_base::protocol::membership::{Introduction, Place};
use image_cloud_core::failure_detector::ProbeOutcome;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::dial::{DialError, Target, dial, probe};
use super::framing::{FrameReader, WireError, encode_frame};
use super::log_position::{Logs, NoLogs};
use super::tls::for_tests::{authority, tls_of};
use super::tls::{Accepted, TlsFault};
use super::{CallError, Faults, Gate, LinkSettings, Links, NodeTls};

const DEADLINE: Duration = Duration::from_secs(10);

fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(1) }
}

fn target(address: std::net::SocketAddr) -> Target {
    Target { node: NodeId(2), incarnation: None, address: address.into(), level: Level::OLDEST }
}

fn links_to(address: std::net::SocketAddr) -> Links {
    links_with(tls_of(&authority(), 1), address)
}

fn links_with(tls: NodeTls, address: std::net::SocketAddr) -> Links {
    let peers = BTreeMap::from([(NodeId(2), address.into())]);
    let settings = LinkSettings { me: member(1), peers, connect_timeout: DEADLINE, tls, logs: Arc::new(NoLogs) };
    Links::open(&settings, Gate::default(), Faults::new([NodeId(2)], 1))
}

#[tokio::test]
async fn messages_survive_split_writes_and_cancelled_reads() {
    let (mut writer, reader) = tokio::io::duplex(64);
    let messages: Vec<String> = (0..50).map(|number| "x".repeat(number * 7)).collect();
    let bytes: Vec<u8> = messages.iter().flat_map(|message| encode_frame(message).unwrap()).collect();
    tokio::spawn(async move {
        for piece in bytes.chunks(3) {
            writer.write_all(piece).await.unwrap();
            tokio::task::yield_now().await;
        }
    });
    let mut reader = FrameReader::new(reader);
    for expected in &messages {
        let message = loop {
            // Cancel half of the reads. No data may be lost.
            tokio::select! {
                biased;
                message = reader.message::<String>(LIMIT_BYTES) => break message.unwrap().unwrap(),
                () = tokio::task::yield_now() => {}
            }
        };
        assert_eq!(&message, expected);
    }
    assert!(reader.message::<String>(LIMIT_BYTES).await.unwrap().is_none());
}

#[tokio::test]
async fn an_announced_length_allocates_nothing() {
    let (mut writer, reader) = tokio::io::duplex(64);
    let mut reader = FrameReader::new(reader);
    writer.write_all(&(LIMIT_BYTES as u32).to_be_bytes()).await.unwrap();
    writer.write_all(b"little").await.unwrap();
    drop(writer);
    assert!(matches!(reader.message::<String>(LIMIT_BYTES).await, Err(WireError::Truncated)));
    assert!(reader.capacity() <= 128 << 10, "{}", reader.capacity());
}

#[tokio::test]
async fn a_frame_that_is_never_finished_is_given_up() {
    let (mut writer, reader) = tokio::io::duplex(64);
    writer.write_all(&[0, 0]).await.unwrap();
    let mut reader = FrameReader::new(reader).with_frame_timeout(Duration::from_millis(30));
    assert!(matches!(reader.message::<String>(LIMIT_BYTES).await, Err(WireError::Slow { .. })));
}

#[tokio::test]
async fn calls_to_an_absent_peer_fail_at_once() {
    let vacant = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    assert_eq!(probe(&vacant.into(), DEADLINE).await, ProbeOutcome::Refused);
    let links = links_to(vacant);
    let started = image_cloud_base::time::now();
    for _ in 0..1_000 {
        let answer = links.raft(member(2), Lane::Vote, vec![1], DEADLINE).await;
        assert!(matches!(answer, Err(CallError::Unreachable(_))), "{answer:?}");
    }
    assert!(image_cloud_base::time::now().since(started) < DEADLINE);
    let unknown = links.raft(member(9), Lane::Vote, vec![1], DEADLINE).await;
    assert!(matches!(unknown, Err(CallError::UnknownNode)), "{unknown:?}");
}

/// This happens when two processes run as the same node and evict each other's connections.
#[tokio::test]
async fn a_peer_that_ends_each_connection_at_once_is_not_hammered() {
    const KEPT_OPEN: usize = 5;
    let fickle = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = fickle.local_addr().unwrap();
    let (authority, mut welcome) = (authority(), frame::preamble(Level::OLDEST).to_vec());
    let introduction =
        Introduction { member: member(2), place: Place::new(address, address), last_log: LogPosition::default() };
    welcome.extend(encode_frame(&Welcome::Accepted(introduction)).unwrap());
    let own = tls_of(&authority, 2);
    let _links = links_with(tls_of(&authority, 1), address);

    let mut connections = 0;
    let letting_in = async {
        loop {
            let (stream, _) = fickle.accept().await.unwrap();
            let Ok(Some(Accepted { stream, .. })) = own.accept(stream).await else { panic!("no handshake") };
            let (reader, mut writer) = tokio::io::split(stream);
            let mut reader = FrameReader::new(reader);
            assert_eq!(reader.preamble().await.unwrap(), Some(Level::OLDEST));
            reader.message::<Hello>(HELLO_LIMIT_BYTES).await.unwrap();
            writer.write_all(&welcome).await.unwrap();
            writer.shutdown().await.unwrap();
            connections += 1;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(1), letting_in).await.is_err());
    assert!((1..=10 * KEPT_OPEN).contains(&connections), "{connections} connections in a second");
}

#[tokio::test]
async fn a_peer_that_never_answers_costs_the_time_limit_and_a_bounded_queue() {
    // The socket listens but never accepts, so connections are established but never read.
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = mute.local_addr().unwrap();
    assert_eq!(probe(&address.into(), DEADLINE).await, ProbeOutcome::Connected);
    let links = links_to(address);
    let answer = links.raft(member(2), Lane::Append, vec![1], Duration::from_millis(50)).await;
    assert!(matches!(answer, Err(CallError::Timeout(_))), "{answer:?}");

    let message = ElectionMessage::Ok { round: RoundId { caller: NodeId(1), number: 1 } };
    let refused = (0..1_000).filter(|_| links.election(NodeId(2), message.clone()).is_err()).count();
    assert!(refused > 900, "only {refused} of 1000 were refused");
}

#[tokio::test]
async fn an_unencrypted_answer_is_reported_as_such() {
    let foreign = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = foreign.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = foreign.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        FrameReader::new(stream).discard().await;
    });
    let tls = tls_of(&authority(), 1);
    match dial(&tls, member(1), target(address), Purpose::Control, DEADLINE, NoLogs.end()).await {
        Err(error @ DialError::Wire { error: WireError::Tls(TlsFault::Altered(_)), .. }) => {
            assert!(error.is_misconfiguration() && error.to_string().contains("no TLS"), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_answer_of_another_protocol_or_level_is_reported_as_such() {
    let foreign = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = foreign.local_addr().unwrap();
    let authority = authority();
    let (tls, other) = (tls_of(&authority, 1), tls_of(&authority, 2));
    tokio::spawn(async move {
        for opening in
            [&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], &frame::preamble(Level(99)), &frame::preamble(Level(6))]
        {
            let (stream, _) = foreign.accept().await.unwrap();
            let Ok(Some(Accepted { mut stream, .. })) = other.accept(stream).await else { panic!("no handshake") };
            stream.write_all(opening).await.unwrap();
            stream.flush().await.unwrap();
            // Closing with unread data would reset the connection before the response is read.
            let mut hello = [0; frame::PREAMBLE_BYTES];
            tokio::io::AsyncReadExt::read_exact(&mut stream, &mut hello).await.unwrap();
            tokio::spawn(FrameReader::new(stream).discard());
        }
    });
    let call = || dial(&tls, member(1), target(address), Purpose::Control, DEADLINE, NoLogs.end());
    for expected in [
        "(its first bytes are \"HTTP\")",
        "the cluster works like a release of level 99",
        "install 0.1.0 or a newer release there",
    ] {
        match call().await {
            Err(error) => assert!(error.is_misconfiguration() && error.to_string().contains(expected), "{error}"),
            Ok(_) => panic!("not: {expected}"),
        }
    }
}
