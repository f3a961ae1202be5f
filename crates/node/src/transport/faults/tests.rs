//! Tests for how cut, slow and lossy links appear to callers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use image_cloud_base::config::secrets::CertificateAuthority;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec::MAX_MESSAGE_BYTES;
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId};
use image_cloud_protocol::membership::{HandshakeNodeStatus, MemberAddresses};
use image_cloud_protocol::peer_frame;
use image_cloud_protocol::peer_frame::{
    MAX_HANDSHAKE_BYTES, PeerHandshakeRequest, PeerHandshakeResponse, PeerWireFrame, RaftConnectionKind,
};
use tokio::net::TcpListener;

use super::*;
use crate::transport::framing::{FrameReader, encode_frame, write_with_timeout};
use crate::transport::log_position::EmptyLogStub;
use crate::transport::tls::test_util::{new_ca, node_tls};
use crate::transport::tls::{AuthenticatedStream, NodeTlsConfig};
use crate::transport::{FailureGate, PeerPool, RpcError, TransportConfig};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);
const PEER: NodeId = NodeId(2);

/// Returns the TLS configuration for a node. All nodes in this file share one CA.
fn tls(node: u16) -> NodeTlsConfig {
    static CA: OnceLock<CertificateAuthority> = OnceLock::new();
    node_tls(CA.get_or_init(new_ca), node)
}

fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(1) }
}

/// A fake node 2 that echoes Raft requests and counts handshakes.
struct EchoServer {
    address: SocketAddr,
    handshakes: Arc<AtomicUsize>,
    _tasks: tokio::task::JoinSet<()>,
}

fn introduction() -> HandshakeNodeStatus {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    HandshakeNodeStatus {
        member: member(2),
        addresses: MemberAddresses::new(address, address),
        last_log: LogPosition::default(),
    }
}

