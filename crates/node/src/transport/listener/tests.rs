//! Listener tests. An unauthenticated, misconfigured or slow peer should cost only one connection, one log line and
//! bounded memory.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::secrets::{CertificateAuthority, CertificateValidity, NodeTlsCredentials};
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec::MAX_MESSAGE_BYTES;
use image_cloud_protocol::election::Heartbeat;
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{Incarnation, LogPosition, Term};
use image_cloud_protocol::load::LoadReport;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::peer_frame::{HeartbeatFrame, OpaqueBytes, PeerWireFrame, RaftConnectionKind};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::frames::MAX_CONCURRENT_REQUESTS;
use super::*;
use crate::transport::FORWARDED_REQUESTS;
use crate::transport::dial::{DialError, DialTarget, OutboundPeerConnection, dial};
use crate::transport::framing::FRAME_TIMEOUT;
use crate::transport::log_position::EmptyLogStub;
use crate::transport::tls::test_util::{new_ca, node_tls, node_tls_with_validity, now_secs};
use crate::transport::tls::{PeerTlsFailure, TlsHandshakeError};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A handler that forwards inbound events to the test.
struct PeerEventRecorder(mpsc::UnboundedSender<String>);

impl PeerEventRecorder {
    fn record(&self, event: String) {
        // The test may already have finished.
        let _ = self.0.send(event);
    }
}

impl PeerMessageHandler for PeerEventRecorder {
    fn heartbeat(&self, PeerHeartbeat { heartbeat, .. }: PeerHeartbeat) {
        self.record(format!("heartbeat {}", heartbeat.sequence));
    }

    fn closed(&self, member: MemberId) {
        self.record(format!("closed {}", member.node));
    }

    fn election(&self, from: MemberId, _: ElectionMessage) {
        self.record(format!("election from {}", from.node));
    }

    async fn state_sync(&self, request: StateSync) -> StateSyncResponse {
        StateSyncResponse { node: request.node, active: false, coordinator: None, placements: Vec::new(), commit: 0 }
    }

    /// Never responds, so that requests accumulate.
    async fn change(&self, _: Vec<u8>) -> Vec<u8> {
        self.record("change".to_owned());
        std::future::pending().await
    }

    async fn raft(&self, _: MemberId, request: Vec<u8>) -> Vec<u8> {
        request
    }

    async fn blob_request(&self, _: MemberId, _: BlobRequest) -> BlobResponse {
        BlobResponse::Missing
    }
}

struct TestPeerListener {
    address: SocketAddr,
    faults: NetworkFaults,
    membership: watch::Sender<Membership>,
    /// The CA that issues certificates for the connecting nodes.
    ca: CertificateAuthority,
    events: mpsc::UnboundedReceiver<String>,
    _task: tokio::task::JoinSet<()>,
}

fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(7) }
}

fn addresses(node: u16) -> MemberAddresses {
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
    MemberAddresses::new(address(8000 + node), address(9000 + node))
}

fn introduction() -> HandshakeNodeStatus {
    HandshakeNodeStatus { member: member(1), addresses: addresses(1), last_log: LogPosition::default() }
}

async fn start_server(max_connections: usize) -> TestPeerListener {
    start_server_with_timeout(TEST_TIMEOUT, max_connections).await
}

/// Starts a listener for node 1 with the given handshake timeout.
async fn start_server_with_timeout(handshake_timeout: Duration, max_connections: usize) -> TestPeerListener {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let ca = new_ca();
    let (membership, memberships) = watch::channel(Membership::default());
    let config = PeerListenerConfig {
        me: member(1),
        addresses: addresses(1),
        nodes: vec![NodeId(1), NodeId(2), NodeId(3)],
        membership: memberships,
        own_status: watch::Sender::default().subscribe(),
        logs: Arc::new(EmptyLogStub),
        connections: max_connections,
        greeting_timeout: handshake_timeout,
        tls: node_tls(&ca, 1),
    };
    let (sender, events) = mpsc::unbounded_channel();
    let mut task = tokio::task::JoinSet::new();
    let faults = NetworkFaults::new([NodeId(2), NodeId(3)], 1);
    task.spawn(serve(socket, config, FailureGate::default(), faults.clone(), Arc::new(PeerEventRecorder(sender))));
    TestPeerListener { address, faults, membership, ca, events, _task: task }
}

impl TestPeerListener {
    async fn next_event(&mut self) -> String {
        tokio::time::timeout(TEST_TIMEOUT, self.events.recv()).await.expect("an event should arrive").unwrap()
    }

