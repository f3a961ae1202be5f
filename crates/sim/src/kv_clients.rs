//! Simulated ledger clients. A few clients run concurrently against a small key set, each with one outstanding call,
//! and every call is recorded in a history.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::ledger::{KvOperation, KvPrecondition, LedgerTime, LedgerWriteCommand};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_node::raft::RaftCommand;
use image_cloud_node::raft::types::{RaftCommandOutcome, log_position};
use openraft::AsyncRuntime;
use openraft_rt_sim::{SimInstant, SimRuntime};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::raft_cluster::{SLOTS, SimWorld};
use crate::history::{KvRequest, KvResponse, KvResponsePayload, NEVER, RecordedKvCall, VersionedValue};

pub const CLIENT_COUNT: usize = 4;
const CALLS_PER_CLIENT: usize = 14;

/// How long a client retries a call before giving up with an unknown outcome.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Timeout for one attempt against one node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);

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
#[derive(Clone, Default)]
pub struct SimClients {
    calls: Arc<Mutex<Vec<RecordedKvCall>>>,
    finished: Arc<Mutex<usize>>,
}

impl SimClients {
    pub fn start(world: &SimWorld, bug: InjectedClientBug) -> SimClients {
        let clients = SimClients::default();
        for client in 0..CLIENT_COUNT {
            SimRuntime::spawn(clients.clone().run_client(world.clone(), client, bug));
        }
        clients
    }

    pub fn is_finished(&self) -> bool {
        *self.finished.lock().unwrap() == CLIENT_COUNT
    }

    pub fn history(&self) -> Vec<RecordedKvCall> {
        self.calls.lock().unwrap().clone()
    }

    async fn run_client(self, world: SimWorld, client: usize, bug: InjectedClientBug) {
        for round in 0..CALLS_PER_CLIENT {
            SimRuntime::sleep(Duration::from_micros(world.random(|rng| rng.random_range(0..250_000)))).await;
            let number = (client * CALLS_PER_CLIENT + round) as u64 + 1;
            let request = world.random(|rng| random_request(rng, number));
            self.call_with_retries(&world, client, number, request, bug).await;
        }
        *self.finished.lock().unwrap() += 1;
    }

    /// Retries a call until it gets a response or times out, then records it. Returns `true` if it got a response.
    pub async fn call_with_retries(
        &self,
        world: &SimWorld,
        client: usize,
        number: u64,
        request: KvRequest,
        bug: InjectedClientBug,
    ) -> bool {
        let start = virtual_micros();
        let mut attempts = 0;
        let response = loop {
            attempts += 1;
            let id = if bug == InjectedClientBug::FreshIdOnRetry { number << 32 | attempts } else { number };
            if let Ok(Some(response)) = SimRuntime::timeout(ATTEMPT_TIMEOUT, attempt(world, id, &request, bug)).await {
                break Some(response);
            }
            if virtual_micros() - start > CALL_TIMEOUT.as_micros() as u64 {
                break None;
            }
            SimRuntime::sleep(Duration::from_micros(world.random(|rng| rng.random_range(5_000..30_000)))).await;
        };
        let end = if response.is_some() { virtual_micros() } else { NEVER };
        let has_response = response.is_some();
        self.calls.lock().unwrap().push(RecordedKvCall { client, start, end, request, response });
        has_response
    }
}

/// Makes one attempt against one node, usually a node in the leader state.
async fn attempt(world: &SimWorld, id: u64, request: &KvRequest, bug: InjectedClientBug) -> Option<KvResponse> {
    let (random_slot, is_misdirected, is_duplicated) =
        world.random(|rng| (rng.random_range(0..SLOTS), rng.random_bool(0.25), rng.random_bool(0.1)));
    let index = world.leader().map(|(leader, _)| leader).filter(|_| !is_misdirected).unwrap_or(random_slot);
    let (group, epoch) = world.running_group(index)?;
    network_delay(world).await;
    let response = match request {
        KvRequest::Write(operations) => {
            let id = RequestId(u128::from(id).to_be_bytes());
            let write = LedgerWriteCommand::kv(id, operations.clone());
            // A client that retries early can send a duplicate, so one entry may contain the same request twice.
            let writes = vec![write; if is_duplicated { 2 } else { 1 }].into();
            let timestamp = LedgerTime(virtual_micros() / 1000);
            let applied = group
                .propose(RaftCommand::Ledger { stamp: timestamp, date: UnixMillis(timestamp.0), writes })
                .await
                .ok()?;
            let RaftCommandOutcome::Answered(responses) = applied.outcome else { return None };
            let response = responses.into_iter().last()?;
            let payload =
                KvResponsePayload::from_write(response.kv().map(<[_]>::to_vec).map_err(|rejection| rejection.why));
            KvResponse { commit: response.commit, revision: response.revision, payload }
        }
        KvRequest::Get(_) | KvRequest::List => {
            if bug != InjectedClientBug::StaleReads {
                group.read_barrier().await.ok()?;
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
    };
    // The response is lost if the node was killed in the meantime.
    let is_alive = world.running_group(index).is_some_and(|(_, current_epoch)| current_epoch == epoch);
    network_delay(world).await;
    is_alive.then_some(response)
}

async fn network_delay(world: &SimWorld) {
    SimRuntime::sleep(Duration::from_micros(world.random(|rng| rng.random_range(50..1_000)))).await;
}

fn virtual_micros() -> u64 {
    SimInstant::try_now().map_or(0, |now| now.elapsed_since_start().as_micros() as u64)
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
