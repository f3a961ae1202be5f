//! Simulated ledger clients. A few clients run concurrently against a small key set, each with one outstanding call,
//! and every call is recorded in a history.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::runtime::SimRuntime;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::ledger::{KvOperation, KvPrecondition, LedgerCommandResult, LedgerWriteCommand};
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::leader_redirect::KnownLeader;
use image_cloud_node::raft::forward_to_leader::ForwardingHost;
use image_cloud_node::raft::handle::RaftGroup;
use image_cloud_node::raft::types::log_position;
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

/// Timeout for an attempt of [`SimClients::write_and_read`], which may have to wait for slow disks and links.
const PATIENT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which that client tries the next node, without abandoning its earlier attempts.
const HEDGE_INTERVAL: Duration = Duration::from_millis(100);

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
            SimRuntime::sleep(Duration::from_micros(world.random(|rng| rng.random_range(0..250_000)))).await;
            let number = (client * CALLS_PER_CLIENT + round) as u64 + 1;
            let (start, request) = (now(), world.random(|rng| random_request(rng, number)));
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

    /// Reads a key that was just written, on the follower that has the least of the log. A follower usually lags for
    /// only milliseconds, so reads at random times hardly ever depend on its read barrier.
    async fn read_back(&self, client: usize, key: Bytes) {
        let Some(index) = self.choose_lagging_follower() else { return };
        let start = start_call().await;
        let request = KvRequest::Get(key);
        let attempt = SimRuntime::timeout(ATTEMPT_TIMEOUT, self.attempt(index, 0, &request)).await;
        if let Ok(Some(response)) = attempt {
            self.record(client, start, request, Some(response));
        }
    }

    /// Chooses among the followers that know a coordinator, and of whose logs the leader has confirmed the least.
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

    /// Retries a call, usually against a node in the leader state, until it gets a response or times out.
    async fn call_with_retries(&self, number: u64, request: &KvRequest) -> Option<KvResponse> {
        let (world, start) = (&self.cluster.world, now());
        for attempts in (1..).take_while(|_| now().since(start) <= CALL_TIMEOUT) {
            let id = if self.bug == InjectedClientBug::FreshIdOnRetry { number << 32 | attempts } else { number };
            let (slot, is_misdirected) = world.random(|rng| (rng.random_range(world.slots()), rng.random_bool(0.25)));
            let index = world.leader().map(|(leader, _)| leader).filter(|_| !is_misdirected).unwrap_or(slot);
            if let Ok(Some(response)) = SimRuntime::timeout(ATTEMPT_TIMEOUT, self.attempt(index, id, request)).await {
                return Some(response);
            }
            SimRuntime::sleep(Duration::from_micros(world.random(|rng| rng.random_range(5_000..30_000)))).await;
        }
        None
    }

    /// Completes a write and then a linearizable read, as a client that reaches only `nodes`. Never gives up.
    pub async fn write_and_read(self, nodes: Vec<usize>) {
        let number = self.cluster.world.random(|rng| rng.random_range(1 << 62..u64::MAX));
        let put = KvOperation::Put { key: "probe".into(), value: format!("v{number}").into(), expires_in_ms: None };
        for request in [KvRequest::Write(vec![put]), KvRequest::List] {
            let start = start_call().await;
            let mut attempts = FuturesUnordered::new();
            let mut targets = nodes.iter().cycle();
            let response = loop {
                let attempt = self.attempt(*targets.next().unwrap(), number, &request);
                attempts.push(SimRuntime::timeout(PATIENT_ATTEMPT_TIMEOUT, attempt));
                let first_response = async {
                    while let Some(result) = attempts.next().await {
                        let Ok(Some(response)) = result else { continue };
                        return response;
                    }
                    std::future::pending().await
                };
                if let Ok(response) = SimRuntime::timeout(HEDGE_INTERVAL, first_response).await {
                    break response;
                }
            };
            drop(attempts);
            self.record(CLIENT_COUNT, start, request, Some(response));
        }
    }

    fn record(&self, client: usize, start: MonotonicTime, request: KvRequest, response: Option<KvResponse>) {
        let end = if response.is_some() { now().0 } else { NEVER };
        self.calls.lock().unwrap().push(RecordedKvCall { client, start: start.0, end, request, response });
    }

    /// Makes one attempt against one node.
    async fn attempt(&self, index: usize, id: u64, request: &KvRequest) -> Option<KvResponse> {
        let (world, epoch) = (&self.cluster.world, self.cluster.world.epoch(index));
        network_delay(world).await;
        let is_serving = async || {
            world.wait_until_scheduled(index, epoch).await
                && self.cluster.inspect(index, |core| core.has_failed()) == Some(false)
        };
        is_serving().await.then_some(())?;
        let response = self.handle(index, id, request).await.filter(|_| world.epoch(index) == epoch)?;
        is_serving().await.then_some(())?;
        network_delay(world).await;
        Some(response)
    }

    /// Whether the election has deposed the leader to which the node would forward a request.
    fn follows_deposed_leader(&self, index: usize, group: &RaftGroup<SimRuntime>) -> bool {
        let view = group.view();
        let coordinator = self.cluster.inspect(index, |core| core.election.coordinator()).flatten();
        let known = KnownLeader { me: group.me().node, coordinator, term: view.term, leader: view.leader };
        group.ensure_leader().is_err() && known.raft_is_behind()
    }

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
                    _ => ledger.list(b"", None, usize::MAX).items,
                };
                let to_versioned = |entry: image_cloud_base::protocol::ledger::VersionedKeyValue| {
                    let (create_revision, mod_revision) = (entry.create_revision, entry.mod_revision);
                    (
                        entry.key,
                        VersionedValue { value: entry.value, create_revision, mod_revision, version: entry.version },
                    )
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
    let outcome = result.kv().map(<[_]>::to_vec).map_err(|rejection| rejection.why);
    KvResponse { commit: result.commit, revision: result.revision, payload: KvResponsePayload::from_write(outcome) }
}

/// Returns the start time of a call that follows another. The checkers treat calls that share an instant as concurrent,
/// which would allow a read to miss the write before it.
async fn start_call() -> MonotonicTime {
    SimRuntime::sleep(Duration::from_micros(1)).await;
    now()
}

async fn network_delay(world: &SimWorld) {
    SimRuntime::sleep(Duration::from_micros(world.random(|rng| rng.random_range(50..1_000)))).await;
}

fn random_request(rng: &mut SmallRng, number: u64) -> KvRequest {
    let key = Bytes::from(KEYS[rng.random_range(0..KEYS.len())]);
    let counter = Bytes::from(COUNTER);
    let put = KvOperation::Put { key: key.clone(), value: Bytes::from(format!("v{number}")), expires_in_ms: None };
    let delta = if rng.random_bool(0.5) { 1 } else { -1 };
    KvRequest::Write(match rng.random_range(0..20) {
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
    })
}
