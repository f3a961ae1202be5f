//! Tests for framing, and for outbound connections to peers that are down, unresponsive, incompatible or slow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec::MAX_MESSAGE_BYTES;
use image_cloud_protocol::election::{ElectionMessage, ElectionRoundId};
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId};
use image_cloud_protocol::membership::{HandshakeNodeStatus, MemberAddresses};
use image_cloud_protocol::peer_frame;
use image_cloud_protocol::peer_frame::{
    MAX_HANDSHAKE_BYTES, PeerHandshakeRequest, PeerHandshakeResponse, PeerTrafficClass, RaftConnectionKind,
};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::dial::{DialError, DialTarget, dial, probe};
use super::framing::{FrameReader, PeerProtocolError, encode_frame};
use super::log_position::{EmptyLogStub, LogPositionSource};
use super::tls::test_util::{new_ca, node_tls};
use super::tls::{AuthenticatedStream, PeerTlsFailure};
use super::{FailureGate, NetworkFaults, NodeTlsConfig, PeerPool, RpcError, TransportConfig};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(1) }
}

fn target(address: std::net::SocketAddr) -> DialTarget {
    DialTarget { node: NodeId(2), incarnation: None, address: address.into(), version: ClusterVersion::OLDEST }
}

fn open_pool(address: std::net::SocketAddr) -> PeerPool {
    open_pool_with_tls(node_tls(&new_ca(), 1), address)
}

fn open_pool_with_tls(tls: NodeTlsConfig, address: std::net::SocketAddr) -> PeerPool {
    let peers = BTreeMap::from([(NodeId(2), address.into())]);
    let config =
        TransportConfig { me: member(1), peers, connect_timeout: TEST_TIMEOUT, tls, logs: Arc::new(EmptyLogStub) };
    PeerPool::open(&config, FailureGate::default(), NetworkFaults::new([NodeId(2)], 1))
}

/// Returns the handshake response of node 2.
fn welcome(address: std::net::SocketAddr) -> Vec<u8> {
    let addresses = MemberAddresses::new(address, address);
    let introduction = HandshakeNodeStatus { member: member(2), addresses, last_log: LogPosition::default() };
    let frame = encode_frame(&PeerHandshakeResponse::Accepted(introduction)).unwrap();
    [&peer_frame::preamble(ClusterVersion::OLDEST)[..], &frame].concat()
}

#[tokio::test]
async fn messages_survive_split_writes_and_canceled_reads() {
    let (mut writer, reader) = tokio::io::duplex(64);
    let messages: Vec<String> = (0..50).map(|i| "x".repeat(i * 7)).collect();
    let bytes: Vec<u8> = messages.iter().flat_map(|message| encode_frame(message).unwrap()).collect();
    tokio::spawn(async move {
        for chunk in bytes.chunks(3) {
            writer.write_all(chunk).await.unwrap();
            tokio::task::yield_now().await;
        }
    });
    let mut reader = FrameReader::new(reader);
    for expected in &messages {
        let message = loop {
            // Cancel half of the reads. No data may be lost.
            tokio::select! {
                biased;
                message = reader.message::<String>(MAX_MESSAGE_BYTES) => break message.unwrap().unwrap(),
                () = tokio::task::yield_now() => {}
            }
        };
        assert_eq!(&message, expected);
    }
    assert!(reader.message::<String>(MAX_MESSAGE_BYTES).await.unwrap().is_none());
}

#[tokio::test]
async fn length_prefix_does_not_preallocate() {
    let (mut writer, reader) = tokio::io::duplex(64);
    let mut reader = FrameReader::new(reader);
    writer.write_all(&(MAX_MESSAGE_BYTES as u32).to_be_bytes()).await.unwrap();
    writer.write_all(b"little").await.unwrap();
    drop(writer);
    assert!(matches!(reader.message::<String>(MAX_MESSAGE_BYTES).await, Err(PeerProtocolError::Truncated)));
    assert!(reader.capacity() <= 128 << 10, "{}", reader.capacity());
}

#[tokio::test]
async fn frame_may_reach_the_limit_but_not_exceed_it() {
    let frame = encode_frame(&[7_u8; 5]).unwrap();
    assert_eq!(FrameReader::new(&frame[..]).message::<[u8; 5]>(5).await.unwrap(), Some([7; 5]));
    let error = FrameReader::new(&frame[..]).message::<[u8; 5]>(4).await.unwrap_err();
    assert_eq!(error.to_string(), "frame of 5 bytes exceeds the limit of 4 bytes");
}

