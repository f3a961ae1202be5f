//! In-process Raft test cluster over TCP. Each node has a listener, peer connections and Raft, but no actor or HTTP
//! server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::config::secrets::{CertificateAuthority, CertificateValidity, NodeTlsCredentials};
use image_cloud_base::time::unix_millis;
use image_cloud_core::election::RaftView;
use image_cloud_core::heartbeat_filter::HeartbeatFilter;
use image_cloud_core::membership::Membership;
use image_cloud_node::daemon::raft_log_source::WeakRaftHandle;
use image_cloud_node::data_dir::DataDir;
use image_cloud_node::raft::replicated_state::MAX_ELECTION_HISTORY;
use image_cloud_node::raft::{
    ElectionCampaignError, LeadershipTransferError, RaftConfig, RaftNode, RaftTransport, TransportError,
};
use image_cloud_node::transport::listener::{self, PeerListenerConfig, PeerMessageHandler};
use image_cloud_node::transport::{FailureGate, NetworkFaults, NodeTlsConfig, PeerPool, RpcError, TransportConfig};
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::{CampaignKind, ElectionMessage, Heartbeat};
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{LogPosition, MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::load::LoadReport;
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::{PeerHeartbeat, RaftConnectionKind};
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_protocol::status::ElectedCoordinator;
use sim::raft_cluster::test_command;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

pub use testkit::wait::{WAIT_TIMEOUT, eventually, wait_for};

/// Time after the last leader contact during which a voter rejects vote requests. Generous, because on a loaded machine
/// a healthy leader can stall and a vote can take almost as long.
pub const LEADER_LEASE: Duration = Duration::from_secs(2);

/// Capacity of the leader's write queue. Tests start hundreds of writers simultaneously, with no HTTP server to pace
/// them.
pub const MAX_PENDING_WRITES: usize = 1024;

/// Generous, because the harness does not retry an election whose message is lost.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

struct FaultyTransport {
    peer_pool: PeerPool,
    snapshot_chunks: Arc<AtomicU64>,
    drop_appends: Arc<AtomicBool>,
    vote_budget: Arc<AtomicI64>,
    dropped_votes: Arc<AtomicU64>,
}

impl RaftTransport for FaultyTransport {
    fn call(
        &self,
        to: MemberId,
        lane: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let peer_pool = self.peer_pool.clone();
        if lane == RaftConnectionKind::Snapshot {
            self.snapshot_chunks.fetch_add(1, Ordering::Relaxed);
        }
        if lane == RaftConnectionKind::Vote && self.vote_budget.fetch_sub(1, Ordering::Relaxed) <= 0 {
            self.dropped_votes.fetch_add(1, Ordering::Relaxed);
            return Box::pin(async { Err(TransportError::Unreachable("vote dropped by test".into())) });
        }
        if lane == RaftConnectionKind::Append && self.drop_appends.load(Ordering::Relaxed) {
            return Box::pin(async { Err(TransportError::Unreachable("append dropped by test".into())) });
        }
        Box::pin(async move {
            peer_pool.raft(to, lane, request, timeout).await.map_err(|error| match error {
                RpcError::Timeout(_) => TransportError::Timeout,
                error => TransportError::Unreachable(error.to_string()),
            })
        })
    }
}

/// Messages received by a node.
#[derive(Default)]
pub struct ReceivedPeerMessages {
    pub heartbeats: Vec<Heartbeat>,
    pub closed: Vec<MemberId>,
    pub elections: Vec<(MemberId, ElectionMessage)>,
}

struct TestPeerMessageHandler {
    raft: Arc<RaftNode>,
    received: Arc<Mutex<ReceivedPeerMessages>>,
}

impl PeerMessageHandler for TestPeerMessageHandler {
    fn heartbeat(&self, PeerHeartbeat { heartbeat, .. }: PeerHeartbeat) {
        self.received.lock().unwrap().heartbeats.push(heartbeat);
    }

    fn closed(&self, member: MemberId) {
        self.received.lock().unwrap().closed.push(member);
    }

    fn election(&self, from: MemberId, message: ElectionMessage) {
        self.received.lock().unwrap().elections.push((from, message));
    }

    async fn state_sync(&self, request: StateSync) -> StateSyncResponse {
        StateSyncResponse {
            node: request.node,
            active: true,
            coordinator: None,
            placements: Vec::new(),
            commit: self.raft.views().borrow().commit,
        }
    }

    async fn change(&self, _: Vec<u8>) -> Vec<u8> {
        Vec::new()
    }

    async fn raft(&self, from: MemberId, request: Vec<u8>) -> Vec<u8> {
        self.raft.receive(from, request).await
    }

    async fn blob_request(&self, _: MemberId, _: BlobRequest) -> BlobResponse {
        BlobResponse::Missing
    }
}

pub struct RunningRaftNode {
    pub raft: Arc<RaftNode>,
    pub peer_pool: PeerPool,
    pub gate: FailureGate,
    pub received: Arc<Mutex<ReceivedPeerMessages>>,
    pub member: MemberId,
    runtime: Option<Runtime>,
    _data: DataDir,
}

impl RunningRaftNode {
    pub fn view(&self) -> RaftView {
        self.raft.views().borrow().clone()
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.as_ref().unwrap().block_on(future)
    }

    pub fn propose(&self, marker: u64) -> Result<LogPosition, String> {
        let result = self.block_on(self.raft.group().propose(test_command(marker)));
        result.map(|applied| applied.position).map_err(|error| error.to_string())
    }

    /// Starts a campaign, retrying if Raft times out. A call that timed out has not started an election.
    #[track_caller]
    pub fn campaign(
        &self,
        campaign: CampaignKind,
        vacancy: Option<ElectedCoordinator>,
    ) -> Result<(), ElectionCampaignError> {
        eventually("Raft responds to the campaign request", || {
            let result = self.block_on(self.raft.group().campaign(campaign, vacancy));
            (!matches!(result, Err(ElectionCampaignError::Hung(_)))).then_some(result)
        })
    }

    /// Transfers leadership, retrying like [`RunningRaftNode::campaign`].
    #[track_caller]
    pub fn transfer_leadership(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        eventually("Raft responds to the transfer request", || {
            let result = self.block_on(self.raft.group().transfer_leadership(to));
            (!matches!(result, Err(LeadershipTransferError::Hung(_)))).then_some(result)
        })
    }

    /// Returns the applied markers, as passed to [`RunningRaftNode::propose`].
    pub fn applied_markers(&self) -> Vec<u64> {
        self.raft.elections().iter().map(|result| result.took_micros).collect()
    }
}

impl Drop for RunningRaftNode {
    fn drop(&mut self) {
        // Like `kill -9`: all tasks are dropped immediately, without notifying peers.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
}

/// Sends a heartbeat to all peers.
pub fn send_heartbeat(peers: &PeerPool, member: MemberId, sequence: u64) {
    let heartbeat = heartbeat(member, sequence);
    let acks = HeartbeatAcks::default();
    let mut filter = HeartbeatFilter::new(Duration::from_millis(20), Duration::from_millis(300));
    let plan = filter.plan(&heartbeat, &acks, Default::default());
    peers.heartbeat(heartbeat, LoadReport::default(), acks, &plan);
}

pub fn heartbeat(member: MemberId, sequence: u64) -> Heartbeat {
    Heartbeat { sequence, load: NodeLoad::from_hundredths(50), ..Heartbeat::idle(member) }
}

/// A cluster whose data directories and addresses persist across node restarts.
pub struct RaftTestCluster {
    root: tempfile::TempDir,
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Listeners held until each node first starts, so that other tests cannot take the ports.
    reserved_ports: BTreeMap<NodeId, std::net::TcpListener>,
    pub nodes: BTreeMap<NodeId, RunningRaftNode>,
    ca: CertificateAuthority,
    pub snapshot_after: u64,
    pub keep_after_snapshot: u64,
    /// Number of snapshot chunks sent by all nodes.
    pub snapshot_chunks: Arc<AtomicU64>,
    /// While set, all appends are dropped. Heartbeats are still delivered.
    pub drop_appends: Arc<AtomicBool>,
    /// Number of vote and transfer requests still to be delivered. Later ones are dropped.
    pub vote_budget: Arc<AtomicI64>,
    /// Number of vote and transfer requests dropped so far.
    pub dropped_votes: Arc<AtomicU64>,
}

impl RaftTestCluster {
    pub fn new(count: u16) -> RaftTestCluster {
        testkit::allow_many_sockets();
        let mut cluster = RaftTestCluster {
            root: tempfile::tempdir().unwrap(),
            addresses: BTreeMap::new(),
            reserved_ports: BTreeMap::new(),
            nodes: BTreeMap::new(),
            ca: CertificateAuthority::generate(CertificateValidity::for_ca(unix_millis() / 1000)).unwrap(),
            snapshot_after: 7_000,
            keep_after_snapshot: 1_000,
            snapshot_chunks: Arc::default(),
            drop_appends: Arc::default(),
            vote_budget: Arc::new(AtomicI64::new(i64::MAX)),
            dropped_votes: Arc::default(),
        };
        for node in (1..=count).map(NodeId) {
            let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            cluster.addresses.insert(node, socket.local_addr().unwrap());
            cluster.reserved_ports.insert(node, socket);
        }
        cluster
    }

    /// Starts all nodes and bootstraps the cluster with node 1 as leader.
    pub fn bootstrapped(count: u16) -> RaftTestCluster {
        let mut cluster = RaftTestCluster::new(count);
        cluster.start_all();
        cluster.bootstrap();
        cluster
    }

    pub fn start_all(&mut self) {
        for node in self.addresses.keys().copied().collect::<Vec<_>>() {
            self.start(node.0);
        }
    }

    pub fn bootstrap(&self) {
        let result = self.node(1).block_on(self.node(1).raft.group().initialize(self.initial_members()));
        // On a slow disk the call may time out, but initialization continues in the background.
        assert!(matches!(result, Ok(()) | Err(ElectionCampaignError::Hung(_))), "{result:?}");
        self.wait_for_leader(1);
    }

    /// Returns all running nodes and their addresses.
    pub fn initial_members(&self) -> BTreeMap<MemberId, MemberAddresses> {
        self.nodes.values().map(|node| (node.member, self.member_addresses(node.member.node))).collect()
    }

    /// Returns a node's addresses. The HTTP address is a placeholder.
    fn member_addresses(&self, node: NodeId) -> MemberAddresses {
        MemberAddresses::new(SocketAddr::from(([127, 0, 0, 1], node.0)), self.addresses[&node])
    }

    pub fn data_path(&self, node: u16) -> PathBuf {
        self.root.path().join(format!("node-{node}"))
    }

    pub fn address(&self, node: u16) -> SocketAddr {
        self.addresses[&NodeId(node)]
    }

    pub fn start(&mut self, node_number: u16) {
        let node = NodeId(node_number);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let data = open_data_dir(&self.data_path(node_number), node);
        let member = data.member();
        let mut settings = RaftConfig::new(member, data.raft());
        settings.snapshot_after = self.snapshot_after;
        settings.keep_after_snapshot = self.keep_after_snapshot;
        (settings.election_min, settings.election_max) = (LEADER_LEASE * 3 / 2, LEADER_LEASE * 2);
        settings.waiting_writes = MAX_PENDING_WRITES;
        let gate = FailureGate::default();
        let faults = NetworkFaults::new(self.addresses.keys().copied().filter(|id| *id != node), 1);
        let received = Arc::new(Mutex::new(ReceivedPeerMessages::default()));
        let peers = self
            .addresses
            .iter()
            .filter(|(id, _)| **id != node)
            .map(|(id, address)| (*id, (*address).into()))
            .collect();
        let reserved_port = self.reserved_ports.remove(&node);
        let address = self.address(node_number);
        let nodes = self.addresses.keys().copied().collect();
        let tls = self.tls(node);
        let addresses = self.member_addresses(node);
        let (snapshot_chunks, drop_appends) = (self.snapshot_chunks.clone(), self.drop_appends.clone());
        let (vote_budget, dropped_votes) = (self.vote_budget.clone(), self.dropped_votes.clone());
        let (raft, peer_pool) = runtime.block_on(async {
            let logs = Arc::new(WeakRaftHandle::new(ClusterVersion::OLDEST));
            let peer_pool = PeerPool::open(
                &TransportConfig {
                    me: member,
                    peers,
                    connect_timeout: CONNECT_TIMEOUT,
                    tls: tls.clone(),
                    logs: logs.clone(),
                },
                gate.clone(),
                faults.clone(),
            );
            let transport = FaultyTransport {
                peer_pool: peer_pool.clone(),
                snapshot_chunks,
                drop_appends,
                vote_budget,
                dropped_votes,
            };
            let raft = Arc::new(RaftNode::open(settings, Arc::new(transport)).await.unwrap());
            logs.open(&raft);
            let socket = match reserved_port {
                Some(socket) => {
                    socket.set_nonblocking(true).unwrap();
                    TcpListener::from_std(socket).unwrap()
                }
                None => TcpListener::bind(address).await.unwrap(),
            };
            let inbound = Arc::new(TestPeerMessageHandler { raft: raft.clone(), received: received.clone() });
            let handshake_timeout = CONNECT_TIMEOUT;
            let membership = raft.memberships();
            let own_status = peer_pool.membership_status();
            let settings = PeerListenerConfig {
                me: member,
                addresses,
                nodes,
                membership,
                own_status,
                logs,
                connections: 256,
                greeting_timeout: handshake_timeout,
                tls,
            };
            tokio::spawn(track_membership(peer_pool.clone(), raft.memberships()));
            tokio::spawn(listener::serve(socket, settings, gate.clone(), faults, inbound));
            (raft, peer_pool)
        });
        self.nodes.insert(
            node,
            RunningRaftNode { raft, peer_pool, gate, received, member, runtime: Some(runtime), _data: data },
        );
    }

    fn tls(&self, node: NodeId) -> NodeTlsConfig {
        let now_s = unix_millis() / 1000;
        let issued = self.ca.issue(node, &[], CertificateValidity::for_node(now_s)).unwrap();
        let ca_pem = self.ca.certificate_pem();
        let credentials =
            NodeTlsCredentials::new(node, ca_pem, &issued.certificate_pem, &issued.key_pem, now_s).unwrap();
        NodeTlsConfig::new(&credentials).unwrap()
    }

    /// Kills a node without notifying its peers.
    pub fn kill(&mut self, node: u16) {
        self.nodes.remove(&NodeId(node)).expect("the node should be running");
    }

    /// Deletes a node's data directory.
    pub fn wipe(&mut self, node: u16) {
        std::fs::remove_dir_all(self.data_path(node)).unwrap();
    }

    pub fn node(&self, node: u16) -> &RunningRaftNode {
        &self.nodes[&NodeId(node)]
    }

    /// Waits until all running nodes report `node` as leader, and returns the term.
    #[track_caller]
    pub fn wait_for_leader(&self, node: u16) -> Term {
        eventually(&format!("all nodes report node {node} as leader"), || {
            let mut terms = self.nodes.values().map(|running| {
                let view = running.view();
                (view.leader == Some(NodeId(node))).then_some(view.term)
            });
            let first = terms.next()??;
            terms.all(|term| term == Some(first)).then_some(first)
        })
    }

    /// Proposes on `node` until the entry commits, since a new leader may not accept writes immediately.
    #[track_caller]
    pub fn commit(&self, node: u16, marker: u64) -> LogPosition {
        eventually("the entry is committed", || self.node(node).propose(marker).ok())
    }

    #[track_caller]
    pub fn wait_for_applied(&self, expected: &[u64]) {
        let expected = &expected[expected.len().saturating_sub(MAX_ELECTION_HISTORY)..];
        for (id, node) in &self.nodes {
            eventually(&format!("node {id} has applied {expected:?}"), || {
                (node.applied_markers() == expected).then_some(())
            });
        }
    }
}

/// Updates the peer connections on every membership change, as the node actor does.
async fn track_membership(peer_pool: PeerPool, mut memberships: watch::Receiver<Membership>) {
    loop {
        let membership = memberships.borrow_and_update().clone();
        peer_pool.update_membership(&membership);
        if memberships.changed().await.is_err() {
            return;
        }
    }
}

/// Opens the data directory, retrying while the tasks of a just-killed node still hold its files.
fn open_data_dir(path: &Path, node: NodeId) -> DataDir {
    eventually("the data directory is unlocked", || DataDir::open(path, node).ok())
}
