//! Raft storage tests on a real disk, including that acknowledged entries survive a SIGKILL in the middle of
//! committing.
#![expect(clippy::disallowed_methods, reason = "deadlines of tests are real time")]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command as Process, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::id::{MemberId, NodeId, RequestId, Term};
use image_cloud_base::protocol::election::{Cause, ElectionResult};
use image_cloud_base::protocol::ledger::{KvOperation, Write};
use image_cloud_base::protocol::status::Leadership;
use image_cloud_node::admin::data_dir::DataDir;
use image_cloud_node::raft::state::ELECTIONS_LIMIT;
use image_cloud_node::raft::{Command, RaftError, RaftNode, RaftSettings};
use testkit::single_raft::Nobody;
use testkit::wait::{DEADLINE, full_name, wait_for};

const DIRECTORY: &str = "RAFT_STORAGE_TEST_DIRECTORY";

fn record(number: u64) -> Command {
    Command::RecordElection(ElectionResult {
        coordinator: Leadership { term: Term(0), node: NodeId(1) },
        vacancy: None,
        caller: None,
        cause: Cause::FirstStart,
        standings: Vec::new(),
        campaign: None,
        votes: Vec::new(),
        voters: 1,
        took_micros: number,
        handed_over_to: None,
    })
}

fn settings(member: MemberId, directory: PathBuf) -> RaftSettings {
    let mut settings = RaftSettings::new(member, directory);
    settings.snapshot_after = 50;
    settings.keep_after_snapshot = 10;
    settings
}

/// Opens a single-node cluster and waits until the node is leader.
async fn lead(data: &DataDir) -> RaftNode {
    testkit::single_raft::lead(settings(data.member(), data.raft())).await
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Not a test, but the entry point of the subprocess that gets killed. Prints each marker once it is acknowledged.
#[test]
fn the_process_that_is_killed() {
    let Ok(directory) = std::env::var(DIRECTORY) else { return };
    runtime().block_on(async {
        let data = DataDir::open(Path::new(&directory), NodeId(1)).unwrap();
        let raft = lead(&data).await;
        let first = raft.elections().last().map_or(0, |result| result.took_micros + 1);
        for number in first.. {
            raft.group().propose(record(number)).await.unwrap();
            println!("\nacknowledged {number}");
        }
    });
}

#[test]
fn what_was_acknowledged_survives_a_kill() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node-1");
    let mut cluster_id = None;
    let mut term = Term(0);
    // Kill the process before its first snapshot (9 acknowledgments), after it (60), and after a log purge (150).
    for acknowledgements in [9, 60, 150, 3] {
        let mut process = Process::new(std::env::current_exe().unwrap())
            .args([&*full_name(module_path!(), "the_process_that_is_killed"), "--exact", "--nocapture"])
            .env(DIRECTORY, &directory)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let numbers = lines
            .map_while(Result::ok)
            .filter_map(|line| line.strip_prefix("acknowledged ").map(|number| number.parse::<u64>().unwrap()));
        let last = numbers.take(acknowledgements).last().expect("it acknowledged something");
        process.kill().unwrap();
        process.wait().unwrap();

        runtime().block_on(async {
            let data = DataDir::open(&directory, NodeId(1)).unwrap();
            let raft = lead(&data).await;
            raft.group().propose(record(u64::MAX)).await.unwrap();
            let kept: Vec<u64> = raft.elections().iter().map(|result| result.took_micros).collect();
            let upto = kept[kept.len() - 2];
            assert!(upto >= last, "{last} was acknowledged, {upto} is the last one kept");
            let count = kept.iter().filter(|number| **number != u64::MAX).count() as u64;
            assert!(count == upto + 1 || kept.len() == ELECTIONS_LIMIT, "holes: {kept:?}");
            let now = raft.views().borrow().term;
            assert!(now > term, "a leader that comes back stands for election again");
            term = now;
            assert_eq!(*cluster_id.get_or_insert(raft.cluster_id()), raft.cluster_id());
            // The next process continues counting from this marker.
            raft.group().propose(record(upto)).await.unwrap();
            raft.shutdown().await;
        });
    }
    assert!(cluster_id.flatten().is_some());
}

#[test]
fn a_damaged_snapshot_is_refused_by_name() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let raft = lead(&data).await;
        // Write enough for exactly one snapshot. A second one in progress could overwrite the corrupted file.
        for number in 0..60 {
            raft.group().propose(record(number)).await.unwrap();
        }
        let path = data.raft().join("snapshot/snapshot");
        let deadline = Instant::now() + DEADLINE;
        while !path.exists() {
            assert!(Instant::now() < deadline, "no snapshot");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        raft.shutdown().await;
        std::fs::write(&path, b"not a snapshot").unwrap();
        let refused = RaftNode::open(settings(data.member(), data.raft()), Arc::new(Nobody)).await.err();
        match refused {
            Some(RaftError::Corrupt { error, .. }) => assert!(error.contains("not a snapshot"), "{error}"),
            other => panic!("{other:?}"),
        }
    });
}

