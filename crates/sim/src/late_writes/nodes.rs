//! The path of a write through the nodes, with each place where it can wait during a pause: the node's socket, its
//! retry loop and its connection to the leader. The production forwarding, backoff and `PauseDetector` make the
//! decisions.
//!
//! An [`Arrival`] records when a connection or a request arrived, relative to the pauses. It is stale if the request
//! may have waited through one.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::ledger::{KvOperation, LedgerCommandResult, LedgerWriteCommand};
use image_cloud_base::protocol::peer_frame::RaftConnectionKind;
use image_cloud_core::pause_detector::{Arrival, OBSERVATION_INTERVAL, PauseDetector};
use image_cloud_node::raft::forward_to_leader::{self, ForwardingHost, handle_forwarded_write};
use image_cloud_node::raft::handle::{REQUEST_TIMEOUT, RaftGroup};
use image_cloud_node::raft::{ProposeError, RaftTransport, TransportError};
use image_cloud_node::services::hold_backoff::HoldBackoff;
use openraft::AsyncRuntime;
use rand::RngExt;

use super::process::SimProcess;
use crate::history::KvResponse;
use crate::kv_clients::{write_command, write_response};
use crate::raft_cluster::{SimLedger, SimMessageBody, SimWorld, index_of};
use crate::runtime::SimRuntime;

/// The share of lost requests and responses. It is high, so that most pauses find a write in every state.
const LOSS_RATE: f64 = 0.3;

/// TCP's shortest retransmission timeout.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// How long a follower takes to give up on the leader's response. A real one waits for a broken connection.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Clone)]
pub(super) struct Write {
    pub id: u64,
    pub operations: Vec<KvOperation>,
}

pub(super) struct SimNodes {
    world: SimWorld,
    checks_pauses: bool,
    pub processes: Vec<SimProcess>,
    /// `detectors[a][b]` is what node `a` knows of the pauses of node `b`, which may be itself.
    detectors: Vec<Vec<Mutex<PauseDetector>>>,
}

impl SimNodes {
    pub fn start(world: SimWorld, checks_pauses: bool) -> Arc<SimNodes> {
        let processes: Vec<SimProcess> = world.slots().map(|_| SimProcess::default()).collect();
        let new_detector = |process: &SimProcess| Mutex::new(PauseDetector::new(process.now_with_sleep()));
        let detectors = world.slots().map(|_| processes.iter().map(new_detector).collect()).collect();
        let nodes = Arc::new(SimNodes { world, checks_pauses, processes, detectors });
        SimRuntime::spawn(nodes.clone().observe_periodically());
        nodes
    }

    /// Lets the running nodes observe themselves and each other, as their clock threads and heartbeats would.
    async fn observe_periodically(self: Arc<Self>) {
        loop {
            let running: Vec<usize> = self.world.slots().filter(|node| !self.processes[*node].is_paused()).collect();
            for observer in &running {
                for observed in &running {
                    self.observe(*observer, *observed);
                }
            }
            SimRuntime::sleep(OBSERVATION_INTERVAL).await;
        }
    }

    /// Records that `observer` sees `observed` running now, and returns a copy of the updated detector.
    fn observe(&self, observer: usize, observed: usize) -> PauseDetector {
        let mut detector = self.detectors[observer][observed].lock().unwrap();
        detector.observe(self.processes[observer].now_with_sleep());
        *detector
    }

    /// Returns the arrival of a connection that `observer` accepted when it last ran.
    fn open_connection(&self, observer: usize, observed: usize) -> Arrival {
        self.detectors[observer][observed].lock().unwrap().fresh_arrival()
    }

    fn is_lost(&self) -> bool {
        self.world.random(|rng| rng.random_bool(LOSS_RATE))
    }

    /// Sends a client's request. It stays in the node's socket even if the client leaves, and the response may be lost.
    pub async fn send(self: Arc<Self>, node: usize, write: Write) -> Option<KvResponse> {
        let is_kept_alive: bool = self.world.random(|rng| rng.random());
        let connection = is_kept_alive.then(|| self.open_connection(node, node));
        let exchange = async move {
            let response = self.processes[node].run(self.serve(node, connection, write)).await;
            if self.is_lost() { std::future::pending().await } else { response }
        };
        SimRuntime::spawn(exchange).await.unwrap()
    }

