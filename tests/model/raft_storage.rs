//! Raft storage tests on a real disk, including that acknowledged entries survive a SIGKILL in the middle of
//! committing.
#![expect(clippy::disallowed_methods, reason = "test deadlines use real time")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_node::data_dir::DataDir;
use image_cloud_node::raft::replicated_state::MAX_ELECTION_HISTORY;
use image_cloud_node::raft::{RaftConfig, RaftError, RaftNode};
use image_cloud_protocol::id::{MemberId, NodeId, RequestId, Term};
use image_cloud_protocol::ledger::{KvOperation, LedgerWriteCommand};
use sim::raft_cluster::test_command;
use testkit::files::directory_size;
use testkit::program::Program;
use testkit::single_raft::NullTransport;
use testkit::wait::{WAIT_TIMEOUT, full_test_name, wait_for};

const DIRECTORY_VAR: &str = "RAFT_STORAGE_TEST_DIRECTORY";

fn settings(member: MemberId, directory: PathBuf) -> RaftConfig {
    let mut settings = RaftConfig::new(member, directory);
    settings.snapshot_after = 50;
    settings.keep_after_snapshot = 10;
    settings
}

/// Opens a single-node cluster and waits until the node is leader.
async fn start_leader(data: &DataDir) -> RaftNode {
    testkit::single_raft::start_leader(settings(data.member(), data.raft())).await
}

const WRITES_VAR: &str = "WRITES_BEFORE_KILL";
/// Fewer than the writes between two snapshots.
const EXTRA_WRITES: u64 = 20;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Not a test, but the entry point of the subprocess that gets killed. Prints each marker once it is acknowledged.
#[test]
fn kill_target_process() {
    let Ok(directory) = std::env::var(DIRECTORY_VAR) else { return };
    runtime().block_on(async {
        let data = DataDir::open(Path::new(&directory), NodeId(1)).unwrap();
        let raft = start_leader(&data).await;
        let first = raft.elections().last().map_or(0, |result| result.took_micros + 1);
        let count = testkit::env_or(WRITES_VAR, 0);
        // The extra writes keep the log busy during the kill. They are limited, so that a fast disk cannot outrun the test.
        for marker in first..first + count + EXTRA_WRITES {
            raft.group().propose(test_command(marker)).await.unwrap();
            println!("\nacknowledged {marker}");
            if marker + 1 == first + count {
                println!("ready for the kill");
            }
        }
        std::future::pending::<()>().await;
    });
}

#[test]
fn acknowledged_entries_survive_sigkill() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node-1");
    let mut cluster_id = None;
    let mut term = Term(0);
    // Kill the process before its first snapshot (9 acknowledgments), after it (60), and after a log purge (150).
    for acknowledgements in [9, 60, 150, 3] {
        let mut process = Program::at(std::env::current_exe().unwrap(), directory.parent().unwrap())
            .args([&*full_test_name(module_path!(), "kill_target_process"), "--exact", "--nocapture"])
            .env(DIRECTORY_VAR, &directory)
            .env(WRITES_VAR, acknowledgements.to_string())
            .spawn();
        runtime().block_on(process.stdout_line("ready for the kill"));
        process.kill();
        let stdout = String::from_utf8(process.wait().stdout).unwrap();
        let last_marker = stdout.lines().rev().find_map(|line| line.strip_prefix("acknowledged "));
        let last_acknowledged: u64 = last_marker.unwrap().parse().unwrap();

        runtime().block_on(async {
            let data = DataDir::open(&directory, NodeId(1)).unwrap();
            let raft = start_leader(&data).await;
            raft.group().propose(test_command(u64::MAX)).await.unwrap();
            let recovered: Vec<u64> = raft.elections().iter().map(|result| result.took_micros).collect();
            let last_recovered = recovered[recovered.len() - 2];
            assert!(
                last_recovered >= last_acknowledged,
                "{last_acknowledged} was acknowledged, but the log ends at {last_recovered}"
            );
            let count = recovered.iter().filter(|marker| **marker != u64::MAX).count() as u64;
            assert!(
                count == last_recovered + 1 || recovered.len() == MAX_ELECTION_HISTORY,
                "the log has gaps: {recovered:?}"
            );
            let new_term = raft.views().borrow().term;
            assert!(new_term > term, "a restarted leader should be reelected in a new term");
            term = new_term;
            assert_eq!(*cluster_id.get_or_insert(raft.cluster_id()), raft.cluster_id());
            // The next process continues counting from this marker.
            raft.group().propose(test_command(last_recovered)).await.unwrap();
            raft.shutdown().await;
        });
    }
    assert!(cluster_id.flatten().is_some());
}

#[test]
fn corrupt_snapshot_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let raft = start_leader(&data).await;
        // Write enough for exactly one snapshot. A second one in progress could overwrite the corrupted file.
        for marker in 0..60 {
            raft.group().propose(test_command(marker)).await.unwrap();
        }
        let path = data.raft().join("snapshot/snapshot");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !path.exists() {
            assert!(Instant::now() < deadline, "timed out waiting for a snapshot");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        raft.shutdown().await;
        std::fs::write(&path, b"not a snapshot").unwrap();
        let error = RaftNode::open(settings(data.member(), data.raft()), Arc::new(NullTransport)).await.err();
        match error {
            Some(RaftError::Corrupt { error, .. }) => assert!(error.contains("not a snapshot"), "{error}"),
            other => panic!("{other:?}"),
        }
    });
}

