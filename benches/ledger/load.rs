//! A closed-loop load generator and its measurements.

use std::time::Duration;
use std::{fmt, io};

use futures::future::join_all;
use image_cloud_base::id::{ClusterId, ImageId};
use image_cloud_base::identity::{self, SealedFor, UserSecret};
use image_cloud_base::protocol::rights::{ImageAction, MOST_VIEWS};
use image_cloud_base::time::now;
use testkit::users::{Person, fresh_id, header_of, rights_request};
use testkit::{TestCluster, picture, wait_for};

use crate::http1;
use crate::servers::{Servers, own_cpu_seconds};
use crate::session::{self, Session};
use crate::support::quantile;

/// Default value size.
pub const VALUE_BYTES: usize = 256;

/// Size of the key space for random reads and writes.
const KEYS: u64 = 10_000;

/// Initial value of the hot counter, high enough that it never reaches its floor during a measurement.
const PLENTY: i64 = 1_000_000_000;

/// Initial counter value for the floor check, on top of one per client.
const FEW: i64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A durable write to a random key, with a value of this many bytes.
    Put(usize),
    /// A linearizable read of a random key.
    Read,
    /// A possibly stale read of a random key, served by a single node.
    OldRead,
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
pub struct Figures {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub operations: u64,
    /// Attempts per completed operation. Exceeds 1 under compare-and-swap contention.
    pub tries: f64,
    pub server_cpu: f64,
    pub client_cpu: f64,
    pub memory_mib: f64,
}

impl Figures {
    pub fn cpu_per_10k(&self) -> f64 {
        self.server_cpu / self.operations.max(1) as f64 * 10_000.0
    }

    /// Returns the client's share of total CPU time.
    pub fn client_share(&self) -> f64 {
        self.client_cpu / (self.client_cpu + self.server_cpu)
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {:.2} tries, {:.3} CPU s per 10k, client's share {:.0} %, {:.0} MiB",
            self.per_second,
            self.p50_ms,
            self.p99_ms,
            self.tries,
            self.cpu_per_10k(),
            100.0 * self.client_share(),
            self.memory_mib
        )
    }
}

/// A set of connected clients that all run one operation.
pub struct Load {
    pub operation: Operation,
    sessions: Vec<Session>,
    /// Number of acknowledged decrements.
    decrements: i64,
}

/// One client's measurements.
#[derive(Default)]
struct Seen {
    latencies_ms: Vec<f64>,
    tries: u64,
}

impl Load {
    pub async fn connect(servers: &Servers, operation: Operation, clients: usize, on_one: usize) -> Load {
        let sessions = match (operation, servers) {
            (Operation::View, Servers::Ours { cluster, .. }) => readers(cluster, &servers.leader(), clients).await,
            _ => session::connect(servers, clients, on_one).await.unwrap(),
        };
        let mut load = Load { operation, sessions, decrements: 0 };
        match operation {
            Operation::Put(_) => {}
            Operation::View if matches!(servers, Servers::Ours { .. }) => {}
            Operation::View | Operation::Decrement | Operation::Add => load.sessions[0].set(PLENTY).await.unwrap(),
            Operation::Read | Operation::OldRead | Operation::Mixed => load.fill().await,
        }
        load
    }

    /// Writes every key once.
    async fn fill(&mut self) {
        let share = KEYS.div_ceil(self.sessions.len() as u64);
        self.each(move |number, mut session| async move {
            for key in (number * share..(number + 1) * share).filter(|key| *key < KEYS) {
                session.put(&name(key), &[b'v'; VALUE_BYTES]).await?;
            }
            Ok((session, ()))
        })
        .await;
    }

