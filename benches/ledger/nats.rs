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

use crate::grpc::Current;

/// A NATS connection. Clones share it, and queued requests are written together.
#[derive(Clone)]
pub struct Channel {
    requests: Arc<Requests>,
    _tasks: Arc<JoinSet<io::Result<()>>>,
}

#[derive(Default)]
struct Requests {
    /// Prefix of this connection's reply subjects.
    answers: String,
    state: Mutex<State>,
    has_work: Notify,
}

#[derive(Default)]
struct State {
    outgoing: BytesMut,
    waiting: HashMap<u64, oneshot::Sender<Message>>,
    last: u64,
}

/// A reply. `head` holds the headers and is empty if there are none.
struct Message {
    head: Bytes,
    body: Bytes,
}

/// JetStream's acknowledgment of a published message.
#[derive(Deserialize)]
struct Acknowledged {
    #[serde(default)]
    seq: u64,
    /// The new counter value, if the message was an increment.
    val: Option<String>,
    error: Option<Value>,
}

impl Channel {
    pub async fn open(address: &str) -> io::Result<Channel> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (reader, mut writer) = stream.into_split();
        let answers = format!("answer.{}", rand::random::<u64>());
        let options = json!({ "verbose": false, "headers": true, "no_responders": true });
        writer.write_all(format!("CONNECT {options}\r\nSUB {answers}.* 1\r\n").as_bytes()).await?;
        let requests = Arc::new(Requests { answers, ..Requests::default() });
        let mut tasks = JoinSet::new();
        tasks.spawn(write(writer, requests.clone()));
        tasks.spawn(read(reader, requests.clone()));
        Ok(Channel { requests, _tasks: Arc::new(tasks) })
    }

    /// Creates the key-value store and the counter stream if they do not exist. Returns the name of the store's leader.
    pub async fn make_store(&self) -> io::Result<String> {
        let of_sums = json!({ "name": "sums", "subjects": ["sum.>"], "allow_msg_counter": true });
        let leader_of_sums = self.make_stream(of_sums).await?;
        let store = json!({
            "name": "KV_bench", "subjects": ["$KV.bench.>"], "max_msgs_per_subject": 1, "discard": "new",
            "deny_delete": true, "allow_rollup_hdrs": true,
        });
        let leader = self.make_stream(store).await?;
        if leader_of_sums != leader {
            // Clients connect to a single node, which should be the leader of both streams.
            let wish = json!({ "placement": { "preferred": leader } });
            self.call("$JS.API.STREAM.LEADER.STEPDOWN.sums", "", wish.to_string().as_bytes()).await?;
            return Err(io::Error::other("the sums have another leader"));
        }
        Ok(leader)
    }

    /// Creates a stream with three replicas if it does not exist, and returns the name of its leader.
    async fn make_stream(&self, mut config: Value) -> io::Result<String> {
        config["num_replicas"] = 3.into();
        config["storage"] = "file".into();
        config["allow_direct"] = true.into();
        let subject = format!("$JS.API.STREAM.CREATE.{}", config["name"].as_str().unwrap_or_default());
        let answer = self.call(&subject, "", config.to_string().as_bytes()).await?;
        let answer: Value = serde_json::from_slice(&answer.body)?;
        let leader = answer["cluster"]["leader"].as_str().map(str::to_owned);
        leader.ok_or_else(|| io::Error::other(format!("no leader yet: {answer}")))
    }

    pub async fn put(&self, key: &str, value: &[u8]) -> io::Result<()> {
        let answer = self.call(&format!("$KV.bench.{key}"), "", value).await?;
        let Acknowledged { error, .. } = serde_json::from_slice(&answer.body)?;
        error.map_or(Ok(()), |error| Err(io::Error::other(format!("JetStream refused: {error}"))))
    }

    /// Increments a native JetStream counter, which has no floor.
    pub async fn add(&self) -> io::Result<()> {
        let answer = self.call("sum.bench", "Nats-Incr: 1\r\n", b"").await?;
        let Acknowledged { val, error, .. } = serde_json::from_slice(&answer.body)?;
        val.map(drop).ok_or_else(|| io::Error::other(format!("JetStream has not added: {error:?}")))
    }

    /// Reads a key, returning an empty value if it is absent. The read is served by a single node and may be stale.
    pub async fn get(&self, key: &str) -> io::Result<Current> {
        let answer = self.call(&format!("$JS.API.DIRECT.GET.KV_bench.$KV.bench.{key}"), "", b"").await?;
        let head = std::str::from_utf8(&answer.head).map_err(io::Error::other)?;
        let sequence = head.lines().find_map(|line| line.strip_prefix("Nats-Sequence: "));
        let mod_revision = sequence.and_then(|number| number.trim_end().parse().ok());
        Ok(mod_revision.map_or_else(Current::default, |mod_revision| Current { value: answer.body, mod_revision }))
    }

    /// Writes `value` if the key's modification revision equals `mod_revision`, and returns the new revision.
    pub async fn swap(&self, key: &str, mod_revision: u64, value: &[u8]) -> io::Result<Option<u64>> {
        let head = format!("Nats-Expected-Last-Subject-Sequence: {mod_revision}\r\n");
        let answer = self.call(&format!("$KV.bench.{key}"), &head, value).await?;
        let Acknowledged { seq, error, .. } = serde_json::from_slice(&answer.body)?;
        Ok(error.is_none().then_some(seq))
    }

    async fn call(&self, subject: &str, headers: &str, body: &[u8]) -> io::Result<Message> {
        let (sender, answer) = oneshot::channel();
        {
            let mut state = self.requests.state.lock();
            state.last += 1;
            let (id, answers) = (state.last, &self.requests.answers);
            state.waiting.insert(id, sender);
            let head = if headers.is_empty() {
                format!("PUB {subject} {answers}.{id} {}\r\n", body.len())
            } else {
                let head = format!("NATS/1.0\r\n{headers}\r\n");
                let (length, all) = (head.len(), head.len() + body.len());
                format!("HPUB {subject} {answers}.{id} {length} {all}\r\n{head}")
            };
            for piece in [head.as_bytes(), body, b"\r\n"] {
                state.outgoing.extend_from_slice(piece);
            }
        }
        self.requests.has_work.notify_one();
        answer.await.map_err(|_| io::Error::other("the connection to NATS has ended"))
    }
}

