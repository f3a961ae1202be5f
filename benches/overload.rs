//! Checks that a cluster sustains its throughput under overload, with ten times as many requests in flight as the queue
//! limit: `cargo bench --bench overload -- --help`.
//!
//! There are three phases:
//!
//! 1. Capacity: the throughput of closed-loop clients, with more clients than the queue limit.
//! 2. Backoff: ten times as many clients as the queue limit. Each retries a rejected request after the server's retry
//!    delay, as `client` does.
//! 3. Open loop: rejections are ignored, and responses never delay the next request. A burst of ten times the limit is
//!    followed by new requests at a multiple of the capacity, each sent once. Latency is measured from the scheduled
//!    send time, so client-side lag is included.
//!
//! The client and the nodes share the same cores.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod support;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use image_cloud_base::config::LimitsConfig;
use image_cloud_base::platform::process::raise_open_file_limit;
use image_cloud_base::time::now;
use image_cloud_protocol::job::route;
use image_cloud_protocol::kv::{KvListResponse, route as kv};
use image_cloud_protocol::time::MonotonicTime;
use testkit::{TestCluster, test_png, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::LocalSet;

use support::{
    arg_or, describe_machine, format_verdict, memory_mib, print_help_if_requested, quantile, run_closed_loop,
};

const HELP: &str = "Measure throughput under open-loop overload, with ten times the queue limit in flight.\n\ncargo bench --bench \
     overload [-- OPTIONS]\n  --what LIST     workloads: writes, jobs (default: both)\n  --seconds S     measurement \
     time per phase (default: 5)\n  --rate R        request rate, as a multiple of the capacity (default: \
     2)\n  --limit LIST    write queue limits (limits.waiting_writes), one run each (default: 32 per core, the node's \
     own default)\n  --clients N     clients used to measure write capacity (default: four times the \
     limit)\n  --program PATH  another cloud-node build to measure, for comparison";

/// Image workers per node, and queued jobs per worker. The job limit also counts running jobs.
const WORKERS: usize = 2;
const QUEUED_PER_WORKER: usize = 32;

/// Requests in flight, as a multiple of the limit.
const OVERLOAD_FACTOR: usize = 10;

const VALUE_BYTES: usize = 256;

/// How long to wait for in-flight requests at the end of the run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    raise_open_file_limit();
    println!("{}; 3 nodes, all requests sent to the leader, no client TLS", describe_machine());
    let selection: String = arg_or("--what", "writes,jobs".to_owned());
    let cores = std::thread::available_parallelism().unwrap().get() as u32;
    let limits: String = arg_or("--limit", (LimitsConfig::WAITING_WRITES_PER_CORE * cores).to_string());
    let limits: Vec<usize> = limits.split(',').map(|limit| limit.parse().unwrap()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for name in selection.split(',') {
        let workloads: Vec<OverloadWorkload> = match name {
            "writes" => limits.iter().map(|limit| OverloadWorkload::writes(*limit)).collect(),
            "jobs" => vec![OverloadWorkload::jobs()],
            other => panic!("invalid value for --what: {other}; expected writes or jobs"),
        };
        for workload in workloads {
            LocalSet::new().block_on(&runtime, run_overload(&workload));
        }
    }
}

/// A request type and its queue limit.
struct OverloadWorkload {
    name: &'static str,
    /// The queue limit. For jobs, it includes running jobs.
    limit: usize,
    /// Number of clients used to measure capacity.
    clients: usize,
    /// The image sent with each job, or `None` for writes.
    image: Option<Vec<u8>>,
}

impl OverloadWorkload {
    fn writes(limit: usize) -> OverloadWorkload {
        OverloadWorkload { name: "writes", limit, clients: arg_or("--clients", 4 * limit), image: None }
    }

    fn jobs() -> OverloadWorkload {
        OverloadWorkload {
            name: "jobs",
            limit: WORKERS * (1 + QUEUED_PER_WORKER),
            clients: 2 * WORKERS,
            image: Some(test_png(1)),
        }
    }

    fn build_request(&self, host: &str, number: u64) -> Vec<u8> {
        let mut head = String::new();
        let (method, path, body) = match &self.image {
            None => ("PUT", format!("{}/{number:09}", kv::KV), &[b'v'; VALUE_BYTES][..]),
            Some(image) => ("POST", route::SEAL.to_owned(), &image[..]),
        };
        let length = body.len();
        write!(head, "{method} {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {length}\r\n\r\n").unwrap();
        [head.as_bytes(), body].concat()
    }
}

/// A keep-alive connection that carries one request at a time.
struct KeepAliveConnection {
    stream: TcpStream,
    buffer: Vec<u8>,
    /// Whether the last response had `connection: close`. A node sets it when rejecting an image, because it does not
    /// read the rest of the body.
    is_closed: bool,
}

impl KeepAliveConnection {
    async fn open(address: &str) -> KeepAliveConnection {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        KeepAliveConnection { stream, buffer: Vec::new(), is_closed: false }
    }

    /// Sends a request and returns the response status. An error body is left in the buffer.
    async fn call(&mut self, request: &[u8]) -> io::Result<u16> {
        self.stream.write_all(request).await?;
        self.buffer.clear();
        loop {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let Some(head) = self.buffer.windows(4).position(|window| window == b"\r\n\r\n") else { continue };
            let text = std::str::from_utf8(&self.buffer[..head]).map_err(io::Error::other)?;
            let status = text.get(9..12).and_then(|code| code.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
            let header = |name: &str| {
                let mut headers = text.lines().filter_map(|line| line.split_once(": "));
                headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
            };
            self.is_closed = header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
            let length = header("content-length").and_then(|value| value.parse().ok());
            let mut remaining = (head + 4 + length.unwrap_or(0usize)).saturating_sub(self.buffer.len());
            while remaining > 0 {
                if status == 200 {
                    self.buffer.clear();
                }
                let read = self.stream.read_buf(&mut self.buffer).await?;
                remaining = remaining.checked_sub(read).filter(|_| read > 0).ok_or(io::ErrorKind::UnexpectedEof)?;
            }
            return Ok(status);
        }
    }

    /// Returns the retry delay from the last error response.
    fn retry_after(&self) -> Duration {
        let text = String::from_utf8_lossy(&self.buffer);
        let number = text.split_once("\"retry_after_ms\":").and_then(|(_, rest)| rest.split([',', '}']).next());
        Duration::from_millis(number.unwrap().parse().unwrap())
    }
}

/// Results of the open-loop phase.
#[derive(Default)]
struct OpenLoopLoadStats {
    /// IDs of successful requests.
    succeeded: Vec<u64>,
    success_ms: Vec<f64>,
    /// Requests that succeeded within the measurement window.
    succeeded_in_window: usize,
    /// IDs of rejected requests.
    rejected: Vec<u64>,
    rejection_ms: Vec<f64>,
    /// Requests that got any other response, or none.
    other: usize,
    /// Requests that were never sent because no connection was idle.
    unsent: usize,
    in_flight: usize,
    max_in_flight: usize,
}

async fn run_overload(workload: &OverloadWorkload) {
    let extra_config = format!(
        "[limits]\nwaiting_writes = {}\n[jobs]\nworkers = {WORKERS}\nwaiting_per_worker = {QUEUED_PER_WORKER}\n",
        workload.limit
    );
    let mut cluster = TestCluster::configure(3, &extra_config);
    cluster.binary = arg_or("--program", cluster.binary.clone());
    (1..=3).for_each(|node| cluster.spawn(node));
    let leader = cluster.wait_until_stable().await.node.0;
    let address = cluster.http_address(leader).to_string();
    let duration = Duration::from_secs_f64(arg_or("--seconds", 5.0));

    measure_capacity(workload, &address, Duration::from_secs(1), 0).await;
    let (capacity, rejected, first_id) = measure_capacity(workload, &address, duration, 100_000_000).await;
    let pids = cluster.pids();
    let memory_before = pids.iter().map(|pid| memory_mib(*pid)).fold(0.0, f64::max);
    let first_id = run_with_backoff(workload, &address, capacity, duration, first_id).await;
    let rate = capacity * arg_or("--rate", 2.0);
    let (stats, peak_memory) = run_open_loop(workload, &address, rate, duration, first_id, &pids).await;

    let goodput = stats.succeeded_in_window as f64 / duration.as_secs_f64();
    let connections = OVERLOAD_FACTOR * workload.limit;
    println!(
        "\n{}: limit {}, burst of {connections}, then {rate:.0}/s ({:.1}x the throughput of {} clients)",
        workload.name,
        workload.limit,
        rate / capacity,
        workload.clients
    );
    println!(
        "  capacity {capacity:.0}/s ({rejected} rejected), goodput {goodput:.0}/s: ratio {:.2}, {}",
        goodput / capacity,
        format_verdict(">= 0.8", || goodput >= 0.8 * capacity)
    );
    let rejection_latency = |fraction| quantile_or_zero(&stats.rejection_ms, fraction);
    println!(
        "  rejected {} (p50 {:.1}, p99 {:.1}, max {:.1} ms), {}",
        stats.rejected.len(),
        rejection_latency(0.5),
        rejection_latency(0.99),
        rejection_latency(1.0),
        // An overloaded cluster that sheds no load makes every request wait. That is worse than rejecting some, so it
        // misses the target.
        format_verdict("p99 <= 50 ms", || rejection_latency(0.99) <= 50.0
            && !(stats.rejected.is_empty() && stats.unsent > 0))
    );
    println!(
        "  succeeded {} (p50 {:.1}, p99 {:.1} ms); other responses {}; not sent (no idle connection) {}; max in \
         flight {}",
        stats.succeeded.len(),
        quantile_or_zero(&stats.success_ms, 0.5),
        quantile_or_zero(&stats.success_ms, 0.99),
        stats.other,
        stats.unsent,
        stats.max_in_flight
    );
    println!("  max node memory: {memory_before:.0} MiB before, {peak_memory:.0} MiB peak");
    if workload.image.is_none() {
        verify_writes(&cluster, leader, &stats).await;
        println!("  all acknowledged writes are present, and no rejected write was applied");
    }
}

/// Returns the quantile, or zero if there are no samples.
fn quantile_or_zero(latencies: &[f64], fraction: f64) -> f64 {
    if latencies.is_empty() { 0.0 } else { quantile(latencies, fraction) }
}

/// Measures closed-loop throughput in requests per second. Also returns the number of rejections and the next unused
/// request ID.
async fn measure_capacity(
    workload: &OverloadWorkload,
    address: &str,
    duration: Duration,
    first_id: u64,
) -> (f64, usize, u64) {
    let connect = async |client| (KeepAliveConnection::open(address).await, first_id + client * 100_000);
    let clients = futures::future::join_all((0..workload.clients as u64).map(connect)).await;
    let calls = run_closed_loop(clients, duration, async |(connection, number)| {
        let status = connection.call(&workload.build_request(address, *number)).await.unwrap();
        assert!([200, 503].contains(&status), "unexpected status {status}");
        *number += u64::from(status == 200);
        if connection.is_closed {
            *connection = KeepAliveConnection::open(address).await;
        }
        status == 200
    });
    let (succeeded, rejected): (Vec<_>, Vec<_>) = calls.await.into_iter().partition(|call| call.result);
    (succeeded.len() as f64 / duration.as_secs_f64(), rejected.len(), first_id + 100_000_000)
}

/// Runs ten times as many closed-loop clients as the queue limit, each honoring the server's retry delay. The
/// one-second ramp-up is not measured. Returns the next unused request ID.
async fn run_with_backoff(
    workload: &OverloadWorkload,
    address: &str,
    capacity: f64,
    duration: Duration,
    first_id: u64,
) -> u64 {
    let client_count = OVERLOAD_FACTOR * workload.limit;
    let window_start = now() + Duration::from_secs(1);
    let end = window_start + duration;
    let clients = (0..client_count as u64).map(async |client| {
        tokio::time::sleep(Duration::from_secs_f64(client as f64 / client_count as f64)).await;
        let mut connection = KeepAliveConnection::open(address).await;
        let (mut number, mut first_sent) = (first_id + client * 10_000, now());
        let (mut success_ms, mut rejection_ms) = (Vec::new(), Vec::new());
        while now() < end {
            let sent = now();
            let result = connection.call(&workload.build_request(address, number)).await;
            let finished = now();
            let is_in_window = (window_start..end).contains(&finished);
            let millis_since = |from| finished.since(from).as_secs_f64() * 1000.0;
            match result {
                Ok(200) => {
                    success_ms.extend(is_in_window.then(|| millis_since(first_sent)));
                    (number, first_sent) = (number + 1, finished);
                }
                Ok(503) => {
                    rejection_ms.extend(is_in_window.then(|| millis_since(sent)));
                    tokio::time::sleep(connection.retry_after()).await;
                }
                // A node that rejects an image may close the connection before the upload finishes.
                _ => connection.is_closed = true,
            }
            if connection.is_closed {
                connection = KeepAliveConnection::open(address).await;
            }
        }
        (success_ms, rejection_ms)
    });
    let (succeeded, rejected): (Vec<_>, Vec<_>) = futures::future::join_all(clients).await.into_iter().unzip();
    let (succeeded, rejected) = (succeeded.concat(), rejected.concat());
    let goodput = succeeded.len() as f64 / duration.as_secs_f64();
    println!(
        "\n{}: limit {}, {client_count} clients that honor the retry delay\n  goodput {goodput:.0}/s: {:.2} of \
         capacity, {}\n  rejected {} (p50 {:.1}, p99 {:.1} ms), {}; time to success p50 {:.0}, p99 {:.0} ms",
        workload.name,
        workload.limit,
        goodput / capacity,
        format_verdict(">= 0.8", || goodput >= 0.8 * capacity),
        rejected.len(),
        quantile_or_zero(&rejected, 0.5),
        quantile_or_zero(&rejected, 0.99),
        format_verdict("p99 <= 50 ms", || quantile_or_zero(&rejected, 0.99) <= 50.0),
        quantile_or_zero(&succeeded, 0.5),
        quantile_or_zero(&succeeded, 0.99),
    );
    first_id + 100_000_000
}

/// Sends requests on a fixed schedule, regardless of earlier responses. Also returns the peak memory of any node, in
/// MiB.
async fn run_open_loop(
    workload: &OverloadWorkload,
    address: &str,
    rate: f64,
    duration: Duration,
    first_id: u64,
    pids: &[u32],
) -> (OpenLoopLoadStats, f64) {
    let mut idle = Vec::new();
    for _ in 0..OVERLOAD_FACTOR * workload.limit {
        let mut connection = KeepAliveConnection::open(address).await;
        // The node closes connections that stay idle, so send an initial request now.
        connection.call(format!("GET /livez HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes()).await.unwrap();
        idle.push(connection);
    }
    let (idle, stats) = (Rc::new(RefCell::new(idle)), Rc::new(RefCell::new(OpenLoopLoadStats::default())));
    let start = now();
    let end = start + duration;
    let send = |number: u64, due: MonotonicTime| {
        let Some(mut connection) = idle.borrow_mut().pop() else {
            stats.borrow_mut().unsent += 1;
            return;
        };
        let request = workload.build_request(address, first_id + number);
        let (idle, stats, address) = (idle.clone(), stats.clone(), address.to_owned());
        {
            let mut stats = stats.borrow_mut();
            stats.in_flight += 1;
            stats.max_in_flight = stats.max_in_flight.max(stats.in_flight);
        }
        tokio::task::spawn_local(async move {
            let result = connection.call(&request).await;
            let latency_ms = now().since(due).as_secs_f64() * 1000.0;
            if connection.is_closed || result.is_err() {
                connection = KeepAliveConnection::open(&address).await;
            }
            let mut stats = stats.borrow_mut();
            stats.in_flight -= 1;
            match result {
                Ok(200) => {
                    stats.succeeded.push(first_id + number);
                    stats.success_ms.push(latency_ms);
                    stats.succeeded_in_window += usize::from(now() <= end);
                }
                Ok(503) => {
                    stats.rejected.push(first_id + number);
                    stats.rejection_ms.push(latency_ms);
                }
                _ => stats.other += 1,
            }
            idle.borrow_mut().push(connection);
        });
    };
    let burst = (OVERLOAD_FACTOR * workload.limit) as u64;
    (0..burst).for_each(|number| send(number, start));
    let mut sent = 0;
    let mut peak_memory: f64 = 0.0;
    let mut last_sample = start;
    while now() < end {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let due = (now().since(start).as_secs_f64() * rate) as u64;
        while sent < due {
            send(burst + sent, start + Duration::from_secs_f64(sent as f64 / rate));
            sent += 1;
        }
        if now().since(last_sample) > Duration::from_millis(200) {
            last_sample = now();
            peak_memory = pids.iter().map(|pid| memory_mib(*pid)).fold(peak_memory, f64::max);
        }
    }
    tokio::time::timeout(DRAIN_TIMEOUT, async {
        wait_for("all in-flight requests complete", async || (stats.borrow().in_flight == 0).then_some(())).await;
    })
    .await
    .unwrap();
    (stats.take(), peak_memory)
}

/// Lists all keys and asserts that every acknowledged write is present and every rejected write is absent.
async fn verify_writes(cluster: &TestCluster, leader: u16, stats: &OpenLoopLoadStats) {
    let http = reqwest::Client::new();
    let (mut stored, mut after) = (BTreeSet::new(), String::new());
    loop {
        let url = format!("{}{}?limit=1000&after={after}", cluster.url(leader), kv::KV);
        let page: KvListResponse =
            serde_json::from_slice(&http.get(url).send().await.unwrap().bytes().await.unwrap()).unwrap();
        stored.extend(page.items.iter().map(|item| item.key.parse::<u64>().unwrap()));
        let Some(last) = page.items.last().filter(|_| page.more) else { break };
        after = last.key.clone();
    }
    assert!(stats.succeeded.iter().all(|number| stored.contains(number)), "an acknowledged write is missing");
    assert!(!stats.rejected.iter().any(|number| stored.contains(number)), "a rejected write was applied");
}