    async fn expect_no_event(&mut self) {
        assert_eq!(poll_briefly(async || self.events.recv().await).await, None);
    }
}

impl TestPeerListener {
    /// Opens a TLS connection as node 2 and sends `bytes`.
    async fn connect_tls(&self, bytes: &[u8]) -> PeerTlsStream {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let mut stream = node_tls(&self.ca, 2).connect(NodeId(1), stream).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.flush().await.unwrap();
        stream
    }

    async fn connect_with_handshake(&self, purpose: PeerTrafficClass) -> PeerTlsStream {
        let mut stream = self.connect_tls(&encode_hello(1, purpose)).await;
        let mut expected = peer_frame::preamble(ClusterVersion::OLDEST).to_vec();
        expected.extend(encode_frame(&PeerHandshakeResponse::Accepted(introduction())).unwrap());
        let mut actual = vec![0; expected.len()];
        stream.read_exact(&mut actual).await.unwrap();
        assert_eq!(actual, expected);
        stream
    }

    /// Dials node `to` with the given credentials, claiming to be node `from`.
    async fn dial(&self, tls: &NodeTlsConfig, from: u16, to: u16) -> Result<OutboundPeerConnection, DialError> {
        self.dial_as(tls, member(from), to, None, PeerTrafficClass::Control).await
    }

    fn target(&self) -> DialTarget {
        DialTarget { node: NodeId(1), incarnation: None, address: self.address.into(), version: ClusterVersion::OLDEST }
    }

    async fn dial_as(
        &self,
        tls: &NodeTlsConfig,
        from: MemberId,
        to: u16,
        incarnation: Option<Incarnation>,
        purpose: PeerTrafficClass,
    ) -> Result<OutboundPeerConnection, DialError> {
        let target =
            DialTarget { node: NodeId(to), incarnation, address: self.address.into(), version: ClusterVersion::OLDEST };
        dial(tls, from, target, purpose, TEST_TIMEOUT, EmptyLogStub.end()).await
    }
}

/// Polls `next` for a short period, to check that nothing arrives. Many short waits are used instead of one long one,
/// so that the listener gets scheduled even if timers fire late.
async fn poll_briefly<T>(mut next: impl AsyncFnMut() -> T) -> Option<T> {
    for _ in 0..20 {
        if let Ok(value) = tokio::time::timeout(Duration::from_millis(5), next()).await {
            return Some(value);
        }
    }
    None
}

/// Returns the socket beneath a connection, so that it can be closed without TLS's `close_notify`.
fn socket_of(stream: PeerTlsStream) -> TcpStream {
    let PeerTlsStream::Client(stream) = stream else { panic!("expected the dialing side") };
    stream.into_inner().0
}

/// Records the warnings of all tests in this process.
struct WarningRecorder(Mutex<Vec<String>>);

impl log::Log for WarningRecorder {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0.lock().push(record.args().to_string());
    }

    fn flush(&self) {}
}

#[tokio::test]
async fn peer_that_stops_during_a_handshake_causes_no_warning() {
    static WARNINGS: WarningRecorder = WarningRecorder(Mutex::new(Vec::new()));
    log::set_logger(&WARNINGS).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let server = start_server(8).await;
    let warns = async |mut socket: TcpStream| {
        let address = format!("from {}:", socket.local_addr().unwrap());
        let earlier_count = WARNINGS.0.lock().len();
        socket.shutdown().await.unwrap();
        read_until_closed(socket).await;
        WARNINGS.0.lock()[earlier_count..].iter().any(|warning| warning.contains(&address))
    };

    let hello = encode_hello(1, PeerTrafficClass::Heartbeat);
    for length in [0, 1, hello.len() - 1] {
        let socket = socket_of(server.connect_tls(&hello[..length]).await);
        assert!(!warns(socket).await, "{length} bytes of the hello");
    }
    let start_of_tls_record = [0x16, 0x03, 0x01];
    assert!(!warns(connect_raw(server.address, &start_of_tls_record).await).await);
    assert!(warns(socket_of(server.connect_tls(b"another protocol, and not a node").await)).await);
}

/// Reads until the listener closes the connection.
async fn read_until_closed(mut stream: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut response = Vec::new();
    let result = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut response))
        .await
        .expect("listener should close the connection");
    // A reset also counts as closed.
    let _ = result;
    response
}

