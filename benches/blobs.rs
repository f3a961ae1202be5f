//! Benchmarks blob storage: repair speed, idle CPU usage with many blobs, and the cost of a running scrub.

#![allow(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

mod support;

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::{NodeId, UserId};
use image_cloud_protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, MAX_IMAGES_PER_LINK, ShareLinkImage, route,
};
use image_cloud_protocol::user::UnixMillis;
use support::{
    arg_or, cpu_seconds, describe_machine, format_verdict, memory_mib, print_help_if_requested, quantile,
    run_closed_loop,
};
use testkit::signals::Signal;
use testkit::users::{TestUser, read_header, unique_request_id};
use testkit::{TestCluster, test_png, wait_for};
use tokio::time::sleep;

const HELP: &str = "\
Usage: cargo bench --bench blobs -- [OPTIONS]

  --only NAME         run only repair, scrub or idle
  --repair-blobs N    number of 2 MiB blobs to repair [default: 128]
  --scrub-blobs N     number of 2 MiB blobs to scrub [default: 128]
  --scrub-rounds N    one-second measurements with and without a scrub [default: 15]
  --idle-blobs N      number of blobs on the idle node [default: 100000]
  --idle-seconds N    duration of the idle measurement [default: 62]";

const CONFIG: &str = "[limits]\nkept_free_mib = 0\n";
const MIB: f64 = (1 << 20) as f64;
const PHOTO_BYTES: usize = 2 << 20;
const TINY_BYTES: usize = 256;
const REPAIR_ROUNDS: usize = 3;
const CLIENTS: usize = 16;
/// An owner's links share their image headers, and an image has at most 64 recipients.
const LINKS_PER_OWNER: usize = 50;

#[tokio::main]
async fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    println!("{}", describe_machine());
    let only = arg_or("--only", String::new());
    let is_selected = |name: &str| only.is_empty() || only == name;
    if is_selected("repair") {
        measure_repair(arg_or("--repair-blobs", 128)).await;
    }
    if is_selected("scrub") {
        measure_scrub(arg_or("--scrub-blobs", 128), arg_or("--scrub-rounds", 15)).await;
    }
    if is_selected("idle") {
        measure_idle(arg_or("--idle-blobs", 100_000), arg_or("--idle-seconds", 62)).await;
    }
}

/// Starts a cluster whose share links reference `count` blobs of `bytes` bytes. To save time, the blobs are written
/// directly to every node's disk, and an owner's links reuse the same image headers. Nodes cannot read a blob, so they
/// treat these like any others.
async fn start_with_blobs(nodes: u16, count: usize, bytes: usize) -> TestCluster {
    let mut cluster = TestCluster::configure_with_blob_disks(nodes, CONFIG);
    (1..=nodes).for_each(|id| cluster.spawn(id));
    cluster.wait_until_stable().await;
    let owner_file = format!("{}\n", testkit::users::cluster_identity(&cluster).await.cluster_id);
    for id in 1..=nodes {
        fs::create_dir_all(cluster.blob_disk(id)).unwrap();
        fs::write(cluster.blob_disk(id).join("cluster.id"), &owner_file).unwrap();
    }
    let write_blob = |number: usize| {
        let mut content = vec![0; bytes];
        blake3::Hasher::new().update(&number.to_be_bytes()).finalize_xof().fill(&mut content);
        let hash = FileHash(*blake3::hash(&content).as_bytes());
        (1..=nodes).for_each(|id| fs::write(cluster.blob_disk(id).join(hash.to_string()), &content).unwrap());
        BlobRef { hash, bytes: bytes as u64 }
    };
    let blobs: Vec<BlobRef> = (0..count).map(write_blob).collect();
    for (blobs, number) in blobs.chunks(LINKS_PER_OWNER * MAX_IMAGES_PER_LINK).zip(1..) {
        let owner = TestUser::register(&cluster, &format!("owner{number}"), number).await;
        let mut headers = Vec::new();
        for _ in 0..blobs.len().min(MAX_IMAGES_PER_LINK) {
            let sealed = owner.seal(&cluster.url(1), &test_png(1), "").await.unwrap();
            headers.push(BASE64_STANDARD.encode(read_header(&sealed)));
        }
        for blobs in blobs.chunks(MAX_IMAGES_PER_LINK) {
            create_link(&cluster, &owner, blobs, &headers).await;
        }
    }
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(File::open(cluster.directory()).unwrap()).unwrap();
    for id in 1..=nodes {
        wait_until_stored(&cluster, id, count).await;
    }
    cluster
}

