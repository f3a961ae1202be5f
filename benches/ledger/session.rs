//! A client session with a system's leader, exposing the same operations for every system.

use std::io;

use bytes::Bytes;
use image_cloud_base::protocol::sharing::route;
use testkit::users::{Person, fresh_id};

use crate::grpc::{self, Current};
use crate::servers::Servers;
use crate::{http1, nats};

const COUNTER: &str = "counter";

/// Default number of clients per connection. Both higher and lower values slow down etcd and JetStream.
pub const CLIENTS_A_CONNECTION: usize = 16;

pub enum Session {
    Ours(http1::Channel),
    /// A session that views an image. Its requests are signed and never batched.
    Reader {
        connection: http1::Connection,
        reader: Box<Person>,
        body: Vec<u8>,
    },
    /// A session with an external system, with this client's cached counter value.
    Peer {
        store: Store,
        counter: Option<Current>,
    },
}

/// An external key-value store with per-key revisions.
#[derive(Clone)]
pub enum Store {
    Etcd(grpc::Channel),
    JetStream(nats::Channel),
}

/// Connects `clients` sessions to the leader, with at most `on_one` per connection.
pub async fn connect(servers: &Servers, clients: usize, on_one: usize) -> io::Result<Vec<Session>> {
    let address = servers.leader();
    let connections = clients.div_ceil(on_one);
    let mut sessions = Vec::new();
    for connection in 0..connections {
        let sharing = (connection..clients).step_by(connections);
        let store = match servers {
            Servers::Ours { .. } => {
                // The timestamp keeps request IDs distinct from those of earlier scenarios.
                let id = image_cloud_base::time::unix_millis() << 16 | connection as u64;
                let channel = http1::Channel::open(&address, id).await?;
                sessions.extend(sharing.map(|_| Session::Ours(channel.clone())));
                continue;
            }
            Servers::Etcd(_) => Store::Etcd(grpc::Channel::open(&address).await?),
            Servers::JetStream(_) => Store::JetStream(nats::Channel::open(&address).await?),
        };
        sessions.extend(sharing.map(|_| Session::Peer { store: store.clone(), counter: None }));
    }
    Ok(sessions)
}

impl Session {
    pub async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        match self {
            Session::Ours(channel) => channel.put(key, value).await,
            Session::Peer { store: Store::Etcd(channel), .. } => channel.put(key, value).await,
            Session::Peer { store: Store::JetStream(channel), .. } => channel.put(key, value).await,
            Session::Reader { .. } => Err(only_views()),
        }
    }

    /// Reads a key and returns the length of its value. If `may_be_old` is set, a single node serves the read.
    pub async fn read(&mut self, key: &str, may_be_old: bool) -> io::Result<usize> {
        Ok(self.get(key, may_be_old).await?.len())
    }

    async fn get(&mut self, key: &str, may_be_old: bool) -> io::Result<Bytes> {
        match self {
            Session::Ours(channel) => {
                let found = channel.get(key, may_be_old).await?;
                Ok(found.and_then(|item| item.value).unwrap_or_default().into())
            }
            Session::Peer { store, .. } => Ok(store.get(key, may_be_old).await?.value),
            Session::Reader { .. } => Err(only_views()),
        }
    }

    pub async fn set(&mut self, value: i64) -> io::Result<()> {
        self.put(COUNTER, value.to_string().as_bytes()).await
    }

    pub async fn value(&mut self) -> io::Result<i64> {
        parse(&self.get(COUNTER, false).await?)
    }

    /// Increments a counter with no floor and returns the number of attempts.
    pub async fn add(&mut self) -> io::Result<u64> {
        match self {
            Session::Ours(channel) => channel.add(COUNTER, 1, None).await.map(|_| 1),
            Session::Peer { store: Store::JetStream(channel), .. } => channel.add().await.map(|()| 1),
            Session::Peer { store, counter } => Ok(store.change(counter, 1).await?.1),
            Session::Reader { .. } => Err(only_views()),
        }
    }

    /// Decrements the counter unless it is zero. Returns whether it was decremented, and the number of attempts.
    pub async fn decrement(&mut self) -> io::Result<(bool, u64)> {
        match self {
            Session::Ours(channel) => Ok((channel.add(COUNTER, -1, Some(0)).await?, 1)),
            Session::Peer { store, counter } => store.change(counter, -1).await,
            Session::Reader { .. } => Err(only_views()),
        }
    }

    /// Views the image, or decrements the counter on systems without views. Returns the number of attempts.
    pub async fn view(&mut self) -> io::Result<u64> {
        let Session::Reader { connection, reader, body } = self else {
            let (done, tries) = self.decrement().await?;
            assert!(done, "the counter was at its floor");
            return Ok(tries);
        };
        let asked = reader.ask("POST", route::RIGHTS, body.clone(), fresh_id());
        http1::expect(&connection.signed(&asked).await?).map(|()| 1)
    }
}

impl Store {
    async fn get(&mut self, key: &str, may_be_old: bool) -> io::Result<Current> {
        match self {
            Store::Etcd(channel) => channel.get(key, may_be_old).await,
            // JetStream only supports single-node reads, which may be stale.
            Store::JetStream(channel) => channel.get(key).await,
        }
    }

    /// Adds to the counter with a compare-and-swap loop, unless the result would be negative. Returns whether it was
    /// updated, and the number of attempts.
    async fn change(&mut self, counter: &mut Option<Current>, by: i64) -> io::Result<(bool, u64)> {
        for tries in 1.. {
            let (known, is_fresh) = match counter.take() {
                Some(known) => (known, false),
                None => (self.get(COUNTER, false).await?, true),
            };
            let next = parse(&known.value)? + by;
            if next < 0 {
                // The cached value may be stale, so only a fresh read can confirm that the counter is zero.
                if is_fresh {
                    return Ok((false, tries));
                }
                continue;
            }
            let next = Bytes::from(next.to_string());
            let swapped = match self {
                Store::Etcd(channel) => channel.swap(COUNTER, known.mod_revision, &next).await?,
                Store::JetStream(channel) => channel.swap(COUNTER, known.mod_revision, &next).await?.ok_or(None),
            };
            match swapped {
                Ok(mod_revision) => {
                    *counter = Some(Current { value: next, mod_revision });
                    return Ok((true, tries));
                }
                Err(current) => *counter = current,
            }
        }
        Err(io::Error::other("the tries have run out"))
    }
}

fn only_views() -> io::Error {
    io::Error::other("a reader only opens its image")
}

fn parse(value: &[u8]) -> io::Result<i64> {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).ok_or_else(|| io::Error::other("no number"))
}