async fn connect_raw(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

async fn send(stream: &mut PeerTlsStream, message: &impl serde::Serialize) {
    stream.write_all(&encode_frame(message).unwrap()).await.unwrap();
    stream.flush().await.unwrap();
}

fn encode_hello(to: u16, purpose: PeerTrafficClass) -> Vec<u8> {
    let mut bytes = peer_frame::preamble(ClusterVersion::OLDEST).to_vec();
    let hello = PeerHandshakeRequest {
        member: member(2),
        to: NodeId(to),
        incarnation: None,
        purpose,
        term: Term(0),
        last_log: LogPosition::default(),
    };
    bytes.extend(encode_frame(&hello).unwrap());
    bytes
}

fn heartbeat(node: u16, sequence: u64) -> PeerWireFrame {
    PeerWireFrame::Heartbeat(heartbeat_from(member(node), sequence))
}

fn heartbeat_in_every_format(sender: MemberId) -> [PeerWireFrame; 4] {
    let heartbeat = || heartbeat_from(sender, 1);
    let report = LoadReport::default();
    let acks = HeartbeatAcks::default;
    [
        PeerWireFrame::Heartbeat(heartbeat()),
        PeerWireFrame::HeartbeatWithLoad(heartbeat(), report),
        PeerWireFrame::HeartbeatWithAcks(HeartbeatFrame::Heartbeat(heartbeat(), report, acks())),
        PeerWireFrame::HeartbeatWithAcks(HeartbeatFrame::SparseHeartbeat(
            heartbeat(),
            report,
            acks(),
            Duration::from_secs(1),
        )),
    ]
}

fn heartbeat_from(member: MemberId, sequence: u64) -> Heartbeat {
    Heartbeat { sequence, ..Heartbeat::idle(member) }
}

#[tokio::test]
async fn foreign_protocol_is_closed_without_response() {
    let server = start_server(8).await;
    let request = connect_raw(server.address, b"GET /api/v1/status HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(read_until_closed(request).await, b"");
}

#[tokio::test]
async fn version_mismatch_returns_local_version() {
    let server = start_server(8).await;
    let other = server.connect_tls(b"ICNP\x00\x63").await;
    assert_eq!(read_until_closed(other).await, peer_frame::preamble(ClusterVersion::OLDEST));
}

#[tokio::test]
async fn idle_or_slow_handshake_times_out() {
    let server = start_server_with_timeout(Duration::from_millis(300), 8).await;
    assert_eq!(read_until_closed(TcpStream::connect(server.address).await.unwrap()).await, b"");

    let mut slow_stream = TcpStream::connect(server.address).await.unwrap();
    let (mut reader, mut writer) = slow_stream.split();
    let trickle = async {
        // Trickle the start of a TLS handshake without ever completing it.
        for byte in [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3].into_iter().cycle() {
            if writer.write_all(&[byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(60)).await;
        }
    };
    let closed = async { while matches!(reader.read(&mut [0; 8]).await, Ok(n) if n > 0) {} };
    tokio::select! {
        () = trickle => {}
        () = closed => {}
        () = tokio::time::sleep(TEST_TIMEOUT) => panic!("connection was not closed"),
    }
}

#[tokio::test]
async fn oversized_length_prefix_is_rejected() {
    let server = start_server(8).await;
    // Waiting any longer would let the frame timeout close the connection instead.
    let read_promptly = async |stream| tokio::time::timeout(FRAME_TIMEOUT * 4 / 5, read_until_closed(stream)).await;
    // The limit is small during the handshake.
    let mut handshake = peer_frame::preamble(ClusterVersion::OLDEST).to_vec();
    handshake.extend((peer_frame::MAX_HANDSHAKE_BYTES as u32 + 1).to_be_bytes());
    assert_eq!(read_promptly(server.connect_tls(&handshake).await).await.unwrap(), b"");
    // After the handshake the limit is 1 MiB. The announced payload is never sent.
    let mut stream = server.connect_with_handshake(PeerTrafficClass::Control).await;
    stream.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(read_promptly(stream).await.unwrap(), b"");
}

#[tokio::test]
async fn malformed_or_unexpected_frames_close_connection() {
    let server = start_server(8).await;
    let mut malformed = server.connect_with_handshake(PeerTrafficClass::Control).await;
    malformed.write_all(&[0, 0, 0, 2, 250, 250]).await.unwrap();
    malformed.flush().await.unwrap();
    assert_eq!(read_until_closed(malformed).await, b"");

    for (purpose, message) in [
        (PeerTrafficClass::Control, heartbeat(2, 1)),
        (PeerTrafficClass::Raft(RaftConnectionKind::Vote), heartbeat(2, 1)),
        (PeerTrafficClass::Heartbeat, PeerWireFrame::Raft { id: 1, request: OpaqueBytes(vec![1]) }),
    ] {
        let mut stream = server.connect_with_handshake(purpose).await;
        send(&mut stream, &message).await;
        assert_eq!(read_until_closed(stream).await, b"", "{message:?} on {purpose}");
    }
}

#[tokio::test]
async fn heartbeat_is_delivered_only_if_it_names_the_authenticated_member() {
    let mut server = start_server(8).await;
    let other_incarnation = MemberId { incarnation: Incarnation(8), ..member(2) };
    for sender in [member(2), member(3), other_incarnation] {
        for frame in heartbeat_in_every_format(sender) {
            let mut stream = server.connect_with_handshake(PeerTrafficClass::Heartbeat).await;
            send(&mut stream, &frame).await;
            if sender == member(2) {
                assert_eq!(server.next_event().await, "heartbeat 1", "{frame:?}");
                drop(stream);
            }
            assert_eq!(server.next_event().await, "closed 2", "{frame:?}");
        }
    }
}

#[tokio::test]
async fn rejected_peer_receives_reason() {
    let server = start_server(8).await;
    let call =
        async |from: u16, certified_id: u16| match server.dial(&node_tls(&server.ca, certified_id), from, 1).await {
            Err(DialError::Unwelcome { rejection, .. }) => rejection,
            other => panic!("{other:?}"),
        };
    assert_eq!(call(9, 9).await, HandshakeRejection::UnknownNode { here: NodeId(1), caller: NodeId(9) });
    assert_eq!(call(1, 1).await, HandshakeRejection::SameNode { node: NodeId(1) });
    // Use the certificate of another node in the same cluster.
    assert_eq!(call(3, 2).await, HandshakeRejection::NotCertified { claimed: NodeId(3), certified: NodeId(2) });
}

/// A removed node is notified of its removal and its open connection is closed. Connections addressed to another
/// incarnation are rejected. Raft and `PeerTrafficClass::Admission` connections are accepted from any node of the
/// cluster that has not been removed.
#[tokio::test]
async fn only_members_are_admitted_once_membership_exists() {
    let server = start_server(16).await;
    let member_with = |node, member_with| MemberId { node: NodeId(node), incarnation: Incarnation(member_with) };
    let call = async |from: MemberId, expected_incarnation: Option<u64>, purpose| {
        let tls = node_tls(&server.ca, from.node.0);
        match server.dial_as(&tls, from, 1, expected_incarnation.map(Incarnation), purpose).await {
            Err(DialError::Unwelcome { rejection, .. }) => Err(rejection),
            other => Ok(other.unwrap()),
        }
    };
    let existing = call(member(3), None, PeerTrafficClass::Control).await.unwrap();
    let addresses = [(member(1), addresses(1)), (member(2), addresses(2))].into();
    let removed = [member(3)].into();
    server.membership.send_replace(Membership { addresses, removed, log_length: 5, ..Membership::default() });
    let OutboundPeerConnection { mut reader, .. } = existing;
    assert!(
        !matches!(reader.message::<PeerWireFrame>(MAX_MESSAGE_BYTES).await, Ok(Some(_))),
        "connection should be closed"
    );

    for purpose in [
        PeerTrafficClass::Control,
        PeerTrafficClass::Heartbeat,
        PeerTrafficClass::Raft(RaftConnectionKind::Vote),
        PeerTrafficClass::Admission,
    ] {
        let rejection = call(member(3), None, purpose).await.err();
        assert_eq!(rejection, Some(HandshakeRejection::Removed { caller: member(3) }), "{purpose}");
        assert!(call(member(2), Some(7), purpose).await.is_ok(), "{purpose}");
        let other = call(member(2), Some(8), purpose).await.err();
        assert_eq!(
            other,
            Some(HandshakeRejection::AnotherIncarnation { asked: member_with(1, 8), here: member(1) }),
            "{purpose}"
        );
    }
    for non_member in [member_with(2, 9), member_with(4, 7), member_with(1, 9)] {
        for purpose in [PeerTrafficClass::Control, PeerTrafficClass::Heartbeat] {
            let rejection = call(non_member, None, purpose).await.err();
            assert_eq!(rejection, Some(HandshakeRejection::NotAMember { caller: non_member }), "{purpose}");
        }
        for purpose in [PeerTrafficClass::Raft(RaftConnectionKind::Append), PeerTrafficClass::Admission] {
            assert!(call(non_member, None, purpose).await.is_ok(), "{non_member} {purpose}");
        }
    }
    assert_eq!(call(member(2), None, PeerTrafficClass::Admission).await.unwrap().introduction, introduction());
}

/// Dials and returns the TLS fault, regardless of which side rejected the other's certificate.
async fn dial_fault(server: &TestPeerListener, tls: &NodeTlsConfig, to: u16) -> PeerTlsFailure {
    match server.dial(tls, 2, to).await {
        Err(error @ DialError::Wire { .. }) => {
            assert!(error.is_misconfiguration(), "{error}");
            let DialError::Wire { error: PeerProtocolError::Tls(fault), .. } = error else { panic!("{error}") };
            fault
        }
        other => panic!("{other:?}"),
    }
}

/// The dialer accepts only the node it intended to reach.
#[tokio::test]
async fn dialer_detects_wrong_node_and_wrong_cluster() {
    let server = start_server(8).await;
    assert_eq!(dial_fault(&server, &node_tls(&server.ca, 2), 3).await, PeerTlsFailure::OtherNode(NodeId(1)));
    let other_ca = new_ca();
    let (peer_cluster, local_cluster) = (server.ca.cluster().to_owned(), other_ca.cluster().to_owned());
    assert_eq!(
        dial_fault(&server, &node_tls(&other_ca, 2), 1).await,
        PeerTlsFailure::OtherCluster { theirs: peer_cluster, ours: local_cluster }
    );
}

#[tokio::test]
async fn expired_and_not_yet_valid_certificates_are_rejected() {
    let server = start_server(8).await;
    let now = now_secs();
    let expired = node_tls_with_validity(&server.ca, 2, CertificateValidity { from_s: now - 200, until_s: now - 100 });
    assert_eq!(dial_fault(&server, &expired, 1).await, PeerTlsFailure::RefusesUs("CertificateExpired".to_owned()));
    let not_yet_valid =
        node_tls_with_validity(&server.ca, 2, CertificateValidity { from_s: now + 1000, until_s: now + 2000 });
    assert!(matches!(dial_fault(&server, &not_yet_valid, 1).await, PeerTlsFailure::RefusesUs(_)));
}

#[tokio::test]
async fn renewal_replaces_an_expired_certificate_in_every_clone() {
    let server = start_server(8).await;
    let now = now_secs();
    let tls = node_tls_with_validity(&server.ca, 2, CertificateValidity { from_s: now - 200, until_s: now - 100 });
    let clone = tls.clone();
    let issued = server.ca.issue(NodeId(2), &[], CertificateValidity::for_node(now)).unwrap();
    let credentials =
        NodeTlsCredentials::new(NodeId(2), server.ca.certificate_pem(), &issued.certificate_pem, &issued.key_pem, now);
    tls.renew(&credentials.unwrap()).unwrap();
    server.dial(&clone, 2, 1).await.unwrap();
}

/// Uses a client that skips verification, because a real dialer would abort before triggering some of these errors.
#[tokio::test]
async fn listener_reports_specific_certificate_errors() {
    let (ca, other_ca) = (new_ca(), new_ca());
    let now = now_secs();
    let expired = CertificateValidity { from_s: now - 200, until_s: now - 100 };
    let self_signed = rcgen::generate_simple_self_signed(["node.example".to_owned()]).unwrap();
    let self_signed = (self_signed.cert.pem(), self_signed.signing_key.serialize_pem());
    let issue = |ca: &CertificateAuthority, validity| {
        let issued = ca.issue(NodeId(2), &[], validity).unwrap();
        (issued.certificate_pem, issued.key_pem)
    };
    let (peer_cluster, local_cluster) = (other_ca.cluster().to_owned(), ca.cluster().to_owned());
    for (client_cert, expected) in [
        (Some(self_signed), PeerTlsFailure::Stranger),
        (
            Some(issue(&other_ca, CertificateValidity::for_node(now))),
            PeerTlsFailure::OtherCluster { theirs: peer_cluster, ours: local_cluster },
        ),
        (Some(issue(&ca, expired)), PeerTlsFailure::Expired),
        (None, PeerTlsFailure::NoCertificate),
    ] {
        assert_eq!(accept_fault(&node_tls(&ca, 1), client_cert).await, expected);
    }
}

/// Connects a client that skips server verification and returns the fault that the listener reports.
async fn accept_fault(tls: &NodeTlsConfig, client_cert: Option<(String, String)>) -> PeerTlsFailure {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let client = tokio::spawn(async move {
        let stream = TcpStream::connect(address).await.unwrap();
        let name = "anybody.example".try_into().unwrap();
        let stream =
            tokio_rustls::TlsConnector::from(Arc::new(insecure_client_config(client_cert))).connect(name, stream).await;
        if let Ok(mut stream) = stream {
            let _ = stream.read_u8().await;
        }
    });
    let (stream, _) = socket.accept().await.unwrap();
    let rejected = tls.accept(stream).await.err().expect("handshake should be rejected");
    let TlsHandshakeError::Fault(fault) = rejected.why else { panic!("{}", rejected.why) };
    client.abort();
    fault
}

/// Builds a client configuration that accepts any server certificate.
fn insecure_client_config(client_cert: Option<(String, String)>) -> rustls::ClientConfig {
    #[derive(Debug)]
    struct AcceptAnyCertVerifier;

    impl ServerCertVerifier for AcceptAnyCertVerifier {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &ServerName<'_>,
            _: &[u8],
            _: UnixTime,
        ) -> Result<ServerCertVerified, rustls::Error> {
            Ok(ServerCertVerified::assertion())
        }

        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    }

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertVerifier));
    match client_cert {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    }
}

