//! Simulated ledger clients. A few clients run concurrently against a small key set, each with one outstanding call,
//! and every call is recorded in a history.
//!
//! A *call* is one read or write. It consists of *attempts*, each on one node. A node is identified by the `index` of
//! its slot, which stands for one computer. The slot's `epoch` changes whenever its process exits, so an epoch
//! identifies one process.
//!
//! Besides the random calls, a *probe* ([`SimClients::write_and_read`]) tests whether the cluster makes progress.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::runtime::SimRuntime;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_core::leader_redirect::KnownLeader;
use image_cloud_node::raft::forward_to_leader::ForwardingHost;
use image_cloud_node::raft::handle::RaftGroup;
use image_cloud_node::raft::types::log_position;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::ledger::{
    KvOperation, KvPrecondition, LedgerCommandResult, LedgerWriteCommand, VersionedKeyValue,
};
use image_cloud_protocol::time::MonotonicTime;
use openraft::AsyncRuntime;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::history::{KvRequest, KvResponse, KvResponsePayload, NEVER, RecordedKvCall, VersionedValue};
use crate::node_cluster::SimCluster;
use crate::raft_cluster::{SimWorld, index_of};
use crate::runtime::now;

const CLIENT_COUNT: usize = 4;
const CALLS_PER_CLIENT: usize = 14;

/// How long a client retries a call before giving up with an unknown outcome.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Timeout for one attempt against one node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);

/// Timeout for an attempt of a probe, which may have to wait for slow disks and links.
const PROBE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a probe tries the next node, without abandoning its earlier attempts.
const HEDGE_INTERVAL: Duration = Duration::from_millis(100);

/// The share of attempts that go to a random node instead of the leader.
const MISDIRECTED_SHARE: f64 = 0.25;

/// The request IDs of a probe start here, above those of the random calls.
const FIRST_PROBE_ID: u64 = 1 << 62;

/// The client number of a probe in the history. It follows those of the random clients.
const PROBE_CLIENT: usize = CLIENT_COUNT;

/// Only writes use their request ID.
const UNUSED_REQUEST_ID: u64 = 0;

const KEYS: [&str; 2] = ["a", "b"];
const COUNTER: &str = "counter";

/// A deliberately injected client bug that the checkers must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InjectedClientBug {
    #[default]
    None,
    /// Reads skip the leadership check.
    StaleReads,
    /// An attempt that gets no response is retried with a new request ID.
    FreshIdOnRetry,
}

/// Handle to the clients and their recorded calls. Clones share the same history.
#[derive(Clone)]
pub struct SimClients {
    cluster: SimCluster,
    bug: InjectedClientBug,
    calls: Arc<Mutex<Vec<RecordedKvCall>>>,
    /// The number of clients that have not finished.
    running: Arc<Mutex<usize>>,
}

impl SimClients {
    pub fn new(cluster: SimCluster, bug: InjectedClientBug) -> SimClients {
        SimClients { cluster, bug, calls: Arc::default(), running: Arc::default() }
    }

    /// Starts the clients that make random calls.
    pub fn start(&self) {
        *self.running.lock().unwrap() = CLIENT_COUNT;
        for client in 0..CLIENT_COUNT {
            SimRuntime::spawn(self.clone().run_client(client));
        }
    }

    pub fn is_finished(&self) -> bool {
        *self.running.lock().unwrap() == 0
    }

    pub fn history(&self) -> Vec<RecordedKvCall> {
        self.calls.lock().unwrap().clone()
    }

    async fn run_client(self, client: usize) {
        let world = &self.cluster.world;
        for round in 0..CALLS_PER_CLIENT {
            let delay = Duration::from_micros(world.random(|rng| rng.random_range(0..250_000)));
            SimRuntime::sleep(delay).await;
            // The calls of all clients are numbered from 1. The number serves as the request ID.
            let number = (client * CALLS_PER_CLIENT + round) as u64 + 1;
            let start = now();
            let request = world.random(|rng| random_request(rng, number));
            let response = self.call_with_retries(number, &request).await;
            self.record(client, start, request.clone(), response.clone());
            if let KvRequest::Write(operations) = request
                && response.is_some()
            {
                self.read_back(client, operations[0].key().clone()).await;
            }
        }
        *self.running.lock().unwrap() -= 1;
    }

    /// Reads a key that was just written, on the follower that is furthest behind. This tests the read barrier, which
    /// makes a follower catch up before it responds. Reads at random times hardly ever test the barrier, because a
    /// follower usually lags for only milliseconds.
    async fn read_back(&self, client: usize, key: Bytes) {
        let Some(index) = self.choose_lagging_follower() else { return };
        let start = wait_for_next_instant().await;
        let request = KvRequest::Get(key);
        let attempt = SimRuntime::timeout(ATTEMPT_TIMEOUT, self.attempt(index, UNUSED_REQUEST_ID, &request)).await;
        if let Ok(Some(response)) = attempt {
            self.record(client, start, request, Some(response));
        }
    }

