//! A client session with a system's leader, exposing the same operations for every system.

use std::io;

use bytes::Bytes;
use image_cloud_protocol::sharing_api::route;
use testkit::users::{TestUser, unique_request_id};

use crate::clusters::BenchmarkedCluster;
use crate::etcd_client::{self, EtcdVersionedValue};
use crate::{http_client, nats_client};

const COUNTER: &str = "counter";

/// Default number of clients per connection. Both higher and lower values slow down etcd and JetStream.
pub const CLIENTS_PER_CONNECTION: usize = 16;

pub enum KvBenchClient {
    Ours(http_client::BatchingKvChannel),
    /// A session that views an image. Its requests are signed and never batched.
    Viewer {
        connection: http_client::Http1Connection,
        user: Box<TestUser>,
        body: Vec<u8>,
    },
    /// A session with an external system, with this client's cached counter value.
    External {
        store: EtcdOrNatsClient,
        counter: Option<EtcdVersionedValue>,
    },
}

/// An external key-value store with per-key revisions.
#[derive(Clone)]
pub enum EtcdOrNatsClient {
    Etcd(etcd_client::GrpcChannel),
    JetStream(nats_client::NatsConnection),
}

/// Connects `clients` sessions to the leader, with at most `clients_per_connection` per connection.
pub async fn connect(
    servers: &BenchmarkedCluster,
    clients: usize,
    clients_per_connection: usize,
) -> io::Result<Vec<KvBenchClient>> {
    let address = servers.leader_address();
    let connections = clients.div_ceil(clients_per_connection);
    let mut sessions = Vec::new();
    for connection in 0..connections {
        let assigned_clients = (connection..clients).step_by(connections);
        let store = match servers {
            BenchmarkedCluster::Ours { .. } => {
                // The timestamp keeps request IDs distinct from those of earlier scenarios.
                let id = image_cloud_base::time::unix_millis() << 16 | connection as u64;
                let channel = http_client::BatchingKvChannel::open(&address, id).await?;
                sessions.extend(assigned_clients.map(|_| KvBenchClient::Ours(channel.clone())));
                continue;
            }
            BenchmarkedCluster::Etcd(_) => EtcdOrNatsClient::Etcd(etcd_client::GrpcChannel::open(&address).await?),
            BenchmarkedCluster::JetStream(_) => {
                EtcdOrNatsClient::JetStream(nats_client::NatsConnection::open(&address).await?)
            }
        };
        sessions.extend(assigned_clients.map(|_| KvBenchClient::External { store: store.clone(), counter: None }));
    }
    Ok(sessions)
}

impl KvBenchClient {
    pub async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        match self {
            KvBenchClient::Ours(channel) => channel.put(key, value).await,
            KvBenchClient::External { store: EtcdOrNatsClient::Etcd(channel), .. } => channel.put(key, value).await,
            KvBenchClient::External { store: EtcdOrNatsClient::JetStream(channel), .. } => {
                channel.put(key, value).await
            }
            KvBenchClient::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    /// Reads a key and returns the length of its value. If `allow_stale` is set, a single node serves the read.
    pub async fn read(&mut self, key: &str, allow_stale: bool) -> io::Result<usize> {
        Ok(self.get(key, allow_stale).await?.len())
    }

    async fn get(&mut self, key: &str, allow_stale: bool) -> io::Result<Bytes> {
        match self {
            KvBenchClient::Ours(channel) => {
                let stored = channel.get(key, allow_stale).await?;
                Ok(stored.and_then(|item| item.value).unwrap_or_default().into())
            }
            KvBenchClient::External { store, .. } => Ok(store.get(key, allow_stale).await?.value),
            KvBenchClient::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    pub async fn set_counter(&mut self, value: i64) -> io::Result<()> {
        self.put(COUNTER, value.to_string().as_bytes()).await
    }

    pub async fn read_counter(&mut self) -> io::Result<i64> {
        parse_counter(&self.get(COUNTER, false).await?)
    }

    /// Increments a counter with no floor and returns the number of attempts.
    pub async fn add(&mut self) -> io::Result<u64> {
        match self {
            KvBenchClient::Ours(channel) => channel.add(COUNTER, 1, None).await.map(|_| 1),
            KvBenchClient::External { store: EtcdOrNatsClient::JetStream(channel), .. } => {
                channel.add().await.map(|()| 1)
            }
            KvBenchClient::External { store, counter } => Ok(store.add_with_cas(counter, 1).await?.1),
            KvBenchClient::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    /// Decrements the counter unless it is zero. Returns whether it was decremented, and the number of attempts.
    pub async fn decrement(&mut self) -> io::Result<(bool, u64)> {
        match self {
            KvBenchClient::Ours(channel) => Ok((channel.add(COUNTER, -1, Some(0)).await?, 1)),
            KvBenchClient::External { store, counter } => store.add_with_cas(counter, -1).await,
            KvBenchClient::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    /// Views the image, or decrements the counter on systems without views. Returns the number of attempts.
    pub async fn view(&mut self) -> io::Result<u64> {
        let KvBenchClient::Viewer { connection, user, body } = self else {
            let (decremented, attempts) = self.decrement().await?;
            assert!(decremented, "the counter reached its floor");
            return Ok(attempts);
        };
        let request = user.sign_request("POST", route::RIGHTS, body.clone(), unique_request_id());
        http_client::check_status(&connection.send_signed(&request).await?).map(|()| 1)
    }
}

impl EtcdOrNatsClient {
    async fn get(&mut self, key: &str, allow_stale: bool) -> io::Result<EtcdVersionedValue> {
        match self {
            EtcdOrNatsClient::Etcd(channel) => channel.get(key, allow_stale).await,
            // JetStream only supports single-node reads, which may be stale.
            EtcdOrNatsClient::JetStream(channel) => channel.get(key).await,
        }
    }

    /// Adds to the counter with a compare-and-swap loop, unless the result would be negative. Returns whether it was
    /// updated, and the number of attempts.
    async fn add_with_cas(&mut self, counter: &mut Option<EtcdVersionedValue>, delta: i64) -> io::Result<(bool, u64)> {
        for attempts in 1.. {
            let cached = match counter.take() {
                Some(cached) => cached,
                None => self.get(COUNTER, false).await?,
            };
            let current = parse_counter(&cached.value)?;
            let is_allowed = current + delta >= 0;
            // Even a new read from JetStream may be stale, so only a swap can confirm that the counter is at its floor.
            let next = if is_allowed { current + delta } else { current };
            let next = Bytes::from(next.to_string());
            let swapped = match self {
                EtcdOrNatsClient::Etcd(channel) => {
                    channel.compare_and_swap(COUNTER, cached.mod_revision, &next).await?
                }
                EtcdOrNatsClient::JetStream(channel) => {
                    channel.compare_and_swap(COUNTER, cached.mod_revision, &next).await?.ok_or(None)
                }
            };
            match swapped {
                Ok(mod_revision) => {
                    *counter = Some(EtcdVersionedValue { value: next, mod_revision });
                    return Ok((is_allowed, attempts));
                }
                Err(current) => *counter = current,
            }
        }
        Err(io::Error::other("retries exhausted"))
    }
}

fn unsupported_for_viewer() -> io::Error {
    io::Error::other("a viewer session only supports views")
}

fn parse_counter(value: &[u8]) -> io::Result<i64> {
    std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| io::Error::other("the counter is not a number"))
}
