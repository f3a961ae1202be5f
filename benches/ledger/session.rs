//! One client's connection to the leader of a system, and the same operations on each system.

use std::io;

use bytes::Bytes;
use image_cloud_base::protocol::sharing::route;
use testkit::users::{Person, fresh_id};

use crate::grpc::{self, Current};
use crate::servers::Servers;
use crate::{http1, nats};

const COUNTER: &str = "counter";

/// Clients that share a connection, unless a row says otherwise. More or fewer make etcd and JetStream slower.
pub const CLIENTS_A_CONNECTION: usize = 16;

pub enum Session {
    Ours(http1::Channel),
    /// One that opens an image. Its requests are signed, and each travels alone.
    Reader {
        connection: http1::Connection,
        reader: Box<Person>,
        body: Vec<u8>,
    },
    /// Another system, and the counter as this client knows it.
    Peer {
        store: Store,
        counter: Option<Current>,
    },
}

/// A key-value store whose keys have revisions.
#[derive(Clone)]
pub enum Store {
    Etcd(grpc::Channel),
    JetStream(nats::Channel),
}

/// Connects this many clients to the leader, `on_one` of them with each connection.
pub async fn connect(servers: &Servers, clients: usize, on_one: usize) -> io::Result<Vec<Session>> {
    let address = servers.leader();
    let connections = clients.div_ceil(on_one);
    let mut sessions = Vec::new();
    for connection in 0..connections {
        let sharing = (connection..clients).step_by(connections);
        let store = match servers {
            Servers::Ours { .. } => {
                // The time keeps the request ids apart from those of earlier rows.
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

    /// Reads a key, and returns the length of its value. If it `may_be_old`, one node answers alone.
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

    /// Sets the counter.
    pub async fn set(&mut self, value: i64) -> io::Result<()> {
        self.put(COUNTER, value.to_string().as_bytes()).await
    }

    /// The counter's value.
    pub async fn value(&mut self) -> io::Result<i64> {
        parse(&self.get(COUNTER, false).await?)
    }

    /// Adds one to a counter that has no floor. Returns the number of tries.
    pub async fn add(&mut self) -> io::Result<u64> {
        match self {
            Session::Ours(channel) => channel.add(COUNTER, 1, None).await.map(|_| 1),
            Session::Peer { store: Store::JetStream(channel), .. } => channel.add().await.map(|()| 1),
            Session::Peer { store, counter } => Ok(store.change(counter, 1).await?.1),
            Session::Reader { .. } => Err(only_views()),
        }
    }

    /// Takes one from the counter unless it is at zero. Returns whether it did so, and the number of tries.
    pub async fn decrement(&mut self) -> io::Result<(bool, u64)> {
        match self {
            Session::Ours(channel) => Ok((channel.add(COUNTER, -1, Some(0)).await?, 1)),
            Session::Peer { store, counter } => store.change(counter, -1).await,
            Session::Reader { .. } => Err(only_views()),
        }
    }

    /// Opens the image; elsewhere takes one from the counter. Returns the number of tries.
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
            // JetStream has no other reads than those that one node answers alone.
            Store::JetStream(channel) => channel.get(key).await,
        }
    }

    /// Adds to the counter by compare-and-swap, unless it would fall below zero. Returns whether it did so, and the number of tries.
    async fn change(&mut self, counter: &mut Option<Current>, by: i64) -> io::Result<(bool, u64)> {
        for tries in 1.. {
            let (known, is_fresh) = match counter.take() {
                Some(known) => (known, false),
                None => (self.get(COUNTER, false).await?, true),
            };
            let next = parse(&known.value)? + by;
            if next < 0 {
                // The value that this client knows may be old, so only a fresh read can tell that the counter is at zero.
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
