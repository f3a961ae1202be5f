//! The path of a write through the nodes, with each place where it can wait during a pause: the node's socket, its
//! retry loop and its connection to the leader. The production forwarding, backoff and `PauseDetector` make the
//! decisions.
//!
//! A [`PauseDetector`] counts the pauses of one process, seen as long gaps between observations. An [`Arrival`]
//! stamps a connection or a request with that count. The stamp is *stale* if the request may have waited through a
//! pause. A node checks a client's request against its own pauses, and the leader checks a forwarded write against the
//! pauses of the follower.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_core::pause_detector::{Arrival, OBSERVATION_INTERVAL, PauseDetector};
use image_cloud_node::raft::forward_to_leader::{self, ForwardingHost, handle_forwarded_write};
use image_cloud_node::raft::handle::{REQUEST_TIMEOUT, RaftGroup};
use image_cloud_node::raft::{ProposeError, RaftTransport, TransportError};
use image_cloud_node::services::hold_backoff::HoldBackoff;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::ledger::{KvOperation, LedgerCommandResult, LedgerWriteCommand};
use image_cloud_protocol::peer_frame::RaftConnectionKind;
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

/// The connection on which a client sends its request.
enum ClientConnection {
    /// The node accepted the connection earlier, with this arrival.
    KeptAlive(Arrival),
    /// The connection waits in the accept queue until the node runs.
    New,
}

pub(super) struct SimNodes {
    world: SimWorld,
    checks_pauses: bool,
    pub processes: Vec<SimProcess>,
    /// `detectors[observer][observed]` is what one node knows of another's pauses. Each node also observes itself.
    detectors: Vec<Vec<Mutex<PauseDetector>>>,
}

impl SimNodes {
    pub fn start(world: SimWorld, checks_pauses: bool) -> Arc<SimNodes> {
        let processes: Vec<SimProcess> = world.slots().map(|_| SimProcess::default()).collect();
        // Nothing has been paused yet, so the clocks of all processes agree and any of them gives the start time.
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

    /// Records that `observer` sees `observed` running now, by the observer's clock. Returns a copy of the updated
    /// detector.
    fn observe(&self, observer: usize, observed: usize) -> PauseDetector {
        let mut detector = self.detectors[observer][observed].lock().unwrap();
        detector.observe(self.processes[observer].now_with_sleep());
        *detector
    }

    /// Lets a node check whether it has been paused itself. Returns a copy of the updated detector.
    fn observe_self(&self, node: usize) -> PauseDetector {
        self.observe(node, node)
    }

    /// Returns the arrival of a connection that was already open when `observer` last saw `observed` running. This
    /// makes no new observation, so a pause that is in progress will make the arrival stale.
    fn existing_connection_arrival(&self, observer: usize, observed: usize) -> Arrival {
        self.detectors[observer][observed].lock().unwrap().fresh_arrival()
    }

    /// Decides at random whether a message is lost.
    fn draw_loss(&self) -> bool {
        self.world.random(|rng| rng.random_bool(LOSS_RATE))
    }

    /// Sends a client's request. It stays in the node's socket even if the client leaves, and the response may be lost.
    pub async fn send(self: Arc<Self>, node: usize, write: Write) -> Option<KvResponse> {
        let is_kept_alive: bool = self.world.random(|rng| rng.random());
        let connection = if is_kept_alive {
            ClientConnection::KeptAlive(self.existing_connection_arrival(node, node))
        } else {
            ClientConnection::New
        };
        let exchange = async move {
            let response = self.processes[node].run(self.serve(node, connection, write)).await;
            if self.draw_loss() { std::future::pending().await } else { response }
        };
        SimRuntime::spawn(exchange).await.unwrap()
    }

    /// Retries a client's write until it succeeds, becomes stale or times out.
    async fn serve(self: &Arc<Self>, node: usize, connection: ClientConnection, write: Write) -> Option<KvResponse> {
        let process = &self.processes[node];
        let connection_arrival = match connection {
            ClientConnection::KeptAlive(arrival) => arrival,
            ClientConnection::New => self.observe_self(node).connection_arrival(),
        };
        let request_arrival = self.observe_self(node).request_arrival(connection_arrival);
        let attempts = async {
            let mut backoff = None;
            loop {
                if self.checks_pauses && self.observe_self(node).is_stale(request_arrival) {
                    return None;
                }
                if let Some(response) = self.write_or_forward(node, write.clone()).await {
                    return Some(response);
                }
                // The backoff starts at the first failed attempt.
                let now = process.monotonic_now();
                let backoff = backoff.get_or_insert_with(|| HoldBackoff::new(now));
                let delay = backoff.next_delay(now)?;
                process.sleep(delay).await;
            }
        };
        process.timeout(REQUEST_TIMEOUT, attempts).await.flatten()
    }

    async fn write_or_forward(self: &Arc<Self>, node: usize, write: Write) -> Option<KvResponse> {
        let host = PausableHost { nodes: self.clone(), node, ledger: self.world.ledger(node)? };
        let applied = forward_to_leader::write(&host, write_command(write.id, write.operations)).await.ok()?;
        Some(write_response(&applied.result))
    }

    /// Carries a write that the follower has handed to its kernel, and can no longer take back.
    async fn forward(
        self: Arc<Self>,
        follower: usize,
        leader: usize,
        connection_arrival: Arrival,
        request: Vec<u8>,
    ) -> Option<Vec<u8>> {
        if self.draw_loss() {
            // TCP retransmits the lost request. `run` suspends the timer while the follower is paused, so the
            // retransmission can happen long after the write was sent.
            let sender = &self.processes[follower];
            sender.run(sender.sleep(RETRANSMISSION_DELAY)).await;
        }
        let has_arrived = self.world.transmit(follower, leader, SimMessageBody::Forwarded).await;
        if !has_arrived {
            return None;
        }
        if self.checks_pauses && self.observe(leader, follower).is_stale(connection_arrival) {
            return None;
        }
        let handling = async {
            let ledger = self.world.ledger(leader)?;
            let handle_write = |write| handle_forwarded_write(&ledger, write);
            Some(ledger.raft().receive(self.world.member(follower), request, handle_write).await)
        };
        let response = self.processes[leader].run(handling).await;
        if self.draw_loss() { std::future::pending().await } else { response }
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
        let connection_arrival = self.nodes.existing_connection_arrival(leader, self.node);
        let exchange = SimRuntime::spawn(self.nodes.clone().forward(self.node, leader, connection_arrival, request));
        let process = self.nodes.processes[self.node].clone();
        Box::pin(async move {
            let join_result = process.timeout(FORWARD_TIMEOUT, exchange).await.ok_or(TransportError::Timeout)?;
            let response = join_result.unwrap();
            response.ok_or_else(|| TransportError::Unreachable("the connection was closed".to_owned()))
        })
    }
}