    /// Chooses the follower with the shortest replicated log, among those that know a coordinator and serve clients.
    /// Ties are broken at random.
    fn choose_lagging_follower(&self) -> Option<usize> {
        let world = &self.cluster.world;
        let (leader, _) = world.leader()?;
        let (group, _) = world.running_group(leader)?;
        let mut followers = Vec::new();
        for (member, matched) in group.view().matched {
            let index = index_of(member.node);
            let coordinator = self.cluster.inspect(index, |core| core.election.coordinator()).flatten();
            if index != leader && coordinator.is_some() && !world.ignores_clients(index) {
                followers.push((index, matched.length));
            }
        }
        let shortest = followers.iter().map(|(_, length)| *length).min()?;
        followers.retain(|(_, length)| *length == shortest);
        world.random(|rng| followers.choose(rng).map(|(index, _)| *index))
    }

    /// Retries a call until the call gets a response or times out.
    async fn call_with_retries(&self, number: u64, request: &KvRequest) -> Option<KvResponse> {
        let world = &self.cluster.world;
        let start = now();
        let mut attempts = 0;
        while now().since(start) <= CALL_TIMEOUT {
            attempts += 1;
            // With the call's number in the high half and the attempt's in the low half, this ID is unique.
            let fresh_id = (number << 32) | attempts;
            let id = if self.bug == InjectedClientBug::FreshIdOnRetry { fresh_id } else { number };
            let index = self.choose_target();
            let attempt = SimRuntime::timeout(ATTEMPT_TIMEOUT, self.attempt(index, id, request)).await;
            if let Ok(Some(response)) = attempt {
                return Some(response);
            }
            let delay = Duration::from_micros(world.random(|rng| rng.random_range(5_000..30_000)));
            SimRuntime::sleep(delay).await;
        }
        None
    }

    /// Chooses the node for an attempt: usually the leader, otherwise a random node.
    fn choose_target(&self) -> usize {
        let world = &self.cluster.world;
        let random_node = world.random(|rng| rng.random_range(world.slots()));
        let is_misdirected = world.random(|rng| rng.random_bool(MISDIRECTED_SHARE));
        match world.leader() {
            Some((leader, _)) if !is_misdirected => leader,
            _ => random_node,
        }
    }

    /// Completes a write and then a linearizable read, as a client that reaches only `nodes`. Never gives up.
    pub async fn write_and_read(self, nodes: Vec<usize>) {
        let number = self.cluster.world.random(|rng| rng.random_range(FIRST_PROBE_ID..u64::MAX));
        let put = KvOperation::Put { key: "probe".into(), value: format!("v{number}").into(), expires_in_ms: None };
        for request in [KvRequest::Write(vec![put]), KvRequest::List] {
            let start = wait_for_next_instant().await;
            let response = self.call_with_hedging(&nodes, number, &request).await;
            self.record(PROBE_CLIENT, start, request, Some(response));
        }
    }

    /// Starts an attempt on the next of `nodes` every [`HEDGE_INTERVAL`], and returns the first response.
    async fn call_with_hedging(&self, nodes: &[usize], number: u64, request: &KvRequest) -> KvResponse {
        let mut attempts = FuturesUnordered::new();
        let mut targets = nodes.iter().cycle();
        loop {
            let attempt = self.attempt(*targets.next().unwrap(), number, request);
            attempts.push(SimRuntime::timeout(PROBE_ATTEMPT_TIMEOUT, attempt));
            let first_response = async {
                while let Some(result) = attempts.next().await {
                    let Ok(Some(response)) = result else { continue };
                    return response;
                }
                // All attempts have failed, so wait for the rest of the interval.
                std::future::pending().await
            };
            if let Ok(response) = SimRuntime::timeout(HEDGE_INTERVAL, first_response).await {
                return response;
            }
        }
    }

    fn record(&self, client: usize, start: MonotonicTime, request: KvRequest, response: Option<KvResponse>) {
        let end = if response.is_some() { now().0 } else { NEVER };
        self.calls.lock().unwrap().push(RecordedKvCall { client, start: start.0, end, request, response });
    }

    /// Makes one attempt against one node.
    async fn attempt(&self, index: usize, id: u64, request: &KvRequest) -> Option<KvResponse> {
        let world = &self.cluster.world;
        let epoch = world.epoch(index);
        network_delay(world).await;
        if !self.wait_until_serving(index, epoch).await {
            return None;
        }
        let response = self.handle(index, id, request).await?;
        // The response is lost if the process has exited or failed while it handled the request.
        if world.epoch(index) != epoch || !self.wait_until_serving(index, epoch).await {
            return None;
        }
        network_delay(world).await;
        Some(response)
    }

