//! A minimal HTTP/1.1 client for our nodes. It sends one request at a time over a keep-alive connection and parses only
//! the status and content length of each response head.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{
    KvBatchOperation, KvBulkItemResult, KvBulkRequest, KvBulkRequestItem, KvBulkResponse, KvItem, MAX_OPERATIONS, route,
};
use image_cloud_protocol::ledger::KvOperationResult;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use parking_lot::Mutex;
use testkit::users::EditableSignedRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

/// Delay before retrying a request under the same ID after a 503, which means that no leader was confirmed.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Multiplexes several key-value clients over one connection. Clones share it, and queued requests are sent as one
/// batch.
#[derive(Clone)]
pub struct BatchingKvChannel {
    queue: Arc<KvRequestQueue>,
    _tasks: Arc<JoinSet<io::Result<()>>>,
}

struct KvRequestQueue {
    /// The high 64 bits of each request ID.
    id_prefix: u64,
    next_sequence: AtomicU64,
    pending: Mutex<Vec<(KvBulkRequestItem, oneshot::Sender<KvBulkItemResult>)>>,
    has_work: Notify,
}

impl BatchingKvChannel {
    /// Opens a channel. The ID prefix must be unique so that request IDs do not collide.
    pub async fn open(address: &str, id_prefix: u64) -> io::Result<BatchingKvChannel> {
        let connection = Http1Connection::open(address).await?;
        let queue = Arc::new(KvRequestQueue {
            id_prefix,
            next_sequence: AtomicU64::new(0),
            pending: Mutex::default(),
            has_work: Notify::new(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(run_sender(connection, queue.clone()));
        Ok(BatchingKvChannel { queue, _tasks: Arc::new(tasks) })
    }

    pub async fn put(&self, key: &str, value: &[u8]) -> io::Result<()> {
        let value = Some(String::from_utf8_lossy(value).into_owned());
        let put = KvBatchOperation::Put { key: key.to_owned(), value, value_base64: None, expires_in_ms: None };
        self.write(put).await?.map(drop).map_err(to_io_error)
    }

    /// Adds to a counter. Returns `false` if the result would be below `floor`.
    pub async fn add(&self, key: &str, delta: i64, floor: Option<i64>) -> io::Result<bool> {
        match self.write(KvBatchOperation::Add { key: key.to_owned(), by: delta, floor }).await? {
            Ok(results) => Ok(matches!(results[..], [KvOperationResult::Sum(_)])),
            Err(problem) if problem.code == ProblemCode::Conflict => Ok(false),
            Err(problem) => Err(to_io_error(problem)),
        }
    }

    pub async fn get(&self, key: &str, stale: bool) -> io::Result<Option<KvItem>> {
        match self.call(KvBulkRequestItem::Read { key: key.to_owned(), stale }).await? {
            KvBulkItemResult::Read { item, .. } => Ok(item),
            other => Err(io::Error::other(format!("unexpected response to a read: {other:?}"))),
        }
    }

    async fn write(&self, operation: KvBatchOperation) -> io::Result<Result<Vec<KvOperationResult>, ProblemDetails>> {
        let sequence = self.queue.next_sequence.fetch_add(1, Ordering::Relaxed);
        let id = RequestId((u128::from(self.queue.id_prefix) << 64 | u128::from(sequence)).to_be_bytes());
        match self.call(KvBulkRequestItem::Write { id, operations: vec![operation] }).await? {
            KvBulkItemResult::Written(written) => Ok(Ok(written.results)),
            KvBulkItemResult::Refused(problem) => Ok(Err(problem)),
            other => Err(io::Error::other(format!("unexpected response to a write: {other:?}"))),
        }
    }

    async fn call(&self, request: KvBulkRequestItem) -> io::Result<KvBulkItemResult> {
        loop {
            let (sender, receiver) = oneshot::channel();
            self.queue.pending.lock().push((request.clone(), sender));
            self.queue.has_work.notify_one();
            match receiver.await.map_err(|_| io::Error::other("connection closed"))? {
                KvBulkItemResult::Refused(problem) if problem.status == 503 => tokio::time::sleep(RETRY_DELAY).await,
                response => return Ok(response),
            }
        }
    }
}

fn to_io_error(problem: ProblemDetails) -> io::Error {
    io::Error::other(problem.detail)
}

async fn run_sender(mut connection: Http1Connection, queue: Arc<KvRequestQueue>) -> io::Result<()> {
    loop {
        let (requests, senders): (Vec<_>, Vec<_>) = {
            let mut pending = queue.pending.lock();
            let batch_len = pending.len().min(MAX_OPERATIONS);
            pending.drain(..batch_len).unzip()
        };
        if requests.is_empty() {
            queue.has_work.notified().await;
            continue;
        }
        let response = connection.post(route::BULK, "", &serde_json::to_vec(&KvBulkRequest { requests })?).await?;
        check_status(&response)?;
        let KvBulkResponse { results: responses } = serde_json::from_slice(response.body)?;
        for (sender, response) in senders.into_iter().zip(responses) {
            drop(sender.send(response));
        }
    }
}

pub struct Http1Connection {
    stream: TcpStream,
    host: String,
    request_buffer: Vec<u8>,
    response_buffer: Vec<u8>,
}

pub struct Http1Response<'a> {
    status: u16,
    body: &'a [u8],
}

/// Converts any status other than 200 into an error.
pub fn check_status(response: &Http1Response<'_>) -> io::Result<()> {
    if response.status == 200 {
        return Ok(());
    }
    Err(io::Error::other(format!("status {}: {}", response.status, String::from_utf8_lossy(response.body))))
}

impl Http1Connection {
    pub async fn open(address: &str) -> io::Result<Http1Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Http1Connection {
            stream,
            host: address.to_owned(),
            request_buffer: Vec::new(),
            response_buffer: vec![0; 4096],
        })
    }

