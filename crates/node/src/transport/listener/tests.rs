//! Listener tests. An unauthenticated, misconfigured or slow peer should cost only one connection, one log line and
//! bounded memory.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::secrets::{Authority, Validity};
use image_cloud_base::id::{Incarnation, Load, LogPosition, Term};
use image_cloud_base::protocol::blobs::{KeptRequest, KeptResponse};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::status::NodeState;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::*;
use crate::transport::dial::{Connection, DialError, Target, dial};
use crate::transport::log_position::NoLogs;
use crate::transport::tls::for_tests::{authority, now_s, tls_of, tls_valid};
use crate::transport::tls::{HandshakeError, TlsFault};

const DEADLINE: Duration = Duration::from_secs(10);

/// A handler that forwards inbound events to the test.
struct EventRecorder(mpsc::UnboundedSender<String>);

impl EventRecorder {
    fn record(&self, what: String) {
        // The test may already have finished.
        let _ = self.0.send(what);
    }
}

impl Inbound for EventRecorder {
    fn heartbeat(&self, heartbeat: Heartbeat) {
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

    async fn change(&self, _: Vec<u8>) -> Vec<u8> {
        Vec::new()
    }

    async fn raft(&self, _: MemberId, request: Vec<u8>) -> Vec<u8> {
        request
    }

    async fn kept(&self, _: MemberId, _: KeptRequest) -> KeptResponse {
        KeptResponse::Missing
    }
}

struct Served {
    address: SocketAddr,
    faults: Faults,
    membership: watch::Sender<Membership>,
    /// The CA that issues certificates for the connecting nodes.
    authority: Authority,
    events: mpsc::UnboundedReceiver<String>,
    _task: tokio::task::JoinSet<()>,
}

fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(7) }
}

fn place(node: u16) -> Place {
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
    Place::new(address(8000 + node), address(9000 + node))
}

fn introduction() -> Introduction {
    Introduction { member: member(1), place: place(1), last_log: LogPosition::default() }
}

async fn serve_node_1(connections: usize) -> Served {
    serve_within(DEADLINE, connections).await
}

/// Starts a listener for node 1 with the given handshake timeout.
async fn serve_within(greeting_timeout: Duration, connections: usize) -> Served {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let authority = authority();
    let (membership, memberships) = watch::channel(Membership::default());
    let settings = ListenerSettings {
        me: member(1),
        place: place(1),
        nodes: vec![NodeId(1), NodeId(2), NodeId(3)],
        membership: memberships,
        own_status: watch::Sender::default().subscribe(),
        logs: Arc::new(NoLogs),
        connections,
        greeting_timeout,
        tls: tls_of(&authority, 1),
    };
    let (sender, events) = mpsc::unbounded_channel();
    let mut task = tokio::task::JoinSet::new();
    let faults = Faults::new([NodeId(2), NodeId(3)], 1);
    task.spawn(serve(socket, settings, Gate::default(), faults.clone(), Arc::new(EventRecorder(sender))));
    Served { address, faults, membership, authority, events, _task: task }
}

impl Served {
    async fn next_event(&mut self) -> String {
        tokio::time::timeout(DEADLINE, self.events.recv()).await.expect("something arrives").unwrap()
    }

    async fn expect_no_event(&mut self) {
        assert_eq!(nothing_of(async || self.events.recv().await).await, None);
    }
}

impl Served {
    /// Opens a TLS connection as node 2 and sends `bytes`.
    async fn secured(&self, bytes: &[u8]) -> PeerStream {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let mut stream = tls_of(&self.authority, 2).connect(NodeId(1), stream).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.flush().await.unwrap();
        stream
    }

    async fn greeted(&self, purpose: Purpose) -> PeerStream {
        let mut stream = self.secured(&hello(1, purpose)).await;
        let mut answer = frame::preamble(Level::OLDEST).to_vec();
        answer.extend(encode_frame(&Welcome::Accepted(introduction())).unwrap());
        let mut read = vec![0; answer.len()];
        stream.read_exact(&mut read).await.unwrap();
        assert_eq!(read, answer);
        stream
    }

    /// Dials node `to` with the given credentials, claiming to be node `from`.
    async fn dial(&self, tls: &NodeTls, from: u16, to: u16) -> Result<Connection, DialError> {
        self.dial_as(tls, member(from), to, None, Purpose::Control).await
    }

    fn target(&self) -> Target {
        Target { node: NodeId(1), incarnation: None, address: self.address.into(), level: Level::OLDEST }
    }

