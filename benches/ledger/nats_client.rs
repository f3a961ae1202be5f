//! A minimal client for JetStream's key-value store, implementing just enough of the NATS text protocol for the
//! benchmark. Each key is a subject in a stream that retains one message per subject.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use crate::etcd_client::EtcdVersionedValue;

/// A NATS connection. Clones share it, and queued requests are written together.
#[derive(Clone)]
pub struct NatsConnection {
    queue: Arc<NatsRequestQueue>,
    _tasks: Arc<JoinSet<io::Result<()>>>,
}

#[derive(Default)]
struct NatsRequestQueue {
    /// Prefix of this connection's reply subjects.
    reply_prefix: String,
    state: Mutex<NatsQueueState>,
    has_work: Notify,
}

#[derive(Default)]
struct NatsQueueState {
    outgoing: BytesMut,
    pending: HashMap<u64, oneshot::Sender<NatsReply>>,
    last_id: u64,
}

/// A reply. `head` holds the headers and is empty if there are none.
struct NatsReply {
    head: Bytes,
    body: Bytes,
}

/// JetStream's acknowledgment of a published message.
#[derive(Deserialize)]
struct JetStreamPublishAck {
    #[serde(default)]
    seq: u64,
    /// The new counter value, if the message was an increment.
    val: Option<String>,
    error: Option<Value>,
}

impl NatsConnection {
    pub async fn open(address: &str) -> io::Result<NatsConnection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (reader, mut writer) = stream.into_split();
        let reply_prefix = format!("reply.{}", rand::random::<u64>());
        let options = json!({ "verbose": false, "headers": true, "no_responders": true });
        writer.write_all(format!("CONNECT {options}\r\nSUB {reply_prefix}.* 1\r\n").as_bytes()).await?;
        let queue = Arc::new(NatsRequestQueue { reply_prefix, ..NatsRequestQueue::default() });
        let mut tasks = JoinSet::new();
        tasks.spawn(write_loop(writer, queue.clone()));
        tasks.spawn(read_loop(reader, queue.clone()));
        Ok(NatsConnection { queue, _tasks: Arc::new(tasks) })
    }

    /// Creates the key-value store and the counter stream if they do not exist. Returns the name of the store's leader.
    pub async fn ensure_store(&self) -> io::Result<String> {
        let counter_config = json!({ "name": "sums", "subjects": ["sum.>"], "allow_msg_counter": true });
        let counter_leader = self.ensure_stream(counter_config).await?;
        let store_config = json!({
            "name": "KV_bench", "subjects": ["$KV.bench.>"], "max_msgs_per_subject": 1, "discard": "new",
            "deny_delete": true, "allow_rollup_hdrs": true,
        });
        let leader = self.ensure_stream(store_config).await?;
        if counter_leader != leader {
            // Clients connect to a single node, which should be the leader of both streams.
            let placement = json!({ "placement": { "preferred": leader } });
            self.call("$JS.API.STREAM.LEADER.STEPDOWN.sums", "", placement.to_string().as_bytes()).await?;
            return Err(io::Error::other("the counter stream has a different leader"));
        }
        Ok(leader)
    }

    /// Creates a stream with three replicas if it does not exist, and returns the name of its leader.
    async fn ensure_stream(&self, mut config: Value) -> io::Result<String> {
        config["num_replicas"] = 3.into();
        config["storage"] = "file".into();
        config["allow_direct"] = true.into();
        let subject = format!("$JS.API.STREAM.CREATE.{}", config["name"].as_str().unwrap_or_default());
        let response = self.call(&subject, "", config.to_string().as_bytes()).await?;
        let response: Value = serde_json::from_slice(&response.body)?;
        let leader = response["cluster"]["leader"].as_str().map(str::to_owned);
        leader.ok_or_else(|| io::Error::other(format!("no leader yet: {response}")))
    }

    pub async fn put(&self, key: &str, value: &[u8]) -> io::Result<()> {
        let response = self.call(&format!("$KV.bench.{key}"), "", value).await?;
        let JetStreamPublishAck { error, .. } = serde_json::from_slice(&response.body)?;
        error.map_or(Ok(()), |error| Err(io::Error::other(format!("JetStream rejected the write: {error}"))))
    }

    /// Increments a native JetStream counter, which has no floor.
    pub async fn add(&self) -> io::Result<()> {
        let response = self.call("sum.bench", "Nats-Incr: 1\r\n", b"").await?;
        let JetStreamPublishAck { val, error, .. } = serde_json::from_slice(&response.body)?;
        val.map(drop).ok_or_else(|| io::Error::other(format!("JetStream rejected the increment: {error:?}")))
    }

    /// Reads a key, returning an empty value if it is absent. The read is served by a single node and may be stale.
    pub async fn get(&self, key: &str) -> io::Result<EtcdVersionedValue> {
        let response = self.call(&format!("$JS.API.DIRECT.GET.KV_bench.$KV.bench.{key}"), "", b"").await?;
        let head = std::str::from_utf8(&response.head).map_err(io::Error::other)?;
        let sequence = head.lines().find_map(|line| line.strip_prefix("Nats-Sequence: "));
        let mod_revision = sequence.and_then(|number| number.trim_end().parse().ok());
        Ok(mod_revision.map_or_else(EtcdVersionedValue::default, |mod_revision| EtcdVersionedValue {
            value: response.body,
            mod_revision,
        }))
    }

    /// Writes `value` if the key's modification revision equals `mod_revision`, and returns the new revision.
    pub async fn compare_and_swap(&self, key: &str, mod_revision: u64, value: &[u8]) -> io::Result<Option<u64>> {
        let head = format!("Nats-Expected-Last-Subject-Sequence: {mod_revision}\r\n");
        let response = self.call(&format!("$KV.bench.{key}"), &head, value).await?;
        let JetStreamPublishAck { seq, error, .. } = serde_json::from_slice(&response.body)?;
        Ok(error.is_none().then_some(seq))
    }

    async fn call(&self, subject: &str, headers: &str, body: &[u8]) -> io::Result<NatsReply> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.queue.state.lock();
            state.last_id += 1;
            let (id, reply_prefix) = (state.last_id, &self.queue.reply_prefix);
            state.pending.insert(id, sender);
            let head = if headers.is_empty() {
                format!("PUB {subject} {reply_prefix}.{id} {}\r\n", body.len())
            } else {
                let head = format!("NATS/1.0\r\n{headers}\r\n");
                let (header_len, total_len) = (head.len(), head.len() + body.len());
                format!("HPUB {subject} {reply_prefix}.{id} {header_len} {total_len}\r\n{head}")
            };
            for chunk in [head.as_bytes(), body, b"\r\n"] {
                state.outgoing.extend_from_slice(chunk);
            }
        }
        self.queue.has_work.notify_one();
        receiver.await.map_err(|_| io::Error::other("NATS connection closed"))
    }
}

