//! Measures coordinator failover time under full load: `cargo bench --bench failover -- --help`.
//!
//! Three real `cloud-node` processes run on loopback while the client library saturates every core with seal jobs. The
//! time is measured from the kill(2) call until one of the two survivors *responds* to `GET /api/v1/status` with a
//! confirmed coordinator of a later term. A dedicated thread, at raised priority where permitted, polls both survivors
//! over keep-alive connections 1 ms after each response. Results therefore overestimate by up to about 3 ms and never
//! underestimate. The same interval is also reported from the nodes' events, in whole milliseconds of wall clock time.
//!
//! A vote must be on disk before it takes effect, so slow fsyncs slow down elections. To make this visible, the
//! benchmark continuously syncs a probe file next to the nodes' data and prints the maximum latency. Set
//! `TMPDIR=/dev/shm` to take the disk out of the measurement. Node logs are printed for any trial that exceeds
//! `--log-over` milliseconds (default: 500).

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod support;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::platform::fs::write_all_at;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_client::{ClientSettings, Cluster, Job, JobSpec, NodeAddress};
use image_cloud_demo::load::input_images;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::{SealedImageEncoding, route};
use image_cloud_protocol::status::{ElectedCoordinator, NodeStatus};
use image_cloud_protocol::time::MonotonicTime;
use testkit::signals::Signal;
use testkit::{TestCluster, wait_for};

use support::{arg_or, describe_machine, format_verdict, print_help_if_requested, quantile};

const HELP: &str = "Measure coordinator failover time under full load: no faults, kill -9 and SIGSTOP.\n\ncargo bench --bench \
     failover [-- OPTIONS]\n  --trials N      kill -9 trials (default: 30; full run: 100)\n  --stops N       SIGSTOP \
     trials (default: 10)\n  --beside N      trials of each kind under continuous disk writes (default: 10)\n  --soak \
     S        seconds of fault-free load before the trials (default: 60; full run: 600)\n  --log-over MS   print node \
     logs for trials slower than this (default: 500)\n  --program PATH  the cloud-node binary to measure";

const NODES: u16 = 3;
/// Enough concurrent requests to keep every image worker busy.
const IN_FLIGHT: u64 = 24;
const KILL_TARGET_MS: f64 = 60.0;
const STOP_TARGET_MS: f64 = 250.0;
const WORST_TARGET_MS: f64 = 500.0;

fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    let (trials, stops, soak) = (arg_or("--trials", 30), arg_or("--stops", 10), arg_or("--soak", 60u64));
    let contended_trials = arg_or("--beside", 10);
    println!("{}; {NODES} nodes, {IN_FLIGHT} seals in flight", describe_machine());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut cluster = TestCluster::configure(NODES, testkit::config::ONE_WORKER_PER_CORE);
        cluster.binary = arg_or("--program", cluster.binary.clone());
        (1..=NODES).for_each(|node| cluster.spawn(node));
        cluster.wait_until_stable().await;
        let disk = FsyncProbe::start(&cluster.directory().join("disk-probe"));
        let load = BackgroundJobClients::start(&cluster).await;
        run_soak(&cluster, &load, &disk, Duration::from_secs(soak)).await;
        let kill_median = run_series(&mut cluster, &load, &disk, FailoverFault::Kill, trials, KILL_TARGET_MS).await;
        let stop_median = run_series(&mut cluster, &load, &disk, FailoverFault::Stop, stops, STOP_TARGET_MS).await;
        if contended_trials > 0 {
            println!(
                "\nwith disk contention: a {} MiB file written and synced continuously",
                CONTENTION_FILE_BYTES >> 20
            );
            let _contention = DiskContention::start(&cluster.directory().join("heavy-writes"));
            run_series(
                &mut cluster,
                &load,
                &disk,
                FailoverFault::Kill,
                contended_trials,
                2.0 * kill_median.unwrap_or(KILL_TARGET_MS),
            )
            .await;
            run_series(
                &mut cluster,
                &load,
                &disk,
                FailoverFault::Stop,
                contended_trials,
                2.0 * stop_median.unwrap_or(STOP_TARGET_MS),
            )
            .await;
        }
        println!("total: {} seals succeeded, {} failed", load.succeeded(), load.failed());
    });
}

// Background load

/// Closed-loop clients that submit seal jobs continuously.
struct BackgroundJobClients {
    succeeded: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
    /// Request latencies in milliseconds. Cleared at the start of each series.
    latencies: Arc<Mutex<Vec<f64>>>,
    _clients: tokio::task::JoinSet<()>,
}