/// How the proxy tampers with the client's data.
#[derive(Clone, Copy, Debug)]
enum ProxyTamperMode {
    Passthrough,
    FlipBit,
    Replay,
}

/// Connects as node 2 through a man-in-the-middle proxy. The proxy passes the handshake through unchanged and tampers
/// with one chunk after the returned sender fires.
async fn connect_via_proxy(
    server: &TestPeerListener,
    tampering: ProxyTamperMode,
) -> (OutboundPeerConnection, oneshot::Sender<()>) {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, upstream) = (socket.local_addr().unwrap(), server.address);
    let (trigger, mut trigger_rx) = oneshot::channel();
    tokio::spawn(async move {
        let (client, _) = socket.accept().await.unwrap();
        let node = TcpStream::connect(upstream).await.unwrap();
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_node, mut to_node) = node.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
        let mut chunk = [0; 4096];
        let mut has_tampered = false;
        while let Ok(n @ 1..) = from_client.read(&mut chunk).await {
            let should_tamper = !has_tampered && trigger_rx.try_recv().is_ok();
            has_tampered |= should_tamper;
            if should_tamper && matches!(tampering, ProxyTamperMode::FlipBit) {
                chunk[n - 1] ^= 1;
            }
            let copies = if should_tamper && matches!(tampering, ProxyTamperMode::Replay) { 2 } else { 1 };
            for _ in 0..copies {
                if to_node.write_all(&chunk[..n]).await.is_err() {
                    return;
                }
            }
        }
    });
    let tls = node_tls(&server.ca, 2);
    let connection = dial(
        &tls,
        member(2),
        DialTarget { node: NodeId(1), incarnation: None, address: address.into(), version: ClusterVersion::OLDEST },
        PeerTrafficClass::Heartbeat,
        TEST_TIMEOUT,
        EmptyLogStub.end(),
    )
    .await
    .unwrap();
    (connection, trigger)
}

