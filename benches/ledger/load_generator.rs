//! A closed-loop load generator and its measurements.

use std::time::Duration;
use std::{fmt, io};

use futures::future::join_all;
use image_cloud_base::identity::{self, HpkeBinding, UserPrivateKeys};
use image_cloud_base::time::now;
use image_cloud_protocol::id::{ClusterId, ImageId};
use image_cloud_protocol::rights::{ImageRightsAction, MAX_VIEWS};
use testkit::users::{TestUser, read_header, rights_request, unique_request_id};
use testkit::{TestCluster, test_png, wait_for};

use crate::clusters::{BenchmarkedCluster, client_cpu_seconds};
use crate::http_client;
use crate::kv_client::{self, KvBenchClient};
use crate::support::quantile;

/// Default value size.
pub const VALUE_BYTES: usize = 256;

/// Size of the key space for random reads and writes.
const KEY_COUNT: u64 = 10_000;

/// Initial value of the hot counter, high enough that it never reaches its floor during a measurement.
const INITIAL_COUNTER: i64 = 1_000_000_000;

/// Initial counter value for the floor check, on top of one per client.
const FLOOR_TEST_EXTRA: i64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KvBenchOperation {
    /// A durable write to a random key, with a value of this many bytes.
    Put(usize),
    /// A linearizable read of a random key.
    Read,
    /// A possibly stale read of a random key, served by a single node.
    StaleRead,
    /// Linearizable reads and writes in a 9:1 ratio.
    Mixed,
    /// Increments a counter shared by all clients.
    Add,
    /// Decrements a counter shared by all clients, with a floor of zero.
    Decrement,
    /// A view of one hot image. Our cluster verifies the signature, spends the view and seals the image key to the
    /// recipient. The other systems have no equivalent and decrement a counter instead.
    View,
}

/// Results of one scenario on one system in one round.
#[derive(Clone, Debug, Default)]
pub struct KvBenchMeasurement {
    pub throughput: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub operations: u64,
    /// Attempts per completed operation. Exceeds 1 under compare-and-swap contention.
    pub attempts: f64,
    pub server_cpu: f64,
    pub client_cpu: f64,
    pub memory_mib: f64,
}

impl KvBenchMeasurement {
    pub fn cpu_per_10k(&self) -> f64 {
        self.server_cpu / self.operations.max(1) as f64 * 10_000.0
    }

    /// Returns the client's share of total CPU time.
    pub fn client_cpu_share(&self) -> f64 {
        self.client_cpu / (self.client_cpu + self.server_cpu)
    }
}

impl fmt::Display for KvBenchMeasurement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {:.2} attempts, {:.3} CPU s per 10k, client CPU share {:.0}%, \
             {:.0} MiB",
            self.throughput,
            self.p50_ms,
            self.p99_ms,
            self.attempts,
            self.cpu_per_10k(),
            100.0 * self.client_cpu_share(),
            self.memory_mib
        )
    }
}

/// A set of connected clients that all run one operation.
pub struct KvLoadGenerator {
    pub operation: KvBenchOperation,
    sessions: Vec<KvBenchClient>,
    /// Number of acknowledged decrements.
    decrements: i64,
}

/// One client's measurements.
#[derive(Default)]
struct BenchClientStats {
    latencies_ms: Vec<f64>,
    attempts: u64,
}

impl KvLoadGenerator {
    pub async fn connect(
        servers: &BenchmarkedCluster,
        operation: KvBenchOperation,
        clients: usize,
        clients_per_connection: usize,
    ) -> KvLoadGenerator {
        let sessions = match (operation, servers) {
            (KvBenchOperation::View, BenchmarkedCluster::Ours { cluster, .. }) => {
                connect_viewers(cluster, &servers.leader_address(), clients).await
            }
            _ => kv_client::connect(servers, clients, clients_per_connection).await.unwrap(),
        };
        let mut load = KvLoadGenerator { operation, sessions, decrements: 0 };
        match operation {
            KvBenchOperation::Put(_) => {}
            KvBenchOperation::View if matches!(servers, BenchmarkedCluster::Ours { .. }) => {}
            KvBenchOperation::View | KvBenchOperation::Decrement | KvBenchOperation::Add => {
                load.sessions[0].set_counter(INITIAL_COUNTER).await.unwrap();
            }
            KvBenchOperation::Read | KvBenchOperation::StaleRead | KvBenchOperation::Mixed => load.preload().await,
        }
        load
    }

    /// Writes every key once.
    async fn preload(&mut self) {
        let keys_per_client = KEY_COUNT.div_ceil(self.sessions.len() as u64);
        self.for_each_session(move |index, mut session| async move {
            for key in (index * keys_per_client..(index + 1) * keys_per_client).filter(|key| *key < KEY_COUNT) {
                session.put(&key_name(key), &[b'v'; VALUE_BYTES]).await?;
            }
            Ok((session, ()))
        })
        .await;
    }