impl BackgroundJobClients {
    async fn start(cluster: &TestCluster) -> BackgroundJobClients {
        let nodes = (1..=NODES).map(|id| NodeAddress { node: Some(NodeId(id)), url: cluster.url(id) }).collect();
        let client = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
        let images: Arc<[_]> = input_images::generate(1).unwrap().into();
        let (succeeded, failed) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let latencies = Arc::<Mutex<Vec<f64>>>::default();
        let mut clients = tokio::task::JoinSet::new();
        for worker in 0..IN_FLIGHT {
            let (client, images, succeeded, failed, latencies) =
                (client.clone(), images.clone(), succeeded.clone(), failed.clone(), latencies.clone());
            clients.spawn(async move {
                for sequence in 0u64.. {
                    let image = &images[((worker + sequence) % images.len() as u64) as usize];
                    let mut id = [0; 16];
                    id[..8].copy_from_slice(&worker.to_le_bytes());
                    id[8..].copy_from_slice(&sequence.to_le_bytes());
                    let job = Job {
                        id: RequestId(id),
                        image: image.bytes.clone(),
                        name: image.name.clone(),
                        work: JobSpec::Seal(SealedImageEncoding::Compact),
                    };
                    let started_at = now();
                    let counter = if client.run(job).await.is_ok() { &succeeded } else { &failed };
                    latencies.lock().unwrap().push(now().since(started_at).as_secs_f64() * 1000.0);
                    counter.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let load = BackgroundJobClients { succeeded, failed, latencies, _clients: clients };
        wait_for("the load has warmed up", async || (load.succeeded() > 100).then_some(())).await;
        load
    }

    fn succeeded(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed)
    }

    fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }
}

/// Returns the total and idle CPU ticks since boot, summed over all cores.
fn cpu_ticks() -> (f64, f64) {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = text.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = line.split_whitespace().skip(1).filter_map(|word| word.parse().ok()).collect();
    (ticks.iter().take(8).sum(), ticks.iter().skip(3).take(2).sum())
}

/// Returns CPU utilization since `before`, in percent.
fn cpu_usage_since(before: (f64, f64)) -> f64 {
    let after = cpu_ticks();
    100.0 * (1.0 - (after.1 - before.1) / (after.0 - before.0).max(1.0))
}

/// Measures fsync latency for a small file on a dedicated thread.
struct FsyncProbe {
    syncs: Arc<Mutex<Vec<(MonotonicTime, Duration)>>>,
}

impl FsyncProbe {
    /// Starts the probe thread, which runs until the process exits.
    fn start(path: &Path) -> FsyncProbe {
        let file = File::create(path).unwrap();
        let syncs = Arc::new(Mutex::new(Vec::new()));
        let results = syncs.clone();
        std::thread::spawn(move || {
            loop {
                let start = now();
                if write_all_at(&file, &[1; 512], 0).and_then(|()| file.sync_data()).is_err() {
                    return;
                }
                results.lock().unwrap().push((start, now().since(start)));
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        FsyncProbe { syncs }
    }

    /// Returns the median and maximum latency, in milliseconds, of the syncs that finished after `since`.
    fn latency_since(&self, since: MonotonicTime) -> (f64, f64) {
        let syncs = self.syncs.lock().unwrap();
        let times: Vec<f64> = syncs
            .iter()
            .filter(|(start, elapsed)| *start + *elapsed >= since)
            .map(|(_, elapsed)| elapsed.as_secs_f64() * 1000.0)
            .collect();
        if times.is_empty() { (0.0, 0.0) } else { (quantile(&times, 0.5), quantile(&times, 1.0)) }
    }
}

/// Size of the file that [`DiskContention`] overwrites repeatedly, and of each synced chunk.
const CONTENTION_FILE_BYTES: usize = 256 << 20;
const CHUNK_BYTES: usize = 4 << 20;

/// Saturates the disk until dropped, simulating another process on the machine.
struct DiskContention(Arc<AtomicBool>);

impl DiskContention {
    fn start(path: &Path) -> DiskContention {
        let file = File::create(path).unwrap();
        let stop = Arc::<AtomicBool>::default();
        let should_stop = stop.clone();
        std::thread::spawn(move || {
            let chunk = vec![7; CHUNK_BYTES];
            for offset in (0..CONTENTION_FILE_BYTES).step_by(CHUNK_BYTES).cycle() {
                let result = write_all_at(&file, &chunk, offset as u64).and_then(|()| file.sync_data());
                if should_stop.load(Ordering::Relaxed) || result.is_err() {
                    return;
                }
            }
        });
        DiskContention(stop)
    }
}

impl Drop for DiskContention {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

// Soak test without faults

async fn run_soak(cluster: &TestCluster, load: &BackgroundJobClients, disk: &FsyncProbe, duration: Duration) {
    if duration.is_zero() {
        return;
    }
    let before = cluster.wait_until_stable().await;
    let mut last_seen = BTreeMap::new();
    for id in 1..=NODES {
        last_seen.insert(id, cluster.events(id).await.last().map_or(0, |event| event.seq));
    }
    let (succeeded, failed, ticks) = (load.succeeded(), load.failed(), cpu_ticks());
    let entries = cluster.status(before.node.0).await.map_or(0, |status| status.commit);
    let start = now();
    tokio::time::sleep(duration).await;
    let seconds = now().since(start).as_secs_f64();
    let (succeeded, failed) = (load.succeeded() - succeeded, load.failed() - failed);
    let cpu_percent = cpu_usage_since(ticks);
    let after = cluster.wait_until_stable().await;
    let entries = cluster.status(after.node.0).await.map_or(0, |status| status.commit) - entries;
    let (mut elections, mut suspicions, mut other_events) = (0, 0, Vec::new());
    for id in 1..=NODES {
        for event in cluster.events(id).await.into_iter().filter(|event| event.seq > last_seen[&id]) {
            match event.what {
                NodeEventKind::Elected(_) => elections += 1,
                NodeEventKind::Suspected { .. } => suspicions += 1,
                other => other_events.push(format!("node {id}: {other:?}")),
            }
        }
    }
    println!(
        "soak {seconds:.0} s, CPU {cpu_percent:.0}%: {succeeded} seals succeeded ({:.0}/s), {failed} failed, \
         {entries} log entries, term {} -> {}, {suspicions} suspicions, {elections} elections; {}",
        succeeded as f64 / seconds,
        before.term,
        after.term,
        format_verdict("0 elections", || elections == 0 && before == after),
    );
    let (median_sync, max_sync) = disk.latency_since(start);
    println!("  fsync probe: median {median_sync:.1}, max {max_sync:.1} ms");
    other_events.iter().for_each(|line| println!("  {line}"));
}

// Failover trials

#[derive(Clone, Copy, PartialEq)]
enum FailoverFault {
    /// `kill -9`: the node's connections close.
    Kill,
    /// SIGSTOP: the node's connections stay open but are unresponsive.
    Stop,
}

/// Takes the coordinator down `trials` times and returns the median failover time in milliseconds.
async fn run_series(
    cluster: &mut TestCluster,
    load: &BackgroundJobClients,
    disk: &FsyncProbe,
    fault: FailoverFault,
    trials: u32,
    target_ms: f64,
) -> Option<f64> {
    if trials == 0 {
        return None;
    }
    let name = if fault == FailoverFault::Kill { "kill -9" } else { "SIGSTOP" };
    let (mut times, mut event_times, mut terms) = (Vec::new(), Vec::new(), BTreeMap::new());
    let (succeeded, failed, ticks, start) = (load.succeeded(), load.failed(), cpu_ticks(), now());
    load.latencies.lock().unwrap().clear();
    for trial in 1..=trials {
        let before = cluster.wait_until_stable().await;
        let victim = before.node.0;
        let survivors: Vec<u16> = (1..=NODES).filter(|id| *id != victim).collect();
        let log_offsets: BTreeMap<u16, usize> = (1..=NODES).map(|id| (id, cluster.log(id).len())).collect();
        let urls = survivors.iter().map(|id| cluster.url(*id) + route::STATUS).collect();
        let started_at = now();
        let (at_unix_ms, elapsed, new_leader) = std::thread::scope(|scope| {
            let signal = if fault == FailoverFault::Kill { Signal::KILL } else { Signal::STOP };
            let cluster = &*cluster;
            scope.spawn(move || time_failover(urls, before, || cluster.signal(victim, signal))).join().unwrap()
        });
        let elapsed_ms = elapsed.as_secs_f64() * 1000.0;
        times.push(elapsed_ms);
        *terms.entry(new_leader.term.0 - before.term.0).or_insert(0) += 1;
        event_times.extend(time_to_first_event(cluster, &survivors, before, at_unix_ms).await);
        if elapsed_ms > arg_or("--log-over", WORST_TARGET_MS) {
            // The probe records a sync only on completion, so give a stalled one time to finish.
            tokio::time::sleep(Duration::from_millis(500)).await;
            println!(
                "{name} trial {trial}: node {victim} at {at_unix_ms}, {elapsed_ms:.1} ms, {before:?} -> \
                 {new_leader:?}; max fsync {:.1} ms",
                disk.latency_since(started_at).1
            );
            for (id, length) in &log_offsets {
                let log = cluster.log(*id);
                log.get(*length..)
                    .unwrap_or_default()
                    .lines()
                    .take(100)
                    .for_each(|line| println!("  node {id}: {line}"));
            }
        }
        match fault {
            FailoverFault::Kill => {
                cluster.kill(victim);
                cluster.spawn(victim);
            }
            FailoverFault::Stop => cluster.signal(victim, Signal::CONT),
        }
        cluster.wait_until_stable_after(before.term.0).await;
    }
    let (median, worst) = (quantile(&times, 0.5), quantile(&times, 1.0));
    println!(
        "{name}, {trials} trials, CPU {:.0}%, {} seals succeeded, {} failed",
        cpu_usage_since(ticks),
        load.succeeded() - succeeded,
        load.failed() - failed
    );
    let latencies = std::mem::take(&mut *load.latencies.lock().unwrap());
    let slow_count = latencies.iter().filter(|latency| **latency > WORST_TARGET_MS).count();
    println!(
        "  request latency: median {:.1}, max {:.1} ms; {slow_count} of {} over {WORST_TARGET_MS} ms",
        quantile(&latencies, 0.5),
        quantile(&latencies, 1.0),
        latencies.len()
    );
    println!(
        "  failover time (polled):      min {:.1}, median {median:.1}, p90 {:.1}, p99 {:.1}, max {worst:.1} ms",
        quantile(&times, 0.0),
        quantile(&times, 0.9),
        quantile(&times, 0.99)
    );
    if !event_times.is_empty() {
        println!(
            "  failover time (node events): min {:.0}, median {:.0}, p90 {:.0}, max {:.0} ms",
            quantile(&event_times, 0.0),
            quantile(&event_times, 0.5),
            quantile(&event_times, 0.9),
            quantile(&event_times, 1.0)
        );
    }
    let counts: Vec<String> = terms.iter().map(|(terms, count)| format!("{count} x +{terms}")).collect();
    println!("  terms per failover: {}", counts.join(", "));
    let (median_sync, max_sync) = disk.latency_since(start);
    println!("  fsync probe: median {median_sync:.1}, max {max_sync:.1} ms");
    println!("  {}", format_verdict(&format!("median <= {target_ms:.0} ms"), || median <= target_ms));
    println!("  {}", format_verdict("max <= 500 ms", || worst <= WORST_TARGET_MS));
    Some(median)
}

/// Injects the fault and polls `urls` until one reports a coordinator later than `before`. Returns the wall clock time
/// of the fault, the time until that response, and the new coordinator.
fn time_failover(
    urls: Vec<String>,
    before: ElectedCoordinator,
    inject_fault: impl FnOnce(),
) -> (u64, Duration, ElectedCoordinator) {
    // Raise the priority so that this thread does not queue for CPU behind the nodes. Without that privilege, the
    // measured times are slightly longer.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::setpriority_process(None, -15);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_millis(250)).build().unwrap();
        let poll = async |url: &str| {
            let body = http.get(url).send().await.ok()?.bytes().await.ok()?;
            serde_json::from_slice::<NodeStatus>(&body).ok()?.coordinator
        };
        // Warm up the connections so that connection setup is not measured.
        for url in &urls {
            poll(url).await;
        }
        let at_unix_ms = unix_millis();
        let start = now();
        inject_fault();
        let pollers = urls.iter().map(|url| {
            let poll = &poll;
            Box::pin(async move {
                loop {
                    if let Some(coordinator) = poll(url).await
                        && coordinator.is_later_than(Some(before))
                    {
                        return (now().since(start), coordinator);
                    }
                    assert!(
                        now().since(start) < testkit::WAIT_TIMEOUT,
                        "the survivor at {url} did not report a new coordinator"
                    );
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            })
        });
        let ((elapsed, coordinator), ..) = futures::future::select_all(pollers).await;
        (at_unix_ms, elapsed, coordinator)
    })
}

/// Returns the time until a survivor first recorded an event with a later-term coordinator, in whole milliseconds of
/// wall clock time.
async fn time_to_first_event(
    cluster: &TestCluster,
    survivors: &[u16],
    before: ElectedCoordinator,
    since_unix_ms: u64,
) -> Option<f64> {
    let mut first = None;
    for id in survivors {
        let earliest =
            cluster.events(*id).await.into_iter().filter(|event| event.at_unix_ms >= since_unix_ms).find(|event| {
                match &event.what {
                    NodeEventKind::Elected(result) => result.coordinator.is_later_than(Some(before)),
                    NodeEventKind::CoordinatorKnown { coordinator } => coordinator.is_later_than(Some(before)),
                    _ => false,
                }
            });
        first = first.into_iter().chain(earliest.map(|event| event.at_unix_ms - since_unix_ms)).min();
    }
    first.map(|milliseconds| milliseconds as f64)
}
