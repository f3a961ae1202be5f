//! A client session with a system's leader, exposing the same operations for every system.

use std::io;

use bytes::Bytes;
use image_cloud_base::protocol::sharing::route;
use testkit::users::{TestUser, unique_request_id};

use crate::grpc::{self, VersionedValue};
use crate::servers::Servers;
use crate::{http1, nats};

const COUNTER: &str = "counter";

/// Default number of clients per connection. Both higher and lower values slow down etcd and JetStream.
pub const CLIENTS_PER_CONNECTION: usize = 16;

pub enum Session {
    Ours(http1::Channel),
    /// A session that views an image. Its requests are signed and never batched.
    Viewer {
        connection: http1::Connection,
        user: Box<TestUser>,
        body: Vec<u8>,
    },
    /// A session with an external system, with this client's cached counter value.
    External {
        store: ExternalStore,
        counter: Option<VersionedValue>,
    },
}

/// An external key-value store with per-key revisions.
#[derive(Clone)]
pub enum ExternalStore {
    Etcd(grpc::Channel),
    JetStream(nats::Channel),
}

/// Connects `clients` sessions to the leader, with at most `clients_per_connection` per connection.
pub async fn connect(servers: &Servers, clients: usize, clients_per_connection: usize) -> io::Result<Vec<Session>> {
    let address = servers.leader_address();
    let connections = clients.div_ceil(clients_per_connection);
    let mut sessions = Vec::new();
    for connection in 0..connections {
        let assigned_clients = (connection..clients).step_by(connections);
        let store = match servers {
            Servers::Ours { .. } => {
                // The timestamp keeps request IDs distinct from those of earlier scenarios.
                let id = image_cloud_base::time::unix_millis() << 16 | connection as u64;
                let channel = http1::Channel::open(&address, id).await?;
                sessions.extend(assigned_clients.map(|_| Session::Ours(channel.clone())));
                continue;
            }
            Servers::Etcd(_) => ExternalStore::Etcd(grpc::Channel::open(&address).await?),
            Servers::JetStream(_) => ExternalStore::JetStream(nats::Channel::open(&address).await?),
        };
        sessions.extend(assigned_clients.map(|_| Session::External { store: store.clone(), counter: None }));
    }
    Ok(sessions)
}

impl Session {
    pub async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        match self {
            Session::Ours(channel) => channel.put(key, value).await,
            Session::External { store: ExternalStore::Etcd(channel), .. } => channel.put(key, value).await,
            Session::External { store: ExternalStore::JetStream(channel), .. } => channel.put(key, value).await,
            Session::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    /// Reads a key and returns the length of its value. If `allow_stale` is set, a single node serves the read.
    pub async fn read(&mut self, key: &str, allow_stale: bool) -> io::Result<usize> {
        Ok(self.get(key, allow_stale).await?.len())
    }

    async fn get(&mut self, key: &str, allow_stale: bool) -> io::Result<Bytes> {
        match self {
            Session::Ours(channel) => {
                let stored = channel.get(key, allow_stale).await?;
                Ok(stored.and_then(|item| item.value).unwrap_or_default().into())
            }
            Session::External { store, .. } => Ok(store.get(key, allow_stale).await?.value),
            Session::Viewer { .. } => Err(unsupported_for_viewer()),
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
            Session::Ours(channel) => channel.add(COUNTER, 1, None).await.map(|_| 1),
            Session::External { store: ExternalStore::JetStream(channel), .. } => channel.add().await.map(|()| 1),
            Session::External { store, counter } => Ok(store.add_with_cas(counter, 1).await?.1),
            Session::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    /// Decrements the counter unless it is zero. Returns whether it was decremented, and the number of attempts.
    pub async fn decrement(&mut self) -> io::Result<(bool, u64)> {
        match self {
            Session::Ours(channel) => Ok((channel.add(COUNTER, -1, Some(0)).await?, 1)),
            Session::External { store, counter } => store.add_with_cas(counter, -1).await,
            Session::Viewer { .. } => Err(unsupported_for_viewer()),
        }
    }

    /// Views the image, or decrements the counter on systems without views. Returns the number of attempts.
    pub async fn view(&mut self) -> io::Result<u64> {
        let Session::Viewer { connection, user, body } = self else {
            let (decremented, attempts) = self.decrement().await?;
            assert!(decremented, "the counter reached its floor");
            return Ok(attempts);
        };
        let request = user.sign_request("POST", route::RIGHTS, body.clone(), unique_request_id());
        http1::check_status(&connection.send_signed(&request).await?).map(|()| 1)
    }
}

impl ExternalStore {
    async fn get(&mut self, key: &str, allow_stale: bool) -> io::Result<VersionedValue> {
        match self {
            ExternalStore::Etcd(channel) => channel.get(key, allow_stale).await,
            // JetStream only supports single-node reads, which may be stale.
            ExternalStore::JetStream(channel) => channel.get(key).await,
        }
    }

    /// Adds to the counter with a compare-and-swap loop, unless the result would be negative. Returns whether it was
    /// updated, and the number of attempts.
    async fn add_with_cas(&mut self, counter: &mut Option<VersionedValue>, delta: i64) -> io::Result<(bool, u64)> {
        for attempts in 1.. {
            let (cached, is_fresh) = match counter.take() {
                Some(cached) => (cached, false),
                None => (self.get(COUNTER, false).await?, true),
            };
            let next = parse_counter(&cached.value)? + delta;
            if next < 0 {
                // The cached value may be stale, so only a fresh read can confirm that the counter is zero.
                if is_fresh {
                    return Ok((false, attempts));
                }
                continue;
            }
            let next = Bytes::from(next.to_string());
            let swapped = match self {
                ExternalStore::Etcd(channel) => channel.compare_and_swap(COUNTER, cached.mod_revision, &next).await?,
                ExternalStore::JetStream(channel) => {
                    channel.compare_and_swap(COUNTER, cached.mod_revision, &next).await?.ok_or(None)
                }
            };
            match swapped {
                Ok(mod_revision) => {
                    *counter = Some(VersionedValue { value: next, mod_revision });
                    return Ok((true, attempts));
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