async fn spawn_echo_server() -> EchoServer {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, handshakes) = (socket.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let (counter, mut tasks) = (handshakes.clone(), tokio::task::JoinSet::new());
    tasks.spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        loop {
            let (stream, _) = socket.accept().await.unwrap();
            let counter = counter.clone();
            connections.spawn(async move {
                // Probes close the connection without sending data.
                let Ok(Some(AuthenticatedStream { stream, .. })) = tls(2).accept(stream).await else { return };
                let (reader, mut writer) = tokio::io::split(stream);
                let mut reader = FrameReader::new(reader);
                assert_eq!(reader.preamble().await.unwrap(), Some(ClusterVersion::OLDEST));
                let _: Option<PeerHandshakeRequest> = reader.message(MAX_HANDSHAKE_BYTES).await.unwrap();
                counter.fetch_add(1, Ordering::Relaxed);
                let mut response = peer_frame::preamble(ClusterVersion::OLDEST).to_vec();
                response.extend(encode_frame(&PeerHandshakeResponse::Accepted(introduction())).unwrap());
                write_with_timeout(&mut writer, &response, TEST_TIMEOUT).await.unwrap();
                while let Ok(Some(frame)) = reader.message::<PeerWireFrame>(MAX_MESSAGE_BYTES).await {
                    let PeerWireFrame::Raft { id, request: response } = frame else { continue };
                    let response = encode_frame(&PeerWireFrame::RaftResponse { id, response }).unwrap();
                    if write_with_timeout(&mut writer, &response, TEST_TIMEOUT).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    EchoServer { address, handshakes, _tasks: tasks }
}

/// Opens node 1's connections to node 2 at `address`, with `faults` active from the start.
fn open_pool(address: SocketAddr, faults: &[NetworkLinkFault]) -> (PeerPool, NetworkFaults) {
    let handle = NetworkFaults::new([PEER], 7);
    handle.replace(faults).unwrap();
    let peers = BTreeMap::from([(PEER, address.into())]);
    let config = TransportConfig {
        me: member(1),
        peers,
        connect_timeout: TEST_TIMEOUT,
        tls: tls(1),
        logs: Arc::new(EmptyLogStub),
    };
    (PeerPool::open(&config, FailureGate::default(), handle.clone()), handle)
}

fn cuts() -> [NetworkLinkFault; 3] {
    let no_fault = NetworkLinkFault::none(PEER);
    [
        NetworkLinkFault { cut_out: true, ..no_fault },
        NetworkLinkFault { cut_in: true, ..no_fault },
        NetworkLinkFault { cut_in: true, cut_out: true, ..no_fault },
    ]
}

/// A request over a link cut in either direction times out instead of being rejected. On heal, pending requests fail
/// because the connection is closed, and the next connection works.
#[tokio::test]
async fn request_over_cut_link_times_out_or_fails_on_heal() {
    let server = spawn_echo_server().await;
    let (pool, faults) = open_pool(server.address, &[]);
    let call = async |timeout| pool.raft(member(2), RaftConnectionKind::Append, vec![1], timeout).await;
    assert_eq!(call(TEST_TIMEOUT).await.unwrap(), [1]);
    // Wait for all eagerly opened connections, including this one.
    let all_connected = async {
        while server.handshakes.load(Ordering::Relaxed) < 5 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, all_connected).await.expect("five connections should complete the handshake");
    for cut in cuts() {
        faults.replace(&[cut]).unwrap();
        let response = call(SHORT_TIMEOUT).await;
        assert!(matches!(response, Err(RpcError::Timeout(_))), "{cut}: {response:?}");
        let heal = async {
            tokio::time::sleep(SHORT_TIMEOUT).await;
            faults.replace(&[]).unwrap();
        };
        let (response, ()) = tokio::join!(call(TEST_TIMEOUT), heal);
        assert!(matches!(response, Err(RpcError::Unreachable(_))), "{cut}: {response:?}");
        let retry = async { while call(TEST_TIMEOUT).await.is_err() {} };
        tokio::time::timeout(TEST_TIMEOUT, retry).await.unwrap_or_else(|_| panic!("no response after {cut}"));
    }
}

/// No connection can be opened over a cut link, and no fast failure reveals that the peer is down.
#[tokio::test]
async fn calls_over_cut_link_time_out() {
    let closed_port = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let server = spawn_echo_server().await;
    for cut in cuts() {
        for address in [closed_port, server.address] {
            let (pool, _) = open_pool(address, &[cut]);
            let response = pool.raft(member(2), RaftConnectionKind::Vote, vec![1], SHORT_TIMEOUT).await;
            assert!(matches!(response, Err(RpcError::Timeout(_))), "{cut}: {response:?}");
        }
    }
    assert_eq!(server.handshakes.load(Ordering::Relaxed), 0);
}

/// The outcome is the same whether or not the peer is listening.
#[tokio::test]
async fn probe_over_cut_link_times_out() {
    let closed_port = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let server = spawn_echo_server().await;
    for (address, expected) in [(closed_port, PortProbeOutcome::Refused), (server.address, PortProbeOutcome::Connected)]
    {
        let (pool, faults) = open_pool(address, &[]);
        assert_eq!(pool.probe(PEER, TEST_TIMEOUT).await, expected);
        for cut in cuts() {
            faults.replace(&[cut]).unwrap();
            assert_eq!(pool.probe(PEER, Duration::from_millis(10)).await, PortProbeOutcome::NoResponse, "{cut}");
        }
        faults.replace(&[NetworkLinkFault { delay_ms: 50, ..NetworkLinkFault::none(PEER) }]).unwrap();
        assert_eq!(
            pool.probe(PEER, Duration::from_millis(10)).await,
            PortProbeOutcome::NoResponse,
            "delay exceeds the probe timeout"
        );
        assert_eq!(pool.probe(PEER, TEST_TIMEOUT).await, expected);
    }
}

/// A delay adds latency but does not limit the number of concurrent requests.
#[tokio::test]
async fn delayed_requests_do_not_block_each_other() {
    let server = spawn_echo_server().await;
    let (pool, faults) = open_pool(server.address, &[]);
    pool.raft(member(2), RaftConnectionKind::Append, vec![0], TEST_TIMEOUT).await.unwrap();
    faults.replace(&[NetworkLinkFault { delay_ms: 200, jitter_ms: 50, ..NetworkLinkFault::none(PEER) }]).unwrap();
    let start = time::now();
    let calls = (0..30).map(|i| pool.raft(member(2), RaftConnectionKind::Append, vec![i], TEST_TIMEOUT));
    let responses = futures::future::join_all(calls).await;
    let elapsed = time::now().since(start);
    for (i, response) in responses.into_iter().enumerate() {
        assert_eq!(response.unwrap(), [i as u8]);
    }
    assert!((Duration::from_millis(150)..Duration::from_secs(3)).contains(&elapsed), "{elapsed:?}");
}

/// A lost request or response is retransmitted and arrives late, regardless of its timeout. Only heartbeats are dropped
/// permanently.
#[tokio::test]
async fn requests_over_lossy_link_are_retransmitted() {
    let server = spawn_echo_server().await;
    let (pool, _) = open_pool(server.address, &[NetworkLinkFault { loss: 0.3, ..NetworkLinkFault::none(PEER) }]);
    let calls = (0..50).map(|i| pool.raft(member(2), RaftConnectionKind::Append, vec![i], TEST_TIMEOUT));
    for (i, response) in futures::future::join_all(calls).await.into_iter().enumerate() {
        assert_eq!(response.unwrap(), [i as u8]);
    }
    let faults = NetworkFaults::new([PEER], 7);
    faults.replace(&[NetworkLinkFault { loss: 0.3, ..NetworkLinkFault::none(PEER) }]).unwrap();
    let mut injector = FaultInjector::new(faults, PEER);
    let passed = (0..1_000).filter(|_| injector.submit_once(vec![1]).is_some()).count();
    assert!((600..800).contains(&passed) && injector.delayed.is_empty(), "{passed}");
}

/// At 100% loss, the timeout is the sender's only signal.
#[tokio::test]
async fn request_times_out_under_total_loss() {
    let server = spawn_echo_server().await;
    let (pool, faults) = open_pool(server.address, &[NetworkLinkFault { loss: 1.0, ..NetworkLinkFault::none(PEER) }]);
    let response = pool.raft(member(2), RaftConnectionKind::Append, vec![1], SHORT_TIMEOUT).await;
    assert!(matches!(response, Err(RpcError::Timeout(_))), "{response:?}");
    faults.replace(&[]).unwrap();
    assert_eq!(pool.raft(member(2), RaftConnectionKind::Append, vec![1], TEST_TIMEOUT).await.unwrap(), [1]);
}

/// Frames stay in order despite jitter, even when the delay is removed. Frames in flight when the link is cut are lost.
#[tokio::test]
async fn delayed_frames_stay_ordered_and_are_dropped_on_cut() {
    let faults = NetworkFaults::new([PEER], 7);
    let mut injector = FaultInjector::new(faults.clone(), PEER);
    assert_eq!(injector.submit(vec![0]), Some(vec![0]));
    faults.replace(&[NetworkLinkFault { delay_ms: 10, jitter_ms: 10, ..NetworkLinkFault::none(PEER) }]).unwrap();
    for i in 1..50 {
        assert_eq!(injector.submit(vec![i]), None);
    }
    faults.replace(&[]).unwrap();
    assert_eq!(injector.submit(vec![50]), None, "frame must not overtake the delayed frames");
    for i in 1..=50 {
        assert_eq!(injector.next_delayed().await, [i]);
    }
    assert_eq!(injector.submit(vec![51]), Some(vec![51]));

    faults.replace(&[NetworkLinkFault { delay_ms: 5, ..NetworkLinkFault::none(PEER) }]).unwrap();
    assert_eq!(injector.submit(vec![52]), None);
    faults.replace(&[NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(PEER) }]).unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(50), injector.next_delayed()).await.is_err());
}

/// The delay queue is bounded by both frame count and total size.
#[tokio::test]
async fn delayed_frames_are_bounded() {
    let faults = NetworkFaults::new([PEER], 7);
    faults.replace(&[NetworkLinkFault { delay_ms: 10_000, ..NetworkLinkFault::none(PEER) }]).unwrap();
    let mut injector = FaultInjector::new(faults, PEER);
    for _ in 0..2 * MAX_DELAYED_FRAMES {
        assert_eq!(injector.submit(vec![1]), None);
    }
    assert_eq!(injector.delayed.len(), MAX_DELAYED_FRAMES);
    injector.clear();
    for _ in 0..4 * MAX_DELAYED_BYTES / MAX_MESSAGE_BYTES {
        injector.submit(vec![0; MAX_MESSAGE_BYTES]);
    }
    assert_eq!(injector.delayed_bytes, MAX_DELAYED_BYTES, "the queue should hold two maximum-size frames");
}