/// TLS detects tampering and replay and closes the connection. A modified frame is never delivered, and a replayed one
/// at most once.
#[tokio::test]
async fn tampered_or_replayed_data_closes_connection() {
    for (tampering, expected) in [
        (ProxyTamperMode::Passthrough, "heartbeat 2"),
        (ProxyTamperMode::FlipBit, "closed 2"),
        (ProxyTamperMode::Replay, "closed 2"),
    ] {
        let mut server = start_server(8).await;
        let (mut connection, trigger) = connect_via_proxy(&server, tampering).await;
        let mut send_heartbeat = async |sequence| {
            let frame = encode_frame(&heartbeat(2, sequence)).unwrap();
            write_with_timeout(&mut connection.writer, &frame, TEST_TIMEOUT).await.unwrap();
        };
        send_heartbeat(1).await;
        assert_eq!(server.next_event().await, "heartbeat 1");
        trigger.send(()).unwrap();
        send_heartbeat(2).await;
        let mut event = server.next_event().await;
        if matches!(tampering, ProxyTamperMode::Replay) && event == "heartbeat 2" {
            // The original may have been delivered before the replay arrived.
            event = server.next_event().await;
        }
        assert_eq!(event, expected, "{tampering:?}");
    }
}

/// A connection that resumes a TLS session is still bound to the original certificate's node.
#[tokio::test]
async fn resumed_session_keeps_peer_identity() {
    let server = start_server(8).await;
    let tls = node_tls(&server.ca, 2);
    for _ in 0..3 {
        let connection = server.dial(&tls, 2, 1).await.unwrap();
        drop(connection);
        match server.dial(&tls, 3, 1).await {
            Err(DialError::Unwelcome { rejection: HandshakeRejection::NotCertified { certified, .. }, .. }) => {
                assert_eq!(certified, NodeId(2));
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn replaced_heartbeat_connection_close_is_not_reported() {
    let mut server = start_server(8).await;
    let mut older = server.connect_with_handshake(PeerTrafficClass::Heartbeat).await;
    send(&mut older, &heartbeat(2, 1)).await;
    assert_eq!(server.next_event().await, "heartbeat 1");
    let mut newer = server.connect_with_handshake(PeerTrafficClass::Heartbeat).await;
    send(&mut newer, &heartbeat(2, 2)).await;
    assert_eq!(server.next_event().await, "heartbeat 2");

    drop(older);
    send(&mut newer, &heartbeat(2, 3)).await;
    assert_eq!(server.next_event().await, "heartbeat 3");
    drop(newer);
    assert_eq!(server.next_event().await, "closed 2");
}

#[tokio::test]
async fn connection_limit_blocks_until_permit_is_released() {
    let server = start_server(2).await;
    let first = server.connect_with_handshake(PeerTrafficClass::Control).await;
    let _second = server.connect_with_handshake(PeerTrafficClass::Heartbeat).await;
    let third = server.connect_with_handshake(PeerTrafficClass::Raft(RaftConnectionKind::Vote));
    tokio::pin!(third);
    let result = tokio::time::timeout(Duration::from_millis(100), &mut third).await;
    assert!(result.is_err(), "third connection should wait for a permit");
    drop(first);
    tokio::time::timeout(TEST_TIMEOUT, third).await.expect("third connection should be accepted");
}

/// A peer that opens many idle connections must not exhaust the connection limit.
#[tokio::test]
async fn new_connection_evicts_old_one_from_same_peer() {
    let server = start_server(3).await;
    let mut idle = Vec::new();
    for _ in 0..20 {
        idle.push(server.connect_with_handshake(PeerTrafficClass::Control).await);
    }
    let latest = idle.pop().unwrap();
    for older in idle {
        assert_eq!(read_until_closed(older).await, b"");
    }
    let mut other = server.connect_with_handshake(PeerTrafficClass::Raft(RaftConnectionKind::Append)).await;
    send(&mut other, &PeerWireFrame::Raft { id: 1, request: OpaqueBytes(vec![1]) }).await;
    let mut byte = [0];
    tokio::time::timeout(TEST_TIMEOUT, other.read_exact(&mut byte))
        .await
        .expect("request should get a response")
        .unwrap();
    drop(latest);
}

#[tokio::test]
async fn pipelined_requests_all_get_responses() {
    let server = start_server(8).await;
    let stream = server.connect_with_handshake(PeerTrafficClass::Raft(RaftConnectionKind::Append)).await;
    let (reader, mut writer) = tokio::io::split(stream);
    for id in 0..100 {
        let request = PeerWireFrame::Raft { id, request: OpaqueBytes(vec![id as u8; 1000]) };
        writer.write_all(&encode_frame(&request).unwrap()).await.unwrap();
    }
    writer.flush().await.unwrap();
    let mut reader = FrameReader::new(reader);
    let mut seen = Vec::new();
    while seen.len() < 100 {
        match reader.message(MAX_MESSAGE_BYTES).await.unwrap() {
            Some(PeerWireFrame::RaftResponse { id, response }) => {
                assert_eq!(response.0, vec![id as u8; 1000]);
                seen.push(id);
            }
            other => panic!("{other:?}"),
        }
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..100).collect::<Vec<u64>>());
}

#[tokio::test]
async fn requests_beyond_the_limit_stay_unread() {
    let mut server = start_server(8).await;
    let mut stream = server.connect_with_handshake(PeerTrafficClass::Control).await;
    for id in 0..2 * MAX_CONCURRENT_REQUESTS as u64 {
        send(&mut stream, &PeerWireFrame::Change { id, request: OpaqueBytes(Vec::new()) }).await;
    }
    for _ in 0..MAX_CONCURRENT_REQUESTS {
        assert_eq!(server.next_event().await, "change");
    }
    server.expect_no_event().await;
}

fn cut(cut_in: bool, cut_out: bool) -> [NetworkLinkFault; 1] {
    [NetworkLinkFault { cut_in, cut_out, ..NetworkLinkFault::none(NodeId(2)) }]
}

/// With the inbound link cut, frames are read and dropped. The connection stays open and works again after healing.
#[tokio::test]
async fn cut_link_drops_frames_but_keeps_connection() {
    let mut server = start_server(8).await;
    let mut heartbeats = server.connect_with_handshake(PeerTrafficClass::Heartbeat).await;
    send(&mut heartbeats, &heartbeat(2, 1)).await;
    assert_eq!(server.next_event().await, "heartbeat 1");

    server.faults.replace(&cut(true, false)).unwrap();
    send(&mut heartbeats, &heartbeat(2, 2)).await;
    server.expect_no_event().await;
    server.faults.replace(&[]).unwrap();
    send(&mut heartbeats, &heartbeat(2, 3)).await;
    assert_eq!(server.next_event().await, "heartbeat 3");
}

/// With the outbound link cut, no response is sent even if the request arrived.
#[tokio::test]
async fn cut_link_blocks_responses() {
    let server = start_server(8).await;
    let request = |id| encode_frame(&PeerWireFrame::Raft { id, request: OpaqueBytes(vec![1]) }).unwrap();
    for cut in [cut(false, true), cut(true, false)] {
        let (reader, mut writer) =
            tokio::io::split(server.connect_with_handshake(PeerTrafficClass::Raft(RaftConnectionKind::Vote)).await);
        let mut reader = FrameReader::new(reader);
        server.faults.replace(&cut).unwrap();
        writer.write_all(&request(1)).await.unwrap();
        writer.flush().await.unwrap();
        let result = poll_briefly(async || reader.message::<PeerWireFrame>(MAX_MESSAGE_BYTES).await).await;
        assert!(result.is_none(), "{result:?}");
        server.faults.replace(&[]).unwrap();
        let result =
            tokio::time::timeout(TEST_TIMEOUT, reader.message::<PeerWireFrame>(MAX_MESSAGE_BYTES)).await.unwrap();
        assert!(!matches!(result, Ok(Some(_))), "connection should close so that the peer stops waiting: {result:?}");
    }
}

/// New connections from a partitioned peer time out and its disconnects are not reported. Other peers are unaffected.
#[tokio::test]
async fn cut_link_hides_connects_and_disconnects() {
    let mut server = start_server(8).await;
    let heartbeats = server.connect_with_handshake(PeerTrafficClass::Heartbeat).await;
    for cut in [cut(true, false), cut(false, true)] {
        server.faults.replace(&cut).unwrap();
        let timeout = Duration::from_millis(300);
        let result = dial(
            &node_tls(&server.ca, 2),
            member(2),
            server.target(),
            PeerTrafficClass::Control,
            timeout,
            EmptyLogStub.end(),
        )
        .await;
        assert!(matches!(result, Err(DialError::Silent { .. })), "{result:?}");
        let other = server.dial(&node_tls(&server.ca, 3), 3, 1).await;
        assert!(other.is_ok(), "{other:?}");
    }
    drop(heartbeats);
    server.expect_no_event().await;
    server.faults.replace(&[]).unwrap();
    drop(server.connect_with_handshake(PeerTrafficClass::Heartbeat).await);
    assert_eq!(server.next_event().await, "closed 2");
}

/// A cached TLS session does not outlive the certificate that established it.
#[tokio::test]
async fn session_resumption_fails_after_certificate_expires() {
    let server = start_server(8).await;
    let until_s = now_secs() + 3;
    let tls = node_tls_with_validity(&server.ca, 2, CertificateValidity { from_s: now_secs() - 60, until_s });
    let mut was_accepted = false;
    let error = tokio::time::timeout(TEST_TIMEOUT, async {
        loop {
            match server.dial(&tls, 2, 1).await {
                Ok(_) => was_accepted = true,
                Err(error) => return error,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let error = error.await.expect("dial should fail once the certificate expires");
    assert!(was_accepted && now_secs() >= until_s, "{error}");
}

#[tokio::test]
async fn request_is_not_taken_from_a_forwarding_connection_that_outlasted_a_pause() {
    let server = start_server(8).await;
    let request = PeerWireFrame::Raft { id: 1, request: OpaqueBytes(vec![7]) };
    let mut old = server.connect_with_handshake(FORWARDED_REQUESTS).await;
    let appends = server.connect_with_handshake(PeerTrafficClass::Raft(RaftConnectionKind::Append)).await;
    let mut control = server.connect_with_handshake(PeerTrafficClass::Control).await;
    // The pause itself: nothing arrives from the peer.
    tokio::time::sleep(image_cloud_core::pause_detector::MIN_PAUSE).await;

    send(&mut old, &request).await;
    assert_eq!(read_until_closed(old).await, b"");
    send(&mut control, &PeerWireFrame::Change { id: 1, request: OpaqueBytes(vec![7]) }).await;
    assert_eq!(read_until_closed(control).await, b"");
    let new = server.connect_with_handshake(FORWARDED_REQUESTS).await;
    for mut connection in [appends, new] {
        send(&mut connection, &request).await;
        connection.read_u8().await.expect("the request should get a response");
    }
}