    /// Sends a user-signed request.
    pub async fn send_signed(&mut self, request: &EditableSignedRequest) -> io::Result<Http1Response<'_>> {
        let EditableSignedRequest { path, body, id, authorization, .. } = request;
        let headers = format!("authorization: {authorization}\r\nidempotency-key: {id}\r\n");
        self.post(path, &headers, body).await
    }

    async fn post(&mut self, path: &str, headers: &str, body: &[u8]) -> io::Result<Http1Response<'_>> {
        self.request_buffer.clear();
        let (host, length) = (&self.host, body.len());
        write!(
            self.request_buffer,
            "POST {path} HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {length}\r\n\r\n"
        )?;
        self.request_buffer.extend_from_slice(body);
        loop {
            self.stream.write_all(&self.request_buffer).await?;
            let (status, start, end) = self.read_response().await?;
            if status != 503 {
                return Ok(Http1Response { status, body: &self.response_buffer[start..end] });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn read_response(&mut self) -> io::Result<(u16, usize, usize)> {
        let mut filled = 0;
        loop {
            if filled == self.response_buffer.len() {
                self.response_buffer.resize(2 * filled, 0);
            }
            let read = self.stream.read(&mut self.response_buffer[filled..]).await?;
            if read == 0 {
                return Err(io::Error::other("connection closed"));
            }
            filled += read;
            if let Some(parsed) = parse_head(&self.response_buffer[..filled]).filter(|(_, _, end)| filled >= *end) {
                return Ok(parsed);
            }
        }
    }
}

/// Returns the status and the body's start and end offsets, or `None` until the response head is complete.
fn parse_head(buffer: &[u8]) -> Option<(u16, usize, usize)> {
    let start = buffer.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
    let head = std::str::from_utf8(&buffer[..start]).ok()?;
    let status = head.get(9..12)?.parse().ok()?;
    let length = head.lines().skip(1).find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().ok()).flatten()
    });
    Some((status, start, start + length.unwrap_or(0usize)))
}
