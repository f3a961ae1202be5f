//! The way of a write through the nodes, with each place where it can wait. The product's `PauseDetector` decides.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::protocol::ledger::KvOperation;
use image_cloud_core::pause_detector::{Arrival, OBSERVATION_INTERVAL, PauseDetector};
use image_cloud_node::raft::ProposeError;
use image_cloud_node::raft::forward_to_leader::ForwardingHost;
use image_cloud_node::raft::handle::REQUEST_TIMEOUT;
use openraft::AsyncRuntime;
use rand::RngExt;

use super::process::SimProcess;
use crate::history::KvResponse;
use crate::kv_clients::{write_command, write_response};
use crate::raft_cluster::{SimMessageBody, SimWorld, index_of};
use crate::runtime::SimRuntime;

/// The share of lost requests and responses. It is high, so that most pauses find a write in every state.
const LOSS_RATE: f64 = 0.3;

/// TCP's shortest retransmission timeout.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// How long a follower takes to give up on the leader's response. A real one waits for a broken connection.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(400);

/// A real node's longest backoff between two attempts to forward.
const RETRY_DELAY: Duration = Duration::from_millis(20);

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

    /// Stands for the clock threads and the heartbeats.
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

    async fn serve(self: &Arc<Self>, node: usize, connection: Option<Arrival>, write: Write) -> Option<KvResponse> {
        let process = &self.processes[node];
        let connection = connection.unwrap_or_else(|| self.observe(node, node).connection_arrival());
        let arrival = self.observe(node, node).request_arrival(connection);
        let attempts = async {
            loop {
                if self.checks_pauses && self.observe(node, node).is_stale(arrival) {
                    return None;
                }
                if let Some(response) = self.write_or_forward(node, write.clone()).await {
                    return Some(response);
                }
                process.sleep(RETRY_DELAY).await;
            }
        };
        process.timeout(REQUEST_TIMEOUT, attempts).await?
    }

    async fn write_or_forward(self: &Arc<Self>, node: usize, write: Write) -> Option<KvResponse> {
        let (group, _) = self.world.running_group(node)?;
        let leader = match group.ensure_leader() {
            Ok(()) => return self.commit(node, write).await,
            Err(ProposeError::NotLeader { leader }) => index_of(leader?.node),
            Err(_) => return None,
        };
        let connection = self.open_connection(leader, node);
        let exchange = SimRuntime::spawn(self.clone().forward(node, leader, connection, write));
        self.processes[node].timeout(FORWARD_TIMEOUT, exchange).await?.unwrap()
    }

    /// Carries a write that the follower has handed to its kernel, and can no longer take back.
    async fn forward(
        self: Arc<Self>,
        node: usize,
        leader: usize,
        connection: Arrival,
        write: Write,
    ) -> Option<KvResponse> {
        if self.is_lost() {
            let sender = &self.processes[node];
            sender.run(sender.sleep(RETRANSMISSION_DELAY)).await;
        }
        let has_arrived = self.world.transmit(node, leader, SimMessageBody::Forwarded).await;
        if !has_arrived || (self.checks_pauses && self.observe(leader, node).is_stale(connection)) {
            return None;
        }
        let response = self.processes[leader].run(self.commit(leader, write)).await;
        if self.is_lost() { std::future::pending().await } else { response }
    }

    async fn commit(&self, leader: usize, write: Write) -> Option<KvResponse> {
        let ledger = self.world.ledger(leader)?;
        let result = ledger.commit(write_command(write.id, write.operations)).await.ok()?;
        Some(write_response(&result))
    }
}
