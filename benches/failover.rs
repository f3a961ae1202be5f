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

#![expect(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop")]

mod support;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::id::{NodeId, RequestId};
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::job::{SealForm, route};
use image_cloud_base::protocol::status::{Leadership, NodeStatus};
use image_cloud_base::time::{Moment, now, unix_millis};
use image_cloud_client::{ClientSettings, Cluster, Job, NodeAddress, Work};
use image_cloud_demo::images;
use rustix::process::Signal;
use testkit::{TestCluster, wait_for};

use support::{argument, helped, machine, quantile, verdict};

const HELP: &str = "\
How long a cluster under full load is without a coordinator: no failure, kill -9, SIGSTOP.

cargo bench --bench failover [-- OPTIONS]
  --trials N      kills (30; in full 100)
  --stops N       coordinators that are stopped by SIGSTOP (10)
  --beside N      as many of both while a file beside the logs is written without pause (10)
  --soak S        seconds of full load without a failure, before them (60; in full 600)
  --log-over MS   print the nodes' logs of a trial that took longer (500)";

const NODES: u16 = 3;
/// Enough concurrent requests to keep every image worker busy.
const IN_FLIGHT: u64 = 24;
const KILL_TARGET_MS: f64 = 60.0;
const STOP_TARGET_MS: f64 = 250.0;
const WORST_TARGET_MS: f64 = 500.0;

fn main() {
    if helped(HELP) {
        return;
    }
    let (trials, stops, soak) = (argument("--trials", 30), argument("--stops", 10), argument("--soak", 60u64));
    let beside = argument("--beside", 10);
    println!("{}; {NODES} nodes, {IN_FLIGHT} seals in flight", machine());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut cluster = TestCluster::start(NODES, "").await;
        let disk = Disk::watch(&cluster.directory().join("disk-probe"));
        let load = Load::start(&cluster).await;
        soak_for(&cluster, &load, &disk, Duration::from_secs(soak)).await;
        let killed = series(&mut cluster, &load, &disk, Fault::Kill, trials, KILL_TARGET_MS).await;
        let stopped = series(&mut cluster, &load, &disk, Fault::Stop, stops, STOP_TARGET_MS).await;
        if beside > 0 {
            println!("\nthe same beside {} MiB that are written and synced without pause", WRITTEN_BYTES >> 20);
            let _writes = HeavyWrites::start(&cluster.directory().join("heavy-writes"));
            series(&mut cluster, &load, &disk, Fault::Kill, beside, 2.0 * killed.unwrap_or(KILL_TARGET_MS)).await;
            series(&mut cluster, &load, &disk, Fault::Stop, beside, 2.0 * stopped.unwrap_or(STOP_TARGET_MS)).await;
        }
        println!("all series: {} seals answered, {} requests failed", load.answered(), load.failed());
    });
}

// Background load

/// Closed-loop clients that submit seal jobs continuously.
struct Load {
    answered: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
    /// Request latencies in milliseconds. Cleared at the start of each series.
    waits: Arc<Mutex<Vec<f64>>>,
    _clients: tokio::task::JoinSet<()>,
}