    /// Runs all clients in a closed loop for the given duration.
    pub async fn run(&mut self, time: Duration) -> Figures {
        let operation = self.operation;
        let start = now();
        let end = start + time;
        let seen = self
            .each(move |number, mut session| async move {
                let mut random = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ start.0;
                let mut seen = Seen::default();
                loop {
                    let begun = now();
                    if begun >= end {
                        return Ok((session, seen));
                    }
                    random ^= random << 13;
                    random ^= random >> 7;
                    random ^= random << 17;
                    let key = name(random % KEYS);
                    seen.tries += match operation {
                        Operation::Put(bytes) => session.put(&key, &vec![b'v'; bytes]).await.map(|()| 1)?,
                        Operation::Mixed if random >> 32 & 0xffff < 0x10000 / 10 => {
                            session.put(&key, &[b'v'; VALUE_BYTES]).await.map(|()| 1)?
                        }
                        Operation::Read | Operation::OldRead | Operation::Mixed => {
                            let length = session.read(&key, operation == Operation::OldRead).await?;
                            assert_eq!(length, VALUE_BYTES, "{key}");
                            1
                        }
                        Operation::Add => session.add().await?,
                        Operation::View => session.view().await?,
                        Operation::Decrement => {
                            let (done, tries) = session.decrement().await?;
                            assert!(done, "the counter was at its floor");
                            tries
                        }
                    };
                    seen.latencies_ms.push(now().since(begun).as_secs_f64() * 1000.0);
                }
            })
            .await;
        let seconds = now().since(start).as_secs_f64();
        let tries: u64 = seen.iter().map(|seen| seen.tries).sum();
        let latencies: Vec<f64> = seen.into_iter().flat_map(|seen| seen.latencies_ms).collect();
        let operations = latencies.len() as u64;
        if operation == Operation::Decrement {
            self.decrements += operations as i64;
        }
        Figures {
            per_second: operations as f64 / seconds,
            p50_ms: quantile(&latencies, 0.5),
            p99_ms: quantile(&latencies, 0.99),
            operations,
            tries: tries as f64 / operations as f64,
            ..Figures::default()
        }
    }

    /// Verifies that each acknowledged decrement subtracted exactly one. Then drains a small counter concurrently: the
    /// number of successful decrements must equal its initial value, and it must stop at zero.
    pub async fn check_floor(&mut self, servers: &Servers) {
        self.counter_is(PLENTY - self.decrements).await;
        let few = self.sessions.len() as i64 + FEW;
        self.sessions[0].set(few).await.unwrap();
        let taken = self
            .each(move |_, mut session| async move {
                let mut taken = 0;
                while session.decrement().await?.0 {
                    taken += 1;
                }
                Ok((session, taken))
            })
            .await;
        assert_eq!(taken.iter().sum::<i64>(), few, "{}: more was given than there was, or less", servers.leader());
        self.counter_is(0).await;
    }

    /// Waits for the counter to reach the expected value, because JetStream reads can be briefly stale.
    async fn counter_is(&mut self, due: i64) {
        let session = &mut self.sessions[0];
        wait_for(&format!("the counter is {due}"), async || (session.value().await.unwrap() == due).then_some(()))
            .await;
    }

    /// Runs `work` concurrently on every session.
    async fn each<T, F>(&mut self, work: impl Fn(u64, Session) -> F) -> Vec<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<(Session, T)>> + 'static,
    {
        let local = tokio::task::LocalSet::new();
        let sessions = std::mem::take(&mut self.sessions);
        let tasks: Vec<_> = sessions
            .into_iter()
            .enumerate()
            .map(|(number, session)| local.spawn_local(work(number as u64, session)))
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
async fn readers(cluster: &TestCluster, address: &str, clients: usize) -> Vec<Session> {
    let alice = Person::register(cluster, "alice", 1).await;
    let bob = Person::register(cluster, "bob", 2).await;
    let url = cluster.url(cluster.running()[0]);
    let sealed = alice.seal(&url, &picture(1), &format!("&to=bob%3D{MOST_VIEWS}")).await.unwrap();
    let body = serde_json::to_vec(&rights_request(&header_of(&sealed), ImageAction::View)).unwrap();
    let reader = async |_| {
        let connection = http1::Connection::open(address).await.unwrap();
        Session::Reader { connection, reader: Box::new(bob.clone()), body: body.clone() }
    };
    join_all((0..clients).map(reader)).await
}

/// Measures the CPU seconds of public-key cryptography in 10,000 views. Each view verifies one signature and seals one
/// key.
pub fn bare_view_cpu() -> f64 {
    const TIMES: u32 = 2_000;
    let secret = UserSecret::from_bytes(&[1; 64]);
    let (keys, message) = (secret.public(), [7; 300]);
    let signature = secret.sign(&message);
    let (cluster, image, user, id) = (ClusterId([1; 32]), ImageId([2; 32]), keys.user(), fresh_id());
    let purpose = SealedFor::Release { cluster, image, user, id };
    let before = own_cpu_seconds();
    for _ in 0..TIMES {
        assert!(keys.signing.has_signed(&message, &signature));
        assert!(identity::seal(&[3; 64], &keys.agreement, &purpose).is_some());
    }
    (own_cpu_seconds() - before) / f64::from(TIMES) * 10_000.0
}

fn name(key: u64) -> String {
    format!("k{key}")
}