    async fn dial_as(
        &self,
        tls: &NodeTls,
        from: MemberId,
        to: u16,
        incarnation: Option<Incarnation>,
        purpose: Purpose,
    ) -> Result<Connection, DialError> {
        let target = Target { node: NodeId(to), incarnation, address: self.address.into(), level: Level::OLDEST };
        dial(tls, from, target, purpose, DEADLINE, NoLogs.end()).await
    }
}

/// Polls `next` for a short period, to check that nothing arrives. Many short waits are used instead of one long one,
/// so that the listener gets scheduled even if timers fire late.
async fn nothing_of<T>(mut next: impl AsyncFnMut() -> T) -> Option<T> {
    for _ in 0..20 {
        if let Ok(came) = tokio::time::timeout(Duration::from_millis(5), next()).await {
            return Some(came);
        }
    }
    None
}

/// Reads until the listener closes the connection.
async fn until_closed(mut stream: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut answer = Vec::new();
    let read = tokio::time::timeout(DEADLINE, stream.read_to_end(&mut answer)).await.expect("the node closes it");
    // A reset also counts as closed.
    let _ = read;
    answer
}

async fn raw(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

async fn send(stream: &mut PeerStream, message: &NodeFrame) {
    stream.write_all(&encode_frame(message).unwrap()).await.unwrap();
    stream.flush().await.unwrap();
}

fn hello(to: u16, purpose: Purpose) -> Vec<u8> {
    let mut bytes = frame::preamble(Level::OLDEST).to_vec();
    let hello = Hello {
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

fn heartbeat(node: u16, sequence: u64) -> NodeFrame {
    NodeFrame::Heartbeat(Heartbeat {
        member: member(node),
        sequence,
        state: NodeState::Active,
        load: Load::default(),
        pressure: Load::default(),
        workers: 1,
        jobs_accepted: 0,
        unix_ms: 0,
        disk_waits_ms: 0,
        last_log: LogPosition::default(),
        coordinator: None,
    })
}

#[tokio::test]
async fn a_foreign_protocol_is_closed_without_an_answer() {
    let served = serve_node_1(8).await;
    let request = raw(served.address, b"GET /api/v1/status HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(until_closed(request).await, b"");
}

#[tokio::test]
async fn a_caller_of_another_version_is_told_the_version_of_this_node() {
    let served = serve_node_1(8).await;
    let other = served.secured(b"ICNP\x00\x63").await;
    assert_eq!(until_closed(other).await, frame::preamble(Level::OLDEST));
}

#[tokio::test]
async fn a_silent_or_very_slow_caller_is_disconnected_at_the_deadline() {
    let served = serve_within(Duration::from_millis(300), 8).await;
    assert_eq!(until_closed(TcpStream::connect(served.address).await.unwrap()).await, b"");

    let mut dripping = TcpStream::connect(served.address).await.unwrap();
    let (mut reader, mut writer) = dripping.split();
    let drip = async {
        // Trickle the start of a TLS handshake without ever completing it.
        for byte in [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3].into_iter().cycle() {
            if writer.write_all(&[byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(60)).await;
        }
    };
    let closed = async { while matches!(reader.read(&mut [0; 8]).await, Ok(read) if read > 0) {} };
    tokio::select! {
        () = drip => {}
        () = closed => {}
        () = tokio::time::sleep(DEADLINE) => panic!("it is still open"),
    }
}

#[tokio::test]
async fn a_frame_is_refused_for_its_announced_length_alone() {
    let served = serve_node_1(8).await;
    // The limit is small during the handshake.
    let mut greeting = frame::preamble(Level::OLDEST).to_vec();
    greeting.extend(1000u32.to_be_bytes());
    assert_eq!(until_closed(served.secured(&greeting).await).await, b"");
    // After the handshake the limit is 1 MiB. The announced payload is never sent.
    let mut stream = served.greeted(Purpose::Control).await;
    stream.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(until_closed(stream).await, b"");
}

#[tokio::test]
async fn malformed_and_misplaced_messages_end_the_connection() {
    let served = serve_node_1(8).await;
    let mut nonsense = served.greeted(Purpose::Control).await;
    nonsense.write_all(&[0, 0, 0, 2, 250, 250]).await.unwrap();
    nonsense.flush().await.unwrap();
    assert_eq!(until_closed(nonsense).await, b"");

    for (purpose, message) in [
        (Purpose::Control, heartbeat(2, 1)),
        (Purpose::Raft(Lane::Vote), heartbeat(2, 1)),
        (Purpose::Heartbeat, NodeFrame::Raft { id: 1, request: Opaque(vec![1]) }),
        // A heartbeat that impersonates another node.
        (Purpose::Heartbeat, heartbeat(3, 1)),
    ] {
        let mut stream = served.greeted(purpose).await;
        send(&mut stream, &message).await;
        assert_eq!(until_closed(stream).await, b"", "{message:?} on {purpose}");
    }
}

#[tokio::test]
async fn a_refused_caller_is_told_why() {
    let served = serve_node_1(8).await;
    let call = async |from: u16, certified: u16| match served.dial(&tls_of(&served.authority, certified), from, 1).await
    {
        Err(DialError::Unwelcome { refusal, .. }) => refusal,
        other => panic!("{other:?}"),
    };
    assert_eq!(call(9, 9).await, Refusal::UnknownNode { here: NodeId(1), caller: NodeId(9) });
    assert_eq!(call(1, 1).await, Refusal::SameNode { node: NodeId(1) });
    // Use the certificate of another node in the same cluster.
    assert_eq!(call(3, 2).await, Refusal::NotCertified { claimed: NodeId(3), certified: NodeId(2) });
}

/// A removed node is notified of its removal and its open connection is closed. Connections addressed to another
/// incarnation are rejected. Raft and `Purpose::Admission` connections are accepted from any node of the cluster that
/// has not been removed.
#[tokio::test]
async fn only_members_are_let_in_once_there_is_a_membership() {
    let served = serve_node_1(16).await;
    let incarnation = |node, incarnation| MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) };
    let call = async |from: MemberId, incarnations: Option<u64>, purpose| {
        let tls = tls_of(&served.authority, from.node.0);
        match served.dial_as(&tls, from, 1, incarnations.map(Incarnation), purpose).await {
            Err(DialError::Unwelcome { refusal, .. }) => Err(refusal),
            other => Ok(other.unwrap()),
        }
    };
    let before = call(member(3), None, Purpose::Control).await.unwrap();
    let places = [(member(1), place(1)), (member(2), place(2))].into();
    let removed = [member(3)].into();
    served.membership.send_replace(Membership { places, removed, log_length: 5, ..Membership::default() });
    let Connection { mut reader, .. } = before;
    assert!(!matches!(reader.message::<NodeFrame>(LIMIT_BYTES).await, Ok(Some(_))), "it is closed");

    for purpose in [Purpose::Control, Purpose::Heartbeat, Purpose::Raft(Lane::Vote), Purpose::Admission] {
        let refused = call(member(3), None, purpose).await.err();
        assert_eq!(refused, Some(Refusal::Removed { caller: member(3) }), "{purpose}");
        assert!(call(member(2), Some(7), purpose).await.is_ok(), "{purpose}");
        let other = call(member(2), Some(8), purpose).await.err();
        assert_eq!(other, Some(Refusal::AnotherIncarnation { asked: incarnation(1, 8), here: member(1) }), "{purpose}");
    }
    for stranger in [incarnation(2, 9), incarnation(4, 7), incarnation(1, 9)] {
        for purpose in [Purpose::Control, Purpose::Heartbeat] {
            let refused = call(stranger, None, purpose).await.err();
            assert_eq!(refused, Some(Refusal::NotAMember { caller: stranger }), "{purpose}");
        }
        for purpose in [Purpose::Raft(Lane::Append), Purpose::Admission] {
            assert!(call(stranger, None, purpose).await.is_ok(), "{stranger} {purpose}");
        }
    }
    assert_eq!(call(member(2), None, Purpose::Admission).await.unwrap().introduction, introduction());
}

/// Dials and returns the TLS fault, regardless of which side rejected the other's certificate.
async fn fault_of(served: &Served, tls: &NodeTls, to: u16) -> TlsFault {
    match served.dial(tls, 2, to).await {
        Err(error @ DialError::Wire { .. }) => {
            assert!(error.is_misconfiguration(), "{error}");
            let DialError::Wire { error: WireError::Tls(fault), .. } = error else { panic!("{error}") };
            fault
        }
        other => panic!("{other:?}"),
    }
}

/// The dialer accepts only the node it intended to reach.
#[tokio::test]
async fn the_dialler_recognises_another_node_and_another_cluster() {
    let served = serve_node_1(8).await;
    assert_eq!(fault_of(&served, &tls_of(&served.authority, 2), 3).await, TlsFault::OtherNode(NodeId(1)));
    let other = authority();
    let (theirs, ours) = (served.authority.cluster().to_owned(), other.cluster().to_owned());
    assert_eq!(fault_of(&served, &tls_of(&other, 2), 1).await, TlsFault::OtherCluster { theirs, ours });
}

#[tokio::test]
async fn an_expired_and_a_future_certificate_are_refused_on_both_sides() {
    let served = serve_node_1(8).await;
    let now = now_s();
    let expired = tls_valid(&served.authority, 2, Validity { from_s: now - 200, until_s: now - 100 });
    assert_eq!(fault_of(&served, &expired, 1).await, TlsFault::RefusesUs("CertificateExpired".to_owned()));
    let future = tls_valid(&served.authority, 2, Validity { from_s: now + 1000, until_s: now + 2000 });
    assert!(matches!(fault_of(&served, &future, 1).await, TlsFault::RefusesUs(_)));
}

/// Uses a client that skips verification, because a real dialer would abort before triggering some of these errors.
#[tokio::test]
async fn the_listener_reports_what_is_wrong_with_a_certificate() {
    let (ours, other) = (authority(), authority());
    let now = now_s();
    let expired = Validity { from_s: now - 200, until_s: now - 100 };
    let stranger = rcgen::generate_simple_self_signed(["node.example".to_owned()]).unwrap();
    let stranger = (stranger.cert.pem(), stranger.signing_key.serialize_pem());
    let issued = |authority: &Authority, valid| {
        let issued = authority.issue(NodeId(2), &[], valid).unwrap();
        (issued.certificate_pem, issued.key_pem)
    };
    let (theirs, ours_name) = (other.cluster().to_owned(), ours.cluster().to_owned());
    for (shown, expected) in [
        (Some(stranger), TlsFault::Stranger),
        (Some(issued(&other, Validity::of_node(now))), TlsFault::OtherCluster { theirs, ours: ours_name }),
        (Some(issued(&ours, expired)), TlsFault::Expired),
        (None, TlsFault::NoCertificate),
    ] {
        assert_eq!(fault_found_by_listener(&tls_of(&ours, 1), shown).await, expected);
    }
}

/// Connects a client that skips server verification and returns the fault that the listener reports.
async fn fault_found_by_listener(tls: &NodeTls, shown: Option<(String, String)>) -> TlsFault {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let caller = tokio::spawn(async move {
        let stream = TcpStream::connect(address).await.unwrap();
        let name = "anybody.example".try_into().unwrap();
        let stream = tokio_rustls::TlsConnector::from(Arc::new(credulous(shown))).connect(name, stream).await;
        if let Ok(mut stream) = stream {
            let _ = stream.read_u8().await;
        }
    });
    let (stream, _) = socket.accept().await.unwrap();
    let refused = tls.accept(stream).await.err().expect("it is refused");
    let HandshakeError::Fault(fault) = refused.why else { panic!("{}", refused.why) };
    caller.abort();
    fault
}

/// Builds a client configuration that accepts any server certificate.
fn credulous(shown: Option<(String, String)>) -> rustls::ClientConfig {
    #[derive(Debug)]
    struct Anybody;

    impl ServerCertVerifier for Anybody {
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
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(Anybody));
    match shown {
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
enum Tampering {
    Nothing,
    FlipsABit,
    SendsThemTwice,
}

/// Connects as node 2 through a man-in-the-middle proxy. The proxy passes the handshake through unchanged and tampers
/// with one chunk after the returned sender fires.
async fn through_man_in_the_middle(served: &Served, what: Tampering) -> (Connection, oneshot::Sender<()>) {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, behind) = (socket.local_addr().unwrap(), served.address);
    let (begin, mut begun) = oneshot::channel();
    tokio::spawn(async move {
        let (caller, _) = socket.accept().await.unwrap();
        let node = TcpStream::connect(behind).await.unwrap();
        let (mut from_caller, mut to_caller) = caller.into_split();
        let (mut from_node, mut to_node) = node.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_caller).await });
        let mut piece = [0; 4096];
        let mut done = false;
        while let Ok(read @ 1..) = from_caller.read(&mut piece).await {
            let acts = !done && begun.try_recv().is_ok();
            done |= acts;
            if acts && matches!(what, Tampering::FlipsABit) {
                piece[read - 1] ^= 1;
            }
            let times = if acts && matches!(what, Tampering::SendsThemTwice) { 2 } else { 1 };
            for _ in 0..times {
                if to_node.write_all(&piece[..read]).await.is_err() {
                    return;
                }
            }
        }
    });
    let tls = tls_of(&served.authority, 2);
    let connection = dial(
        &tls,
        member(2),
        Target { node: NodeId(1), incarnation: None, address: address.into(), level: Level::OLDEST },
        Purpose::Heartbeat,
        DEADLINE,
        NoLogs.end(),
    )
    .await
    .unwrap();
    (connection, begin)
}

/// TLS detects tampering and replay and closes the connection. A modified frame is never delivered, and a replayed one
/// at most once.
#[tokio::test]
async fn altered_and_replayed_bytes_end_the_connection() {
    for (what, expected) in [
        (Tampering::Nothing, "heartbeat 2"),
        (Tampering::FlipsABit, "closed 2"),
        (Tampering::SendsThemTwice, "closed 2"),
    ] {
        let mut served = serve_node_1(8).await;
        let (mut connection, begin) = through_man_in_the_middle(&served, what).await;
        let mut beat = async |sequence| {
            let frame = encode_frame(&heartbeat(2, sequence)).unwrap();
            write_within(&mut connection.writer, &frame, DEADLINE).await.unwrap();
        };
        beat(1).await;
        assert_eq!(served.next_event().await, "heartbeat 1");
        begin.send(()).unwrap();
        beat(2).await;
        let mut heard = served.next_event().await;
        if matches!(what, Tampering::SendsThemTwice) && heard == "heartbeat 2" {
            // The original may have been delivered before the replay arrived.
            heard = served.next_event().await;
        }
        assert_eq!(heard, expected, "{what:?}");
    }
}

/// A connection that resumes a TLS session is still bound to the original certificate's node.
#[tokio::test]
async fn a_resumed_session_still_belongs_to_its_node() {
    let served = serve_node_1(8).await;
    let tls = tls_of(&served.authority, 2);
    for _ in 0..3 {
        let connection = served.dial(&tls, 2, 1).await.unwrap();
        drop(connection);
        match served.dial(&tls, 3, 1).await {
            Err(DialError::Unwelcome { refusal: Refusal::NotCertified { certified, .. }, .. }) => {
                assert_eq!(certified, NodeId(2));
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn the_end_of_a_replaced_heartbeat_connection_is_not_reported() {
    let mut served = serve_node_1(8).await;
    let mut older = served.greeted(Purpose::Heartbeat).await;
    send(&mut older, &heartbeat(2, 1)).await;
    assert_eq!(served.next_event().await, "heartbeat 1");
    let mut newer = served.greeted(Purpose::Heartbeat).await;
    send(&mut newer, &heartbeat(2, 2)).await;
    assert_eq!(served.next_event().await, "heartbeat 2");

    drop(older);
    send(&mut newer, &heartbeat(2, 3)).await;
    assert_eq!(served.next_event().await, "heartbeat 3");
    drop(newer);
    assert_eq!(served.next_event().await, "closed 2");
}

#[tokio::test]
async fn connections_are_bounded_and_a_free_place_is_used() {
    let served = serve_node_1(2).await;
    let first = served.greeted(Purpose::Control).await;
    let _second = served.greeted(Purpose::Heartbeat).await;
    let third = served.greeted(Purpose::Raft(Lane::Vote));
    tokio::pin!(third);
    let early = tokio::time::timeout(Duration::from_millis(100), &mut third).await;
    assert!(early.is_err(), "the third waits");
    drop(first);
    tokio::time::timeout(DEADLINE, third).await.expect("its turn comes");
}

/// A peer that opens many idle connections must not exhaust the connection limit.
#[tokio::test]
async fn a_newer_connection_of_a_peer_ends_the_older_one() {
    let served = serve_node_1(3).await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(served.greeted(Purpose::Control).await);
    }
    let latest = silent.pop().unwrap();
    for older in silent {
        assert_eq!(until_closed(older).await, b"");
    }
    let mut other = served.greeted(Purpose::Raft(Lane::Append)).await;
    send(&mut other, &NodeFrame::Raft { id: 1, request: Opaque(vec![1]) }).await;
    let mut byte = [0];
    tokio::time::timeout(DEADLINE, other.read_exact(&mut byte)).await.expect("it is served").unwrap();
    drop(latest);
}

#[tokio::test]
async fn many_requests_on_one_connection_are_all_answered() {
    let served = serve_node_1(8).await;
    let stream = served.greeted(Purpose::Raft(Lane::Append)).await;
    let (reader, mut writer) = tokio::io::split(stream);
    for id in 0..100 {
        let request = NodeFrame::Raft { id, request: Opaque(vec![id as u8; 1000]) };
        writer.write_all(&encode_frame(&request).unwrap()).await.unwrap();
    }
    writer.flush().await.unwrap();
    let mut reader = FrameReader::new(reader);
    let mut seen = Vec::new();
    while seen.len() < 100 {
        match reader.message(LIMIT_BYTES).await.unwrap() {
            Some(NodeFrame::RaftResponse { id, response }) => {
                assert_eq!(response.0, vec![id as u8; 1000]);
                seen.push(id);
            }
            other => panic!("{other:?}"),
        }
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..100).collect::<Vec<u64>>());
}

fn cut(cut_in: bool, cut_out: bool) -> [LinkFault; 1] {
    [LinkFault { cut_in, cut_out, ..LinkFault::none(NodeId(2)) }]
}

/// With the inbound link cut, frames are read and dropped. The connection stays open and works again after healing.
#[tokio::test]
async fn over_a_cut_link_frames_are_dropped_and_the_connection_stays() {
    let mut served = serve_node_1(8).await;
    let mut beats = served.greeted(Purpose::Heartbeat).await;
    send(&mut beats, &heartbeat(2, 1)).await;
    assert_eq!(served.next_event().await, "heartbeat 1");

    served.faults.replace(&cut(true, false)).unwrap();
    send(&mut beats, &heartbeat(2, 2)).await;
    served.expect_no_event().await;
    served.faults.replace(&[]).unwrap();
    send(&mut beats, &heartbeat(2, 3)).await;
    assert_eq!(served.next_event().await, "heartbeat 3");
}

/// With the outbound link cut, no response is sent even if the request arrived.
#[tokio::test]
async fn over_a_cut_link_no_question_is_answered() {
    let served = serve_node_1(8).await;
    let ask = |id| encode_frame(&NodeFrame::Raft { id, request: Opaque(vec![1]) }).unwrap();
    for cut in [cut(false, true), cut(true, false)] {
        let (reader, mut writer) = tokio::io::split(served.greeted(Purpose::Raft(Lane::Vote)).await);
        let mut reader = FrameReader::new(reader);
        served.faults.replace(&cut).unwrap();
        writer.write_all(&ask(1)).await.unwrap();
        writer.flush().await.unwrap();
        let early = nothing_of(async || reader.message::<NodeFrame>(LIMIT_BYTES).await).await;
        assert!(early.is_none(), "{early:?}");
        served.faults.replace(&[]).unwrap();
        let ended = tokio::time::timeout(DEADLINE, reader.message::<NodeFrame>(LIMIT_BYTES)).await.unwrap();
        assert!(!matches!(ended, Ok(Some(_))), "so that nobody waits for a lost answer: {ended:?}");
    }
}

/// New connections from a partitioned peer time out and its disconnects are not reported. Other peers are unaffected.
#[tokio::test]
async fn over_a_cut_link_connections_neither_begin_nor_end() {
    let mut served = serve_node_1(8).await;
    let beats = served.greeted(Purpose::Heartbeat).await;
    for cut in [cut(true, false), cut(false, true)] {
        served.faults.replace(&cut).unwrap();
        let short = Duration::from_millis(300);
        let silent =
            dial(&tls_of(&served.authority, 2), member(2), served.target(), Purpose::Control, short, NoLogs.end())
                .await;
        assert!(matches!(silent, Err(DialError::Silent { .. })), "{silent:?}");
        let other = served.dial(&tls_of(&served.authority, 3), 3, 1).await;
        assert!(other.is_ok(), "{other:?}");
    }
    drop(beats);
    served.expect_no_event().await;
    served.faults.replace(&[]).unwrap();
    drop(served.greeted(Purpose::Heartbeat).await);
    assert_eq!(served.next_event().await, "closed 2");
}

/// A cached TLS session does not outlive the certificate that established it.
#[tokio::test]
async fn a_session_cannot_be_resumed_after_the_certificate_has_expired() {
    let served = serve_node_1(8).await;
    let until_s = now_s() + 3;
    let tls = tls_valid(&served.authority, 2, Validity { from_s: now_s() - 60, until_s });
    let mut was_welcome = false;
    let refused = tokio::time::timeout(DEADLINE, async {
        loop {
            match served.dial(&tls, 2, 1).await {
                Ok(_) => was_welcome = true,
                Err(error) => return error,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let refused = refused.await.expect("it is refused when its time is over");
    assert!(was_welcome && now_s() >= until_s, "{refused}");
}