    /// Runs all clients in a closed loop for the given duration.
    pub async fn run(&mut self, duration: Duration) -> KvBenchMeasurement {
        let operation = self.operation;
        let start = now();
        let deadline = start + duration;
        let stats = self
            .for_each_session(move |index, mut session| async move {
                let mut rng_state = (index + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ start.0;
                let mut stats = BenchClientStats::default();
                loop {
                    let call_start = now();
                    if call_start >= deadline {
                        return Ok((session, stats));
                    }
                    rng_state ^= rng_state << 13;
                    rng_state ^= rng_state >> 7;
                    rng_state ^= rng_state << 17;
                    let key = key_name(rng_state % KEY_COUNT);
                    stats.attempts += match operation {
                        KvBenchOperation::Put(bytes) => session.put(&key, &vec![b'v'; bytes]).await.map(|()| 1)?,
                        KvBenchOperation::Mixed if rng_state >> 32 & 0xffff < 0x10000 / 10 => {
                            session.put(&key, &[b'v'; VALUE_BYTES]).await.map(|()| 1)?
                        }
                        KvBenchOperation::Read | KvBenchOperation::StaleRead | KvBenchOperation::Mixed => {
                            let length = session.read(&key, operation == KvBenchOperation::StaleRead).await?;
                            assert_eq!(length, VALUE_BYTES, "{key}");
                            1
                        }
                        KvBenchOperation::Add => session.add().await?,
                        KvBenchOperation::View => session.view().await?,
                        KvBenchOperation::Decrement => {
                            let (decremented, attempts) = session.decrement().await?;
                            assert!(decremented, "the counter reached its floor");
                            attempts
                        }
                    };
                    stats.latencies_ms.push(now().since(call_start).as_secs_f64() * 1000.0);
                }
            })
            .await;
        let seconds = now().since(start).as_secs_f64();
        let attempts: u64 = stats.iter().map(|stats| stats.attempts).sum();
        let latencies: Vec<f64> = stats.into_iter().flat_map(|stats| stats.latencies_ms).collect();
        let operations = latencies.len() as u64;
        if operation == KvBenchOperation::Decrement {
            self.decrements += operations as i64;
        }
        KvBenchMeasurement {
            throughput: operations as f64 / seconds,
            p50_ms: quantile(&latencies, 0.5),
            p99_ms: quantile(&latencies, 0.99),
            operations,
            attempts: attempts as f64 / operations as f64,
            ..KvBenchMeasurement::default()
        }
    }

    /// Verifies that each acknowledged decrement subtracted exactly one. Then drains a small counter concurrently: the
    /// number of successful decrements must equal its initial value, and it must stop at zero.
    pub async fn check_floor(&mut self, servers: &BenchmarkedCluster) {
        self.wait_for_counter(INITIAL_COUNTER - self.decrements).await;
        let initial = self.sessions.len() as i64 + FLOOR_TEST_EXTRA;
        self.sessions[0].set_counter(initial).await.unwrap();
        let successes = self
            .for_each_session(move |_, mut session| async move {
                let mut successes = 0;
                while session.decrement().await?.0 {
                    successes += 1;
                }
                Ok((session, successes))
            })
            .await;
        assert_eq!(
            successes.iter().sum::<i64>(),
            initial,
            "{}: successful decrements do not match the initial counter value",
            servers.leader_address()
        );
        self.wait_for_counter(0).await;
    }

    /// Waits for the counter to reach the expected value, because JetStream reads can be briefly stale.
    async fn wait_for_counter(&mut self, expected: i64) {
        let session = &mut self.sessions[0];
        wait_for(&format!("the counter is {expected}"), async || {
            (session.read_counter().await.unwrap() == expected).then_some(())
        })
        .await;
    }

    /// Runs `work` concurrently on every session.
    async fn for_each_session<T, F>(&mut self, work: impl Fn(u64, KvBenchClient) -> F) -> Vec<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<(KvBenchClient, T)>> + 'static,
    {
        let local = tokio::task::LocalSet::new();
        let sessions = std::mem::take(&mut self.sessions);
        let tasks: Vec<_> = sessions
            .into_iter()
            .enumerate()
            .map(|(index, session)| local.spawn_local(work(index as u64, session)))
            .collect();
        let mut results = Vec::new();
        local
            .run_until(async {
                for task in tasks {
                    let (session, result) = task.await.unwrap().unwrap();
                    self.sessions.push(session);
                    results.push(result);
                }
            })
            .await;
        results
    }
}

/// Seals one image and opens `clients` sessions for a single recipient with the maximum view quota.
async fn connect_viewers(cluster: &TestCluster, address: &str, clients: usize) -> Vec<KvBenchClient> {
    let alice = TestUser::register(cluster, "alice", 1).await;
    let bob = TestUser::register(cluster, "bob", 2).await;
    let url = cluster.url(cluster.running()[0]);
    let sealed = alice.seal(&url, &test_png(1), &format!("&to=bob%3D{MAX_VIEWS}")).await.unwrap();
    let body = serde_json::to_vec(&rights_request(&read_header(&sealed), ImageRightsAction::View)).unwrap();
    let connect_viewer = async |_| {
        let connection = http_client::Http1Connection::open(address).await.unwrap();
        KvBenchClient::Viewer { connection, user: Box::new(bob.clone()), body: body.clone() }
    };
    join_all((0..clients).map(connect_viewer)).await
}

/// Measures the CPU seconds of public-key cryptography in 10,000 views. Each view verifies one signature and seals one
/// key.
pub fn view_crypto_cpu() -> f64 {
    const ITERATIONS: u32 = 2_000;
    let secret = UserPrivateKeys::from_bytes(&[1; 64]);
    let (keys, message) = (secret.public(), [7; 300]);
    let signature = secret.sign(&message);
    let (cluster, image, user, id) = (ClusterId([1; 32]), ImageId([2; 32]), keys.user(), unique_request_id());
    let purpose = HpkeBinding::Release { cluster, image, user, id };
    let before = client_cpu_seconds();
    for _ in 0..ITERATIONS {
        assert!(identity::verify(&keys.signing, &message, &signature));
        assert!(identity::seal(&[3; 64], &keys.agreement, &purpose).is_some());
    }
    (client_cpu_seconds() - before) / f64::from(ITERATIONS) * 10_000.0
}

fn key_name(key: u64) -> String {
    format!("k{key}")
}
