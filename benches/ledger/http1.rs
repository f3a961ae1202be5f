//! A minimal HTTP/1.1 client for our nodes. It sends one request at a time over a keep-alive connection and parses only
//! the status and content length of each response head.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{
    BatchOperation, Bulk, BulkAnswer, BulkAnswers, BulkRequest, Item, OPERATIONS_LIMIT, route,
};
use image_cloud_base::protocol::ledger::KvResult;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use parking_lot::Mutex;
use testkit::users::Asked;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

/// Delay before retrying a request under the same ID after a 503, which means that no leader was confirmed.
const PAUSE: Duration = Duration::from_millis(5);

/// Multiplexes several key-value clients over one connection. Clones share it, and queued requests are sent as one
/// batch.
#[derive(Clone)]
pub struct Channel {
    requests: Arc<Requests>,
    _tasks: Arc<JoinSet<io::Result<()>>>,
}

struct Requests {
    /// The high 64 bits of each request ID.
    id: u64,
    last: AtomicU64,
    waiting: Mutex<Vec<(BulkRequest, oneshot::Sender<BulkAnswer>)>>,
    has_work: Notify,
}

impl Channel {
    /// Opens a channel. The ID prefix must be unique so that request IDs do not collide.
    pub async fn open(address: &str, id: u64) -> io::Result<Channel> {
        let connection = Connection::open(address).await?;
        let requests =
            Arc::new(Requests { id, last: AtomicU64::new(0), waiting: Mutex::default(), has_work: Notify::new() });
        let mut tasks = JoinSet::new();
        tasks.spawn(send(connection, requests.clone()));
        Ok(Channel { requests, _tasks: Arc::new(tasks) })
    }

    pub async fn put(&self, key: &str, value: &[u8]) -> io::Result<()> {
        let value = Some(String::from_utf8_lossy(value).into_owned());
        let put = BatchOperation::Put { key: key.to_owned(), value, value_base64: None, expires_in_ms: None };
        self.write(put).await?.map(drop).map_err(refused)
    }

    /// Adds to a counter. Returns `false` if the result would be below `floor`.
    pub async fn add(&self, key: &str, by: i64, floor: Option<i64>) -> io::Result<bool> {
        match self.write(BatchOperation::Add { key: key.to_owned(), by, floor }).await? {
            Ok(results) => Ok(matches!(results[..], [KvResult::Sum(_)])),
            Err(problem) if problem.code == ProblemCode::Conflict => Ok(false),
            Err(problem) => Err(refused(problem)),
        }
    }

    pub async fn get(&self, key: &str, stale: bool) -> io::Result<Option<Item>> {
        match self.call(BulkRequest::Read { key: key.to_owned(), stale }).await? {
            BulkAnswer::Read { item, .. } => Ok(item),
            other => Err(io::Error::other(format!("no answer to a read: {other:?}"))),
        }
    }

    async fn write(&self, operation: BatchOperation) -> io::Result<Result<Vec<KvResult>, Problem>> {
        let number = self.requests.last.fetch_add(1, Ordering::Relaxed);
        let id = RequestId((u128::from(self.requests.id) << 64 | u128::from(number)).to_be_bytes());
        match self.call(BulkRequest::Write { id, operations: vec![operation] }).await? {
            BulkAnswer::Written(written) => Ok(Ok(written.results)),
            BulkAnswer::Refused(problem) => Ok(Err(problem)),
            other => Err(io::Error::other(format!("no answer to a write: {other:?}"))),
        }
    }

    async fn call(&self, request: BulkRequest) -> io::Result<BulkAnswer> {
        loop {
            let (sender, answer) = oneshot::channel();
            self.requests.waiting.lock().push((request.clone(), sender));
            self.requests.has_work.notify_one();
            match answer.await.map_err(|_| io::Error::other("the connection has ended"))? {
                BulkAnswer::Refused(problem) if problem.status == 503 => tokio::time::sleep(PAUSE).await,
                answer => return Ok(answer),
            }
        }
    }
}

fn refused(problem: Problem) -> io::Error {
    io::Error::other(problem.detail)
}

async fn send(mut connection: Connection, shared: Arc<Requests>) -> io::Result<()> {
    loop {
        let (requests, senders): (Vec<_>, Vec<_>) = {
            let mut waiting = shared.waiting.lock();
            let some = waiting.len().min(OPERATIONS_LIMIT);
            waiting.drain(..some).unzip()
        };
        if requests.is_empty() {
            shared.has_work.notified().await;
            continue;
        }
        let answer = connection.post(route::BULK, "", &serde_json::to_vec(&Bulk { requests })?).await?;
        expect(&answer)?;
        let BulkAnswers { answers } = serde_json::from_slice(answer.body)?;
        for (sender, answer) in senders.into_iter().zip(answers) {
            drop(sender.send(answer));
        }
    }
}

pub struct Connection {
    stream: TcpStream,
    host: String,
    request: Vec<u8>,
    answer: Vec<u8>,
}

pub struct Answer<'a> {
    status: u16,
    body: &'a [u8],
}

/// Converts any status other than 200 into an error.
pub fn expect(answer: &Answer<'_>) -> io::Result<()> {
    if answer.status == 200 {
        return Ok(());
    }
    Err(io::Error::other(format!("status {}: {}", answer.status, String::from_utf8_lossy(answer.body))))
}

impl Connection {
    pub async fn open(address: &str) -> io::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, host: address.to_owned(), request: Vec::new(), answer: vec![0; 4096] })
    }

    /// Sends a user-signed request.
    pub async fn signed(&mut self, asked: &Asked) -> io::Result<Answer<'_>> {
        let Asked { path, body, id, authorization, .. } = asked;
        let headers = format!("authorization: {authorization}\r\nidempotency-key: {id}\r\n");
        self.post(path, &headers, body).await
    }

    async fn post(&mut self, path: &str, headers: &str, body: &[u8]) -> io::Result<Answer<'_>> {
        self.request.clear();
        let (host, length) = (&self.host, body.len());
        write!(self.request, "POST {path} HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {length}\r\n\r\n")?;
        self.request.extend_from_slice(body);
        loop {
            self.stream.write_all(&self.request).await?;
            let (status, start, end) = self.answer().await?;
            if status != 503 {
                return Ok(Answer { status, body: &self.answer[start..end] });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn answer(&mut self) -> io::Result<(u16, usize, usize)> {
        let mut filled = 0;
        loop {
            if filled == self.answer.len() {
                self.answer.resize(2 * filled, 0);
            }
            let read = self.stream.read(&mut self.answer[filled..]).await?;
            if read == 0 {
                return Err(io::Error::other("the connection ended"));
            }
            filled += read;
            if let Some(found) = parse(&self.answer[..filled]).filter(|(_, _, end)| filled >= *end) {
                return Ok(found);
            }
        }
    }
}

/// Returns the status and the body's start and end offsets, or `None` until the response head is complete.
fn parse(answer: &[u8]) -> Option<(u16, usize, usize)> {
    let start = answer.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
    let head = std::str::from_utf8(&answer[..start]).ok()?;
    let status = head.get(9..12)?.parse().ok()?;
    let length = head.lines().skip(1).find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().ok()).flatten()
    });
    Some((status, start, start + length.unwrap_or(0usize)))
}