#[tokio::test]
async fn incomplete_frame_times_out() {
    let (mut writer, reader) = tokio::io::duplex(64);
    writer.write_all(&[0, 0]).await.unwrap();
    let mut reader = FrameReader::new(reader).with_frame_timeout(Duration::from_millis(30));
    assert!(matches!(reader.message::<String>(MAX_MESSAGE_BYTES).await, Err(PeerProtocolError::Slow { .. })));
}

#[tokio::test]
async fn calls_to_stopped_peer_fail_fast() {
    let closed_port = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    assert_eq!(probe(&closed_port.into(), TEST_TIMEOUT).await, PortProbeOutcome::Refused);
    let pool = open_pool(closed_port);
    let start = image_cloud_base::time::now();
    for _ in 0..1_000 {
        let result = pool.raft(member(2), RaftConnectionKind::Vote, vec![1], TEST_TIMEOUT).await;
        assert!(matches!(result, Err(RpcError::Unreachable(_))), "{result:?}");
    }
    assert!(image_cloud_base::time::now().since(start) < TEST_TIMEOUT);
    let unknown = pool.raft(member(9), RaftConnectionKind::Vote, vec![1], TEST_TIMEOUT).await;
    assert!(matches!(unknown, Err(RpcError::UnknownNode)), "{unknown:?}");
}

/// This happens when two processes run as the same node and evict each other's connections.
#[tokio::test]
async fn reconnects_are_throttled_when_peer_closes_immediately() {
    const EAGER_CONNECTIONS: usize = 5;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (ca, welcome) = (new_ca(), welcome(address));
    let server_tls = node_tls(&ca, 2);
    let _pool = open_pool_with_tls(node_tls(&ca, 1), address);

    let mut connections = 0;
    let accept_loop = async {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let Ok(Some(AuthenticatedStream { stream, .. })) = server_tls.accept(stream).await else {
                panic!("TLS handshake failed")
            };
            let (reader, mut writer) = tokio::io::split(stream);
            let mut reader = FrameReader::new(reader);
            assert_eq!(reader.preamble().await.unwrap(), Some(ClusterVersion::OLDEST));
            reader.message::<PeerHandshakeRequest>(MAX_HANDSHAKE_BYTES).await.unwrap();
            writer.write_all(&welcome).await.unwrap();
            writer.shutdown().await.unwrap();
            connections += 1;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(1), accept_loop).await.is_err());
    assert!((1..=10 * EAGER_CONNECTIONS).contains(&connections), "{connections} connections in one second");
}

/// The connections are idle, so `TCP_USER_TIMEOUT` cannot close them. Only Linux ignores connections to a full backlog.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn connections_to_unreachable_peer_are_closed() {
    const EAGER_CONNECTIONS: usize = 5;
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(8).unwrap();
    let (address, ca) = (listener.local_addr().unwrap(), new_ca());
    let config = TransportConfig {
        me: member(1),
        peers: BTreeMap::from([(NodeId(2), address.into())]),
        connect_timeout: Duration::from_millis(500),
        tls: node_tls(&ca, 1),
        logs: Arc::new(EmptyLogStub),
    };
    let server_tls = node_tls(&ca, 2);
    let _pool = PeerPool::open(&config, FailureGate::default(), NetworkFaults::new([NodeId(2)], 1));
    let mut connections = Vec::new();
    while connections.len() < EAGER_CONNECTIONS {
        let (stream, _) = listener.accept().await.unwrap();
        if let Ok(Some(AuthenticatedStream { mut stream, .. })) = server_tls.accept(stream).await {
            let _ = stream.write_all(&welcome(address)).await;
            connections.push(stream);
        }
    }
    while probe(&address.into(), Duration::from_millis(50)).await == PortProbeOutcome::Connected {}
    for mut connection in connections {
        let closed = tokio::time::timeout(TEST_TIMEOUT, tokio::io::copy(&mut connection, &mut tokio::io::sink())).await;
        assert!(closed.is_ok(), "a connection is still open");
    }
}

#[tokio::test]
async fn unresponsive_peer_times_out_and_queue_is_bounded() {
    // The socket listens but never accepts, so connections are established but never read.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    assert_eq!(probe(&address.into(), TEST_TIMEOUT).await, PortProbeOutcome::Connected);
    let pool = open_pool(address);
    let result = pool.raft(member(2), RaftConnectionKind::Append, vec![1], Duration::from_millis(50)).await;
    assert!(matches!(result, Err(RpcError::Timeout(_))), "{result:?}");

    let message = ElectionMessage::Ok { round: ElectionRoundId { caller: NodeId(1), number: 1 } };
    let rejected = (0..1_000).filter(|_| pool.election(NodeId(2), message.clone()).is_err()).count();
    assert!(rejected > 900, "only {rejected} of 1000 messages were rejected");
}