async fn create_link(cluster: &TestCluster, owner: &TestUser, blobs: &[BlobRef], headers: &[String]) {
    let images = blobs.iter().zip(headers).map(|(file, header)| ShareLinkImage { file: *file, header: header.clone() });
    let request = CreateShareLinkRequest {
        id: UserId(blobs[0].hash.0),
        until: UnixMillis(unix_millis() + 86_400_000),
        list: blobs[0],
        images: images.collect(),
        views: 1,
        note: String::new(),
    };
    let response = owner.post_with_retries(cluster, route::SHARE_LINKS, &request, unique_request_id()).await;
    let _: CreateShareLinkResponse = response.unwrap();
}

/// Waits until a node reports that it stores `count` blobs.
async fn wait_until_stored(cluster: &TestCluster, id: u16, count: usize) {
    let client = Cluster::new(ClientSettings::new(vec![cluster.url(id).parse().unwrap()], 1)).unwrap();
    wait_for("the node stores all blobs", async || {
        let status = client.blob_status(NodeId(id)).await.ok()?.expect("the node reports its blobs");
        (status.is_complete() && status.stored == count as u64).then_some(())
    })
    .await;
}

fn list_blobs(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.is_file() && path.extension().is_none()).collect()
}

async fn measure_repair(count: usize) {
    let cluster = start_with_blobs(3, count, PHOTO_BYTES).await;
    let mib = (count * PHOTO_BYTES) as f64 / MIB;
    let (mut copy_speeds, mut repair_speeds) = (Vec::new(), Vec::new());
    for _ in 0..REPAIR_ROUNDS {
        let target = tempfile::tempdir_in(cluster.directory()).unwrap();
        copy_speeds.push(mib / copy_over_tcp(&list_blobs(&cluster.blob_disk(1)), target.path()).as_secs_f64());
        cluster.replace_blob_disk(3);
        let start = now();
        wait_until_stored(&cluster, 3, count).await;
        repair_speeds.push(mib / now().since(start).as_secs_f64());
        assert_eq!(list_blobs(&cluster.blob_disk(3)).len(), count);
    }
    let (copy, repair) = (quantile(&copy_speeds, 0.5), quantile(&repair_speeds, 0.5));
    println!(
        "Repair: {repair:.0} MiB/s, plain copy: {copy:.0} MiB/s, ratio: {:.2} ({count} blobs, median of \
         {REPAIR_ROUNDS}); {}",
        repair / copy,
        format_verdict("0.5", || repair / copy >= 0.5)
    );
}

/// Copies files of [`PHOTO_BYTES`] over one unencrypted loopback connection, with an fsync for each.
fn copy_over_tcp(files: &[PathBuf], target: &Path) -> Duration {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let start = now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            for file in files {
                io::copy(&mut File::open(file).unwrap(), &mut socket).unwrap();
            }
        });
        let (mut socket, mut content) = (listener.accept().unwrap().0, vec![0; PHOTO_BYTES]);
        for file in files {
            let copy = target.join(file.file_name().unwrap());
            socket.read_exact(&mut content).unwrap();
            fs::write(&copy, &content).unwrap();
            File::open(&copy).unwrap().sync_all().unwrap();
        }
    });
    File::open(target).unwrap().sync_all().unwrap();
    now().since(start)
}

/// Returns how much a process has read from files.
fn read_mib(pid: u32) -> f64 {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse::<f64>().unwrap() / MIB
}

