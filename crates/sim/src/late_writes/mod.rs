//! Writes that are under way when a node or a client pauses for minutes or days.
//!
//! The ledger recognizes a retry by its request ID, but may forget old IDs. A *late write* is a copy of a request that
//! waited through a pause, and so could be applied a second time.
//!
//! The property: each write is applied at most once, and exactly once if it was acknowledged. Every write increments a
//! key of its own, whose version thus counts the applications. `random_faults/long_pause.rs` runs the pause.
//!
//! Only the code that sends and forwards a write uses a paused process's own clocks. Raft and the election keep using
//! the simulator's clock.

mod nodes;
mod process;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_client::api::client_core::RetryWindow;
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::ledger::KvOperation;
use openraft::AsyncRuntime;
use rand::RngExt;

use self::nodes::{SimNodes, Write};
pub use self::process::PauseKind;
use self::process::SimProcess;
use crate::history::KvResponse;
use crate::raft_cluster::SimWorld;
use crate::runtime::SimRuntime;

const WRITE_COUNT: u64 = 12;

/// The first request ID, chosen so that no ID collides with those of the other simulated clients.
const FIRST_ID: u64 = 1 << 20;

/// The writes start at random times within this window. The pause starts halfway through the window.
pub(crate) const START_WINDOW: Duration = Duration::from_millis(400);

/// The time after which a call also tries the next node, as in the real client.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// Long enough for an election and a few lost responses.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Which of the three rules against late writes are in effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LateWriteRules {
    /// The ledger recognizes a write that it applied long ago. `false` models a cluster before version 13, or one so
    /// busy that it has evicted the write.
    pub ledger_remembers: bool,
    /// Nodes reject requests that may have waited through a pause.
    pub nodes_check_pauses: bool,
    /// Clients stop retrying a write once its [`RetryWindow`] closes. `false` models released clients and curl.
    pub clients_limit_retries: bool,
}

#[derive(Clone)]
pub(crate) struct LateWrites {
    nodes: Arc<SimNodes>,
    client: SimProcess,
    limits_retries: bool,
    finished: Arc<Mutex<Vec<FinishedWrite>>>,
}

#[derive(Clone, Copy)]
pub(crate) enum ProcessId {
    Client,
    Node(usize),
}

#[derive(Clone, Copy)]
struct FinishedWrite {
    id: u64,
    is_acknowledged: bool,
}

impl LateWrites {
    /// Starts the writes. Each tries `targets` in order.
    pub fn start(world: &SimWorld, rules: LateWriteRules, targets: &[usize]) -> LateWrites {
        let writes = LateWrites {
            nodes: SimNodes::start(world.clone(), rules.nodes_check_pauses),
            client: SimProcess::default(),
            limits_retries: rules.clients_limit_retries,
            finished: Arc::default(),
        };
        for id in FIRST_ID..FIRST_ID + WRITE_COUNT {
            let delay = world.random(|rng| rng.random_range(Duration::ZERO..START_WINDOW));
            let writes = writes.clone();
            let targets = targets.to_vec();
            SimRuntime::spawn(async move {
                SimRuntime::sleep(delay).await;
                writes.client.run(writes.write_as_user(id, &targets)).await;
            });
        }
        writes
    }

    pub fn pause(&self, id: ProcessId) {
        self.process(id).pause();
    }

    /// Ends the pause of a node or of the client. `skipped` is the part of the pause that was not simulated.
    pub fn resume(&self, id: ProcessId, kind: PauseKind, skipped: Duration) {
        self.process(id).resume(kind, skipped);
    }

    fn process(&self, id: ProcessId) -> &SimProcess {
        match id {
            ProcessId::Client => &self.client,
            ProcessId::Node(index) => &self.nodes.processes[index],
        }
    }

    pub fn are_finished(&self) -> bool {
        self.finished.lock().unwrap().len() as u64 == WRITE_COUNT
    }

    /// Checks the property against a ledger that has applied everything.
    pub fn check(&self, ledger: &Ledger) -> Result<(), String> {
        for FinishedWrite { id, is_acknowledged } in self.finished.lock().unwrap().iter().copied() {
            let count = ledger.get(&key(id)).map_or(0, |entry| entry.version);
            let is_duplicated = count > 1;
            let is_lost = is_acknowledged && count == 0;
            if is_duplicated || is_lost {
                return Err(format!("write {id} was applied {count} times"));
            }
        }
        Ok(())
    }

    /// Acts as a user who runs a write command, and repeats it with the same ID if the error message advises a retry.
    async fn write_as_user(&self, id: u64, targets: &[usize]) {
        let write = Write { id, operations: vec![KvOperation::Add { key: key(id), by: 1, floor: None }] };
        let mut window = RetryWindow::default();
        let mut response = self.call(&write, targets, &mut window).await;
        let is_retry_advised = if self.limits_retries { window.is_open(self.client.now_with_sleep()) } else { true };
        if response.is_none() && is_retry_advised {
            // The repeated command knows nothing of the earlier attempts, so it gets a new window.
            response = self.call(&write, targets, &mut RetryWindow::default()).await;
        }
        self.finished.lock().unwrap().push(FinishedWrite { id, is_acknowledged: response.is_some() });
    }

    /// Sends the write to one more target every [`HEDGE_DELAY`], until a response arrives, the call times out, or the
    /// `window` for safe retries closes.
    async fn call(&self, write: &Write, targets: &[usize], window: &mut RetryWindow) -> Option<KvResponse> {
        let hedging = async {
            let mut attempts = FuturesUnordered::new();
            for node in targets.iter().cycle() {
                let now = self.client.now_with_sleep();
                let attempt = window.start_attempt(now);
                if self.limits_retries && !window.may_send(now, attempt) {
                    break;
                }
                attempts.push(self.nodes.clone().send(*node, write.clone()));
                if let Some(response) = self.client.timeout(HEDGE_DELAY, first_response(&mut attempts)).await {
                    return Some(response);
                }
            }
            None
        };
        self.client.timeout(CALL_TIMEOUT, hedging).await.flatten()
    }
}

/// Returns the first response of any attempt. Never resolves if all attempts fail.
async fn first_response(attempts: &mut FuturesUnordered<impl Future<Output = Option<KvResponse>>>) -> KvResponse {
    while let Some(result) = attempts.next().await {
        if let Some(response) = result {
            return response;
        }
    }
    std::future::pending().await
}

fn key(id: u64) -> Bytes {
    format!("late-{id}").into()
}