impl Load {
    async fn start(cluster: &TestCluster) -> Load {
        let nodes = (1..=NODES).map(|id| NodeAddress { node: Some(NodeId(id)), url: cluster.url(id) }).collect();
        let client = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
        let pictures: Arc<[_]> = images::make(1).unwrap().into();
        let (answered, failed) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let waits = Arc::<Mutex<Vec<f64>>>::default();
        let mut clients = tokio::task::JoinSet::new();
        for number in 0..IN_FLIGHT {
            let (client, pictures, answered, failed, waits) =
                (client.clone(), pictures.clone(), answered.clone(), failed.clone(), waits.clone());
            clients.spawn(async move {
                for turn in 0u64.. {
                    let picture = &pictures[((number + turn) % pictures.len() as u64) as usize];
                    let mut id = [0; 16];
                    id[..8].copy_from_slice(&number.to_le_bytes());
                    id[8..].copy_from_slice(&turn.to_le_bytes());
                    let job = Job {
                        id: RequestId(id),
                        image: picture.bytes.clone(),
                        name: picture.name.clone(),
                        work: Work::Seal(SealForm::Compact),
                    };
                    let began = now();
                    let count = if client.run(job).await.is_ok() { &answered } else { &failed };
                    waits.lock().unwrap().push(now().since(began).as_secs_f64() * 1000.0);
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let load = Load { answered, failed, waits, _clients: clients };
        wait_for("the load is under way", async || (load.answered() > 100).then_some(())).await;
        load
    }

    fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }
}

/// Returns the total and idle CPU ticks since boot, summed over all cores.
fn ticks() -> (f64, f64) {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = text.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = line.split_whitespace().skip(1).filter_map(|word| word.parse().ok()).collect();
    (ticks.iter().take(8).sum(), ticks.iter().skip(3).take(2).sum())
}

/// Returns CPU utilization since `before`, in percent.
fn busy_since(before: (f64, f64)) -> f64 {
    let after = ticks();
    100.0 * (1.0 - (after.1 - before.1) / (after.0 - before.0).max(1.0))
}

/// Measures fsync latency for a small file on a dedicated thread.
struct Disk {
    syncs: Arc<Mutex<Vec<(Moment, Duration)>>>,
}

impl Disk {
    /// Starts the probe thread, which runs until the process exits.
    fn watch(path: &Path) -> Disk {
        let file = File::create(path).unwrap();
        let syncs = Arc::new(Mutex::new(Vec::new()));
        let results = syncs.clone();
        std::thread::spawn(move || {
            loop {
                let start = now();
                if file.write_all_at(&[1; 512], 0).and_then(|()| file.sync_data()).is_err() {
                    return;
                }
                results.lock().unwrap().push((start, now().since(start)));
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        Disk { syncs }
    }

    /// Returns the median and maximum latency, in milliseconds, of the syncs that finished after `since`.
    fn since(&self, since: Moment) -> (f64, f64) {
        let syncs = self.syncs.lock().unwrap();
        let times: Vec<f64> = syncs
            .iter()
            .filter(|(start, took)| *start + *took >= since)
            .map(|(_, took)| took.as_secs_f64() * 1000.0)
            .collect();
        if times.is_empty() { (0.0, 0.0) } else { (quantile(&times, 0.5), quantile(&times, 1.0)) }
    }
}

/// Size of the file that [`HeavyWrites`] overwrites repeatedly, and of each synced chunk.
const WRITTEN_BYTES: usize = 256 << 20;
const PIECE_BYTES: usize = 4 << 20;

/// Saturates the disk until dropped, simulating another process on the machine.
struct HeavyWrites(Arc<AtomicBool>);

impl HeavyWrites {
    fn start(path: &Path) -> HeavyWrites {
        let file = File::create(path).unwrap();
        let over = Arc::<AtomicBool>::default();
        let ends = over.clone();
        std::thread::spawn(move || {
            let piece = vec![7; PIECE_BYTES];
            for offset in (0..WRITTEN_BYTES).step_by(PIECE_BYTES).cycle() {
                let written = file.write_all_at(&piece, offset as u64).and_then(|()| file.sync_data());
                if ends.load(Ordering::Relaxed) || written.is_err() {
                    return;
                }
            }
        });
        HeavyWrites(over)
    }
}

impl Drop for HeavyWrites {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

// Soak test without faults

async fn soak_for(cluster: &TestCluster, load: &Load, disk: &Disk, duration: Duration) {
    if duration.is_zero() {
        return;
    }
    let before = cluster.settled().await;
    let mut last_seen = BTreeMap::new();
    for id in 1..=NODES {
        last_seen.insert(id, cluster.events(id).await.last().map_or(0, |event| event.seq));
    }
    let (answered, failed, ticks) = (load.answered(), load.failed(), ticks());
    let entries = cluster.status(before.node.0).await.map_or(0, |status| status.commit);
    let start = now();
    tokio::time::sleep(duration).await;
    let seconds = now().since(start).as_secs_f64();
    let (answered, failed) = (load.answered() - answered, load.failed() - failed);
    let busy = busy_since(ticks);
    let after = cluster.settled().await;
    let entries = cluster.status(after.node.0).await.map_or(0, |status| status.commit) - entries;
    let (mut elections, mut suspicions, mut others) = (0, 0, Vec::new());
    for id in 1..=NODES {
        for event in cluster.events(id).await.into_iter().filter(|event| event.seq > last_seen[&id]) {
            match event.what {
                EventKind::Elected(_) => elections += 1,
                EventKind::Suspected { .. } => suspicions += 1,
                other => others.push(format!("node {id}: {other:?}")),
            }
        }
    }
    println!(
        "soak {seconds:.0} s, cores {busy:.0} % busy: {answered} seals answered ({:.0}/s), {failed} failed, {entries} log entries, \
         term {} -> {}, {suspicions} suspicions, {elections} elections; {}",
        answered as f64 / seconds,
        before.term,
        after.term,
        verdict("0 elections", || elections == 0 && before == after),
    );
    let (sync, longest) = disk.since(start);
    println!("  syncs of a file beside them: median {sync:.1}, longest {longest:.1} ms");
    others.iter().for_each(|line| println!("  {line}"));
}

// Failover trials

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// `kill -9`: the node's connections close.
    Kill,
    /// SIGSTOP: the node's connections stay open but are unresponsive.
    Stop,
}

/// Takes the coordinator down `trials` times and returns the median failover time in milliseconds.
async fn series(
    cluster: &mut TestCluster,
    load: &Load,
    disk: &Disk,
    fault: Fault,
    trials: u32,
    target_ms: f64,
) -> Option<f64> {
    if trials == 0 {
        return None;
    }
    let name = if fault == Fault::Kill { "kill -9" } else { "SIGSTOP" };
    let (mut times, mut event_times, mut terms) = (Vec::new(), Vec::new(), BTreeMap::new());
    let (answered, failed, ticks, start) = (load.answered(), load.failed(), ticks(), now());
    load.waits.lock().unwrap().clear();
    for trial in 1..=trials {
        let before = cluster.settled().await;
        let victim = before.node.0;
        let survivors: Vec<u16> = (1..=NODES).filter(|id| *id != victim).collect();
        let logged: BTreeMap<u16, usize> = (1..=NODES).map(|id| (id, cluster.log(id).len())).collect();
        let urls = survivors.iter().map(|id| cluster.url(*id) + route::STATUS).collect();
        let began = now();
        let (at_unix_ms, took, found) = std::thread::scope(|scope| {
            let signal = if fault == Fault::Kill { Signal::KILL } else { Signal::STOP };
            let cluster = &*cluster;
            scope.spawn(move || watch(urls, before, || cluster.signal(victim, signal))).join().unwrap()
        });
        let took_ms = took.as_secs_f64() * 1000.0;
        times.push(took_ms);
        *terms.entry(found.term.0 - before.term.0).or_insert(0) += 1;
        event_times.extend(first_event(cluster, &survivors, before, at_unix_ms).await);
        if took_ms > argument("--log-over", WORST_TARGET_MS) {
            // The probe records a sync only on completion, so give a stalled one time to finish.
            tokio::time::sleep(Duration::from_millis(500)).await;
            println!(
                "{name} trial {trial}: node {victim} at {at_unix_ms}, {took_ms:.1} ms, {before:?} -> {found:?}; longest sync {:.1} ms",
                disk.since(began).1
            );
            for (id, length) in &logged {
                let log = cluster.log(*id);
                log.get(*length..)
                    .unwrap_or_default()
                    .lines()
                    .take(100)
                    .for_each(|line| println!("  node {id}: {line}"));
            }
        }
        match fault {
            Fault::Kill => {
                cluster.kill(victim);
                cluster.spawn(victim);
            }
            Fault::Stop => cluster.signal(victim, Signal::CONT),
        }
        cluster.settled_after(before.term.0).await;
    }
    let (median, worst) = (quantile(&times, 0.5), quantile(&times, 1.0));
    println!(
        "{name}, {trials} trials, cores {:.0} % busy, {} seals answered, {} failed",
        busy_since(ticks),
        load.answered() - answered,
        load.failed() - failed
    );
    let waits = std::mem::take(&mut *load.waits.lock().unwrap());
    let long = waits.iter().filter(|wait| **wait > WORST_TARGET_MS).count();
    println!(
        "  requests waited: median {:.1}, longest {:.1} ms; {long} of {} longer than {WORST_TARGET_MS} ms",
        quantile(&waits, 0.5),
        quantile(&waits, 1.0),
        waits.len()
    );
    println!(
        "  until a survivor answers with a confirmed coordinator: least {:.1}, median {median:.1}, p90 {:.1}, p99 {:.1}, worst {worst:.1} ms",
        quantile(&times, 0.0),
        quantile(&times, 0.9),
        quantile(&times, 0.99)
    );
    if !event_times.is_empty() {
        println!(
            "  by the nodes' events:                                  least {:.0}, median {:.0}, p90 {:.0}, worst {:.0} ms",
            quantile(&event_times, 0.0),
            quantile(&event_times, 0.5),
            quantile(&event_times, 0.9),
            quantile(&event_times, 1.0)
        );
    }
    let counts: Vec<String> = terms.iter().map(|(terms, count)| format!("{count} x +{terms}")).collect();
    println!("  terms per failover: {}", counts.join(", "));
    let (sync, longest) = disk.since(start);
    println!("  syncs of a file beside them: median {sync:.1}, longest {longest:.1} ms");
    println!("  {}", verdict(&format!("median <= {target_ms:.0} ms"), || median <= target_ms));
    println!("  {}", verdict("worst <= 500 ms", || worst <= WORST_TARGET_MS));
    Some(median)
}

/// Injects the fault and polls `urls` until one reports a coordinator later than `before`. Returns the wall clock time
/// of the fault, the time until that response, and the new coordinator.
fn watch(urls: Vec<String>, before: Leadership, fault: impl FnOnce()) -> (u64, Duration, Leadership) {
    // Raise the priority so that this thread does not queue for CPU behind the nodes. Without that privilege, the
    // measured times are slightly longer.
    let _ = rustix::process::setpriority_process(None, -15);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_millis(250)).build().unwrap();
        let ask = async |url: &str| {
            let body = http.get(url).send().await.ok()?.bytes().await.ok()?;
            serde_json::from_slice::<NodeStatus>(&body).ok()?.coordinator
        };
        // Warm up the connections so that connection setup is not measured.
        for url in &urls {
            ask(url).await;
        }
        let at_unix_ms = unix_millis();
        let start = now();
        fault();
        let askers = urls.iter().map(|url| {
            let ask = &ask;
            Box::pin(async move {
                loop {
                    if let Some(coordinator) = ask(url).await
                        && coordinator.is_later_than(Some(before))
                    {
                        return (now().since(start), coordinator);
                    }
                    assert!(now().since(start) < testkit::DEADLINE, "no survivor at {url} knows a new coordinator");
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            })
        });
        let ((took, coordinator), ..) = futures::future::select_all(askers).await;
        (at_unix_ms, took, coordinator)
    })
}

/// Returns the time until a survivor first recorded an event with a later-term coordinator, in whole milliseconds of
/// wall clock time.
async fn first_event(cluster: &TestCluster, survivors: &[u16], before: Leadership, since_unix_ms: u64) -> Option<f64> {
    let mut first = None;
    for id in survivors {
        let known =
            cluster.events(*id).await.into_iter().filter(|event| event.at_unix_ms >= since_unix_ms).find(|event| {
                match &event.what {
                    EventKind::Elected(result) => result.coordinator.is_later_than(Some(before)),
                    EventKind::CoordinatorKnown { coordinator } => coordinator.is_later_than(Some(before)),
                    _ => false,
                }
            });
        first = first.into_iter().chain(known.map(|event| event.at_unix_ms - since_unix_ms)).min();
    }
    first.map(|milliseconds| milliseconds as f64)
}