/// Alternates between a node that is scrubbing and one with nothing to scrub. The other node is suspended meanwhile.
/// The scrub's pauses also elapse during a suspension, so this overstates its cost.
async fn measure_scrub(count: usize, rounds: usize) {
    let baseline = start_with_blobs(1, 0, 0).await;
    let mut scrubbing = start_with_blobs(1, count, PHOTO_BYTES).await;
    // A node scrubs its blobs after it starts.
    scrubbing.stop(1).await;
    let _ = fs::remove_file(scrubbing.blob_disk(1).join("scrub.json"));
    scrubbing.spawn(1);
    scrubbing.wait_until_stable().await;
    let pid = scrubbing.pids()[0];
    let read_at_start = read_mib(pid);
    wait_for("the scrub has started", async || (read_mib(pid) > read_at_start + 2.0).then_some(())).await;

    let (mut with, mut without, mut scrubbed_mib) = (Vec::new(), Vec::new(), Vec::new());
    [&baseline, &scrubbing].iter().for_each(|cluster| cluster.signal(1, Signal::STOP));
    for _ in 0..rounds {
        let before = read_mib(pid);
        with.push(measure_throughput(&scrubbing).await);
        scrubbed_mib.push(read_mib(pid) - before);
        without.push(measure_throughput(&baseline).await);
    }
    let ratios: Vec<f64> = with.iter().zip(&without).map(|(with, without)| with / without).collect();
    // The scrub works in bursts, which a median would hide.
    let [with, without, scrub_speed] = [with, without, scrubbed_mib].map(|all| all.iter().sum::<f64>() / rounds as f64);
    let ratio = with / without;
    println!(
        "Throughput with a scrub at {scrub_speed:.1} MiB/s: {with:.0} req/s, without: {without:.0} req/s, \
         ratio: {ratio:.3} (mean of {rounds}, quartiles {:.3} and {:.3}); {}",
        quantile(&ratios, 0.25),
        quantile(&ratios, 0.75),
        format_verdict("0.95, with the scrub running", || ratio >= 0.95 && scrub_speed >= 0.5)
    );
}

/// Resumes a suspended node for one second of alternating writes and reads, and returns the requests per second.
async fn measure_throughput(cluster: &TestCluster) -> f64 {
    cluster.signal(1, Signal::CONT);
    let (http, url) = (reqwest::Client::new(), cluster.url(1));
    let write = async |key: &str| http.put(key).body("value").send().await.unwrap().status().is_success();
    wait_for("the node accepts writes", async || write(&format!("{url}/api/v1/kv/0")).await.then_some(())).await;
    let start = now();
    let keys = (0..CLIENTS).map(|client| format!("{url}/api/v1/kv/{client}"));
    let calls = run_closed_loop(keys, Duration::from_secs(1), async |key| {
        let is_written = write(key).await;
        let response = http.get(&*key).send().await.unwrap();
        let completed = u32::from(is_written) + u32::from(response.status().is_success());
        response.bytes().await.unwrap();
        completed
    });
    let completed: u32 = calls.await.iter().map(|call| call.result).sum();
    let elapsed = now().since(start);
    cluster.signal(1, Signal::STOP);
    f64::from(completed) / elapsed.as_secs_f64()
}

async fn measure_idle(count: usize, seconds: u64) {
    let empty = start_with_blobs(1, 0, 0).await;
    let full = start_with_blobs(1, count, TINY_BYTES).await;
    let pids = [full.pids()[0], empty.pids()[0]];
    let before = pids.map(cpu_seconds);
    sleep(Duration::from_secs(seconds)).await;
    let [percent, baseline] = [0, 1].map(|index| 100.0 * (cpu_seconds(pids[index]) - before[index]) / seconds as f64);
    println!(
        "Idle CPU with {count} blobs: {percent:.2}% of a core, without blobs: {baseline:.2}%, memory: {:.0} MiB (over \
         {seconds} s); {}",
        memory_mib(pids[0]),
        format_verdict("3%", || percent < 3.0)
    );
}