    /// Retries a client's write until it succeeds, becomes stale or times out. `connection` is `None` if it is new.
    async fn serve(self: &Arc<Self>, node: usize, connection: Option<Arrival>, write: Write) -> Option<KvResponse> {
        let process = &self.processes[node];
        let connection = connection.unwrap_or_else(|| self.observe(node, node).connection_arrival());
        let arrival = self.observe(node, node).request_arrival(connection);
        let attempts = async {
            let mut backoff = None;
            loop {
                if self.checks_pauses && self.observe(node, node).is_stale(arrival) {
                    return None;
                }
                if let Some(response) = self.write_or_forward(node, write.clone()).await {
                    return Some(response);
                }
                let now = process.monotonic_now();
                let backoff = backoff.get_or_insert_with(|| HoldBackoff::new(now));
                let delay = backoff.next_delay(now)?;
                process.sleep(delay).await;
            }
        };
        process.timeout(REQUEST_TIMEOUT, attempts).await?
    }

    async fn write_or_forward(self: &Arc<Self>, node: usize, write: Write) -> Option<KvResponse> {
        let host = PausableHost { nodes: self.clone(), node, ledger: self.world.ledger(node)? };
        let applied = forward_to_leader::write(&host, write_command(write.id, write.operations)).await.ok()?;
        Some(write_response(&applied.answer))
    }

    /// Carries a write that the follower has handed to its kernel, and can no longer take back.
    async fn forward(
        self: Arc<Self>,
        node: usize,
        leader: usize,
        connection: Arrival,
        request: Vec<u8>,
    ) -> Option<Vec<u8>> {
        if self.is_lost() {
            let sender = &self.processes[node];
            sender.run(sender.sleep(RETRANSMISSION_DELAY)).await;
        }
        let has_arrived = self.world.transmit(node, leader, SimMessageBody::Forwarded).await;
        if !has_arrived {
            return None;
        }
        if self.checks_pauses && self.observe(leader, node).is_stale(connection) {
            return None;
        }
        let handling = async {
            let ledger = self.world.ledger(leader)?;
            let handle_write = |write| handle_forwarded_write(&ledger, write);
            Some(ledger.raft().receive(self.world.member(node), request, handle_write).await)
        };
        let response = self.processes[leader].run(handling).await;
        if self.is_lost() { std::future::pending().await } else { response }
    }
}

/// A node whose forwarded writes can wait in a socket, and time out on the clock of its process.
#[derive(Clone)]
struct PausableHost {
    nodes: Arc<SimNodes>,
    node: usize,
    ledger: SimLedger,
}

impl ForwardingHost for PausableHost {
    type Runtime = SimRuntime;

    fn raft(&self) -> &RaftGroup<SimRuntime> {
        self.ledger.raft()
    }

    fn transport(&self) -> &dyn RaftTransport {
        self
    }

    fn commit(&self, write: LedgerWriteCommand) -> BoxFuture<'_, Result<LedgerCommandResult, ProposeError>> {
        self.ledger.commit(write)
    }

    fn wait_for_other_leader(&self, leader: NodeId) -> BoxFuture<'_, bool> {
        self.ledger.wait_for_other_leader(leader)
    }
}

impl RaftTransport for PausableHost {
    fn call(
        &self,
        to: MemberId,
        _: RaftConnectionKind,
        request: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let leader = index_of(to.node);
        let connection = self.nodes.open_connection(leader, self.node);
        let exchange = SimRuntime::spawn(self.nodes.clone().forward(self.node, leader, connection, request));
        let process = self.nodes.processes[self.node].clone();
        Box::pin(async move {
            let outcome = process.timeout(FORWARD_TIMEOUT, exchange).await.ok_or(TransportError::Timeout)?;
            outcome.unwrap().ok_or_else(|| TransportError::Unreachable("the connection was closed".to_owned()))
        })
    }
}