/// The minimum timings allowed by the configuration are valid, even though they are halved for the Raft library.
#[test]
fn the_shortest_timings_run() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let mut settings = settings(data.member(), data.raft());
        let millis = Duration::from_millis;
        (settings.heartbeat, settings.election_min, settings.election_max) = (millis(1), millis(3), millis(4));
        RaftNode::open(settings, Arc::new(Nobody)).await.unwrap().shutdown().await;
    });
}

/// Returns the total size in bytes of the files under `directory`, tolerating concurrent deletions.
fn size_of(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).unwrap().filter_map(Result::ok);
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

const MIB: u64 = 1 << 20;

/// Writes `count` values of `size` bytes to eight keys, `at_once` at a time, and returns the peak directory size. If a
/// slow snapshot lets the directory grow too large, pauses until it shrinks.
async fn put(raft: &RaftNode, directory: &Path, count: usize, size: usize, at_once: usize) -> u64 {
    let (mut most, mut times_late) = (0, 0);
    for first in (0..count).step_by(at_once) {
        let put = async |number: usize| {
            let (key, value) = (Bytes::from((number % 8).to_string()), Bytes::from(vec![number as u8; size]));
            let id = RequestId(((size as u128) << 64 | number as u128).to_be_bytes());
            let operations = vec![KvOperation::Put { key, value, expires_in_ms: None }];
            testkit::single_raft::write(raft, Write::kv(id, operations)).await;
        };
        join_all((first..first + at_once).map(put)).await;
        let now = size_of(directory);
        (most, times_late) = (most.max(now), times_late + usize::from(now >= 48 * MIB));
        wait_for("less than 48 MiB are on disk", async || (size_of(directory) < 48 * MIB).then_some(())).await;
        // Data written during a snapshot also counts, so throttle to 100 MB/s.
        tokio::time::sleep(Duration::from_millis((at_once * size / 100_000) as u64)).await;
    }
    assert!(times_late <= 3, "snapshots are made only while nobody writes: {times_late} times too much was on disk");
    most
}

/// Disk usage is bounded by the log limit plus two snapshots, regardless of the number and size of writes.
#[test]
fn disk_use_stays_bounded_by_the_size_of_the_log() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let mut settings = RaftSettings::new(data.member(), data.raft());
        settings.snapshot_after = u64::MAX;
        settings.snapshot_after_bytes = 4 * MIB;
        settings.keep_bytes = MIB;
        settings.segment_bytes = 256 << 10;
        settings.waiting_writes = 1024;
        let raft = testkit::single_raft::lead(settings).await;
        // Eight keys make the state 8 MiB, which is then also the log limit. On top of that come up to two snapshots
        // and any data written during a snapshot.
        let large = put(&raft, &data.raft(), 150, MIB as usize, 1).await;
        // The state also holds deduplication entries for these 60,000 requests.
        let small = put(&raft, &data.raft(), 60_000, 200, 200).await;
        println!("the most on disk: {} KiB with values of 1 MiB, {} KiB with small ones", large >> 10, small >> 10);
        let log = data.raft().join("log");
        wait_for("the log is short", async || (size_of(&log) <= 8 * MIB).then_some(())).await;
        raft.shutdown().await;
    });
}

/// Expired keys are evicted as fast as entries can be committed, without any client write.
#[test]
fn keys_that_are_due_leave_at_once_however_many() {
    const BATCHES: usize = 20;
    const KEYS: usize = 512;
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let raft = lead(&data).await;
        for batch in 0..BATCHES {
            let put = |number: usize| {
                let key = Bytes::from(format!("{batch}/{number}"));
                KvOperation::Put { key, value: Bytes::from("x"), expires_in_ms: Some(300) }
            };
            let (id, operations) = (RequestId((batch as u128).to_be_bytes()), (0..KEYS).map(put).collect());
            testkit::single_raft::write(&raft, Write::kv(id, operations)).await;
        }
        let written = Instant::now();
        let (before, _) = raft.read(|_| ());
        loop {
            let (after, held) = raft.read(|ledger| ledger.footprint_bytes());
            if held == 0 {
                assert!(after - before < 40, "{} entries", after - before);
                break;
            }
            assert!(written.elapsed() < DEADLINE, "{held} bytes are held");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        raft.shutdown().await;
    });
}

/// A log that barely grows is still compacted into a snapshot after a time limit.
#[test]
fn an_old_log_is_folded_into_a_snapshot() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let mut settings = RaftSettings::new(data.member(), data.raft());
        settings.snapshot_after_time = Duration::from_millis(200);
        let raft = testkit::single_raft::lead(settings).await;
        put(&raft, &data.raft(), 1, 10, 1).await;
        let deadline = Instant::now() + DEADLINE;
        while !data.raft().join("snapshot/snapshot").exists() {
            assert!(Instant::now() < deadline, "no snapshot");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        raft.shutdown().await;
    });
}