#[tokio::test]
async fn plaintext_response_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        FrameReader::new(stream).discard().await;
    });
    let tls = node_tls(&new_ca(), 1);
    match dial(&tls, member(1), target(address), PeerTrafficClass::Control, TEST_TIMEOUT, EmptyLogStub.end()).await {
        Err(error @ DialError::Wire { error: PeerProtocolError::Tls(PeerTlsFailure::Altered(_)), .. }) => {
            assert!(error.is_misconfiguration() && error.to_string().contains("is not TLS"), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn protocol_or_version_mismatch_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let ca = new_ca();
    let (tls, server_tls) = (node_tls(&ca, 1), node_tls(&ca, 2));
    tokio::spawn(async move {
        for response in [
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            &peer_frame::preamble(ClusterVersion(99)),
            &peer_frame::preamble(ClusterVersion(6)),
        ] {
            let (stream, _) = listener.accept().await.unwrap();
            let Ok(Some(AuthenticatedStream { mut stream, .. })) = server_tls.accept(stream).await else {
                panic!("TLS handshake failed")
            };
            stream.write_all(response).await.unwrap();
            stream.flush().await.unwrap();
            // Closing with unread data would reset the connection before the response is read.
            let mut hello = [0; peer_frame::PREAMBLE_BYTES];
            tokio::io::AsyncReadExt::read_exact(&mut stream, &mut hello).await.unwrap();
            tokio::spawn(FrameReader::new(stream).discard());
        }
    });
    let call = || dial(&tls, member(1), target(address), PeerTrafficClass::Control, TEST_TIMEOUT, EmptyLogStub.end());
    for expected in [
        "(first bytes: \"HTTP\")",
        "this binary is older than the cluster, which requires an unknown release (protocol version 99)",
        "the peer's binary is older than 0.7.0",
    ] {
        match call().await {
            Err(error) => assert!(error.is_misconfiguration() && error.to_string().contains(expected), "{error}"),
            Ok(_) => panic!("expected an error containing: {expected}"),
        }
    }
}

/// Accepts connections as node 2. Each handshake waits for `delay`, which gets its number, and the connection stays open.
/// Returns how many connections have been accepted, and how many handshakes have finished.
fn serve_slowly(
    listener: TcpListener,
    tls: NodeTlsConfig,
    delay: fn(usize) -> Duration,
) -> tokio::sync::watch::Receiver<(usize, usize)> {
    let (counts, receiver) = tokio::sync::watch::channel((0, 0));
    tokio::spawn(async move {
        for number in 0.. {
            let (stream, _) = listener.accept().await.unwrap();
            counts.send_modify(|(accepted, _)| *accepted += 1);
            let (tls, counts, welcome) = (tls.clone(), counts.clone(), welcome(listener.local_addr().unwrap()));
            tokio::spawn(async move {
                tokio::time::sleep(delay(number)).await;
                if let Ok(Some(AuthenticatedStream { mut stream, .. })) = tls.accept(stream).await {
                    let _ = stream.write_all(&welcome).await;
                    counts.send_modify(|(_, finished)| *finished += 1);
                    std::future::pending::<()>().await;
                }
            });
        }
    });
    receiver
}

/// The peer is so busy that its first handshake takes longer than the connect timeout.
#[tokio::test]
async fn busy_peer_gets_one_handshake_at_first_and_time_to_finish_it() {
    let (listener, ca) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), new_ca());
    let config = TransportConfig {
        me: member(1),
        peers: BTreeMap::from([(NodeId(2), listener.local_addr().unwrap().into())]),
        connect_timeout: Duration::from_secs(1),
        tls: node_tls(&ca, 1),
        logs: Arc::new(EmptyLogStub),
    };
    let delay = |number| Duration::from_millis(if number == 0 { 1_200 } else { 0 });
    let mut counts = serve_slowly(listener, node_tls(&ca, 2), delay);
    let _pool = PeerPool::open(&config, FailureGate::default(), NetworkFaults::new([NodeId(2)], 1));
    let started_at = image_cloud_base::time::now();
    counts.wait_for(|(accepted, _)| *accepted > 1).await.unwrap();
    assert!(image_cloud_base::time::now().since(started_at) >= delay(0), "handshakes overlap the first");
    let all_open = tokio::time::timeout(TEST_TIMEOUT, counts.wait_for(|(_, finished)| *finished == 5)).await;
    assert_eq!(*all_open.unwrap().unwrap(), (5, 5), "each connection should take one attempt");
}