/// The minimum timings allowed by the configuration are valid, even though they are halved for the Raft library.
#[test]
fn minimum_timings_are_accepted() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let mut settings = settings(data.member(), data.raft());
        let millis = Duration::from_millis;
        (settings.heartbeat, settings.election_min, settings.election_max) = (millis(1), millis(3), millis(4));
        RaftNode::open(settings, Arc::new(NullTransport)).await.unwrap().shutdown().await;
    });
}

const MIB: u64 = 1 << 20;

/// Writes `count` values of `size` bytes to eight keys, `concurrency` at a time, and returns the peak directory size.
/// If a slow snapshot lets the directory grow too large, pauses until it shrinks.
async fn write_values(raft: &RaftNode, directory: &Path, count: usize, size: usize, concurrency: usize) -> u64 {
    let (mut peak_size, mut overruns) = (0, 0);
    for first in (0..count).step_by(concurrency) {
        let put = async |index: usize| {
            let (key, value) = (Bytes::from((index % 8).to_string()), Bytes::from(vec![index as u8; size]));
            let id = RequestId(((size as u128) << 64 | index as u128).to_be_bytes());
            let operations = vec![KvOperation::Put { key, value, expires_in_ms: None }];
            testkit::single_raft::write(raft, LedgerWriteCommand::kv(id, operations)).await;
        };
        join_all((first..first + concurrency).map(put)).await;
        let current_size = directory_size(directory);
        (peak_size, overruns) = (peak_size.max(current_size), overruns + usize::from(current_size >= 48 * MIB));
        wait_for("disk usage is below 48 MiB", async || (directory_size(directory) < 48 * MIB).then_some(())).await;
        // Data written during a snapshot also counts, so throttle to 100 MB/s.
        tokio::time::sleep(Duration::from_millis((concurrency * size / 100_000) as u64)).await;
    }
    assert!(overruns <= 3, "disk usage exceeded the limit {overruns} times; snapshots should keep up with writes");
    peak_size
}

/// Disk usage is bounded by the log limit plus two snapshots, regardless of the number and size of writes.
#[test]
fn disk_usage_is_bounded_by_log_limit() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let mut settings = RaftConfig::new(data.member(), data.raft());
        settings.snapshot_after = u64::MAX;
        settings.snapshot_after_bytes = 4 * MIB;
        settings.keep_bytes = MIB;
        settings.segment_bytes = 256 << 10;
        settings.waiting_writes = 1024;
        let raft = testkit::single_raft::start_leader(settings).await;
        // Eight keys make the state 8 MiB, which is then also the log limit. On top of that come up to two snapshots
        // and any data written during a snapshot.
        let large_peak = write_values(&raft, &data.raft(), 150, MIB as usize, 1).await;
        // The state also holds deduplication entries for these requests, which write 12 MB either way.
        let (count, value_bytes) = quick_or_thorough((6_000, 2_000), (60_000, 200));
        let small_peak = write_values(&raft, &data.raft(), count, value_bytes, 200).await;
        println!(
            "peak disk usage: {} KiB with 1 MiB values, {} KiB with small values",
            large_peak >> 10,
            small_peak >> 10
        );
        let log = data.raft().join("log");
        wait_for("the log is compacted", async || (directory_size(&log) <= 8 * MIB).then_some(())).await;
        raft.shutdown().await;
    });
}

/// Expired keys are evicted as fast as entries can be committed, without any client write.
#[test]
fn expired_keys_are_evicted_in_bulk() {
    const BATCHES: usize = 20;
    const KEYS_PER_BATCH: usize = 512;
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let raft = start_leader(&data).await;
        for batch in 0..BATCHES {
            let put = |index: usize| {
                let key = Bytes::from(format!("{batch}/{index}"));
                KvOperation::Put { key, value: Bytes::from("x"), expires_in_ms: Some(300) }
            };
            let (id, operations) = (RequestId((batch as u128).to_be_bytes()), (0..KEYS_PER_BATCH).map(put).collect());
            testkit::single_raft::write(&raft, LedgerWriteCommand::kv(id, operations)).await;
        }
        let written_at = Instant::now();
        let (index_before, _) = raft.read(|_| ());
        loop {
            let (index_after, footprint) = raft.read(|ledger| ledger.footprint_bytes());
            if footprint == 0 {
                assert!(index_after - index_before < 40, "{} entries", index_after - index_before);
                break;
            }
            assert!(written_at.elapsed() < WAIT_TIMEOUT, "{footprint} bytes are still in use");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        raft.shutdown().await;
    });
}

/// A log that barely grows is still compacted into a snapshot after a time limit.
#[test]
fn idle_log_is_eventually_compacted() {
    let root = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let data = DataDir::open(root.path(), NodeId(1)).unwrap();
        let mut settings = RaftConfig::new(data.member(), data.raft());
        settings.snapshot_after_time = Duration::from_millis(200);
        let raft = testkit::single_raft::start_leader(settings).await;
        write_values(&raft, &data.raft(), 1, 10, 1).await;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !data.raft().join("snapshot/snapshot").exists() {
            assert!(Instant::now() < deadline, "timed out waiting for a snapshot");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        raft.shutdown().await;
    });
}