async fn write_loop(mut writer: OwnedWriteHalf, queue: Arc<NatsRequestQueue>) -> io::Result<()> {
    loop {
        queue.has_work.notified().await;
        let outgoing = queue.state.lock().outgoing.split();
        writer.write_all(&outgoing).await?;
    }
}

async fn read_loop(mut reader: OwnedReadHalf, queue: Arc<NatsRequestQueue>) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(64 << 10);
    while reader.read_buf(&mut buffer).await? > 0 {
        while let Some((subject, message)) = parse_message(&mut buffer)? {
            let mut state = queue.state.lock();
            let id = subject.rsplit('.').next().and_then(|id| id.parse().ok());
            match id.and_then(|id| state.pending.remove(&id)) {
                Some(sender) => drop(sender.send(message)),
                None if subject == "PING" => {
                    state.outgoing.extend_from_slice(b"PONG\r\n");
                    queue.has_work.notify_one();
                }
                None => {}
            }
        }
    }
    // Drop the senders so that pending requests fail.
    queue.state.lock().pending.clear();
    Ok(())
}

/// Removes the next complete message from the buffer and returns it with its subject. For a control line, the operation
/// name replaces the subject.
fn parse_message(buffer: &mut BytesMut) -> io::Result<Option<(String, NatsReply)>> {
    let Some(end) = buffer.windows(2).position(|window| window == b"\r\n") else { return Ok(None) };
    let line = std::str::from_utf8(&buffer[..end]).map_err(io::Error::other)?;
    let words: Vec<&str> = line.split(' ').collect();
    let parse_len = |word: Option<&&str>| word.and_then(|word| word.parse().ok()).unwrap_or(0usize);
    let (head, total_len) = match words[0] {
        "MSG" => (0, parse_len(words.last())),
        "HMSG" => (parse_len(words.iter().rev().nth(1)), parse_len(words.last())),
        "-ERR" => return Err(io::Error::other(line.to_owned())),
        _ => {
            let word = words[0].to_owned();
            buffer.advance(end + 2);
            return Ok(Some((word, NatsReply { head: Bytes::new(), body: Bytes::new() })));
        }
    };
    if buffer.len() < end + 2 + total_len + 2 {
        return Ok(None);
    }
    let subject = words[1].to_owned();
    buffer.advance(end + 2);
    let mut body = buffer.split_to(total_len).freeze();
    buffer.advance(2);
    let head = body.split_to(head);
    Ok(Some((subject, NatsReply { head, body })))
}