async fn write(mut writer: OwnedWriteHalf, requests: Arc<Requests>) -> io::Result<()> {
    loop {
        requests.has_work.notified().await;
        let outgoing = requests.state.lock().outgoing.split();
        writer.write_all(&outgoing).await?;
    }
}

async fn read(mut reader: OwnedReadHalf, requests: Arc<Requests>) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(64 << 10);
    while reader.read_buf(&mut buffer).await? > 0 {
        while let Some((subject, message)) = next(&mut buffer)? {
            let mut state = requests.state.lock();
            let id = subject.rsplit('.').next().and_then(|id| id.parse().ok());
            match id.and_then(|id| state.waiting.remove(&id)) {
                Some(waiting) => drop(waiting.send(message)),
                None if subject == "PING" => {
                    state.outgoing.extend_from_slice(b"PONG\r\n");
                    requests.has_work.notify_one();
                }
                None => {}
            }
        }
    }
    // Drop the senders so that pending requests fail.
    requests.state.lock().waiting.clear();
    Ok(())
}

/// Removes the next complete message from the buffer and returns it with its subject. For a control line, the operation
/// name replaces the subject.
fn next(buffer: &mut BytesMut) -> io::Result<Option<(String, Message)>> {
    let Some(end) = buffer.windows(2).position(|window| window == b"\r\n") else { return Ok(None) };
    let line = std::str::from_utf8(&buffer[..end]).map_err(io::Error::other)?;
    let words: Vec<&str> = line.split(' ').collect();
    let number = |word: Option<&&str>| word.and_then(|word| word.parse().ok()).unwrap_or(0usize);
    let (head, all) = match words[0] {
        "MSG" => (0, number(words.last())),
        "HMSG" => (number(words.iter().rev().nth(1)), number(words.last())),
        "-ERR" => return Err(io::Error::other(line.to_owned())),
        _ => {
            let word = words[0].to_owned();
            buffer.advance(end + 2);
            return Ok(Some((word, Message { head: Bytes::new(), body: Bytes::new() })));
        }
    };
    if buffer.len() < end + 2 + all + 2 {
        return Ok(None);
    }
    let subject = words[1].to_owned();
    buffer.advance(end + 2);
    let mut body = buffer.split_to(all).freeze();
    buffer.advance(2);
    let head = body.split_to(head);
    Ok(Some((subject, Message { head, body })))
}