    /// Waits while the node is paused. Returns `false` if its process has exited or is in a simulated failure.
    async fn wait_until_serving(&self, index: usize, epoch: u64) -> bool {
        let is_alive = self.cluster.world.wait_while_paused(index, epoch).await;
        is_alive && self.cluster.inspect(index, |core| core.has_failed()) == Some(false)
    }

    /// Whether the node would forward a request to an outdated leader. The node's election core, which calls the leader
    /// the coordinator, can notice a failed or replaced leader before the node's Raft instance does.
    fn follows_deposed_leader(&self, index: usize, group: &RaftGroup<SimRuntime>) -> bool {
        let view = group.view();
        let coordinator = self.cluster.inspect(index, |core| core.election.coordinator()).flatten();
        let known = KnownLeader { me: group.me().node, coordinator, term: view.term, leader: view.leader };
        let must_forward = group.ensure_leader().is_err();
        must_forward && known.raft_is_behind()
    }

    /// Handles a request on a node. Returns `None` if the node cannot serve it.
    async fn handle(&self, index: usize, id: u64, request: &KvRequest) -> Option<KvResponse> {
        let node = self.cluster.world.ledger(index)?;
        let group = node.raft();
        if self.follows_deposed_leader(index, group) {
            return None;
        }
        Some(match request {
            KvRequest::Write(operations) => {
                let result = node.write(write_command(id, operations.clone())).await.ok()?;
                write_response(&result)
            }
            KvRequest::Get(_) | KvRequest::List => {
                if self.bug != InjectedClientBug::StaleReads {
                    node.read_barrier().await.ok()?;
                }
                let applied = group.machine().applied();
                let ledger = applied.state.ledger();
                let entries = match request {
                    KvRequest::Get(key) => ledger.get(key).into_iter().collect(),
                    _ => {
                        let any_prefix = b"";
                        let start_after = None;
                        ledger.list(any_prefix, start_after, usize::MAX).items
                    }
                };

                let payload = KvResponsePayload::Found(entries.into_iter().map(to_versioned).collect());
                KvResponse { commit: log_position(applied.last).length, revision: ledger.revision(), payload }
            }
        })
    }
}

pub(crate) fn write_command(id: u64, operations: Vec<KvOperation>) -> LedgerWriteCommand {
    LedgerWriteCommand::kv(RequestId(u128::from(id).to_be_bytes()), operations)
}

pub(crate) fn write_response(result: &LedgerCommandResult) -> KvResponse {
    let outcome = result.kv().map(|results| results.to_vec()).map_err(|rejection| rejection.why);
    KvResponse { commit: result.commit, revision: result.revision, payload: KvResponsePayload::from_write(outcome) }
}

/// Lets the clock advance, and returns the new time as the start of the next call. If a read started at the instant
/// when the previous write ended, the checkers would treat the two as concurrent and allow the read to miss the write.
async fn wait_for_next_instant() -> MonotonicTime {
    SimRuntime::sleep(Duration::from_micros(1)).await;
    now()
}

async fn network_delay(world: &SimWorld) {
    let delay = Duration::from_micros(world.random(|rng| rng.random_range(50..1_000)));
    SimRuntime::sleep(delay).await;
}

fn random_request(rng: &mut SmallRng, number: u64) -> KvRequest {
    let key = Bytes::from(KEYS[rng.random_range(0..KEYS.len())]);
    let counter = Bytes::from(COUNTER);
    let put = KvOperation::Put { key: key.clone(), value: Bytes::from(format!("v{number}")), expires_in_ms: None };
    let delta = if rng.random_bool(0.5) { 1 } else { -1 };
    let operations = match rng.random_range(0..20) {
        0..5 => return KvRequest::Get(key),
        5..7 => return KvRequest::Get(counter),
        7..8 => return KvRequest::List,
        8..11 => vec![put],
        11..12 => vec![KvOperation::Delete { key }],
        12..14 => vec![KvOperation::Require { key, expect: KvPrecondition::Absent }, put],
        14..18 => vec![KvOperation::Add { key: counter, by: delta, floor: Some(-2) }],
        18..19 => vec![put, KvOperation::Add { key: counter, by: delta, floor: None }],
        _ => vec![
            KvOperation::Require { key: key.clone(), expect: KvPrecondition::Present },
            KvOperation::Delete { key },
        ],
    };
    KvRequest::Write(operations)
}

fn to_versioned(entry: VersionedKeyValue) -> (Bytes, VersionedValue) {
    let VersionedKeyValue { key, value, create_revision, mod_revision, version, .. } = entry;
    (key, VersionedValue { value, create_revision, mod_revision, version })
}
